//! Keeps a forked process away from the runtime and the sockets of its parent.

use std::collections::HashMap;
use std::os::fd::{AsRawFd, RawFd};

use parking_lot::Mutex;
use tokio::net::TcpStream;

/// A value that only the process that created it can use or drop.
///
/// A child inherits locks whose holders no longer exist, and shares its parent's epoll instance. If it dropped
/// a socket, it would remove the socket from there, and the parent would never hear of it again.
pub(crate) struct ProcessLocal<T> {
    /// `None` only during the drop.
    value: Option<T>,
    process: u32,
}

impl<T> ProcessLocal<T> {
    pub(crate) fn new(value: T) -> Self {
        Self {
            value: Some(value),
            process: std::process::id(),
        }
    }

    /// Returns the value; `None` in another process.
    pub(crate) fn get(&self) -> Option<&T> {
        self.value.as_ref().filter(|_| self.process == std::process::id())
    }
}

impl<T> Drop for ProcessLocal<T> {
    fn drop(&mut self) {
        if self.get().is_none() {
            std::mem::forget(self.value.take());
        }
    }
}

/// The sockets that a client has opened, so that a child can close its copies. They would otherwise keep the
/// connections alive, and with them the parent's scans and watches.
#[derive(Default)]
pub(crate) struct Sockets {
    /// The inode tells whether a descriptor still belongs to the socket.
    inodes: Mutex<HashMap<RawFd, u64>>,
}

impl Sockets {
    pub(crate) fn record(&self, socket: &TcpStream) {
        if let Ok(status) = rustix::fs::fstat(socket) {
            self.inodes.lock().insert(socket.as_raw_fd(), status.st_ino);
        }
    }

    /// Returns the descriptors and their inodes. Never waits, because the lock's holder may be in the parent.
    pub(crate) fn take(&self) -> HashMap<RawFd, u64> {
        let inodes = self.inodes.try_lock();
        inodes
            .map(|mut inodes| std::mem::take(&mut *inodes))
            .unwrap_or_default()
    }
}
