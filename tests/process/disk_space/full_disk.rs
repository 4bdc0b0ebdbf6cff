//! Goal: a full disk is never a dead end, as docs/using/limits.md promises for volumes of 1 GiB or more.
//! Method: one member with **default options** on a real file system. The seed draws the disk size, the value
//! sizes, the pattern of deletes or overwrites, and the moment of a kill.
//! `full_cluster.rs` has three members.

use std::cell::{Cell, RefCell};
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use futures::future::join_all;
use nezha_api::etcd::lease_client::LeaseClient;
use nezha_api::etcd::request_op::Request as Operation;
use nezha_api::etcd::{DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, TxnRequest};
use nezha_client::Expiry;
use nezha_jepsen::cluster::disk::LoopDisk;
use nezha_jepsen::cluster::{Cluster, Conn, SERVING_PATIENCE, block_on, eventually, retry};
use rand::RngExt;
use rand::seq::{IndexedRandom, SliceRandom};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::space::fill;
use crate::api::batches::connect;
use crate::harness::random;
use crate::limits::large_ranges::{client, txn_of};

/// `NO_SPACE` in the etcd API.
const NO_SPACE: &str = "etcdserver: mvcc: database space exceeded";
const WRITERS: usize = 4;
/// Keys are spread over this many prefixes, so that one request can delete each of them.
const PREFIXES: u64 = 48;
/// A write waits 5 s for space. Beyond this time, it hangs.
const RESPONSE_TIME: Duration = Duration::from_secs(20);
const RECOVERY_TIME: Duration = Duration::from_secs(120);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Pattern {
    DeleteOldest,
    DeleteEveryThird,
    DeleteAtRandom,
    DeletePrefixes,
    RevokeLeases,
    Overwrite,
}

/// The phase in which the member is killed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    Filling,
    Full,
    /// During the deletes or overwrites.
    Changing,
    Recovering,
}

#[derive(Debug)]
struct Draw {
    seed: u64,
    disk_mib: u64,
    key_bytes: usize,
    value_bytes: RangeInclusive<usize>,
    pattern: Pattern,
    /// The keys of each prefix share a lease, whose id is the prefix plus 1.
    has_leases: bool,
    killed_in: Phase,
    /// Progress of that phase at the kill, from 0 to 1.
    killed_at: f64,
}

impl Draw {
    fn new(seed: u64) -> Draw {
        use Pattern::*;
        let mut rng = random::rng(seed, 0);
        // The first values live in the index. Long keys make the small ones fill the disk in good time.
        let shapes = [
            (1000, 0..=128),
            (600, 129..=1000),
            (32, 1000..=32 << 10),
            (32, 32 << 10..=1 << 20),
            (32, 1 << 20..=16 << 20),
        ];
        let (key_bytes, value_bytes) = shapes.choose(&mut rng).unwrap().clone();
        let patterns = [
            DeleteOldest,
            DeleteEveryThird,
            DeleteAtRandom,
            DeletePrefixes,
            RevokeLeases,
            Overwrite,
            Overwrite,
        ];
        let phases = [Phase::Filling, Phase::Full, Phase::Changing, Phase::Recovering];
        let pattern = *patterns.choose(&mut rng).unwrap();
        Draw {
            seed,
            disk_mib: rng.random_range(1024..=2048),
            key_bytes,
            value_bytes,
            pattern,
            has_leases: pattern == RevokeLeases || pattern == DeletePrefixes && rng.random(),
            killed_in: *phases.choose(&mut rng).unwrap(),
            killed_at: rng.random_range(0.0..0.6),
        }
    }

    fn key(&self, number: u64) -> Vec<u8> {
        let random = random::value_of(self.seed, &number.to_le_bytes(), self.key_bytes);
        [&[b'k', (number % PREFIXES) as u8], &random[..]].concat()
    }

    /// An overwrite keeps the value, so that its outcome does not matter after a kill.
    fn value(&self, number: u64) -> Vec<u8> {
        let len = random::rng(self.seed, number + 1).random_range(self.value_bytes.clone());
        random::value_of(self.seed, format!("value {number}").as_bytes(), len)
    }

    /// Returns the number of puts in one request of about 1 MiB at most.
    fn batch_keys(&self) -> u64 {
        ((1 << 20) / self.value_bytes.end()).clamp(1, 128) as u64
    }

    fn puts(&self, numbers: impl Iterator<Item = u64>, has_leases: bool) -> TxnRequest {
        txn_of(numbers.map(|number| {
            Operation::RequestPut(PutRequest {
                key: self.key(number).into(),
                value: self.value(number).into(),
                lease: if has_leases {
                    lease_of(number % PREFIXES)
                } else {
                    0
                },
                ..PutRequest::default()
            })
        }))
    }
}

fn lease_of(prefix: u64) -> i64 {
    prefix.cast_signed() + 1
}

fn delete(key: Vec<u8>, range_end: Vec<u8>) -> Operation {
    Operation::RequestDeleteRange(DeleteRangeRequest {
        key: key.into(),
        range_end: range_end.into(),
        prev_kv: false,
    })
}

#[derive(Clone)]
enum Write {
    Txn(TxnRequest),
    Grant(i64),
    Revoke(i64),
}

impl From<TxnRequest> for Write {
    fn from(request: TxnRequest) -> Write {
        Write::Txn(request)
    }
}

impl Write {
    async fn send(self, conn: &Conn) -> Result<(), Status> {
        let mut leases = LeaseClient::new(conn.channel());
        match self {
            Write::Txn(request) => client(conn).txn(request).await.map(drop),
            Write::Grant(id) => leases
                .lease_grant(LeaseGrantRequest { id, ttl: 3600 })
                .await
                .map(drop),
            Write::Revoke(id) => match leases.lease_revoke(LeaseRevokeRequest { id }).await {
                // An attempt before the kill has succeeded.
                Err(status) if status.code() == Code::NotFound => Ok(()),
                result => result.map(drop),
            },
        }
    }
}

struct Run {
    draw: Draw,
    cluster: RefCell<Cluster>,
    conn: Conn,
    disk_bytes: u64,
    killed_at: Cell<Option<Instant>>,
}

impl Run {
    /// Kills and restarts the member if `phase` has reached the drawn moment.
    fn reach(&self, phase: Phase, progress: f64) {
        if phase == self.draw.killed_in && progress >= self.draw.killed_at && self.killed_at.get().is_none() {
            let node = &mut self.cluster.borrow_mut().nodes[0];
            node.kill();
            node.start();
            self.killed_at.set(Some(Instant::now()));
        }
    }

    /// Returns false after `NO_SPACE`. Only the restart may cause other errors.
    async fn write(&self, request: &Write) -> bool {
        loop {
            let response = timeout(RESPONSE_TIME, request.clone().send(&self.conn)).await;
            let Err(status) = response.expect("a write hangs") else {
                return true;
            };
            if status.message() == NO_SPACE {
                return false;
            }
            let is_restarting = self
                .killed_at
                .get()
                .is_some_and(|at| at.elapsed() < SERVING_PATIENCE);
            assert!(is_restarting, "{status}");
            sleep(Duration::from_millis(100)).await;
        }
    }

    /// Returns the part of the disk that keys, values and the index take.
    async fn data_share(&self) -> f64 {
        let status = retry("the gc status", || self.conn.gc_status()).await;
        (status.live_bytes + status.index_bytes) as f64 / self.disk_bytes as f64
    }

    /// Puts new keys until they take `share_max` of the disk, or until a put is refused. Returns the numbers
    /// of the acknowledged keys, in the order of their puts.
    async fn fill(&self, share_max: f64) -> Vec<u64> {
        let batch_keys = self.draw.batch_keys();
        let mut keys = Vec::new();
        for round in 0.. {
            let share = self.data_share().await;
            // The next round must not exceed the share, even with the largest values.
            let round_bytes = WRITERS as u64 * batch_keys * *self.draw.value_bytes.end() as u64;
            if share + round_bytes as f64 / self.disk_bytes as f64 >= share_max {
                break;
            }
            let writers = (0..WRITERS as u64).map(async |writer| {
                let first = (round * WRITERS as u64 + writer) * batch_keys;
                let numbers = first..first + batch_keys;
                self.write(&self.draw.puts(numbers.clone(), self.draw.has_leases).into())
                    .await
                    .then_some(numbers)
            });
            let kill = async { self.reach(Phase::Filling, share) };
            let (written, ()) = tokio::join!(join_all(writers), kill);
            keys.extend(written.iter().flatten().cloned().flatten());
            if written.contains(&None) {
                break;
            }
        }
        self.reach(Phase::Filling, 1.0);
        keys
    }

    /// Sends `count` requests. Repeats a refused one for `patience`.
    async fn change(&self, count: usize, patience: Duration, request: impl Fn(usize) -> Write) {
        let writers = (0..WRITERS).map(async |writer| {
            for at in (writer..count).step_by(WRITERS) {
                self.reach(Phase::Changing, (at + 1) as f64 / count as f64);
                let request = request(at);
                let started = Instant::now();
                while !self.write(&request).await {
                    assert!(started.elapsed() < patience, "request {at} of {count}: NO_SPACE");
                }
            }
        });
        join_all(writers).await;
    }

    /// Deletes a third of `keys`, and returns those.
    async fn delete_a_third(&self, keys: &mut Vec<u64>) -> Vec<u64> {
        let mut count = keys.len().div_ceil(3);
        match self.draw.pattern {
            Pattern::DeleteEveryThird => keys.sort_by_key(|number| number % 3),
            Pattern::DeleteAtRandom => keys.shuffle(&mut random::rng(self.draw.seed, u64::MAX)),
            Pattern::DeletePrefixes | Pattern::RevokeLeases => {
                keys.sort_by_key(|number| number % PREFIXES);
                count = keys.partition_point(|number| number % PREFIXES < PREFIXES / 3);
            }
            Pattern::DeleteOldest | Pattern::Overwrite => {}
        }
        let deleted = Vec::from_iter(keys.drain(..count));
        if self.draw.pattern == Pattern::DeletePrefixes {
            let request = |at| txn_of([delete(vec![b'k', at as u8], vec![b'k', at as u8 + 1])]).into();
            self.change(PREFIXES as usize / 3, RESPONSE_TIME, request).await;
        } else if self.draw.pattern == Pattern::RevokeLeases {
            let request = |at| Write::Revoke(lease_of(at as u64));
            self.change(PREFIXES as usize / 3, RESPONSE_TIME, request).await;
        } else {
            let batches = Vec::from_iter(deleted.chunks(self.draw.batch_keys() as usize));
            let one = |number: &u64| delete(self.draw.key(*number), Vec::new());
            let request = |at: usize| txn_of(batches[at].iter().map(one)).into();
            self.change(batches.len(), RESPONSE_TIME, request).await;
        }
        deleted
    }

    /// Checks a sample of the keys.
    async fn assert_reads(&self, keys: &[u64], exist: bool) {
        for number in keys.iter().step_by(keys.len().div_ceil(100)) {
            let got = retry("a read", || self.conn.get(self.draw.key(*number))).await;
            assert_eq!(got.found, exist, "key {number}");
            assert!(
                !exist || got.value == self.draw.value(*number),
                "key {number} differs"
            );
        }
    }

    async fn check_deletes(&self) {
        for prefix in (0..PREFIXES).filter(|_| self.draw.has_leases) {
            assert!(self.write(&Write::Grant(lease_of(prefix))).await);
        }
        let mut keys = self.fill(f64::MAX).await;
        let share = self.data_share().await;
        println!("full with {} keys, which take {share:.2} of the disk", keys.len());
        // The space for deleting leased keys counts as part of the index.
        let share_min = if self.draw.has_leases { 0.5 } else { 2.0 / 3.0 };
        assert!(share > share_min, "NO_SPACE has come too early");
        self.reach(Phase::Full, 1.0);
        self.assert_reads(&keys, true).await;

        let started = Instant::now();
        let deleted = self.delete_a_third(&mut keys).await;
        println!("deleted {} keys in {:.1?}", deleted.len(), started.elapsed());
        self.reach(Phase::Recovering, 1.0);
        // One put could fit by chance, so a quarter of the deleted keys must return.
        let started = Instant::now();
        let (returning, gone) = deleted.split_at(deleted.len() / 4);
        for numbers in returning.chunks(self.draw.batch_keys() as usize) {
            let puts = self.draw.puts(numbers.iter().copied(), false).into();
            while !self.write(&puts).await {
                assert!(started.elapsed() < RECOVERY_TIME, "puts have not come back");
            }
        }
        println!("put {} keys in {:.1?}", returning.len(), started.elapsed());
        self.assert_reads(&keys, true).await;
        self.assert_reads(gone, false).await;
    }

    async fn check_overwrites(&self) {
        let keys = self.fill(2.0 / 3.0).await;
        println!(
            "{} keys take {:.2} of the disk",
            keys.len(),
            self.data_share().await
        );
        self.reach(Phase::Full, 1.0);
        // The garbage would fill the rest of the disk three times.
        let batch_keys = self.draw.batch_keys() as usize;
        let request = |at| {
            let mut rng = random::rng(!self.draw.seed, at as u64);
            self.draw
                .puts(keys.sample(&mut rng, batch_keys).copied(), false)
                .into()
        };
        let started = Instant::now();
        self.change(keys.len() * 3 / 2 / batch_keys, Duration::ZERO, request)
            .await;
        println!("overwrote them in {:.1?}", started.elapsed());
        self.reach(Phase::Recovering, 1.0);
        self.assert_reads(&keys, true).await;
    }
}

fn start(disk_mib: u64) -> (Cluster, LoopDisk) {
    let mut cluster = Cluster::new(1);
    let disk = LoopDisk::new(cluster.root(), "disk", disk_mib).unwrap();
    cluster.nodes[0].dir = disk.data();
    (cluster.start_and_serve(), disk)
}

#[test]
#[ignore = "needs root"]
fn a_full_disk_is_never_a_dead_end() {
    let draw = Draw::new(random::seed("a_full_disk_is_never_a_dead_end", 1));
    println!("{draw:?}");
    let (cluster, disk) = start(draw.disk_mib);
    let stat = rustix::fs::statvfs(disk.path()).unwrap();
    let cluster = block_on(async {
        let run = Run {
            draw,
            conn: cluster.nodes[0].conn(),
            cluster: RefCell::new(cluster),
            disk_bytes: stat.f_blocks * stat.f_frsize,
            killed_at: Cell::new(None),
        };
        if run.draw.pattern == Pattern::Overwrite {
            run.check_overwrites().await;
        } else {
            run.check_deletes().await;
        }
        assert!(run.killed_at.get().is_some(), "the member was never killed");
        run.cluster
    });
    cluster.into_inner().kill_and_check();
}

/// Regression: a start judged the free space before it removed the outputs of failed GC jobs.
#[test]
#[ignore = "needs root"]
fn a_start_removes_leftovers_and_the_status_names_other_files() {
    let (mut cluster, disk) = start(1024);
    block_on(async {
        cluster.nodes[0].conn().put_surely("key", "value").await;
        cluster.nodes[0].kill();
        // The temporary files make room to open the index, but not enough for a start. Only the index knows
        // that it does not need the table file.
        let leftovers = [
            ("values/L1-00000000000000ff.val.tmp", 1 << 20),
            ("index/ingest.tmp", 1 << 20),
            ("index/000999.sst", 30 << 20),
        ];
        let path = |name| disk.data().join("store-1").join(name);
        for (name, bytes) in leftovers {
            std::fs::write(path(name), vec![1; bytes]).unwrap();
        }
        disk.fill().unwrap();
        cluster.nodes[0].start();
        cluster.wait_serving().await;
        assert!(leftovers.iter().all(|(name, _)| !path(name).exists()));
        let conn = cluster.nodes[0].conn();
        eventually("a status that names other files", SERVING_PATIENCE, || async {
            let text = conn.status().await.unwrap().disk_low;
            text.contains("other files take").then_some(()).ok_or(text)
        })
        .await;
        assert!(conn.delete("key").await.unwrap().deleted);
        disk.free().unwrap();
        conn.put_surely("key", "again").await;
    });
    cluster.kill_and_check();
}

/// Other files leave less space than one segment needs, as on a small volume that 0.4.0 has filled.
#[test]
#[ignore = "needs root"]
fn the_status_says_how_much_space_a_job_lacks() {
    let (cluster, disk) = start(4096);
    block_on(async {
        let conn = cluster.nodes[0].conn();
        conn.gc_pause().await.unwrap();
        // Two segments of 31 MiB, and a quarter of each is garbage.
        for number in 0..64 {
            conn.put_surely(number.to_string(), random::value_of(number, b"", 1 << 20))
                .await;
        }
        for number in (0..64).step_by(4) {
            conn.delete(number.to_string()).await.unwrap();
        }
        let ballast = fill(disk.path(), 50 << 20);
        conn.gc_resume().await.unwrap();
        let missing_mib = eventually("the missing space", SERVING_PATIENCE, || async {
            let text = conn.status().await.unwrap().disk_low;
            let advice = text.split_once("add at least ").map(|(_, advice)| advice);
            let mib = advice.and_then(|advice| advice.strip_suffix(" MiB")?.parse::<u64>().ok());
            mib.ok_or(text)
        })
        .await;
        assert_eq!(conn.gc_status().await.unwrap().bytes_copied, 0);

        let ballast = std::fs::File::options().write(true).open(ballast).unwrap();
        ballast
            .set_len(ballast.metadata().unwrap().len() - (missing_mib << 20))
            .unwrap();
        eventually("a job", SERVING_PATIENCE, || async {
            let status = conn.gc_status().await.unwrap();
            (status.bytes_copied > 0)
                .then_some(())
                .ok_or(format!("{status:?}"))
        })
        .await;
    });
}

#[test]
#[ignore = "needs root"]
fn expiry_frees_a_full_disk() {
    let (cluster, _disk) = start(1024);
    block_on(async {
        let client = connect(&cluster);
        let put = |number: u64| {
            let value = random::value_of(number, b"", 256 << 10);
            client.put_with_ttl(format!("{number:05}"), value, Duration::from_hours(1))
        };
        let mut keys = 0;
        let refusal = loop {
            match put(keys).await {
                Ok(_) => keys += 1,
                Err(error) => break error,
            }
        };
        assert!(refusal.to_string().contains("space"), "{refusal}");
        // Like renewing a lease, changing one deadline needs no space for puts.
        for number in 0..keys / 2 {
            let now = Expiry::After(Duration::ZERO);
            assert!(client.set_expiry(format!("{number:05}"), now).await.unwrap());
        }
        eventually("space for puts", RECOVERY_TIME, || async {
            let puts = join_all((keys..keys + keys / 8).map(put)).await;
            let failed = puts.into_iter().find_map(Result::err);
            failed.map_or(Ok(()), |error| Err(error.to_string()))
        })
        .await;
        assert_eq!(client.get("00000").await.unwrap(), None);
    });
}
