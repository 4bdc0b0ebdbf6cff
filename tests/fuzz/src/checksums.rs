//! Corrects the checksums of a mutated file. Otherwise nearly all mutations would end at a checksum, and
//! never reach the code after it.

use nezha_vlog::DecodeError;

/// Maximum number of reads that correct the checksums of one input. Each read finds only the first wrong
/// checksum of a group or a value segment.
pub const ROUNDS_MAX: usize = 12;

/// Corrects the checksum that a reader has rejected at `offset`. Returns false if `reason` is another error.
///
/// The error contains both checksums, so this function does not depend on the file formats. If it replaces
/// other bytes that equal the stored checksum, that is one more mutation.
pub fn correct(file: &mut [u8], offset: u64, reason: DecodeError) -> bool {
    let (stored, computed) = match reason {
        DecodeError::ChecksumMismatch { stored, computed, .. } => (stored, computed),
        DecodeError::Mismatch {
            field: "checksum of the records",
            expected,
            got,
        } => (expected as u32, got as u32),
        _ => return false,
    };
    let rest = &mut file[offset as usize..];
    let Some(at) = rest.windows(4).position(|bytes| bytes == stored.to_le_bytes()) else {
        return false;
    };
    rest[at..at + 4].copy_from_slice(&computed.to_le_bytes());
    true
}
