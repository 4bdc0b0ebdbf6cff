use std::ops::Range;

use futures::future::BoxFuture;
use rand::RngExt;

use super::Workload;
use super::client::Client;
use super::rotation::Rotation;

/// Number of keys in a group.
const KEYS: usize = 16;
/// Operations before a new group replaces the current one.
const PER_GROUP: u64 = 1500;
/// Number of permanent keys in the wide range: together larger than the buffers of connection and server for
/// a slow reader.
const WIDE_KEYS: usize = 192;
/// Value sizes in the wide range and in groups whose scans need many messages.
const LONG_BYTES: Range<usize> = 60_000..160_000;
/// The same for runs with little CPU time.
const LIGHT_BYTES: Range<usize> = 1_000..8_000;
/// One of so many scans reads all keys slowly.
const SLOW_ONCE_IN: u32 = 200;

/// Scans concurrently written keys, in both directions, with and without limits, with fast and slow readers.
/// Each scan must return a single revision.
pub struct Scan {
    groups: Rotation,
    long: Range<usize>,
}

impl Scan {
    /// Creates the workload with smaller values, so that scans need less CPU time.
    pub fn light() -> Scan {
        Scan {
            long: LIGHT_BYTES,
            ..Scan::default()
        }
    }
}

impl Default for Scan {
    fn default() -> Scan {
        Scan {
            groups: Rotation::new("scan/", 1, PER_GROUP),
            long: LONG_BYTES,
        }
    }
}

impl Workload for Scan {
    fn name(&self) -> &'static str {
        "scan"
    }

    fn about(&self) -> &'static str {
        "scans in both directions, with limits, with fast and slow readers, during writes"
    }

    fn share(&self) -> usize {
        4
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            while client.turn().await {
                let group = self.groups.key(0);
                let key = |number: usize| format!("{group}/{number:02}");
                let number = client.rng.random_range(0..KEYS);
                match client.rng.random_range(0..100) {
                    0..40 if client.once_in(SLOW_ONCE_IN) => {
                        // Slow enough that gc deletes files during the scan.
                        let reverse = client.once_in(2);
                        client.scan_slowly("scan/", "scan0", reverse).await;
                    }
                    0..40 => {
                        let (start, end) = if client.once_in(2) {
                            (format!("{group}/"), format!("{group}0"))
                        } else {
                            let end = client.rng.random_range(number + 1..=KEYS);
                            (key(number), key(end))
                        };
                        let limit = if client.once_in(3) {
                            client.rng.random_range(1..KEYS as u64)
                        } else {
                            0
                        };
                        let reverse = client.once_in(2);
                        client.scan(&start, &end, reverse, limit).await;
                    }
                    40..46 => {
                        let number = client.rng.random_range(0..WIDE_KEYS);
                        let len = client.rng.random_range(self.long.clone());
                        let value = client.new_value(len);
                        client.write(&format!("scan/wide/{number:03}"), value).await;
                    }
                    46..85 => {
                        // In every third group, a scan needs many messages.
                        let len = if group.ends_with(['0', '3', '6', '9']) {
                            client.rng.random_range(self.long.clone())
                        } else {
                            client.rng.random_range(0..600)
                        };
                        let value = client.new_value(len);
                        client.write(&key(number), value).await;
                    }
                    _ => {
                        client.delete(&key(number), None).await;
                    }
                }
            }
        })
    }
}
