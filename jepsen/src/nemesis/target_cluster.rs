//! Interface between the nemesis and a cluster. Tests of the executor use a fake cluster.

use std::time::{Duration, Instant};

use anyhow::Result;

use crate::cluster::ClosedPorts;
pub use crate::cluster::{Exit, Refused, Side};
use crate::neighbour::Attack;

/// A cluster into which faults are injected. Positions of members are stable.
pub trait TargetCluster: Send {
    /// Names by position, including removed members.
    fn names(&self) -> Vec<String>;
    /// Client addresses by position.
    fn endpoints(&self) -> Vec<String>;

    /// The clock of schedules. A fake cluster simulates it.
    fn now(&self) -> Instant {
        Instant::now()
    }
    /// Blocks for `duration` on this clock.
    fn sleep(&mut self, duration: Duration) {
        std::thread::sleep(duration);
    }

    /// Whether the process of the member runs or is paused.
    fn is_running(&mut self, member: usize) -> bool;
    /// How the process ended since the last call, if it ended unexpectedly.
    fn exit(&mut self, member: usize) -> Result<Option<Exit>>;
    /// Starts the process on its current disk.
    fn start(&mut self, member: usize) -> Result<()>;
    /// SIGKILL.
    fn kill(&mut self, member: usize) -> Result<()>;
    /// Sends SIGTERM and waits for the exit. Returns the exit if its code is not 0.
    fn terminate(&mut self, member: usize) -> Result<Option<Exit>>;
    /// SIGSTOP.
    fn pause(&mut self, member: usize) -> Result<()>;
    /// SIGCONT.
    fn resume(&mut self, member: usize) -> Result<()>;
    /// Starts the process and kills it right before an installed snapshot becomes the live store.
    fn start_with_kill_at_install(&mut self, member: usize) -> Result<()>;
    /// Blocks all writes of the disk until the power cut.
    fn stall_disk(&mut self, member: usize) -> Result<()>;
    /// Blocks the syncs of the log until the power cut; other writes continue.
    fn stall_log(&mut self, member: usize) -> Result<()>;
    /// Cuts the power of all given members at once.
    fn power_cut(&mut self, members: &[usize]) -> Result<()>;
    /// Cuts or repairs a link.
    fn cut(&mut self, from: Side, to: Side, cut: bool) -> Result<()>;
    /// Sets the packet loss of a link.
    fn loss(&mut self, from: Side, to: Side, percent: u8) -> Result<()>;
    /// Sets delay and jitter of a link.
    fn delay(&mut self, from: Side, to: Side, delay: Duration, jitter: Duration) -> Result<()>;
    /// Stops or resumes the data transfer on open connections.
    fn half_open(&mut self, from: Side, to: Side, stuck: bool) -> Result<()>;
    /// Closes the ports of the member; `None` opens them.
    fn close_ports(&mut self, member: usize, closed: Option<ClosedPorts>) -> Result<()>;
    /// Repairs all links.
    fn heal_network(&mut self) -> Result<()> {
        Ok(())
    }
    /// Fills the disk or frees its space.
    fn disk_full(&mut self, member: usize, full: bool) -> Result<()>;
    /// Makes syncs fail, or repairs the disk. The repair leaves the process stopped.
    fn disk_errors(&mut self, member: usize, failing: bool) -> Result<()>;
    /// Whether the member could not stage a snapshot because of [`TargetCluster::disk_errors`].
    fn has_staging_failed(&self, member: usize) -> Result<bool>;
    /// Throttles the disk; `None` ends the throttling.
    fn slow_disk(&mut self, member: usize, bytes_per_second: Option<u64>) -> Result<()>;
    /// Injects faults into system calls, in the syntax of strace's `inject`; `None` ends them.
    fn inject_syscall_faults(&mut self, member: usize, injection: Option<&str>) -> Result<()>;
    /// Starts the member with an older copy of its disk. Returns how it ended, or `None` if it runs with the
    /// copy.
    ///
    /// Errors: [`Refused`] if the member does not serve before; it then keeps its disk.
    fn restore_older_copy(&mut self, member: usize) -> Result<Option<Exit>>;
    /// Restarts the member with a failing or a working log output. Returns the exit if its code is not 0.
    fn fail_log_output(&mut self, member: usize, fails: bool) -> Result<Option<Exit>>;
    /// Starts a client that misbehaves at the member.
    fn start_neighbour(&mut self, member: usize, attack: Attack) -> Result<()>;
    /// Stops this client.
    fn stop_neighbour(&mut self) -> Result<()>;
    /// Flips bits in a cold file. Returns a description, or `None` if there is no cold file yet.
    fn rot(&mut self, member: usize, seed: u64) -> Result<Option<String>>;
    /// Adds and starts a member. Returns its position, which may be that of a removed member.
    ///
    /// Errors: [`Refused`] if the cluster did not do it in time; the caller may try again.
    fn join(&mut self) -> Result<usize>;
    /// Removes members that the cluster has added after the timeout of the request.
    fn remove_late_members(&mut self) -> Result<()> {
        Ok(())
    }
    /// Requests the removal of a member once. Returns whether the cluster accepted it.
    fn request_removal(&mut self, member: usize) -> Result<bool>;
    /// Removes a member and ends its process.
    ///
    /// Errors: [`Refused`] if the cluster did not do it in time; the caller may try again.
    fn remove(&mut self, member: usize) -> Result<()>;
}

/// API calls of the nemesis. A refused call is not a failure of the harness.
pub trait Api: Send {
    /// Position in `endpoints` of the member that reports itself as leader.
    fn leader(&self, endpoints: &[String]) -> Option<usize>;
    /// Transfers leadership to the member `name`.
    fn transfer(&self, name: &str) -> Result<()>;
    /// Starts a gc job.
    fn gc(&self, endpoint: &str) -> Result<()>;
    /// Purges all flushed log entries.
    fn purge(&self, endpoint: &str) -> Result<()>;
}
