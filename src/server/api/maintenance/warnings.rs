//! Warns about problems that need attention before they interrupt service. The thresholds match the alerts in
//! `deploy/monitoring/rules.yml`.

use nezha_gc::policy::{DISK_BYTES_MIN, SpaceUser};
use nezha_vlog::fs::DiskSpace;

use super::MaintenanceHandler;
use super::catch_up::{describe_follower, describe_snapshot};

/// A member warns when its disk is fuller than this.
const USED_RATIO_MAX: f64 = 0.85;
/// A member also warns when its free space falls below this multiple of the GC reserve.
const FREE_RESERVES_MIN: u64 = 3;

impl MaintenanceHandler {
    pub(super) async fn warnings(&self, disk: &DiskSpace, kept_folders: &[String]) -> Vec<String> {
        let reserve_bytes = self.gc.write_controller().disk().reserve.bytes();
        let mut warnings = Vec::from_iter(self.raft.incoming_snapshot().step().map(describe_snapshot));
        warnings.extend(disk_warning(disk, reserve_bytes));
        warnings.extend(disk_size_warning(disk));
        if !kept_folders.is_empty() {
            warnings.push(format!(
                "the data of a removed member takes disk space: delete {} in the data directory unless \
                 writes are missing, see docs/operating/membership.md",
                kept_folders.join(", ")
            ));
        }
        let metrics = self.raft.metrics();
        for catch_up in self.gc.catch_ups() {
            let member = metrics.members.iter().find(|member| member.id == catch_up.member);
            warnings.extend(member.map(|member| describe_follower(&member.node.name, &catch_up)));
        }
        // A follower may lag behind the progress of the backup.
        if metrics.is_leader() {
            let warning = self
                .store
                .system()
                .backups()
                .warning(self.store.executor().clock_ms());
            warnings.extend(warning.map(str::to_owned));
        }
        if self.compactor.has_shortened() {
            let text = "the history was shortened for lack of space in the last hour: see `kvctl gc status`";
            warnings.push(text.to_owned());
        }
        warnings.extend(self.gc.warning().map(str::to_owned));
        warnings.extend(self.certificates.warnings().await);
        warnings
    }

    /// Returns why the disk of this member takes no puts; empty if it has space. `other_files` is the result
    /// of [`MaintenanceHandler::other_files`].
    pub(super) fn disk_low(&self, other_files: &str) -> String {
        let disk = self.gc.write_controller().disk();
        if !disk.low {
            return String::new();
        }
        let missing_for_deletes = disk
            .floor_bytes(SpaceUser::Delete)
            .saturating_sub(disk.free_bytes);
        let missing_bytes = missing_for_deletes.max(self.gc.missing_job_bytes());
        let advice = match missing_bytes.div_ceil(1 << 20) {
            0 => String::new(),
            mib => format!("; freeing space needs more: if this lasts, add at least {mib} MiB"),
        };
        format!(
            "no disk space for puts: {} MiB free, {} MiB reserved for gc{other_files}{advice}",
            disk.reported_free_bytes() >> 20,
            disk.reserve.bytes() >> 20
        )
    }

    /// Returns a clause about the space that other programs take; empty if there is little. `own_bytes` is
    /// the size of the log and the live store.
    pub(super) fn other_files(&self, disk: &DiskSpace, own_bytes: u64) -> String {
        let other_bytes = disk.used.saturating_sub(own_bytes);
        // A staged snapshot, a job's current output and preallocated blocks are not part of `own_bytes`.
        let uncounted_bytes = 2 * self.store.log().segment_bytes_max();
        if other_bytes <= uncounted_bytes || self.raft.incoming_snapshot().is_running() {
            return String::new();
        }
        format!("; other files take {} MiB of this disk", other_bytes >> 20)
    }
}

/// Returns a warning if a member cannot be sure to recover from a full disk of this size.
pub fn disk_size_warning(disk: &DiskSpace) -> Option<String> {
    if !disk.is_known() {
        let text = "the file system does not report its size, so no space is reserved for gc: do not let it \
                    fill up";
        return Some(text.to_owned());
    }
    (disk.total < DISK_BYTES_MIN).then(|| {
        format!(
            "the file system has only {} MiB, so deletes may not free it once it is full: use a volume of \
             1 GiB or more",
            disk.total >> 20
        )
    })
}

fn disk_warning(disk: &DiskSpace, reserve_bytes: u64) -> Option<String> {
    let is_near_reserve = disk.is_known() && disk.free / FREE_RESERVES_MIN < reserve_bytes;
    let is_short = disk.used_ratio() > USED_RATIO_MAX || is_near_reserve;
    is_short.then(|| {
        format!(
            "the disk is {:.0} % full, and has {} MiB left for puts: enlarge it, or delete keys",
            disk.used_ratio() * 100.0,
            disk.free.saturating_sub(reserve_bytes) >> 20
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_small_or_unknown_size_has_a_warning() {
        let disk = |total| DiskSpace {
            total,
            used: 0,
            free: total,
        };
        assert!(
            disk_size_warning(&disk(899 << 20))
                .unwrap()
                .contains("only 899 MiB")
        );
        assert!(disk_size_warning(&disk(900 << 20)).is_none());
        assert!(disk_size_warning(&disk(0)).unwrap().contains("does not report"));
        assert!(disk_warning(&disk(0), 1 << 20).is_none());
    }

    #[test]
    fn a_disk_above_85_percent_or_near_its_reserve_has_a_warning() {
        let warns = |used, reserve_bytes| {
            let total = 1000;
            let free = 1000 - used;
            disk_warning(&DiskSpace { total, free, used }, reserve_bytes).is_some()
        };
        assert!(!warns(850, 50) && warns(851, 0) && warns(850, 51));
    }
}
