use futures::future::BoxFuture;
use rand::RngExt;

use super::Workload;
use super::client::{Client, revision_read};
use super::rotation::Rotation;

/// Number of counters in use at the same time.
const SLOTS: usize = 3;
/// Increments of a counter before a new one replaces it.
const PER_KEY: u64 = 500;

/// Increments counters with plain writes, and with a read and a conditional write. The version of a key must
/// count each acknowledged increment once, and no refused one.
pub struct Counter {
    keys: Rotation,
}

impl Default for Counter {
    fn default() -> Counter {
        Counter {
            keys: Rotation::new("counter/", SLOTS, PER_KEY),
        }
    }
}

impl Workload for Counter {
    fn name(&self) -> &'static str {
        "counter"
    }

    fn about(&self) -> &'static str {
        "increments, plain and with compare-and-swap"
    }

    fn share(&self) -> usize {
        3
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            while client.turn().await {
                let slot = client.rng.random_range(0..self.keys.slots());
                let key = self.keys.key(slot);
                // Only a plain write takes effect twice if a member repeats it.
                if client.once_in(2) {
                    let value = client.new_value(0);
                    client.write(&key, value).await;
                    continue;
                }
                let Some(revision) = revision_read(&client.read(&key).await) else {
                    continue;
                };
                if !client.turn().await {
                    return;
                }
                let value = client.new_value(0);
                client.cas(&key, revision, value).await;
            }
        })
    }
}
