//! Writes that measure outages.

use futures::future::BoxFuture;

use super::Workload;
use super::client::Client;

/// Size of each value.
const VALUE_BYTES: usize = 1024;

/// Writes new keys continuously. Gaps between acknowledgements are outages, and every acknowledged key must
/// be readable. Not part of a mixed run; see `run::attend`.
#[derive(Default)]
pub struct Probe;

impl Probe {
    /// Key prefix of the client with this label.
    pub fn prefix(label: &str) -> String {
        format!("probe/{label}.")
    }
}

impl Workload for Probe {
    fn name(&self) -> &'static str {
        "probe"
    }

    fn about(&self) -> &'static str {
        "continuous unique writes that measure outages"
    }

    fn share(&self) -> usize {
        1
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            while client.turn().await {
                // Below `prefix`.
                let key = format!("probe/{}", client.new_number());
                let value = client.new_value(VALUE_BYTES);
                client.write(&key, value).await;
            }
        })
    }
}
