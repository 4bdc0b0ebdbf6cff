//! Data directories on loop-mounted ext4 images, for power cuts and for full, failing and slow disks.
//!
//! A copy of the image contains all durable data, but nothing from the page cache.

pub(crate) mod rot;
#[cfg(test)]
mod tests;
pub(crate) mod throttle;

use std::fs::OpenOptions;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rustix::fs::{FallocateFlags, fallocate, statvfs};
use rustix::io::Errno;

use super::command::{run, text};

/// Free bytes of a full disk.
const FULL_LEAVES_BYTES: u64 = 8 << 10;

/// Time limit until the image of a disk no longer changes, or is no longer in use.
const PATIENCE: Duration = Duration::from_secs(30);

/// Data directory on the disk, next to files of the harness.
const DATA: &str = "data";

const FILLER: &str = "filler";

/// Size of a page of a tmpfs.
const PAGE_BYTES: u64 = 4 << 10;

/// A mounted disk image. Unmounted and deleted when dropped.
#[derive(Debug)]
pub struct LoopDisk {
    image: PathBuf,
    mount: PathBuf,
}

impl LoopDisk {
    /// Creates an image of `mib` MiB and mounts it at `root/name`.
    pub fn new(root: &Path, name: &str, mib: u64) -> Result<LoopDisk> {
        LoopDisk::make(root.join(format!("{name}.img")), root.join(name), mib, &[])
    }

    /// `options`: of mkfs.ext4.
    fn make(image: PathBuf, mount: PathBuf, mib: u64, options: &[&str]) -> Result<LoopDisk> {
        let size = format!("{mib}M");
        run("truncate", &["-s", &size, text(&image)?])?;
        let whole = "lazy_itable_init=0,lazy_journal_init=0";
        let common = ["-q", "-F", "-m", "0", "-E", whole];
        run("mkfs.ext4", &[&common, options, &[text(&image)?]].concat())?;
        let disk = LoopDisk { image, mount };
        std::fs::create_dir_all(&disk.mount)
            .with_context(|| format!("cannot create {}", disk.mount.display()))?;
        disk.mount()?;
        Ok(disk)
    }

    fn mount(&self) -> Result<()> {
        run(
            "mount",
            &["-o", "loop,noatime", text(&self.image)?, text(&self.mount)?],
        )?;
        Ok(())
    }

    /// Unmounts the disk in all mount namespaces, and waits until the kernel no longer uses its image.
    fn unmount(&self) -> Result<()> {
        // The unmount is lazy, because a child process of another thread keeps inherited file descriptors
        // open until it calls exec.
        run("umount", &["-l", text(&self.mount)?])?;
        // Each `ip netns exec` on this machine copies all mounts, and the copy keeps the file system active.
        // Removing the mount point detaches these copies.
        std::fs::remove_dir(&self.mount)
            .and_then(|()| std::fs::create_dir(&self.mount))
            .with_context(|| format!("cannot replace {}", self.mount.display()))?;
        let started = Instant::now();
        while self.has_loop_device()? {
            if started.elapsed() > PATIENCE {
                bail!("{} is still in use after it was unmounted", self.image.display());
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    }

    fn has_loop_device(&self) -> Result<bool> {
        Ok(!run("losetup", &["--associated", text(&self.image)?])?.is_empty())
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Returns the directory below the mount point that a member uses as `--data-dir`.
    pub fn data(&self) -> PathBuf {
        self.mount.join(DATA)
    }

    /// Major and minor number of the block device.
    pub fn device(&self) -> Result<(u32, u32)> {
        let device = std::fs::metadata(&self.mount)
            .with_context(|| format!("cannot stat {}", self.mount.display()))?
            .dev();
        Ok((rustix::fs::major(device), rustix::fs::minor(device)))
    }

    /// Copies the current image: the state after a power cut. Writing processes must be paused.
    ///
    /// Errors: the image still changes after `PATIENCE`.
    pub fn copy_image(&self) -> Result<PathBuf> {
        let copy = self.image.with_extension("cut");
        let (from, to) = (text(&self.image)?, text(&copy)?);
        let started = Instant::now();
        loop {
            run("cp", &["--sparse=always", from, to])?;
            // If the kernel has written during the copy, the copy can contain a later write but lack an
            // earlier one.
            match run("cmp", &["--silent", from, to]) {
                Ok(_) => return Ok(copy),
                Err(error) if started.elapsed() > PATIENCE => {
                    return Err(error.context(format!("the disk {from} changes during each copy")));
                }
                Err(_) => {}
            }
        }
    }

    /// Replaces the mounted file system and its page cache by `copy`, after a replay of its journal and a
    /// check of the file system. The new disk is not full.
    pub fn replace_by(&mut self, copy: &Path) -> Result<()> {
        self.unmount()?;
        std::fs::rename(copy, &self.image).with_context(|| format!("cannot rename {}", copy.display()))?;
        // Mounting replays the journal, as after a real power cut. The check is read-only and needs a
        // replayed journal.
        self.mount()?;
        self.unmount()?;
        run("e2fsck", &["-fn", text(&self.image)?])?;
        self.mount()?;
        // The removal of the filler may not have been durable.
        self.free()
    }

    /// Fills the disk up to a few KiB.
    pub fn fill(&self) -> Result<()> {
        let path = self.mount.join(FILLER);
        let file = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .open(&path)
            .with_context(|| format!("cannot create {}", path.display()))?;
        let mut bytes = file.metadata().context("cannot stat the filler")?.len();
        // The metadata of the filler needs an unknown number of blocks, so the last steps are small.
        loop {
            let space = statvfs(&self.mount).context("cannot get the free space")?;
            let free = (space.f_bavail * space.f_frsize).saturating_sub(FULL_LEAVES_BYTES);
            let Some(step) = [free, free / 2, 64 << 10, 4 << 10]
                .into_iter()
                .find(|step| *step > 0 && *step <= free)
            else {
                return Ok(());
            };
            let mut step = step;
            loop {
                match fallocate(&file, FallocateFlags::empty(), bytes, step) {
                    Ok(()) => break bytes += step,
                    Err(Errno::NOSPC) if step > 4 << 10 => step /= 2,
                    // The last blocks are reserved for unwritten pages of other files.
                    Err(Errno::NOSPC) => return Ok(()),
                    Err(error) => return Err(error).context("cannot fill the disk"),
                }
            }
        }
    }

    /// Undoes [`LoopDisk::fill`].
    pub fn free(&self) -> Result<()> {
        let path = self.mount.join(FILLER);
        // A removed file keeps its blocks while a child process holds a copy of its file descriptor.
        let truncated = OpenOptions::new().write(true).truncate(true).open(&path);
        match truncated.and_then(|_| std::fs::remove_file(&path)) {
            Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                Err(error).with_context(|| format!("cannot truncate or remove {}", path.display()))
            }
            _ => Ok(()),
        }
    }
}

impl Drop for LoopDisk {
    fn drop(&mut self) {
        if let Ok(mount) = text(&self.mount) {
            let _ = run("umount", &["-l", mount]);
        }
        let _ = std::fs::remove_file(&self.image);
    }
}

/// A small tmpfs. Unmounted when dropped.
#[derive(Debug)]
pub struct TinyDisk {
    mount: PathBuf,
}

impl TinyDisk {
    /// Mounts a tmpfs of `kib` KiB.
    pub fn new(mount: PathBuf, kib: u64) -> Result<TinyDisk> {
        std::fs::create_dir_all(&mount).with_context(|| format!("cannot create {}", mount.display()))?;
        let size = format!("size={kib}k");
        run("mount", &["-t", "tmpfs", "-o", &size, "tmpfs", text(&mount)?])?;
        Ok(TinyDisk { mount })
    }

    /// The mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Changes the size, at least to the used space.
    pub fn resize(&self, kib: u64) -> Result<()> {
        let size = format!("remount,size={kib}k");
        run("mount", &["-o", &size, text(&self.mount)?])?;
        Ok(())
    }

    fn used_kib(&self) -> Result<u64> {
        let space = statvfs(&self.mount).context("cannot get the used space")?;
        Ok(((space.f_blocks - space.f_bfree) * space.f_frsize).div_ceil(1 << 10))
    }
}

impl Drop for TinyDisk {
    fn drop(&mut self) {
        if let Ok(mount) = text(&self.mount) {
            let _ = run("umount", &["-l", mount]);
        }
    }
}

/// Limits each write to a disk to one page. Removes the limit when dropped; unmount the disk first.
///
/// A loop device of Linux 6.18 reports a write as successful if the file below took only some of its pages. A
/// sync then succeeds although the disk lacks a part of the data.
#[derive(Debug)]
struct OnePageWrites {
    setting: PathBuf,
    before: String,
}

impl OnePageWrites {
    fn new(disk: &LoopDisk) -> Result<OnePageWrites> {
        let (major, minor) = disk.device()?;
        let setting = PathBuf::from(format!("/sys/dev/block/{major}:{minor}/queue/max_sectors_kb"));
        let context = || format!("cannot limit the writes with {}", setting.display());
        let before = std::fs::read_to_string(&setting).with_context(context)?;
        std::fs::write(&setting, (PAGE_BYTES >> 10).to_string()).with_context(context)?;
        Ok(OnePageWrites { setting, before })
    }
}

impl Drop for OnePageWrites {
    fn drop(&mut self) {
        let _ = std::fs::write(&self.setting, &self.before);
    }
}

/// A disk that can store only a little more than its current data: then writes of the file system fail, and
/// so does fsync, with EIO or ENOSPC. Its image is on a tmpfs that is smaller than the disk.
#[derive(Debug)]
pub struct FailingDisk {
    // Fields are dropped in this order: the image before its limit and its tmpfs.
    disk: LoopDisk,
    one_page_writes: OnePageWrites,
    below: TinyDisk,
    mib: u64,
}

impl FailingDisk {
    /// Creates a failing disk of `mib` MiB with a copy of the data of `sound`. It fails after about
    /// `headroom_kib` of new blocks. Processes that write to `sound` must have ended.
    pub fn copy_of(
        sound: &LoopDisk,
        root: &Path,
        name: &str,
        mib: u64,
        headroom_kib: u64,
    ) -> Result<FailingDisk> {
        let whole_kib = mib << 10;
        let below = TinyDisk::new(root.join(format!("{name}-below")), whole_kib + (whole_kib >> 4))?;
        let image = below.path().join("image");
        // Blocks of a page, so that no write covers parts of two pages.
        let block_bytes = PAGE_BYTES.to_string();
        let disk = LoopDisk::make(
            image,
            root.join(format!("{name}-failing")),
            mib,
            &["-b", &block_bytes],
        )?;
        let one_page_writes = OnePageWrites::new(&disk)?;
        copy_data(sound, &disk)?;
        // Unwritten blocks of the copy would use up the headroom.
        run("sync", &["-f", text(disk.path())?])?;
        below.resize(below.used_kib()? + headroom_kib)?;
        Ok(FailingDisk {
            disk,
            one_page_writes,
            below,
            mib,
        })
    }

    /// Writes all blocks of the journal, so that only blocks of files can fail. Otherwise the journal often
    /// fails first, and the file system becomes read-only.
    pub fn fill_journal(&self) -> Result<()> {
        // Each sync writes three blocks or more. The journal of a disk below 1 GiB has at most 4096.
        let file = OpenOptions::new()
            .create(true)
            .truncate(true)
            .write(true)
            .open(self.disk.path().join("journaled"))?;
        for at in 0..1_500 {
            file.write_all_at(b"x", at).and_then(|()| file.sync_all())?;
        }
        Ok(())
    }

    /// Whether the headroom is used up, so that each write of a new block fails.
    pub fn has_failed(&self) -> Result<bool> {
        let space = statvfs(self.below.path()).context("cannot get the free space")?;
        Ok(space.f_bfree == 0)
    }

    /// Returns the mounted disk whose writes will fail.
    pub fn disk(&self) -> &LoopDisk {
        &self.disk
    }

    /// Creates a working disk with the durable data of this one: drops the pages that it failed to write, as
    /// a restart of the machine does, and replays the journal. Processes that write to this disk must have
    /// ended.
    ///
    /// Errors: such as a file system that cannot be repaired; then the member must be replaced.
    pub fn rescue(self, root: &Path, name: &str) -> Result<LoopDisk> {
        // The disk accepts writes again. Unmounting drops the pages that it failed to write.
        self.disk.unmount()?;
        drop(self.one_page_writes);
        let whole_kib = self.mib << 10;
        self.below.resize(whole_kib + (whole_kib >> 4))?;
        let image = text(&self.disk.image)?;
        if let Err(error) = run("e2fsck", &["-fy", image]) {
            // Exit code 1: e2fsck has corrected errors.
            if !error.to_string().contains("exit status: 1:") {
                bail!(error.context("the failing disk is not readable any more: replace the member"));
            }
        }
        self.disk.mount()?;
        let sound = LoopDisk::new(root, name, self.mib)?;
        copy_data(&self.disk, &sound)?;
        Ok(sound)
    }
}

fn copy_data(from: &LoopDisk, to: &LoopDisk) -> Result<()> {
    if from.data().exists() {
        run("cp", &["-a", text(&from.data())?, text(to.path())?])?;
        // Otherwise the next power cut loses data that was durable on the old disk.
        run("sync", &["--file-system", text(to.path())?])?;
    }
    Ok(())
}
