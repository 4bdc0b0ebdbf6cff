use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use futures::future::BoxFuture;
use nezha_checker::history::{Call, LeaseStep, Outcome, Response};
use nezha_client::Condition;
use rand::RngExt;
use tokio::time::Instant;

use super::client::Client;
use super::client::connection::{Connection, Failed};
use super::{FinalRead, Workload, value};

/// TTLs in seconds, from the shortest one that the server grants.
const TTL: RangeInclusive<i64> = 2..=5;
/// How long a client renews a lease, in milliseconds: usually longer than the TTL.
const RENEWED_MS: Range<u64> = 0..12_000;
/// One of so many steps renews the lease; the others read the key.
const RENEW_ONCE_IN: u32 = 4;
/// Time after the longest TTL until all leases have ended, with an election.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Keeps keys alive with leases for a while, and reads them until they are deleted.
pub struct Lease {
    ttl: RangeInclusive<i64>,
    /// Converts a TTL in seconds to the shortest time on the clock of the client, in milliseconds.
    shortest_ms: fn(u64) -> u64,
}

impl Default for Lease {
    fn default() -> Lease {
        Lease {
            ttl: TTL,
            shortest_ms: |ttl| ttl * 1000,
        }
    }
}

impl Lease {
    /// Creates the workload for members whose clocks are up to twice as fast as that of the clients, and jump
    /// by up to a second.
    pub fn with_fast_clocks() -> Lease {
        Lease {
            ttl: *TTL.end()..=*TTL.end(),
            shortest_ms: |ttl| (ttl * 500).saturating_sub(1000),
        }
    }

    /// Runs and records a step on a key with the lease `id`, which is granted for `ttl` seconds.
    async fn step(&self, client: &mut Client, key: &str, id: i64, ttl: i64, step: LeaseStep) -> Outcome {
        let key = key.to_owned();
        let shortest_ms = self.shortest_ms;
        let call = Call::Lease {
            key: key.clone(),
            step,
        };
        client
            .record(call, move |connection| async move {
                // Seconds that remain; `None` if the key or its lease has ended.
                let remaining = match step {
                    LeaseStep::Attach => Some(attach(&connection, &key, id, ttl).await?),
                    LeaseStep::KeepAlive => {
                        Some(connection.lease_keep_alive(id).await?).filter(|remaining| *remaining > 0)
                    }
                    LeaseStep::Read => connection.get(&key).await?.1.map(|_| 0),
                };
                Ok(Response::Lease {
                    exists_ms: remaining.map(|seconds| shortest_ms(seconds.cast_unsigned())),
                })
            })
            .await
    }
}

/// Grants a lease and writes a key with it. Returns the granted TTL.
async fn attach(connection: &Connection, key: &str, id: i64, ttl: i64) -> Result<i64, Failed> {
    let granted = connection.lease_grant(ttl, id).await?;
    let value = value::bytes(&value::name(key, 0));
    connection.put(key, value, Condition::None, id).await?;
    Ok(granted)
}

impl Workload for Lease {
    fn name(&self) -> &'static str {
        "lease"
    }

    fn about(&self) -> &'static str {
        "keys with leases that are renewed for a while and then expire"
    }

    fn share(&self) -> usize {
        1
    }

    fn final_read(&self) -> FinalRead {
        FinalRead::Expired(Duration::from_secs(TTL.end().unsigned_abs()) + DELAY_MAX)
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            while client.turn().await {
                let key = format!("lease/{}", client.new_number());
                let id = client.rng.random_range(1..=i64::MAX);
                let ttl = client.rng.random_range(self.ttl.clone());
                let attached = self.step(client, &key, id, ttl, LeaseStep::Attach).await;
                let mut exists = matches!(attached, Outcome::Ok { .. });
                let renewed_until =
                    Instant::now() + Duration::from_millis(client.rng.random_range(RENEWED_MS));
                while exists && client.turn().await {
                    let step = if Instant::now() < renewed_until && client.once_in(RENEW_ONCE_IN) {
                        LeaseStep::KeepAlive
                    } else {
                        LeaseStep::Read
                    };
                    let outcome = self.step(client, &key, id, ttl, step).await;
                    exists = !matches!(
                        outcome,
                        Outcome::Ok {
                            response: Response::Lease { exists_ms: None }
                        }
                    );
                }
            }
        })
    }
}
