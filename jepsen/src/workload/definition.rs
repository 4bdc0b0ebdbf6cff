//! The interface of a workload.

use std::time::Duration;

use futures::future::BoxFuture;
use nezha_checker::history::TxnKey;

use super::client::Client;

/// Generates the operations of clients on the keys below `<name>/`.
pub trait Workload: Send + Sync {
    /// Name of the workload and prefix of its keys.
    fn name(&self) -> &'static str;

    /// Returns the line that describes the workload in `nezha-jepsen list`.
    fn about(&self) -> &'static str;

    /// Relative number of clients in a mixed run.
    fn share(&self) -> usize;

    /// Runs one client until [`Client::turn`] returns false.
    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()>;

    /// How the final reads check all keys of the workload.
    fn final_read(&self) -> FinalRead {
        FinalRead::Scan
    }
}

/// Final read of all keys of a workload, after all faults are repaired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FinalRead {
    /// A scan of all keys below the prefix of the workload.
    Scan,
    /// A transaction that reads these keys.
    Txn(Vec<TxnKey>),
    /// All keys must be deleted at most this long after the clients have stopped.
    Expired(Duration),
}
