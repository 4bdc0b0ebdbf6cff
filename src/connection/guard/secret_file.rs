//! The private file with the secret that members prove to each other.

use std::fs::OpenOptions;
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use aws_lc_rs::hmac;
use rustix::fs::OFlags;
use rustix::process::geteuid;
use tempfile::NamedTempFile;

/// Random bytes in a new secret, and minimum length of any secret.
const SECRET_BYTES: usize = 32;
/// Permission bits of the group and of all others.
const SHARED_MODE: u32 = 0o077;

/// The path of the secret. Each connection reads the file, so members agree again after it was deleted.
#[derive(Debug, Clone)]
pub struct SecretFile(pub PathBuf);

impl SecretFile {
    /// Returns the file of this user on this machine. Its folder depends on no environment variable, is on no
    /// disk, and stays writable and shared in the sandbox of a systemd unit.
    pub fn of_user() -> Self {
        Self(format!("/dev/shm/nezha-peer-secret-{}", geteuid().as_raw()).into())
    }

    /// Returns the secret, and creates the file if it is missing. Blocking.
    ///
    /// Errors: the file cannot be read or created, is not private, or is too short.
    pub fn load(&self) -> io::Result<hmac::Key> {
        match self.read() {
            Err(error) if error.kind() == io::ErrorKind::NotFound => self.create().and_then(|()| self.read()),
            read => read,
        }
    }

    fn read(&self) -> io::Result<hmac::Key> {
        // Any user may have put a link or a pipe there.
        let flags = (OFlags::NOFOLLOW | OFlags::NONBLOCK).bits().cast_signed();
        let mut file = OpenOptions::new().read(true).custom_flags(flags).open(&self.0)?;
        let found = file.metadata()?;
        if !found.is_file() || found.uid() != geteuid().as_raw() || found.mode() & SHARED_MODE != 0 {
            return Err(io::Error::other("it must be a file of kvd's user with mode 0600"));
        }
        let mut contents = Vec::new();
        file.read_to_end(&mut contents)?;
        let secret = contents.trim_ascii();
        if secret.len() < SECRET_BYTES {
            return Err(io::Error::other(format!(
                "it must have at least {SECRET_BYTES} bytes"
            )));
        }
        Ok(hmac::Key::new(hmac::HMAC_SHA256, secret))
    }

    /// The file appears complete, and the first of several members wins.
    fn create(&self) -> io::Result<()> {
        let mut file = NamedTempFile::new_in(self.0.parent().unwrap_or(Path::new(".")))?;
        let secret = rand::random::<[u8; SECRET_BYTES]>().map(|byte| format!("{byte:02x}"));
        writeln!(file, "{}", secret.concat())?;
        file.as_file().sync_all()?;
        match file.persist_noclobber(&self.0) {
            Err(failed) if failed.error.kind() != io::ErrorKind::AlreadyExists => Err(failed.error),
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs::{self, Permissions};
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    #[test]
    fn members_that_start_together_get_one_private_secret() {
        let dir = tempfile::tempdir().unwrap();
        let file = SecretFile(dir.path().join("secret"));
        let sign = || hmac::sign(&file.load().unwrap(), b"").as_ref().to_vec();
        let tags = std::thread::scope(|scope| [(); 8].map(|()| scope.spawn(sign)).map(|t| t.join().unwrap()));
        assert!(tags.iter().all(|tag| *tag == tags[0]));
        assert_eq!(fs::metadata(&file.0).unwrap().mode() & 0o777, 0o600);
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn a_secret_that_others_may_know_is_refused() {
        let dir = tempfile::tempdir().unwrap();
        let [file, link] = ["secret", "link"].map(|name| SecretFile(dir.path().join(name)));
        file.load().unwrap();
        symlink(&file.0, &link.0).unwrap();
        assert!(link.load().is_err());
        fs::write(&file.0, "short\n").unwrap();
        assert!(file.load().unwrap_err().to_string().contains("32 bytes"));
        fs::set_permissions(&file.0, Permissions::from_mode(0o640)).unwrap();
        assert!(file.load().unwrap_err().to_string().contains("0600"));
    }
}
