//! Converts RocksDB's errors into the index's own.

use std::path::{Path, PathBuf};

use rocksdb::ErrorKind;

use crate::index::IndexError;
use crate::index::format::DecodeError;

/// Returns the error for a record that cannot be decoded.
pub(super) fn decode_error(dir: &Path, error: DecodeError) -> IndexError {
    IndexError::Corruption {
        file: dir.to_path_buf(),
        offset: 0,
        reason: error.to_string(),
    }
}

/// Converts an error of RocksDB during `op`.
pub(super) fn engine_error(op: &'static str, dir: &Path, error: &rocksdb::Error) -> IndexError {
    // Only calls that must not block return this.
    if error.kind() == ErrorKind::Incomplete {
        return IndexError::WouldBlock;
    }
    let dir = dir.to_path_buf();
    let detail = error.to_string();
    // The name of the manifest in RocksDB's file CURRENT has no checksum.
    let lacks_manifest = detail.contains("MANIFEST") && detail.contains("No such file");
    if error.kind() != ErrorKind::Corruption && !lacks_manifest {
        // RocksDB returns ENOSPC and EDQUOT only as text.
        let no_space = ["No space left on device", "Disk quota exceeded"];
        return if no_space.iter().any(|text| detail.contains(text)) {
            IndexError::NoSpace { op, dir, detail }
        } else {
            IndexError::Engine { op, dir, detail }
        };
    }
    let (file, offset) = parse_corruption_location(&detail).unwrap_or((dir, 0));
    IndexError::Corruption {
        file,
        offset,
        reason: format!("{op}: {detail}"),
    }
}

/// Parses "... in FILE offset N size M" in the RocksDB error for a corrupt block.
fn parse_corruption_location(detail: &str) -> Option<(PathBuf, u64)> {
    let (before, after) = detail.split_once(" offset ")?;
    let (_, file) = before.rsplit_once(" in ")?;
    let offset = after.split(' ').next()?.parse().ok()?;
    Some((PathBuf::from(file), offset))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_file_and_offset_of_a_corrupt_block() {
        let detail = "Corruption: block checksum mismatch: stored = 1, computed = 2, type = 4  in \
                      /d/000012.sst offset 4096 size 77";
        assert_eq!(
            parse_corruption_location(detail),
            Some((PathBuf::from("/d/000012.sst"), 4096))
        );
        assert_eq!(parse_corruption_location("Corruption: something else"), None);
    }
}
