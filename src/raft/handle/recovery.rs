//! Waits until a restarted member has applied everything that it may have served before the restart.

use openraft::RaftMetrics;
use openraft::metrics::WaitError;

use super::reads::RaftReader;
use crate::types::TypeConfig;
use crate::types::errors::ReadError;

impl RaftReader {
    /// Waits until the entries that were committed before a restart are applied, and a leader has raised
    /// the feature level of old data. Local reads must wait for this.
    ///
    /// openraft's own method for this waits for the commit index to reach the *current* end of the log, which
    /// may never happen while clients write. This method fixes its goal when it is called.
    pub async fn wait_ready(&self) -> Result<(), ReadError> {
        let stopped = |error: WaitError| ReadError::Stopped {
            reason: error.to_string(),
        };
        let end_at_start = self.store.log().last_log_id().map(|id| id.index);
        let wait = self.raft.wait(None);

        let is_committed = |metrics: &RaftMetrics<TypeConfig>| is_old_log_committed(metrics, end_at_start);
        let committed = wait.metrics(is_committed, "the old log is committed").await;
        let commit_index = committed.map_err(stopped)?.cluster_committed.map(|id| id.index);

        let applied = wait.applied_index_at_least(commit_index, "the old log is applied");
        applied.await.map_err(stopped)?;
        self.wait_level_floor().await
    }
}

/// Whether a leader has committed all entries up to `end_at_start` that are still in the log. The log is
/// shorter if the leader has discarded an uncommitted tail.
fn is_old_log_committed(metrics: &RaftMetrics<TypeConfig>, end_at_start: Option<u64>) -> bool {
    let commit_index = metrics.cluster_committed.map(|id| id.index);
    commit_index.is_some() && commit_index >= end_at_start.min(metrics.last_log_index)
}

#[cfg(test)]
mod tests {
    use openraft::impls::leader_id_adv::LeaderId;

    use super::*;
    use crate::types::LogId;

    /// Checks a member whose log ended at index 100 when it started.
    fn is_committed(commit_index: Option<u64>, last_log_index: u64) -> bool {
        let leader = LeaderId { term: 2, node_id: 1 };
        let mut metrics = RaftMetrics::<TypeConfig>::new_initial(1);
        metrics.cluster_committed = commit_index.map(|index| LogId::new(leader, index));
        metrics.last_log_index = Some(last_log_index);
        is_old_log_committed(&metrics, Some(100))
    }

    /// Regression: on slow disks, a restarted member stayed unready for as long as clients wrote.
    #[test]
    fn writes_after_the_start_do_not_delay_readiness() {
        assert!(is_committed(Some(100), 105));
        assert!(is_committed(Some(5_000), 5_005));
    }

    #[test]
    fn the_old_log_must_be_committed_or_discarded() {
        assert!(!is_committed(None, 100));
        assert!(!is_committed(Some(99), 100));
        assert!(!is_committed(Some(99), 105));
        assert!(is_committed(Some(91), 91), "the leader has discarded the tail");
    }
}
