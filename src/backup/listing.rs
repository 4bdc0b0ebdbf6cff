//! Lists one folder of a target. Unrelated files never make this fail, whatever their names are.

use std::fs;
use std::io::{self, ErrorKind};

use object_store::path::{Path, PathPart};
use object_store::{ListResult, ObjectMeta};

use crate::error::BackupError;
use crate::target::Target;

impl Target {
    /// Returns the files and folders directly in `folder`; an empty name is the target itself. Omits names
    /// that are no valid [`Path`].
    pub(crate) async fn list(&self, folder: &str) -> Result<ListResult, BackupError> {
        let location = self.join(folder);
        let Some(root) = &self.local_path else {
            let mut listing = self.store.list_with_delimiter(Some(&location)).await?;
            // Some tools store the folder itself as an empty object.
            listing.objects.retain(|meta| meta.location != location);
            return Ok(listing);
        };
        let path = root.join(folder);
        let listing = tokio::task::spawn_blocking(move || list_local(&path, &location)).await;
        let with_name = |error: io::Error| io::Error::other(format!("{}: {error}", self.name_at(folder)));
        Ok(listing.map_err(io::Error::other)?.map_err(with_name)?)
    }
}

/// `object_store` would fail at the first name that is not UTF-8, or that has a control character. Blocking.
fn list_local(folder: &std::path::Path, location: &Path) -> io::Result<ListResult> {
    let mut listing = ListResult {
        common_prefixes: Vec::new(),
        objects: Vec::new(),
        extensions: Default::default(),
    };
    let entries = match fs::read_dir(folder) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) => {
            return Ok(listing);
        }
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        let name = entry.file_name();
        let Some(name) = name.to_str().and_then(|name| PathPart::parse(name).ok()) else {
            continue;
        };
        let metadata = match fs::metadata(entry.path()) {
            // The retention has just deleted the file, or a link leads nowhere.
            Err(error) if error.kind() == ErrorKind::NotFound || entry.path().is_symlink() => continue,
            metadata => metadata?,
        };
        let location = location.clone().join(name);
        if metadata.is_dir() {
            listing.common_prefixes.push(location);
        } else if metadata.is_file() {
            listing.objects.push(ObjectMeta {
                location,
                last_modified: metadata.modified()?.into(),
                size: metadata.len(),
                e_tag: None,
                version: None,
            });
        }
    }
    listing.common_prefixes.sort_unstable();
    Ok(listing)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt;
    use std::os::unix::fs::symlink;

    use nezha_api::v1::LogPosition;

    use super::*;
    use crate::{Catalog, Header, IfExists, RestorePoint, chain_name};

    #[tokio::test]
    async fn unrelated_files_in_a_folder_block_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let target = Target::new(dir.path().to_str().unwrap()).unwrap();
        let header = Header {
            chain: chain_name(&LogPosition::default()),
            ..Header::default()
        };
        let snapshot = header.path_in_chain();
        let file = target.create(&snapshot, &header, 0, IfExists::Fail).await;
        file.unwrap().finish("hash".into()).await.unwrap();

        let of_macos = format!("._{}.nzb", header.chain);
        let names: [&[u8]; 6] = [
            b"r\xe9sum\xe9",
            b"a\nb.nzb",
            b"notes.nzb",
            b"OWNER",
            b"XYZ-1.nzb",
            of_macos.as_bytes(),
        ];
        for folder in [dir.path().to_owned(), dir.path().join(&header.chain)] {
            for name in names {
                fs::write(folder.join(OsStr::from_bytes(name)), "unrelated").unwrap();
            }
            for name in [&b"caf\xe9"[..], b"XYZ-1"] {
                fs::create_dir(folder.join(OsStr::from_bytes(name))).unwrap();
            }
            symlink("loop", folder.join("loop")).unwrap();
            symlink(".", folder.join("here")).unwrap();
            symlink(dir.path().join(&snapshot), folder.join("latest.nzb")).unwrap();
        }

        let catalog = Catalog::read(&target).await.unwrap();
        assert_eq!(catalog.files().len(), 1);
        assert_eq!(catalog.bad_files().count(), 0);
        assert_eq!(catalog.plan(RestorePoint::End).unwrap()[0].header, header);
        target.check_owner(header.end.cluster_id).await.unwrap();
    }
}
