//! Goal: a user reads and changes no key without the right, and each valid request with the right succeeds.
//! Method: a model decides random requests under random permissions. The test also checks each key in a
//! response, and each key that has changed. `NEZHA_TEST_ALL` runs 20 times as many rounds.

use nezha_jepsen::cluster::Cluster;
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use serde_json::{Value, json};
use tonic::Code;

use super::scenario;
use super::session::{DENIED, OK, Reply, Session, encode, number, verdict};
use crate::harness::random;

type Text = &'static str;

const KEYS: [Text; 7] = ["\0", "a", "a\0", "ab", "b", "c", "d"];
/// Each range starts, and each permission ends, at one of the `KEYS` or at one of their successors. These
/// keys therefore represent all others.
const SUCCESSORS: [Text; 6] = ["\0\0", "a\0\0", "ab\0", "b\0", "c\0", "d\0"];
const LEASES: [u64; 2] = [1, 2];
const READ: Text = "READ";
const WRITE: Text = "WRITE";
const ROUNDS: u64 = 25;
const REQUESTS_PER_ROUND: usize = 40;

fn all_keys() -> impl Iterator<Item = Text> {
    KEYS.into_iter().chain(SUCCESSORS)
}

fn contains(start: &str, end: &str, key: &str) -> bool {
    key == start.max("\0") || key > start && (end == "\0" || key < end)
}

/// The model: the permissions of a user, each with its access, start and end.
#[derive(Debug, Default)]
struct Model(Vec<(Text, Text, Text)>);

impl Model {
    fn allows(&self, access: &str, start: &str, end: &str) -> bool {
        let has = |key: Text| {
            self.0
                .iter()
                .any(|own| own.0.contains(access) && contains(own.1, own.2, key))
        };
        all_keys().filter(|key| contains(start, end, key)).all(has)
    }
}

/// Draws one request, and decides it with the model.
struct Generator<'a> {
    rng: &'a mut StdRng,
    model: &'a Model,
    /// The stored state of each of the `KEYS`.
    stored: &'a [Value],
    is_allowed: bool,
    has_empty_key: bool,
}

fn pick<T: Copy>(rng: &mut StdRng, items: &[T]) -> T {
    *items.choose(rng).unwrap()
}

fn key_or_empty(rng: &mut StdRng, empty_share: f64) -> Text {
    if rng.random_bool(empty_share) {
        ""
    } else {
        pick(rng, &KEYS)
    }
}

impl Generator<'_> {
    fn flag(&mut self) -> bool {
        self.rng.random_bool(0.3)
    }

    /// Draws a key and its end. Prefers allowed ones, so that many transactions have only one forbidden part.
    fn keys(&mut self, accesses: &[Text], is_range: bool) -> (String, String) {
        let mut retries = pick(self.rng, &[0, 20, 20]);
        loop {
            let key = key_or_empty(self.rng, 0.03);
            let end = if is_range { key_or_empty(self.rng, 0.2) } else { "" };
            let is_allowed = accesses.iter().all(|access| self.model.allows(access, key, end));
            if is_allowed || retries == 0 {
                self.is_allowed &= is_allowed;
                self.has_empty_key |= key.is_empty();
                return (encode(key), encode(end));
            }
            retries -= 1;
        }
    }

    /// Draws the keys of a write, and whether it also reads them.
    fn written_keys(&mut self, is_range: bool) -> ((String, String), bool) {
        let reads = self.flag();
        let accesses: &[Text] = if reads { &[READ, WRITE] } else { &[WRITE] };
        (self.keys(accesses, is_range), reads)
    }

    fn lease(&mut self, access: Text) -> u64 {
        let id = pick(self.rng, &LEASES);
        // An empty lease belongs to root, and has no key to read.
        self.is_allowed &= access == READ || self.stored.iter().any(|stored| number(&stored["lease"]) == id);
        for (key, stored) in KEYS.iter().zip(self.stored) {
            self.is_allowed &= number(&stored["lease"]) != id || self.model.allows(access, key, "");
        }
        id
    }

    fn lease_of_put(&mut self) -> u64 {
        if self.flag() { self.lease(WRITE) } else { 0 }
    }

    fn range(&mut self) -> Value {
        let (key, end) = self.keys(&[READ], true);
        let option = pick(self.rng, &["keys_only", "count_only", "serializable"]);
        json!({"key": key, "range_end": end, option: self.flag()})
    }

    fn put(&mut self) -> Value {
        let ((key, _), reads) = self.written_keys(false);
        json!({"key": key, "prev_kv": reads, "lease": self.lease_of_put()})
    }

    fn delete(&mut self) -> Value {
        let ((key, end), reads) = self.written_keys(true);
        json!({"key": key, "range_end": end, "prev_kv": reads})
    }

    fn txn(&mut self, depth: u32) -> Value {
        let compare = Vec::from_iter(self.flag().then(|| {
            let (key, end) = self.keys(&[READ], true);
            json!({"key": key, "range_end": end, "version": 0})
        }));
        json!({"compare": compare, "success": self.branch(depth), "failure": self.branch(depth)})
    }

    fn branch(&mut self, depth: u32) -> Vec<Value> {
        let count = pick(self.rng, &[0, 1, 1, 2]);
        let kinds = if depth < 3 { 5 } else { 3 };
        Vec::from_iter((0..count).map(|_| match self.rng.random_range(0..kinds) {
            0 => json!({"request_range": self.range()}),
            1 => json!({"request_put": self.put()}),
            2 => json!({"request_delete_range": self.delete()}),
            _ => json!({"request_txn": self.txn(depth + 1)}),
        }))
    }

    /// Draws a scan whose range is not empty.
    fn scan(&mut self) -> Value {
        let [prefix, start, end, resume] = [0.6; 4].map(|share| key_or_empty(self.rng, share));
        let reverse = self.flag();
        let selects = |key: Text| key.starts_with(prefix) && key >= start && (end.is_empty() || key < end);
        let remains = |key: Text| resume.is_empty() || if reverse { key < resume } else { key > resume };
        let keys = Vec::from_iter(all_keys().filter(|&key| selects(key) && remains(key)));
        if keys.is_empty() || !resume.is_empty() && !selects(resume) {
            return self.scan();
        }
        self.is_allowed &= keys.iter().all(|key| self.model.allows(READ, key, ""));
        let [prefix, start, end, resume] = [prefix, start, end, resume].map(encode);
        json!({"prefix": prefix, "start": start, "end": end, "resume_key": resume, "reverse": reverse})
    }

    /// Draws a get, a put or a delete of `nezha.v1`, as a call or in a pipeline.
    fn point_operation(&mut self, revision: u64) -> (Text, Value) {
        let kinds = [
            ("KvService/Get", "get"),
            ("KvService/Put", "put"),
            ("KvService/Delete", "delete"),
        ];
        let (method, operation) = pick(self.rng, &kinds);
        let mut request = if operation == "get" {
            json!({"key": self.keys(&[READ], false).0, "revision": pick(self.rng, &[0, revision])})
        } else {
            match self.written_keys(false) {
                ((key, _), true) => json!({"key": key, "precondition": {"mod_revision": revision}}),
                ((key, _), false) => json!({"key": key}),
            }
        };
        if operation == "put" {
            request["lease"] = self.lease_of_put().into();
        }
        if self.flag() {
            ("PipelineService/Pipeline", json!({operation: request}))
        } else {
            (method, request)
        }
    }

    fn batch_write(&mut self, revision: u64) -> Value {
        let precondition = json!({"mod_revision": revision});
        let count = pick(self.rng, &[1, 2, 3]);
        let operations = Vec::from_iter((0..count).map(|_| {
            let kind = pick(self.rng, &["put", "delete", "check"]);
            let ((key, _), is_conditional) = if kind == "check" {
                (self.keys(&[READ], false), true)
            } else {
                self.written_keys(false)
            };
            let mut operation = json!({"key": key, "precondition": is_conditional.then_some(&precondition)});
            if kind == "put" {
                operation["lease"] = self.lease_of_put().into();
            }
            json!({kind: operation})
        }));
        json!({"operations": operations})
    }

    /// Draws a method and its request. All keys were written at `revision`.
    fn request(&mut self, revision: u64) -> (Text, Value) {
        match self.rng.random_range(0..20) {
            0 => (pick(self.rng, &["KV/Range", "TxnService/Range"]), self.range()),
            1 => (pick(self.rng, &["KV/Put", "kv/put"]), self.put()),
            2 => ("KV/DeleteRange", self.delete()),
            3 => (
                "HistoryService/Versions",
                json!({"key": self.keys(&[READ], false).0}),
            ),
            4 => (
                "Lease/LeaseTimeToLive",
                json!({"ID": self.lease(READ), "keys": true}),
            ),
            5 => {
                let methods = [
                    "Lease/LeaseRevoke",
                    "Lease/LeaseKeepAlive",
                    "LeaseService/KeepAlive",
                ];
                (pick(self.rng, &methods), json!({"ID": self.lease(WRITE)}))
            }
            6 | 7 => {
                let (key, end) = self.keys(&[READ], true);
                let create = json!({"key": key, "range_end": end, "start_revision": revision});
                ("Watch/Watch", json!({"create_request": create}))
            }
            8 => ("KvService/Scan", self.scan()),
            9..=11 => self.point_operation(revision),
            12 => {
                let keys = [(); 2].map(|()| self.keys(&[READ], false).0);
                ("KvService/BatchGet", json!({"keys": keys}))
            }
            13 | 14 => ("KvService/BatchWrite", self.batch_write(revision)),
            _ => (pick(self.rng, &["KV/Txn", "kv/txn"]), self.txn(1)),
        }
    }
}

/// Returns the state of each of the `KEYS`; null if it does not exist.
async fn read_all(root: &Session) -> [Value; KEYS.len()] {
    let all = root
        .ok(
            "KV/Range",
            json!({"key": encode("\0"), "range_end": encode("\0")}),
        )
        .await;
    KEYS.map(encode).map(|key| {
        let mut kvs = all["kvs"].as_array().into_iter().flatten();
        kvs.find(|kv| kv["key"] == key).cloned().unwrap_or_default()
    })
}

/// Writes all keys, some of them with a lease. Returns the revision.
async fn write_all(root: &Session, rng: &mut StdRng) -> u64 {
    let put = |key: Text| json!({"request_put": {"key": encode(key), "lease": pick(rng, &[0, 0, 1, 2])}});
    let puts = KEYS.map(put);
    number(&root.ok("KV/Txn", json!({"success": puts})).await["header"]["revision"])
}

/// Adds a user with one role for each of its random permissions.
async fn add_random_user(root: &Session, name: &str, rng: &mut StdRng) -> Model {
    root.add_user(name).await;
    let mut model = Model::default();
    let count = rng.random_range(1..=6);
    while model.0.len() < count {
        let access = pick(rng, &[READ, WRITE, "READWRITE"]);
        let start = pick(rng, &KEYS);
        let end = key_or_empty(rng, 0.15);
        if end <= "\0" || start < end {
            let role = format!("{name}-{}", model.0.len());
            root.add_role(name, &role).await;
            root.grant(&role, access, start, end).await;
            model.0.push((access, start, end));
        }
    }
    model
}

/// Returns the response to a request; for a watch, its first events.
async fn send(user: &Session, method: &str, request: &Value) -> Reply {
    let response = user.decide(method, request).await?;
    if method == "Watch/Watch" {
        return user.start(method, request).await?.receive().await;
    }
    Ok(response)
}

/// Sends the requests of one user. Returns how many have succeeded. Errors: the first violation.
async fn run_round(root: &Session, user: &Session, model: &Model, rng: &mut StdRng) -> Result<u64, String> {
    let mut revision = 0;
    let mut before = read_all(root).await;
    let mut successes = 0;
    for step in 0..REQUESTS_PER_ROUND {
        if step % 10 == 0 {
            revision = write_all(root, rng).await;
            before = read_all(root).await;
        }
        let mut drawn = Generator {
            rng,
            model,
            stored: &before,
            is_allowed: true,
            has_empty_key: false,
        };
        let (method, request) = drawn.request(revision);
        let reply = send(user, method, &request).await;
        let violation = |text: &str| format!("{text}: {model:?}\n{method} {request}\n{reply:?}\n{before:?}");
        let is_expected = match verdict(&reply) {
            OK => drawn.is_allowed,
            DENIED => !drawn.is_allowed,
            "duplicate key given in txn request" | "mvcc: watcher range is empty" => true,
            "request_put: two operations write the same key" => true,
            _ => drawn.has_empty_key && reply.as_ref().is_err_and(|e| e.code() == Code::InvalidArgument),
        };
        if !is_expected {
            return Err(violation("the model disagrees"));
        }
        let after = read_all(root).await;
        let response = reply.as_ref().map(Value::to_string).unwrap_or_default();
        for (i, key) in KEYS.into_iter().enumerate() {
            if response.contains(&format!("\"{}\"", encode(key))) && !model.allows(READ, key, "") {
                return Err(violation(&format!("{key:?} was read")));
            }
            if before[i] != after[i] && !(reply.is_ok() && model.allows(WRITE, key, "")) {
                return Err(violation(&format!("{key:?} was changed")));
            }
        }
        if method == "Lease/LeaseRevoke" && reply.is_ok() {
            root.grant_lease(request["ID"].as_u64().unwrap()).await;
        }
        successes += u64::from(reply.is_ok());
        before = after;
    }
    Ok(successes)
}

/// Runs all rounds. Errors: the first violation.
pub fn compare_with_model(cluster: Cluster, seed: u64) -> Result<(), String> {
    let rounds = ROUNDS * if nezha_seeds::is_complete() { 20 } else { 1 };
    scenario(cluster, async |cluster, root, _| {
        for id in LEASES {
            root.grant_lease(id).await;
        }
        let mut successes = 0;
        for round in 0..rounds {
            let name = format!("user{round}");
            let mut rng = random::rng(seed, round);
            let model = add_random_user(&root, &name, &mut rng).await;
            let user = Session::anonymous(&cluster.nodes[0]).login(&name).await;
            successes += run_round(&root, &user, &model, &mut rng).await?;
        }
        let percent = 100 * successes / (rounds * REQUESTS_PER_ROUND as u64);
        assert!(
            (10..90).contains(&percent),
            "{percent} % of the requests have succeeded"
        );
        Ok::<(), String>(())
    })
}

#[test]
#[ignore = "slow"]
fn random_requests_follow_the_model() {
    let seed = random::seed("random_requests_follow_the_model", 50);
    compare_with_model(Cluster::new(1), seed).unwrap_or_else(|violation| panic!("{violation}"));
}
