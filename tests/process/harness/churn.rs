//! Clients that repeatedly overwrite and delete the same keys, and the check of the final state.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::is_safe_to_retry;
use nezha_api::v1::Row;
use parking_lot::Mutex;
use rand::RngExt;
use tokio::task::JoinHandle;

use super::client::Conn;
use super::random;

/// Timeout of one call. It is short, so that a stopped node does not block a client for long.
const ANSWER_PATIENCE: Duration = Duration::from_secs(2);

/// Average number of writes before a client switches to another node. After a failure it switches
/// immediately.
const FAITHFUL: usize = 50;

/// Number of clients, keys per client, and size of the values.
#[derive(Debug, Clone, Copy)]
pub struct Shape {
    pub clients: u64,
    /// Keys of each client. No other client writes them.
    pub keys: u64,
    pub value_bytes: usize,
}

/// The responses to the writes of one key.
#[derive(Debug, Clone, Copy, Default)]
struct Told {
    /// Number and revision of the last acknowledged write.
    acknowledged: (u64, u64),
    /// Number of a later write with unknown outcome. No write follows it.
    unknown: Option<u64>,
}

type Ledger = Arc<Mutex<BTreeMap<Bytes, Told>>>;

/// Clients that overwrite and delete keys until they are stopped.
pub struct Churn {
    seed: u64,
    shape: Shape,
    told: Ledger,
    acknowledged: Arc<AtomicUsize>,
    clients: Background,
}

/// Result of a stopped [`Churn`]: the expected state of every key.
pub struct Churned {
    seed: u64,
    value_bytes: usize,
    told: BTreeMap<Bytes, Told>,
}

/// Returns the value of write number `round` of a key. The value contains this number.
fn value(seed: u64, key: &[u8], round: u64, len: usize) -> Vec<u8> {
    let mut value = round.to_le_bytes().to_vec();
    let name = [key, &round.to_le_bytes()].concat();
    value.extend(random::value_of(seed, &name, len));
    value
}

/// Whether write number `round` deletes the key.
fn deletes(seed: u64, key: &[u8], round: u64) -> bool {
    let name = [key, b"/deletes", &round.to_le_bytes()].concat();
    random::value_of(seed, &name, 1)[0].is_multiple_of(8)
}

impl Churn {
    /// Starts the clients, each over all of `conns`.
    pub fn start(conns: &[Conn], seed: u64, shape: Shape) -> Churn {
        let mut churn = Churn {
            seed,
            shape,
            told: Ledger::default(),
            acknowledged: Arc::default(),
            clients: Background::default(),
        };
        for client in 0..shape.clients {
            let conns = conns.iter().map(|conn| conn.patience(ANSWER_PATIENCE)).collect();
            let (told, acknowledged) = (churn.told.clone(), churn.acknowledged.clone());
            let stop = churn.clients.stop.clone();
            churn
                .clients
                .spawn(overwrite(conns, seed, client, shape, told, acknowledged, stop));
        }
        churn
    }

    /// Waits until `more` further writes are acknowledged.
    pub async fn wait_acknowledged(&self, more: usize, patience: Duration) {
        let goal = self.acknowledged.load(Ordering::Relaxed) + more;
        super::eventually("acknowledged overwrites", patience, || async {
            match self.acknowledged.load(Ordering::Relaxed) {
                now if now >= goal => Ok(()),
                now => Err(format!("{now} of {goal}")),
            }
        })
        .await;
    }

    /// Stops the clients after their current calls.
    pub async fn stop(self) -> Churned {
        self.clients.stop().await;
        let told = self.told.lock().clone();
        Churned {
            seed: self.seed,
            value_bytes: self.shape.value_bytes,
            told,
        }
    }
}

async fn overwrite(
    conns: Vec<Conn>,
    seed: u64,
    client: u64,
    shape: Shape,
    told: Ledger,
    acknowledged: Arc<AtomicUsize>,
    stop: Arc<AtomicBool>,
) {
    let mut rng = random::rng(seed, 1000 + client);
    // Number of abandoned names per key. After an unknown outcome the client uses a new name, because the old
    // write may still take effect after the next one.
    let mut given_up = vec![0; shape.keys as usize];
    let mut round = 0;
    let mut node = rng.random_range(0..conns.len());
    while !stop.load(Ordering::Relaxed) {
        round += 1;
        let number = rng.random_range(0..given_up.len());
        let key = Bytes::from(format!("churn/{client:03}/{number:03}/{}", given_up[number]));
        told.lock().entry(key.clone()).or_default().unknown = Some(round);
        if rng.random_range(0..FAITHFUL) == 0 {
            node = rng.random_range(0..conns.len());
        }
        let conn = &conns[node];
        let answer = if deletes(seed, &key, round) {
            conn.delete(&key).await.map(|answer| answer.header)
        } else {
            let value = value(seed, &key, round, shape.value_bytes);
            conn.put(&key, value).await.map(|answer| answer.header)
        };
        let refused = answer.as_ref().is_err_and(is_safe_to_retry);
        if let Ok(header) = answer {
            let revision = header.expect("every response has a header").revision;
            told.lock().insert(
                key,
                Told {
                    acknowledged: (round, revision),
                    unknown: None,
                },
            );
            acknowledged.fetch_add(1, Ordering::Relaxed);
            continue;
        }
        if refused {
            told.lock().get_mut(&key).unwrap().unknown = None;
        } else {
            given_up[number] += 1;
        }
        node = rng.random_range(0..conns.len());
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

impl Churned {
    /// Asserts on the whole state of a node that each key holds the result of its last acknowledged write, or
    /// of a later write with unknown outcome.
    pub fn assert_holds(&self, node: &str, rows: &[Row]) {
        let prefix = b"churn/".as_slice();
        let mut found: BTreeMap<&Bytes, &Row> = rows
            .iter()
            .filter(|row| row.key.starts_with(prefix))
            .map(|row| (&row.key, row))
            .collect();
        for (key, told) in &self.told {
            let fault = self.fault(key, *told, found.remove(key));
            let seed = self.seed;
            assert_eq!(
                fault, None,
                "seed {seed}, {node}: {key:?}, responses to its client: {told:?}"
            );
        }
        assert!(
            found.is_empty(),
            "{node}: keys that no client wrote: {:?}",
            found.keys()
        );
    }

    fn fault(&self, key: &[u8], told: Told, row: Option<&Row>) -> Option<String> {
        let (round, revision) = told.acknowledged;
        let Some(row) = row else {
            let gone = |round| deletes(self.seed, key, round);
            let absent = round == 0 || gone(round) || told.unknown.is_some_and(gone);
            return (!absent).then(|| "acknowledged write is lost".to_string());
        };
        let found = match row.value.first_chunk() {
            Some(round) => u64::from_le_bytes(*round),
            None => return Some(format!("has a value of {} bytes", row.value.len())),
        };
        let found_revision = row.metadata.unwrap_or_default().mod_revision;
        if deletes(self.seed, key, found) || row.value != value(self.seed, key, found, self.value_bytes) {
            return Some(format!(
                "has bytes that no client wrote, apparently of round {found}"
            ));
        }
        let expected = told.unknown == Some(found) || (found, found_revision) == (round, revision);
        (!expected).then(|| format!("holds round {found} of revision {found_revision}"))
    }
}

/// Tasks that run in the background until they are stopped.
#[derive(Default)]
pub struct Background {
    stop: Arc<AtomicBool>,
    tasks: Vec<JoinHandle<()>>,
}

impl Background {
    /// Requests gc runs from every node, each `pause` after the end of the last one: tests wait until a node
    /// is idle.
    pub fn collecting(conns: Vec<Conn>, pause: Duration) -> Background {
        let mut background = Background::default();
        for conn in conns {
            let (conn, stop) = (conn.patience(ANSWER_PATIENCE), background.stop.clone());
            background.spawn(async move {
                while !stop.load(Ordering::Relaxed) {
                    tokio::time::sleep(pause).await;
                    let status = conn.gc_status().await;
                    if status.is_ok_and(|status| !status.requested && status.job.is_none()) {
                        tokio::time::sleep(pause).await;
                        let _ = conn.gc_run().await;
                    }
                }
            });
        }
        background
    }

    fn spawn(&mut self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.push(tokio::spawn(task));
    }

    /// Stops the tasks after their current calls.
    pub async fn stop(self) {
        self.stop.store(true, Ordering::Relaxed);
        for task in self.tasks {
            task.await.expect("a background task must not panic");
        }
    }
}
