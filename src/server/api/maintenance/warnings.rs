//! Problems of a member that need action before they interrupt service. The thresholds are those of the
//! alerts in `deploy/monitoring/rules.yml`.

use nezha_vlog::fs::DiskSpace;

use super::MaintenanceHandler;
use super::catch_up::{describe_follower, describe_snapshot};

/// Used part of a disk above which a member warns.
const USED_RATIO_MAX: f64 = 0.85;
/// A member also warns if fewer than this many reserves for gc are free.
const FREE_RESERVES_MIN: u64 = 3;

impl MaintenanceHandler {
    pub(super) async fn warnings(&self, disk: &DiskSpace) -> Vec<String> {
        let reserve_bytes = self.gc.write_controller().disk().reserve_bytes;
        let mut warnings = Vec::from_iter(self.raft.incoming_snapshot().step().map(describe_snapshot));
        warnings.extend(disk_warning(disk, reserve_bytes));
        let metrics = self.raft.metrics();
        for catch_up in self.gc.catch_ups() {
            let member = metrics.members.iter().find(|member| member.id == catch_up.member);
            warnings.extend(member.map(|member| describe_follower(&member.node.name, &catch_up)));
        }
        // A follower may lag behind the progress of the backup.
        if metrics.is_leader() {
            let warning = self.store.backups().warning(self.store.executor().clock_ms());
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

    /// Returns why the disk of this member takes no puts; empty if it has space.
    pub(super) fn disk_low(&self) -> String {
        let disk = self.gc.write_controller().disk();
        if !disk.low {
            return String::new();
        }
        format!(
            "no disk space for puts: {} MiB free, {} MiB reserved for gc",
            disk.free_bytes >> 20,
            disk.reserve_bytes >> 20
        )
    }
}

fn disk_warning(disk: &DiskSpace, reserve_bytes: u64) -> Option<String> {
    let is_short = disk.used_ratio() > USED_RATIO_MAX || disk.free / FREE_RESERVES_MIN < reserve_bytes;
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
    fn a_disk_above_85_percent_or_near_its_reserve_has_a_warning() {
        let warns = |used, reserve_bytes| {
            let total = 1000;
            let free = 1000 - used;
            disk_warning(&DiskSpace { total, free, used }, reserve_bytes).is_some()
        };
        assert!(!warns(850, 50) && warns(851, 0) && warns(850, 51));
    }
}
