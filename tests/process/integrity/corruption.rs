//! Goal: a node detects a flipped bit in one of its files, reports file and offset, and never serves the
//! corrupt value. The other two nodes continue to serve.
//! Method: the test locates values in the log files of a stopped node, in a sealed and in the active segment,
//! and flips one bit of one value. It starts the node, reads the value, runs `kvd check`, and repairs the
//! file by flipping the bit back, unless the node has replaced it.

use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use nezha_jepsen::cluster::{Cluster, assert_refused, block_on};
use nezha_vlog::SegmentId;
use nezha_vlog::format::{SegmentHeader, parse_segment_name};
use tonic::Code;

use crate::harness::membership::wait_logged;
use crate::harness::random::{seed, value_of};

const DATA_CORRUPT: i32 = 12;
pub const VALUES: usize = 160;
const VALUE_BYTES: usize = 20_000;

/// Location of a value in the files of a node.
pub struct Spot {
    pub file: PathBuf,
    pub offset: u64,
}

impl Spot {
    /// Flips the lowest bit of the byte at this location.
    pub fn flip(&self) {
        let file = std::fs::OpenOptions::new()
            .read(true)
            .write(true)
            .open(&self.file)
            .unwrap();
        let mut byte = [0];
        file.read_exact_at(&mut byte, self.offset).unwrap();
        byte[0] ^= 1;
        file.write_all_at(&byte, self.offset).unwrap();
        file.sync_all().unwrap();
    }
}

/// Returns the log files of a node, oldest first.
pub fn log_files(dir: &Path) -> Vec<PathBuf> {
    let mut files: Vec<PathBuf> = std::fs::read_dir(dir.join("log"))
        .expect("the log directory must exist")
        .map(|entry| entry.unwrap().path())
        .filter(|path| path.extension().is_some_and(|e| e == "log"))
        .collect();
    files.sort();
    files
}

/// Waits until the active log segment meets a condition, and returns its path and its content.
pub fn wait_for_log(dir: &Path, condition: impl Fn(SegmentId, &[u8]) -> bool) -> (PathBuf, Vec<u8>) {
    let started = Instant::now();
    loop {
        let path = log_files(dir).pop().unwrap();
        let segment = parse_segment_name(path.file_name().unwrap()).unwrap();
        if let Ok(bytes) = std::fs::read(&path)
            && condition(segment, &bytes)
        {
            return (path, bytes);
        }
        assert!(started.elapsed() < Duration::from_secs(60), "{}", path.display());
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the segment that a running node writes to. A new node leaves its first segment at about the time
/// when it starts to serve, because that one has no durable mark. This function waits for that.
pub fn active_log(dir: &Path) -> PathBuf {
    let has_mark = |id, bytes: &[u8]| SegmentHeader::decode(bytes, id).is_ok_and(|header| header.has_mark);
    wait_for_log(dir, has_mark).0
}

/// Searches the files for the given bytes.
pub fn find(files: &[PathBuf], bytes: &[u8]) -> Option<Spot> {
    files.iter().find_map(|file| {
        // A running node may have deleted an obsolete file.
        let content = std::fs::read(file).ok()?;
        // The first eight bytes are rare, so a search for them alone is fast.
        let starts = content
            .windows(8)
            .enumerate()
            .filter(|(_, w)| *w == &bytes[..8])
            .map(|(i, _)| i);
        let offset = starts.into_iter().find(|i| content[*i..].starts_with(bytes))? as u64;
        Some(Spot {
            file: file.clone(),
            offset,
        })
    })
}

/// Behavior of a node with corrupt data.
#[derive(Debug, PartialEq, Eq)]
pub enum Conduct {
    /// The node did not start, and its error contains file and offset.
    RefusedToOpen,
    /// The node started, and the read returned DATA_LOSS.
    RefusedToServe,
    /// The node reported the file, and returned the value of another member.
    PassedOn,
    /// The node returned bytes that no client wrote.
    ServedWrongBytes,
}

/// Starts a node whose `key` has a flipped bit, and returns its behavior. Panics on any other behavior.
pub async fn conduct(cluster: &mut Cluster, at: usize, key: &str, right: &[u8], spot: &Spot) -> Conduct {
    cluster.nodes[at].start();
    let conn = cluster.nodes[at].conn();
    let started = std::time::Instant::now();
    loop {
        if cluster.nodes[at].process().exited().unwrap().is_some() {
            let (code, log) = cluster.nodes[at].ends();
            assert_eq!(code, DATA_CORRUPT, "{log}");
            let file = spot.file.file_name().unwrap().to_string_lossy().into_owned();
            assert!(
                log.contains(&file) && log.contains("offset"),
                "the error must contain file and offset:\n{log}"
            );
            return Conduct::RefusedToOpen;
        }
        match conn.get_stale(key).await {
            Ok(got) if got.found && got.value == right => {
                // A repair may already have cleared the mark.
                let found = format!("corrupt file found file={}", spot.file.display());
                wait_logged(&cluster.nodes[at], &found).await;
                return Conduct::PassedOn;
            }
            Ok(got) if got.found => return Conduct::ServedWrongBytes,
            Err(status) if status.code() == Code::DataLoss => {
                let error = assert_refused::<()>(Err(status), Code::DataLoss, "DATA_CORRUPT");
                let file = spot.file.file_name().unwrap().to_string_lossy().into_owned();
                assert!(
                    error.message.contains(&file),
                    "the error must contain the file: {}",
                    error.message
                );
                return Conduct::RefusedToServe;
            }
            other => assert!(started.elapsed().as_secs() < 60, "unexpected response: {other:?}"),
        }
        tokio::time::sleep(std::time::Duration::from_millis(50)).await;
    }
}

/// Starts a cluster with values in sealed and active segments of each node.
pub fn filled(seed: u64, prepare: impl Fn(&mut Cluster)) -> Cluster {
    let mut cluster = Cluster::new(3).with_options(&["--log-segment-bytes", "1MiB"]);
    prepare(&mut cluster);
    cluster.start_all();
    block_on(async {
        cluster.wait_serving().await;
        let conn = cluster.nodes[0].conn();
        for n in 0..VALUES {
            let key = key(n);
            conn.put_surely(&key, value(seed, &key)).await;
            // A lagging follower would write all values in one group, and so in one segment.
            if n % 16 == 0 {
                cluster.wait_caught_up().await;
            }
        }
        cluster.wait_caught_up().await;
    });
    cluster
}

pub fn key(n: usize) -> String {
    format!("corruption/{n:04}")
}

pub fn value(seed: u64, key: &str) -> Vec<u8> {
    value_of(seed, key.as_bytes(), VALUE_BYTES)
}

#[test]
#[ignore = "slow"]
fn a_flipped_bit_is_named_and_never_served() {
    let seed = seed("a_flipped_bit_is_named_and_never_served", 12);
    let mut cluster = filled(seed, |_| {});
    let at = 1;
    let files = log_files(&cluster.nodes[at].dir);
    assert!(files.len() > 2, "the log must have several segments: {files:?}");
    // An early value is in a sealed segment, and the last one is in the active segment.
    for n in [3, VALUES - 1] {
        cluster.nodes[at].kill();
        let key = key(n);
        let right = value(seed, &key);
        let files = log_files(&cluster.nodes[at].dir);
        let mut spot = find(&files, &right).expect("the value must be in the log");
        spot.offset += VALUE_BYTES as u64 / 2;
        let active = spot.file == *files.last().unwrap();
        spot.flip();

        let (code, output) = cluster.nodes[at].check();
        let file = spot.file.file_name().unwrap().to_string_lossy().into_owned();
        assert_eq!(code, DATA_CORRUPT, "{output}");
        assert!(output.contains(&file) && output.contains("offset"), "{output}");

        block_on(async {
            let conduct = conduct(&mut cluster, at, &key, &right, &spot).await;
            println!("{key}, active segment: {active}: {conduct:?}");
            assert_ne!(conduct, Conduct::ServedWrongBytes);
            // The other two nodes continue to serve, including this key.
            for other in [0, 2] {
                let conn = cluster.nodes[other].conn();
                conn.put_surely("corruption/after", "served").await;
                assert!(conn.get_stale(&key).await.unwrap().value == right);
            }
            // A linearizable read through the corrupt node never returns wrong bytes either.
            if cluster.nodes[at].is_started() {
                match cluster.nodes[at].conn().get(&key).await {
                    Ok(got) => assert!(got.value == right, "wrong bytes"),
                    Err(status) => assert_eq!(status.code(), Code::DataLoss, "{status:?}"),
                }
                cluster.nodes[at].kill();
            }
        });
        if spot.file.exists() {
            spot.flip();
        }
        cluster.start_all();
        block_on(async {
            cluster.wait_serving().await;
            cluster.wait_caught_up().await;
            assert!(cluster.nodes[at].conn().get_stale(&key).await.unwrap().value == right);
        });
    }
    cluster.kill_and_check();
}
