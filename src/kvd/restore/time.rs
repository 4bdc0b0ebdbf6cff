//! `--restore-at`: finds the last log entry of the state at a time.

use bytes::Bytes;
use nezha_api::CLOCK_INTERVAL_MS;
use nezha_api::log::request::Request;
use nezha_backup::{BackupError, BackupFile, Item, JUMP_MS, Target};
use nezha_raft::decode_entries;
use nezha_store::command;
use nezha_store::index::HistoryState;
use nezha_support::time::format_time;
use nezha_vlog::{Entry, Payload};

/// Returns the last log index of the state at `time_ms`. `files` are the plan for this time, and `history`
/// belongs to their snapshot. Blocking.
pub(super) fn last_index_at(
    target: &Target,
    files: &[BackupFile],
    history: &HistoryState,
    time_ms: u64,
) -> Result<u64, BackupError> {
    let snapshot = files[0].end();
    let mut search = Search {
        time_ms,
        is_exact: history.exact_from > 0,
        ..Search::default()
    };
    // The snapshot and all files but the last precede the time, so a later time in them is wrong.
    if history.time_ms <= time_ms {
        search.add(snapshot.index, Stated::Clock(history.time_ms));
    }

    // The time lies in the last file, but writes with early times may reach back further.
    let is_near = |file: &&BackupFile| file.end().time_ms.abs_diff(time_ms) < CLOCK_INTERVAL_MS;
    let near = files.iter().rev().skip(1).take_while(is_near).count();
    let first = (files.len() - 1 - near).max(1);
    let mut previous = files[first - 1].end();
    let mut unread = &files[first..];
    let mut items = target.read(unread.to_vec());
    let mut last_clock_ms = 0;
    while let Some((file, later)) = unread.split_first() {
        let item = items
            .blocking_recv()
            .expect("each file ends with an item or an error");
        let Item::Data { data, offset } = item? else {
            previous = file.end();
            unread = later;
            continue;
        };
        let entries = decode_entries(data).map_err(|error| BackupError::Corruption {
            file: target.name_of(file),
            offset,
            reason: error.to_string(),
        })?;
        let new = entries.iter().filter(|entry| entry.log_id.index > previous.index);
        for (index, stated) in new.filter_map(|entry| Some((entry.log_id.index, Stated::by(entry)?))) {
            // A backup of 0.2.0 does not record the jumps within a file.
            if let (Stated::Clock(clock_ms), []) = (stated, later)
                && std::mem::replace(&mut last_clock_ms, clock_ms) > clock_ms.saturating_add(JUMP_MS)
            {
                let reason = format!(
                    "the clock has jumped between revisions {} and {}, around this time. Next: choose one \
                     with --restore-revision",
                    previous.revision,
                    file.end().revision
                );
                return Err(target.invalid(reason));
            }
            if later.is_empty() || stated.time_ms() <= time_ms {
                search.add(index, stated);
            }
        }
    }
    match search.first_excluded {
        Some(index) if index <= snapshot.index => {
            let reason = format!(
                "its snapshot may have writes up to {}, because releases before 0.6 logged the time \
                 only once a second. Next: choose a time from then on, or --restore-revision {}",
                format_time(history.time_ms.saturating_add(CLOCK_INTERVAL_MS)),
                snapshot.revision
            );
            Err(target.invalid(reason))
        }
        excluded => Ok(excluded.map_or(u64::MAX, |index| index - 1)),
    }
}

/// The time that a log entry states for itself and the entries after it, in milliseconds since 1970.
#[derive(Clone, Copy)]
enum Stated {
    /// The exact time in the header of a command.
    Stamp(u64),
    /// A time that the leader logs once per [`CLOCK_INTERVAL_MS`].
    Clock(u64),
}

impl Stated {
    fn by(entry: &Entry) -> Option<Stated> {
        let Payload::Command(command) = &entry.payload else {
            return None;
        };
        let request = Bytes::copy_from_slice(command.request());
        match command::decode_request(&request, entry.log_id.index).ok()? {
            (header, _) if header.time_ms > 0 => Some(Stated::Stamp(header.time_ms)),
            (_, Request::ClockMs(clock_ms)) => Some(Stated::Clock(clock_ms)),
            (_, Request::SetHistoryLimit(limit)) => Some(Stated::Clock(limit.clock_ms)),
            _ => None,
        }
    }

    fn time_ms(self) -> u64 {
        let (Stated::Stamp(time_ms) | Stated::Clock(time_ms)) = self;
        time_ms
    }
}

/// Finds the first entry that may have been sent after `time_ms`.
#[derive(Default)]
struct Search {
    time_ms: u64,
    /// Whether the log has had a stamp, so that its times are exact from there on.
    is_exact: bool,
    /// Whether the log has stated a later time.
    has_passed: bool,
    first_excluded: Option<u64>,
}

impl Search {
    fn add(&mut self, index: u64, stated: Stated) {
        self.has_passed |= stated.time_ms() > self.time_ms;
        if !self.has_passed && matches!(stated, Stated::Stamp(_)) {
            // All earlier entries were sent before this one's time.
            self.is_exact = true;
            self.first_excluded = None;
        }
        let may_be_later = stated.time_ms().saturating_add(CLOCK_INTERVAL_MS) > self.time_ms;
        if self.has_passed || may_be_later && !self.is_exact {
            self.first_excluded.get_or_insert(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Stated::{Clock, Stamp};
    use super::*;

    fn first_excluded<const N: usize>(log: &[Stated], times: [u64; N]) -> [Option<u64>; N] {
        times.map(|time_ms| {
            let mut search = Search {
                time_ms,
                ..Search::default()
            };
            (0..).zip(log).for_each(|(index, time)| search.add(index, *time));
            search.first_excluded
        })
    }

    #[test]
    fn stamps_are_exact_and_the_times_of_earlier_releases_count_a_second_later() {
        let exact = [Stamp(5000), Stamp(5002), Stamp(5001), Clock(6000)];
        assert_eq!(
            first_excluded(&exact, [4999, 5001, 5002, 6000]),
            [Some(0), Some(1), Some(3), None]
        );
        let upgraded = [Clock(5000), Clock(6000), Stamp(6300), Stamp(6400)];
        assert_eq!(
            first_excluded(&upgraded, [5999, 6000, 6299, 6300]),
            [Some(0), Some(1), Some(1), Some(3)]
        );
    }
}
