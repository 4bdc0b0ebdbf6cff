//! Network namespaces: runs threads in them.

use std::fs::OpenOptions;
use std::os::fd::AsFd;

use anyhow::{Context, Result};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};

/// Path of the namespace with this name.
pub(crate) fn path(name: &str) -> String {
    format!("/run/netns/{name}")
}

/// Moves the calling thread into the network namespace at this path.
pub(crate) fn enter(path: &str) -> Result<()> {
    let handle = OpenOptions::new()
        .read(true)
        .open(path)
        .with_context(|| format!("cannot open the namespace {path}"))?;
    move_into_link_name_space(handle.as_fd(), Some(LinkNameSpaceType::Network))
        .with_context(|| format!("cannot enter the namespace {path}; this needs root"))
}

/// Runs `body` on a new thread in the namespace at this path.
pub(crate) fn inside<T: Send>(path: &str, body: impl FnOnce() -> T + Send) -> Result<T> {
    std::thread::scope(|scope| {
        let thread = scope.spawn(|| {
            enter(path)?;
            Ok(body())
        });
        thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    })
}
