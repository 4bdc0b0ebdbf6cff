//! Faults of disks and system calls.

use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use rand::Rng;
use rustix::process::Signal;

use super::{Disk, Exit, IsolatedCluster};
use crate::cluster::disk::throttle::Throttle;
use crate::cluster::disk::{FailingDisk, rot};
use crate::cluster::trace::Tracer;

/// New blocks that a failing disk accepts before it fails, in KiB.
const HEADROOM_KIB: u64 = 2 << 10;
/// Delay of stalled syncs: longer than the time until any power cut.
const STALL_MAX: Duration = Duration::from_secs(20);
/// Time limits until a member serves after its disk was copied, and until it exits with an older copy.
const SERVING_PATIENCE: Duration = Duration::from_secs(15);
/// How long the member runs after the copy.
const AGEING: Duration = Duration::from_millis(500);
/// Throughput of a stalled disk in bytes per second: less than a sector until the power cut.
const STALLED: u64 = 1 << 10;

impl IsolatedCluster {
    /// Cuts the power of several members at once: pauses all processes, copies the disk images, kills the
    /// processes, and mounts the copies. The members must then be started again.
    ///
    /// A stopped member loses its unsynced data too. A member with a failing disk is only killed;
    /// [`IsolatedCluster::disk_sound`] determines what that disk keeps.
    ///
    /// A power cut alone rarely loses data, because the kernel completes running syncs before it pauses a
    /// process: see [`IsolatedCluster::stall_disk`] and [`IsolatedCluster::stall_log`].
    pub fn power_cut(&mut self, which: &[usize]) -> Result<()> {
        for i in which {
            if let Some(process) = &self.member(*i)?.node.process {
                process.signal(Signal::STOP);
            }
        }
        let mut copies = Vec::new();
        for i in which {
            if let Some(Disk::Working(disk)) = &self.member(*i)?.disk {
                copies.push((*i, disk.copy_image()?));
            }
        }
        for i in which {
            // Release the stalled writes, which go to the old image: a process cannot end before them.
            self.throttle(*i)?;
            if let Some(tracer) = self.member_mut(*i)?.tracer.take() {
                tracer.abandon();
            }
            self.kill(*i)?;
        }
        for (i, copy) in copies {
            let member = self.member_mut(i)?;
            if let Some(Disk::Working(disk)) = &mut member.disk {
                disk.replace_by(&copy)?;
                if member.full {
                    disk.fill()?;
                }
            }
            self.throttle(i)?;
        }
        Ok(())
    }

    /// Restores a copy of a member's disk that is some seconds old, like a backup or a snapshot of its
    /// machine, and starts the member with it. Returns how the member ended, or `None` if it runs.
    ///
    /// Errors: [`Refused`](super::Refused) if the member does not serve after the copy; it then keeps its
    /// disk.
    pub fn restore_older_copy(&mut self, i: usize) -> Result<Option<Exit>> {
        self.kill(i)?;
        let Some(Disk::Working(disk)) = &self.member(i)?.disk else {
            bail!("{} has a failing disk", self.member(i)?.node.name);
        };
        let copy = disk.copy_image()?;
        self.start(i)?;
        if let Err(error) = self.wait_member_serving(i, SERVING_PATIENCE) {
            std::fs::remove_file(&copy).context("cannot remove the copy")?;
            return Err(error);
        }
        std::thread::sleep(AGEING);
        self.kill(i)?;
        if let Some(Disk::Working(disk)) = &mut self.member_mut(i)?.disk {
            disk.replace_by(&copy)?;
        }
        self.throttle(i)?;
        self.start(i)?;
        let started = Instant::now();
        loop {
            let ended = self.ended(i)?;
            if ended.is_some() || started.elapsed() > SERVING_PATIENCE {
                return Ok(ended);
            }
            std::thread::sleep(Duration::from_millis(50));
        }
    }

    /// Makes the log output of a member fail or work, from its next start.
    pub fn fail_log_output(&mut self, i: usize, fails: bool) -> Result<()> {
        self.member_mut(i)?.log_output_fails = fails;
        Ok(())
    }

    /// Blocks the writes of a disk until the power cut.
    pub fn stall_disk(&mut self, i: usize) -> Result<()> {
        let slow = self.member(i)?.bytes_per_second;
        self.slow_disk(i, Some(STALLED))?;
        self.member_mut(i)?.bytes_per_second = slow;
        Ok(())
    }

    /// Blocks the syncs of a running member's active log segment until the power cut. Ends an earlier
    /// injection.
    pub fn stall_log(&mut self, i: usize) -> Result<()> {
        let Some(log) = rot::active_log(&self.data_dir(i)?)? else {
            return Ok(());
        };
        let output = self.trace_file(i)?;
        let member = self.member_mut(i)?;
        member.tracer = None;
        if let Some(process) = &member.node.process {
            let stall = format!("fdatasync,fsync:delay_enter={}", STALL_MAX.as_micros());
            member.tracer = Some(Tracer::inject_into(process.pid(), output, &stall, &log)?);
        }
        Ok(())
    }

    /// Fills the disk of a member up to a few KiB, or frees this space.
    pub fn disk_full(&mut self, i: usize, full: bool) -> Result<()> {
        let member = self.member_mut(i)?;
        member.full = full;
        let disk = member.mounted()?;
        if full { disk.fill() } else { disk.free() }
    }

    /// Moves a member to a disk that fails after about 2 MiB of new blocks: then writes of its file system
    /// fail, and so does fsync, with EIO. A running member is killed for the move and started again.
    pub fn disk_errors(&mut self, i: usize) -> Result<()> {
        let running = self.is_running(i)?;
        self.kill(i)?;
        let root = self.disks.clone();
        let mib = self.spec.disk_mib;
        let member = self.member_mut(i)?;
        let name = member.next_disk(i);
        if let Some(Disk::Working(sound)) = &member.disk {
            // Ends with the old disk.
            sound.free()?;
            member.full = false;
            let failing = FailingDisk::copy_of(sound, &root, &name, mib, HEADROOM_KIB)?;
            member.disk = Some(Disk::Failing(failing));
        }
        self.throttle(i)?;
        if running {
            self.start(i)?;
        }
        Ok(())
    }

    /// Whether the member could not stage a snapshot on the disk of [`IsolatedCluster::disk_errors`].
    pub fn has_staging_failed(&self, i: usize) -> Result<bool> {
        let member = self.member(i)?;
        let (Some(Disk::Failing(disk)), Some(process)) = (&member.disk, &member.node.process) else {
            return Ok(false);
        };
        Ok(disk.has_failed()? && process.has_logged("removing the staged snapshot"))
    }

    /// Undoes [`IsolatedCluster::disk_errors`]: kills the member and moves it to a working disk with all
    /// durable data of the failing one, as if the blocks were copied to a new device. All data before the
    /// last successful fsync is included, and nothing that existed only in the page cache. The member must
    /// then be started again.
    ///
    /// Returns whether the disk was a failing one.
    pub fn disk_sound(&mut self, i: usize) -> Result<bool> {
        if !matches!(self.member(i)?.disk, Some(Disk::Failing(_))) {
            return Ok(false);
        }
        self.kill(i)?;
        let root = self.disks.clone();
        let member = self.member_mut(i)?;
        let name = member.next_disk(i);
        if let Some(Disk::Failing(failing)) = member.disk.take() {
            member.disk = Some(Disk::Working(failing.rescue(&root, &name)?));
        }
        self.throttle(i)?;
        Ok(true)
    }

    /// Limits the write throughput of a member, also after restarts. `None` ends the limit.
    pub fn slow_disk(&mut self, i: usize, bytes_per_second: Option<u64>) -> Result<()> {
        self.member_mut(i)?.bytes_per_second = bytes_per_second;
        self.throttle(i)
    }

    /// Applies the throughput limit to the current disk.
    fn throttle(&mut self, i: usize) -> Result<()> {
        let name = format!("{}n{i}", self.network.name());
        let member = self.member_mut(i)?;
        // First remove the old group, which has the same name.
        member.throttle = None;
        if let Some(rate) = member.bytes_per_second {
            let throttle = Throttle::new(&name, member.mounted()?.device()?, rate)?;
            if let Some(process) = &member.node.process {
                throttle.add(process.pid())?;
            }
            member.throttle = Some(throttle);
        }
        Ok(())
    }

    fn trace_file(&mut self, i: usize) -> Result<PathBuf> {
        self.traces += 1;
        let name = &self.member(i)?.node.name;
        Ok(self.disks.join(format!("{name}.{}.trace", self.traces)))
    }

    /// Makes system calls of a running member fail, or kills it at one. `injection` has the syntax of strace,
    /// such as `fdatasync:error=EIO:when=3+` or `pwrite64,pwritev:signal=KILL:when=20`. Calls are counted per
    /// thread, from now on. A new injection replaces the previous one. Returns whether the process was
    /// running.
    pub fn inject(&mut self, i: usize, injection: &str) -> Result<bool> {
        let output = self.trace_file(i)?;
        let running = self.is_running(i)?;
        let member = self.member_mut(i)?;
        member.tracer = None;
        if let (true, Some(process)) = (running, &member.node.process) {
            member.tracer = Some(Tracer::inject(process.pid(), output, injection)?);
        }
        Ok(running)
    }

    /// Starts a stopped member, and kills it right before it renames the file CURRENT, which happens at the
    /// end of the installation of a snapshot.
    pub fn start_with_kill_at_install(&mut self, i: usize) -> Result<()> {
        let next = self.data_dir(i)?.join("CURRENT.tmp");
        self.start_with(i, "rename,renameat,renameat2:signal=KILL:when=1", Some(&next))
    }

    /// Starts a stopped member with an injection from its first system call.
    pub fn start_injected(&mut self, i: usize, injection: &str) -> Result<()> {
        self.start_with(i, injection, None)
    }

    fn start_with(&mut self, i: usize, injection: &str, file: Option<&Path>) -> Result<()> {
        if self.is_running(i)? {
            bail!("{} is already running", self.member(i)?.node.name);
        }
        let output = self.trace_file(i)?;
        self.start_under(i, &Tracer::wrap(&output, injection, file)?)?;
        let pid = self.pid(i)?.context("the member was started")?;
        self.member_mut(i)?.tracer = Some(Tracer::of_wrapped(pid, output));
        Ok(())
    }

    /// Ends an injection; the process continues. Returns whether there was an injection.
    pub fn stop_injecting(&mut self, i: usize) -> Result<bool> {
        Ok(self.member_mut(i)?.tracer.take().is_some())
    }

    /// Flips one bit in a cold file of a member: a sealed log segment or a value segment. Returns a
    /// description, or `None` if there is no cold file. To undo it, replace the member.
    pub fn rot(&mut self, i: usize, rng: &mut impl Rng) -> Result<Option<String>> {
        rot::flip_one_bit(&self.data_dir(i)?, rng)
    }
}
