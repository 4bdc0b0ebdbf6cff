//! Latencies over time, for the measurement types timeseries, raw and csv.

use std::{
    collections::BTreeMap,
    time::{Duration, Instant},
};

use crate::report::measurements::Series;

/// The detail of a [`Timeline`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Resolution {
    /// The average of each window of this number of milliseconds.
    Window(u64),
    /// Each operation.
    Raw(RawFormat),
}

/// The format of a list of all latencies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum RawFormat {
    /// A header for each series, and the end of each operation in milliseconds.
    Ycsb,
    /// One header, and the start of each operation in microseconds.
    GoYcsb,
}

#[derive(Debug, Clone, Copy, Default)]
struct Window {
    count: u64,
    sum_us: u64,
}

#[derive(Debug, Clone, Copy)]
struct Point {
    /// Since the start of the measurement.
    ended_us: u64,
    latency_us: u64,
}

/// The average latency of the operations that ended in one window.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WindowAverage {
    /// Start of the window, in milliseconds since the start of the measurement.
    pub(crate) start_ms: u64,
    pub(crate) latency_us: f64,
}

/// Latencies by the time at which their operations ended. The default records nothing.
#[derive(Debug, Clone, Default)]
pub(crate) struct Timeline {
    recording: Option<(Instant, Resolution)>,
    /// By series, and by the start of the window in milliseconds.
    windows: BTreeMap<(Series, u64), Window>,
    points: BTreeMap<Series, Vec<Point>>,
}

impl Timeline {
    /// A timeline that begins at `start`. It records nothing without a resolution.
    pub(crate) fn new(start: Instant, resolution: Option<Resolution>) -> Timeline {
        Timeline {
            recording: resolution.map(|resolution| (start, resolution)),
            ..Timeline::default()
        }
    }

    /// Records one operation.
    pub(crate) fn record(&mut self, series: Series, ended: Instant, latency: Duration) {
        let Some((start, resolution)) = self.recording else {
            return;
        };
        let ended_us = ended.saturating_duration_since(start).as_micros() as u64;
        let latency_us = latency.as_micros() as u64;
        match resolution {
            Resolution::Window(ms) => self.add((series, ended_us / 1000 / ms * ms), 1, latency_us),
            Resolution::Raw(_) => {
                let points = self.points.entry(series).or_default();
                points.push(Point { ended_us, latency_us });
            }
        }
    }

    fn add(&mut self, key: (Series, u64), count: u64, sum_us: u64) {
        let window = self.windows.entry(key).or_default();
        window.count += count;
        window.sum_us += sum_us;
    }

    /// Adds the operations of `other`, which must have the same start.
    pub(crate) fn merge(&mut self, other: Timeline) {
        for (key, window) in other.windows {
            self.add(key, window.count, window.sum_us);
        }
        for (series, points) in other.points {
            self.points.entry(series).or_default().extend(points);
        }
    }

    /// Returns the average of each window that has operations, oldest first.
    pub(crate) fn averages(&self, series: Series) -> impl Iterator<Item = WindowAverage> {
        let windows = self.windows.range((series, 0)..=(series, u64::MAX));
        windows.map(|((_, ms), window)| WindowAverage {
            start_ms: *ms,
            latency_us: window.sum_us as f64 / window.count as f64,
        })
    }

    /// Returns a line for each operation, ordered by series and by its end.
    pub(crate) fn into_raw_lines(
        self,
        format: RawFormat,
        began_unix_us: u64,
    ) -> impl Iterator<Item = String> {
        let lines = self.points.into_iter().flat_map(move |(series, mut points)| {
            points.sort_unstable_by_key(|point| point.ended_us);
            let header = (format == RawFormat::Ycsb)
                .then(|| format!("{series} latency raw data: op, timestamp(ms), latency(us)"));
            let lines = points.into_iter().map(move |Point { ended_us, latency_us }| {
                let timestamp = match format {
                    RawFormat::Ycsb => (began_unix_us + ended_us) / 1000,
                    RawFormat::GoYcsb => (began_unix_us + ended_us).saturating_sub(latency_us),
                };
                format!("{series},{timestamp},{latency_us}")
            });
            header.into_iter().chain(lines)
        });
        let header = (format == RawFormat::GoYcsb).then(|| "operation,timestamp_us,latency_us".to_owned());
        header.into_iter().chain(lines)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::report::measurements::Section;

    const READ: Series = Series::plain(Section::Read);

    fn merged(resolution: Resolution) -> Timeline {
        let start = Instant::now();
        let mut total = Timeline::default();
        for (ended_ms, latency_us) in [(250, 7), (1, 10), (99, 15)] {
            let mut shard = Timeline::new(start, Some(resolution));
            shard.record(
                READ,
                start + Duration::from_millis(ended_ms),
                Duration::from_micros(latency_us),
            );
            total.merge(shard);
        }
        total
    }

    #[test]
    fn windows_average_all_shards() {
        let timeline = merged(Resolution::Window(100));
        let averages = timeline.averages(READ);
        let averages = averages.map(|average| (average.start_ms, average.latency_us));
        assert_eq!(Vec::from_iter(averages), [(0, 12.5), (200, 7.0)]);
    }

    #[test]
    fn raw_lines_have_the_timestamps_of_their_format() {
        let lines =
            |format| Vec::from_iter(merged(Resolution::Raw(format)).into_raw_lines(format, 1_000_000));
        assert_eq!(
            lines(RawFormat::Ycsb)[1..],
            ["READ,1001,10", "READ,1099,15", "READ,1250,7"]
        );
        assert_eq!(
            lines(RawFormat::GoYcsb)[..2],
            ["operation,timestamp_us,latency_us", "READ,1000990,10"]
        );
    }
}
