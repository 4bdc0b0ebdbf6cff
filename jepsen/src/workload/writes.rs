//! Writes without reads, for the process tests and for measuring outages. Not part of a mixed run.

use futures::future::BoxFuture;
use rand::RngExt;
use rand::rngs::StdRng;

use super::Workload;
use super::client::Client;

/// One of so many writes of a reused key deletes it.
const DELETE_ONCE_IN: u32 = 8;

/// Chooses the size of the next value, in bytes.
pub type SizeOf = fn(&mut StdRng) -> usize;

/// Writes keys below `<name>/<label of the client>.`. The final reads must return each acknowledged write.
#[derive(Clone, Copy)]
pub struct Writes {
    /// Prefix of the keys.
    pub name: &'static str,
    /// Number of keys that each client overwrites and deletes; `None` for a new key in each write.
    pub reused_keys: Option<usize>,
    /// Draws the length of each value, in bytes.
    pub size_of: SizeOf,
}

impl Workload for Writes {
    fn name(&self) -> &'static str {
        self.name
    }

    fn about(&self) -> &'static str {
        "writes without reads"
    }

    fn share(&self) -> usize {
        1
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            let mut keys = vec![None; self.reused_keys.unwrap_or(1)];
            while client.turn().await {
                let slot = client.rng.random_range(0..keys.len());
                let key = keys[slot].take();
                let key = key.unwrap_or_else(|| format!("{}/{}", self.name, client.new_number()));
                if self.reused_keys.is_some() {
                    keys[slot] = Some(key.clone());
                    if client.once_in(DELETE_ONCE_IN) {
                        client.delete(&key, None).await;
                        continue;
                    }
                }
                let len = (self.size_of)(&mut client.rng);
                let value = client.new_value(len);
                client.write(&key, value).await;
            }
        })
    }
}
