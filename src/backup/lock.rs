//! Keeps two continuous backups from writing to the same target.
//!
//! A folder uses a file lock. On S3, the holder rewrites an object periodically, and another process takes
//! over once the object stops changing, which requires neither synchronized clocks nor conditional writes.
//! Two processes may briefly write at once, but that is safe because files are immutable and log files may
//! overlap.

use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use object_store::{Error, ObjectStoreExt};
use rustix::fs::{Mode, OFlags};
use tokio::time::{Instant, sleep, timeout};

use crate::error::BackupError;
use crate::file::Header;
use crate::target::Target;

const LOCK: &str = "LOCK";
/// How often the lock is read. On S3, a read costs a tenth of a write, and leaves no version behind.
const POLL_INTERVAL: Duration = Duration::from_secs(4);
const RENEWAL_INTERVAL: Duration = Duration::from_secs(30);
/// A renewal starts over after this long, so that one hung request does not cost the lock.
const RENEWAL_TIMEOUT: Duration = Duration::from_secs(15);
/// An S3 lock expires when this many reads have found it unchanged: after a minute. Counting time instead
/// would let it expire during an outage of S3, which the holder's upload may survive.
const UNCHANGED_READS_MAX: u32 = 15;

/// The lock of a target, for one process.
pub struct TargetLock {
    target: Target,
    /// Prefix of the lock object's content while this process holds the lock.
    owner: String,
    /// The locked file of a folder.
    file: Option<File>,
}

impl TargetLock {
    /// Creates a lock that is not acquired yet.
    pub fn new(target: Target) -> TargetLock {
        TargetLock {
            target,
            owner: format!("{:032x}", rand::random::<u128>()),
            file: None,
        }
    }

    /// Waits until this process owns the lock. Calls `on_wait` if another process owns it.
    pub async fn acquire(&mut self, on_wait: impl FnOnce()) -> Result<(), BackupError> {
        let mut on_wait = Some(on_wait);
        let mut last_seen = (Bytes::new(), 0);
        while !self.try_acquire(&mut last_seen).await? {
            if let Some(on_wait) = on_wait.take() {
                on_wait();
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// `last_seen` is the content of the object, and how often it has been read again.
    async fn try_acquire(&mut self, last_seen: &mut (Bytes, u32)) -> Result<bool, BackupError> {
        if let Some(folder) = &self.target.local_path {
            self.target.check_not_linked(LOCK)?;
            self.file = lock_folder(folder)?;
            return Ok(self.file.is_some());
        }
        if let Some(content) = self.other_owner().await? {
            let unchanged_reads = if content == last_seen.0 {
                last_seen.1 + 1
            } else {
                0
            };
            *last_seen = (content, unchanged_reads);
            if unchanged_reads < UNCHANGED_READS_MAX {
                return Ok(false);
            }
        }
        self.renew().await.map(|()| true)
    }

    /// Renews the lock until another process has taken it.
    pub async fn wait_lost(&self) {
        let mut renewed_at = Instant::now();
        while self.file.is_none() {
            sleep(POLL_INTERVAL).await;
            // The writes of files report an unreachable target.
            if let Ok(Ok(false)) = timeout(RENEWAL_TIMEOUT, self.keep(&mut renewed_at)).await {
                return;
            }
        }
        std::future::pending().await
    }

    /// Renews the lock if that is due. Returns whether this process still owns it.
    async fn keep(&self, renewed_at: &mut Instant) -> Result<bool, BackupError> {
        if self.other_owner().await?.is_some() {
            return Ok(false);
        }
        if renewed_at.elapsed() >= RENEWAL_INTERVAL {
            self.renew().await?;
            *renewed_at = Instant::now();
        }
        Ok(true)
    }

    /// Releases the lock if this process owns it. If S3 does not respond, the lock expires instead.
    pub async fn release(&mut self) {
        self.file = None;
        let deletion = async {
            if self.target.local_path.is_none() && matches!(self.other_owner().await, Ok(None)) {
                let _ = self.target.store.delete(&self.target.join(LOCK)).await;
            }
        };
        let _ = timeout(POLL_INTERVAL, deletion).await;
    }

    /// Returns the content of the object if another process has written it.
    async fn other_owner(&self) -> Result<Option<Bytes>, BackupError> {
        let content = match self.target.store.get(&self.target.join(LOCK)).await {
            Err(Error::NotFound { .. }) => return Ok(None),
            found => found?.bytes().await?,
        };
        Ok(Some(content).filter(|content| !content.starts_with(self.owner.as_bytes())))
    }

    async fn renew(&self) -> Result<(), BackupError> {
        let content = format!("{} {}\n", self.owner, rand::random::<u64>());
        self.target
            .store
            .put(&self.target.join(LOCK), content.into())
            .await?;
        Ok(())
    }
}

/// Locks a folder, and deletes the incomplete files of its chains. Returns `None` if it is locked.
fn lock_folder(folder: &Path) -> std::io::Result<Option<File>> {
    nezha_vlog::fs::create_dir_durable(&nezha_vlog::fs::OsFs, folder)?;
    // Neither follows a link nor truncates: a hard link may lead to another file, too.
    let flags = OFlags::CREATE | OFlags::RDWR | OFlags::NOFOLLOW | OFlags::CLOEXEC;
    let file = File::from(rustix::fs::open(
        folder.join(LOCK),
        flags,
        Mode::RUSR | Mode::WUSR,
    )?);
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(None),
        locked => locked?,
    }
    for chain in fs::read_dir(folder)?
        .flatten()
        .filter(|chain| !chain.path().is_symlink())
    {
        for entry in fs::read_dir(chain.path()).into_iter().flatten().flatten() {
            if let Some((name, _)) = entry.file_name().to_string_lossy().split_once('#')
                && Header::from_path(&chain.file_name().to_string_lossy(), name).is_some()
            {
                fs::remove_file(entry.path())?;
            }
        }
    }
    Ok(Some(file))
}
