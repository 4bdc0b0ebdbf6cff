use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use futures::future::BoxFuture;
use nezha_checker::history::{Call, LeaseStep, Outcome, Response};
use rand::RngExt;
use tokio::time::Instant;

use super::client::Client;
use super::{FinalRead, Workload, value};

/// TTLs in milliseconds.
const TTL_MS: RangeInclusive<u64> = 2000..=5000;
/// How long a client extends a deadline, in milliseconds.
const EXTENDED_MS: Range<u64> = 0..4000;
/// One of so many steps extends the deadline; the others read the key.
const EXTEND_ONCE_IN: u32 = 4;
/// One of so many steps leaves its key behind, so that many deadlines are pending during each fault.
const LEAVE_ONCE_IN: u32 = 16;
/// Time after the longest TTL until all keys have expired, with an election.
const DELAY_MAX: Duration = Duration::from_secs(10);

/// Writes keys with a deadline, extends it for a while, and reads them until they are deleted. The checker
/// treats a deadline like the end of a lease.
#[derive(Default)]
pub struct Ttl {
    /// How early a key may expire on the clock of the client.
    tolerance_ms: u64,
}

impl Ttl {
    /// The name of the workload. It allows only one wrong wall clock at a time.
    pub const NAME: &str = "ttl";

    /// Creates the workload for members whose monotonic clocks run fast and jump. These carry the time
    /// forward for up to a second between two readings of the wall clocks.
    pub fn with_fast_clocks() -> Ttl {
        Ttl { tolerance_ms: 1000 }
    }

    async fn step(&self, client: &mut Client, key: &str, ttl_ms: u64, step: LeaseStep) -> Outcome {
        let key = key.to_owned();
        let lasts_ms = ttl_ms - self.tolerance_ms;
        let call = Call::Lease {
            key: key.clone(),
            step,
        };
        client
            .record(call, move |connection| async move {
                let exists_ms = match step {
                    LeaseStep::Attach => {
                        let value = value::bytes(&value::name(&key, 0));
                        connection.put_with_ttl(&key, value, ttl_ms).await?;
                        Some(lasts_ms)
                    }
                    LeaseStep::KeepAlive => connection.set_ttl(&key, ttl_ms).await?.then_some(lasts_ms),
                    LeaseStep::Read => connection.get(&key).await?.1.map(|_| 0),
                };
                Ok(Response::Lease { exists_ms })
            })
            .await
    }
}

impl Workload for Ttl {
    fn name(&self) -> &'static str {
        Self::NAME
    }

    fn about(&self) -> &'static str {
        "keys with deadlines, while one wall clock at a time is wrong; not a part of mixed"
    }

    fn share(&self) -> usize {
        1
    }

    fn final_read(&self) -> FinalRead {
        FinalRead::Expired(Duration::from_millis(*TTL_MS.end()) + DELAY_MAX)
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            while client.turn().await {
                let key = format!("{}/{}", Self::NAME, client.new_number());
                let ttl_ms = client.rng.random_range(TTL_MS);
                let written = self.step(client, &key, ttl_ms, LeaseStep::Attach).await;
                let mut exists = matches!(written, Outcome::Ok { .. });
                let mut extended_until =
                    Instant::now() + Duration::from_millis(client.rng.random_range(EXTENDED_MS));
                while exists && !client.once_in(LEAVE_ONCE_IN) && client.turn().await {
                    let extends = Instant::now() < extended_until && client.once_in(EXTEND_ONCE_IN);
                    let step = if extends {
                        LeaseStep::KeepAlive
                    } else {
                        LeaseStep::Read
                    };
                    match self.step(client, &key, ttl_ms, step).await {
                        Outcome::Ok { response } => exists = response != Response::Lease { exists_ms: None },
                        // A delayed extension could overtake a later one, and shorten it.
                        _ => extended_until = Instant::now(),
                    }
                }
            }
        })
    }
}
