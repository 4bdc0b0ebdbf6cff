//! Limits the disk throughput of a process with the block controller of cgroups, version 1 or 2.
//!
//! The limit applies to synced writes, which are charged to the process, but not to later write-back by the
//! kernel.

use std::path::{Path, PathBuf};

use anyhow::{Context, Result, bail};

const V1: &str = "/sys/fs/cgroup/blkio";
const V2: &str = "/sys/fs/cgroup";

/// A control group with a limit. Removed when dropped, after its processes have moved to the parent group.
#[derive(Debug)]
pub struct Throttle {
    group: PathBuf,
    root: &'static str,
    /// File and content that remove the limit.
    lift: (&'static str, String),
}

impl Throttle {
    /// Creates the group `name` with a limit for writes to `device`.
    ///
    /// Errors: such as a machine without a block controller.
    pub fn new(name: &str, device: (u32, u32), bytes_per_second: u64) -> Result<Throttle> {
        let (major, minor) = device;
        let v1 = Path::new(V1).join("blkio.throttle.write_bps_device").exists();
        let controllers = std::fs::read_to_string(format!("{V2}/cgroup.controllers")).unwrap_or_default();
        let v2 = controllers
            .split_whitespace()
            .any(|controller| controller == "io");
        let device = format!("{major}:{minor}");
        let (root, file, bound, lifted) = match (v1, v2) {
            (true, _) => (
                V1,
                "blkio.throttle.write_bps_device",
                format!("{device} {bytes_per_second}"),
                format!("{device} 0"),
            ),
            (_, true) => (
                V2,
                "io.max",
                format!("{device} wbps={bytes_per_second}"),
                format!("{device} wbps=max"),
            ),
            _ => bail!("the fault slow-disk needs the block controller of cgroups, which this machine lacks"),
        };
        if root == V2 {
            write(&Path::new(V2).join("cgroup.subtree_control"), "+io")?;
        }
        let group = Path::new(root).join(name);
        std::fs::create_dir_all(&group).with_context(|| format!("cannot create {}", group.display()))?;
        let throttle = Throttle {
            group,
            root,
            lift: (file, lifted),
        };
        write(&throttle.group.join(file), &bound)?;
        Ok(throttle)
    }

    /// Moves a process with all its threads into the group.
    pub fn add(&self, pid: u32) -> Result<()> {
        write(&self.group.join("cgroup.procs"), &pid.to_string())
    }
}

impl Drop for Throttle {
    fn drop(&mut self) {
        // Otherwise delayed writes would continue to wait in a removed group.
        let (file, lifted) = &self.lift;
        if let Err(error) = write(&self.group.join(file), lifted) {
            nezha_support::errln!("{error:#}");
        }
        remove(&self.group, Path::new(self.root));
    }
}

/// Removes all groups whose names match.
pub fn remove_groups(goes: impl Fn(&str) -> bool) {
    for root in [V1, V2] {
        for entry in std::fs::read_dir(root).into_iter().flatten().flatten() {
            if entry.file_name().to_str().is_some_and(&goes) {
                remove(&entry.path(), Path::new(root));
            }
        }
    }
}

fn remove(group: &Path, root: &Path) {
    let members = std::fs::read_to_string(group.join("cgroup.procs")).unwrap_or_default();
    for pid in members.lines() {
        // The process may have ended.
        let _ = std::fs::write(root.join("cgroup.procs"), pid);
    }
    if let Err(error) = std::fs::remove_dir(group) {
        nezha_support::errln!("cannot remove {}: {error}", group.display());
    }
}

fn write(file: &Path, text: &str) -> Result<()> {
    std::fs::write(file, text).with_context(|| format!("cannot write {text:?} to {}", file.display()))
}
