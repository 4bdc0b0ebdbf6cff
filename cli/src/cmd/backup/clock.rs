//! Detects clock jumps in the log's timestamps by comparing them with this process's monotonic clock.

use nezha_api::v1::LogPosition;
use nezha_backup::{Header, JUMP_MS};
use tokio::time::Instant;

/// Maximum number of clock jumps recorded in a header. Earlier backward jumps still show in the file times.
const JUMPS_MAX: usize = 1000;

/// Returns `position` with the time of the log, which a restore also uses within a file. The clock of the
/// member that has responded may differ from that of the leader.
pub fn with_log_time(mut position: LogPosition) -> LogPosition {
    if position.log_time_ms != 0 {
        position.time_ms = position.log_time_ms;
    }
    position
}

/// The jumps of one chain.
pub struct Jumps {
    /// See [`Header::jumps`].
    recorded: Vec<u64>,
    /// Whether the clock has jumped since the last log file.
    is_pending: bool,
    last: LogPosition,
    /// Start of the last poll.
    polled_at: Option<Instant>,
    /// The time of `last` was written to the log after this instant.
    written_after: Option<Instant>,
}

impl Jumps {
    /// Continues after the file with `header`.
    pub fn new(header: &Header) -> Jumps {
        Jumps {
            recorded: header.jumps.clone(),
            is_pending: false,
            last: header.end,
            polled_at: None,
            written_after: None,
        }
    }

    /// Compares the result of a poll that has started at `polled_at` with that of the previous one.
    pub fn observe(&mut self, position: LogPosition, polled_at: Instant) {
        let last = std::mem::replace(&mut self.last, position);
        // A short jump between two polls leaves only its step back. Files of 0.2.0 do not record it.
        let has_steps = last.log_time_ms != 0 && position.log_time_ms != 0;
        self.is_pending |= has_steps && last.clock_step_ms != position.clock_step_ms;
        if position.time_ms != last.time_ms {
            let elapsed_ms = self
                .written_after
                .map_or(u64::MAX, |at| at.elapsed().as_millis() as u64);
            let latest_ms = last.time_ms.saturating_add(JUMP_MS).saturating_add(elapsed_ms);
            self.is_pending |=
                !(last.time_ms.saturating_sub(JUMP_MS)..=latest_ms).contains(&position.time_ms);
            self.written_after = self.polled_at;
        }
        self.polled_at = Some(polled_at);
    }

    /// Whether the clock has jumped since the last log file.
    pub fn is_pending(&self) -> bool {
        self.is_pending
    }

    /// Returns the jumps for the header of the log file that ends at `index`.
    pub fn up_to(&self, index: u64) -> Vec<u64> {
        let newest = &self.recorded[self.recorded.len().saturating_sub(JUMPS_MAX - 1)..];
        newest
            .iter()
            .copied()
            .chain(self.is_pending.then_some(index))
            .collect()
    }

    /// Records that the log file that ends at `index` is complete.
    pub fn commit(&mut self, index: u64) {
        self.recorded = self.up_to(index);
        self.is_pending = false;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_pause_is_no_jump() {
        let mut jumps = Jumps::new(&Header::default());
        // The pause before a poll, the time of the log, and its last step, in seconds.
        let polls = [
            (0, 100, 0),
            (1, 101, 0),
            (600, 701, 0),
            (1, 702, 0),
            (1, 900, 0),
            (1, 704, 0),
            (1, 705, 705),
        ];
        for (index, (pause, time, step)) in (1..).zip(polls) {
            tokio::time::advance(Duration::from_secs(pause)).await;
            let position = LogPosition {
                log_time_ms: time * 1000,
                clock_step_ms: step * 1000,
                ..LogPosition::default()
            };
            jumps.observe(with_log_time(position), Instant::now());
            jumps.commit(index);
        }
        assert_eq!(jumps.up_to(8), [5, 6, 7]);
    }
}
