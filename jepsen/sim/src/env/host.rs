//! A simulated machine: its disk, its index, and the production node, which is restarted after each crash.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nezha::internals::{HistoryConfig, HistoryMode, Node, Platform, RaftHandle, Retention};
use nezha::{Config, NodeParts, Options};
use nezha_store::Store;
use nezha_store::index::MapEngine;
use nezha_vlog::format::segment_path;
use nezha_vlog::fs::CrashFs;
use nezha_vlog::inspect::{self, Item};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use tokio::sync::Notify;

use super::net::{self, CLIENT_PORT, PEER_PORT, client_addr, peer_addr};
use crate::env::executor::{Executor, before_sync};
use crate::plan::{CrashKind, DiskSpeed, PowerCutPoint, Schedule};

/// Small, so that segments fill, gc runs and lagging members need snapshots within seconds.
const SEGMENT_BYTES: u64 = 1 << 20;

/// Log2 of the bytes in a message of a scan, drawn at each start: one row for half of the starts, else up to
/// the production size.
const SCAN_CHUNK_BITS: std::ops::RangeInclusive<u32> = 12..=20;
const SCAN_ROW_BITS: u32 = 10;

/// Log2 of the bytes in the cache of watch events, drawn at each start: from less than a value to the events
/// of many seconds.
const WATCH_CACHE_BITS: std::ops::RangeInclusive<u32> = 12..=22;
/// Interval of progress notifications, drawn at each start.
const WATCH_PROGRESS_MILLIS: std::ops::Range<u64> = 50..2_000;

/// Age at which all members compact a revision on an ordinary day.
pub const RETENTION: Duration = Duration::from_secs(3);

/// Limit of the log's entry cache.
pub const CACHE_BYTES: u64 = 1 << 20;

/// One of so many starts has a fast clock, by up to so many per mille. No clock is slow: relative to a fast
/// one, the others are.
const FAST_ONE_IN: u32 = 2;
const FAST_PER_MILLE: std::ops::RangeInclusive<u32> = 10..=1_000;
/// Interval at which a fast clock is advanced.
const CLOCK_STEP: Duration = Duration::from_millis(4);

/// Storage and Raft of a running node, for checks.
#[derive(Clone)]
pub struct Running {
    /// The log, the index and the value files of the node.
    pub store: Arc<Store>,
    /// Gives access to the Raft state of the node, and proposes writes.
    pub raft: RaftHandle,
}

/// Properties of a machine and its node that last for the whole run.
#[derive(Clone, Copy, Debug, Default)]
pub struct HostOptions {
    /// The schedule of the run, on which some options of the node depend.
    pub schedule: Schedule,
    /// Whether the node runs with `--history off`.
    pub is_history_off: bool,
    /// Whether some starts have a fast clock.
    pub has_fast_clocks: bool,
    /// Duration of each sync.
    pub sync: Duration,
}

/// A simulated machine.
pub struct Host {
    /// Name of the machine and of its node.
    pub name: String,
    options: HostOptions,
    state: Mutex<HostState>,
    stop: Notify,
}

struct HostState {
    rng: StdRng,
    fs: CrashFs,
    engine: Arc<MapEngine>,
    bootstrap: Bootstrap,
    executor: Option<Arc<Executor>>,
    running: Option<Running>,
    /// How the last process ended, if none runs.
    ended: Option<ProcessExit>,
    /// Pending jump of the clock.
    jump: Duration,
    interruptions: u64,
    /// Time since the start of the node, on its own clock.
    uptime: Duration,
}

/// How a process exited.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ProcessExit {
    /// Exit code of the process.
    pub code: i32,
    /// The error, or a description.
    pub why: String,
}

/// How the node enters the cluster.
#[derive(Clone, Debug)]
pub enum Bootstrap {
    /// As one of these initial members.
    Initial(Vec<String>),
    /// Added to a running cluster with these members.
    Joiner(Vec<String>),
}

impl Host {
    /// A machine with an empty disk.
    pub fn new(name: &str, bootstrap: Bootstrap, options: HostOptions, seed: u64) -> Arc<Host> {
        Arc::new(Host {
            name: name.to_owned(),
            options,
            state: Mutex::new(HostState {
                rng: StdRng::seed_from_u64(seed),
                fs: CrashFs::new(),
                engine: Arc::default(),
                bootstrap,
                executor: None,
                running: None,
                ended: None,
                jump: Duration::ZERO,
                interruptions: 0,
                uptime: Duration::ZERO,
            }),
            stop: Notify::new(),
        })
    }

    fn state(&self) -> MutexGuard<'_, HostState> {
        self.state.lock()
    }

    fn config(&self, bootstrap: &Bootstrap, rng: &mut StdRng) -> Config {
        let list = |names: &[String], form: &dyn Fn(&String) -> String| {
            names.iter().map(form).collect::<Vec<_>>().join(",")
        };
        let bootstrap = match bootstrap {
            Bootstrap::Initial(names) => {
                let member = |name: &String| format!("{name}={}/{}", peer_addr(name), client_addr(name));
                ("initial-cluster", list(names, &member))
            }
            Bootstrap::Joiner(names) => ("join", list(names, &|name| client_addr(name))),
        };
        let options = Options::from([
            ("name", self.name.clone()),
            ("data-dir", "/data".into()),
            ("listen-client", format!("0.0.0.0:{CLIENT_PORT}")),
            ("listen-peer", format!("0.0.0.0:{PEER_PORT}")),
            ("insecure", "true".into()),
            ("advertise-client", client_addr(&self.name)),
            ("advertise-peer", peer_addr(&self.name)),
            bootstrap,
            ("log-segment-bytes", SEGMENT_BYTES.to_string()),
            ("log-cache-bytes", CACHE_BYTES.to_string()),
            ("value-bytes-max", "1MiB".into()),
            // Drawn at each start, so the members differ and each leader may write another form.
            (
                "compression",
                ["lz4", "lz4", "zstd", "none"][rng.random_range(0..4)].into(),
            ),
            ("space-floor-bytes", (8 * SEGMENT_BYTES).to_string()),
            ("lagging-log-bytes-max", SEGMENT_BYTES.to_string()),
            ("disk-reserve-bytes", "1MiB".into()),
        ]);
        let mut config = options
            .resolve(|_| None)
            .expect("the options of a simulated node");
        let scan_chunk_bits = if rng.random_ratio(1, 2) {
            SCAN_ROW_BITS
        } else {
            rng.random_range(SCAN_CHUNK_BITS)
        };
        config.history = HistoryConfig {
            mode: if self.options.is_history_off {
                HistoryMode::Off
            } else {
                HistoryMode::On
            },
            bytes_max: Some(1 << rng.random_range(16..23)),
            // Compactions by the number of revisions are five minutes apart, which is longer than a run.
            retention: if self.options.schedule == Schedule::OrdinaryDay {
                Retention::Period(RETENTION)
            } else if rng.random_ratio(1, 3) {
                Retention::Unlimited
            } else {
                Retention::Period(Duration::from_millis(rng.random_range(1..5000)))
            },
        };
        config.watch_cache_bytes = if !self.options.is_history_off && rng.random_ratio(1, 6) {
            0
        } else {
            1 << rng.random_range(WATCH_CACHE_BITS)
        };
        config.watch_progress_interval = Duration::from_millis(rng.random_range(WATCH_PROGRESS_MILLIS));
        config.scan_chunk_bytes = 1 << scan_chunk_bits;
        // With little memory, gc sorts without waiting for scans, and its jobs write several runs.
        config.memory_bytes = if rng.random_ratio(1, 3) { 1 << 10 } else { 1 << 30 };
        config.gc_memory_bytes = 1 << rng.random_range(16..25);
        config
    }

    /// Runs the node from its start to its exit. The body of the simulated host.
    pub async fn live(self: Arc<Host>) {
        let (config, parts) = {
            let mut state = self.state();
            state.ended = None;
            state.interruptions += 1;
            let executor = Executor::new(state.rng.random(), self.options.sync);
            state.fs.set_before_sync(before_sync);
            state.executor = Some(executor.clone());
            let parts = NodeParts {
                engine: state.engine.clone(),
                fs: Arc::new(state.fs.clone()),
                platform: Platform {
                    executor: nezha_store::Executor::simulated(executor),
                    transport: net::net(),
                },
                lock: false,
                ..NodeParts::new(0)
            };
            let fast = if self.options.has_fast_clocks && state.rng.random_ratio(1, FAST_ONE_IN) {
                state.rng.random_range(FAST_PER_MILLE)
            } else {
                0
            };
            tokio::spawn(run_clock(self.clone(), fast));
            let HostState { bootstrap, rng, .. } = &mut *state;
            (self.config(bootstrap, rng), parts)
        };
        let mut node = match Node::start(config, parts).await {
            Ok(node) => node,
            Err(error) => return self.end(error.exit_code(), error.to_string()),
        };
        self.state().running = Some(Running {
            store: node.store().clone(),
            raft: node.raft().clone(),
        });
        let error = tokio::select! {
            error = node.ended() => Some(error),
            () = self.stop.notified() => node.stop().await.err(),
        };
        match error {
            None => self.end(0, "stopped gracefully".to_owned()),
            Some(error) => self.end(error.exit_code(), error.to_string()),
        }
    }

    fn end(&self, code: i32, why: String) {
        let mut state = self.state();
        state.running = None;
        state.ended.get_or_insert(ProcessExit { code, why });
    }

    /// Stops the node gracefully.
    pub fn stop(&self) {
        self.stop.notify_one();
    }

    /// How the process exited, if it has; its remaining tasks must then be ended with [`Host::crash`].
    pub fn ended(&self) -> Option<ProcessExit> {
        let mut state = self.state();
        if let Some(code) = state.executor.as_ref().and_then(|executor| executor.exit_code()) {
            let why = "the process exited".to_owned();
            state.ended.get_or_insert(ProcessExit { code, why });
        }
        state.ended.clone()
    }

    /// The node, if it runs.
    pub fn running(&self) -> Option<Running> {
        self.state().running.clone()
    }

    /// Returns a handle of the current simulated disk. [`Host::crash`] replaces the disk.
    pub fn disk(&self) -> CrashFs {
        self.state().fs.clone()
    }

    /// Moves the clock forward, as after a pause of the machine.
    pub fn jump(&self, by: Duration) {
        self.state().jump += by;
    }

    /// Sets how far the date is ahead, until the next start.
    pub fn set_clock_error(&self, years: i32) {
        if let Some(executor) = &self.state().executor {
            executor.set_clock_error(years);
        }
    }

    /// Counts the starts of the node and the jumps of its clock. Both end its waits early.
    pub fn interruptions(&self) -> u64 {
        self.state().interruptions
    }

    /// Returns the time since the start of the node on its own clock, which may be faster than that of the
    /// simulation.
    pub fn uptime(&self) -> Duration {
        self.state().uptime
    }

    /// Flips one bit of a cold file: any file except the active log segment. Returns a description, or `None`
    /// if there is no cold file.
    pub fn rot(&self) -> Option<String> {
        let state = &mut *self.state();
        let mut files = state.fs.files();
        files.retain(|(path, bytes)| *bytes > 0 && path.starts_with("/data"));
        let is_log = |path: &Path| path.extension().is_some_and(|extension| extension == "log");
        if let Some(active) = files.iter().rposition(|(path, _)| is_log(path)) {
            files.remove(active);
        }
        let (path, bytes) = files.choose(&mut state.rng)?;
        let (offset, bit) = (state.rng.random_range(0..*bytes), state.rng.random_range(0..8));
        state.fs.flip_bit(path, offset, bit);
        Some(format!(
            "{} of {}: bit {bit} of byte {offset}",
            path.display(),
            self.name
        ))
    }

    /// Flips one bit of the last group in the log, and returns a description. Returns `None` if the log has
    /// no group, or ends with an unfinished write. Call it while no process runs.
    pub fn corrupt_last_write(&self) -> Option<String> {
        let state = &mut *self.state();
        let dir = Path::new("/data/log");
        let mut last = None;
        let mut is_torn = false;
        let mut visit = |item| match item {
            Item::Segment { .. } => last = None,
            Item::Group(group) => last = Some(group),
            Item::Torn { .. } => is_torn = true,
            _ => {}
        };
        inspect::walk(&state.fs, dir, &mut visit).ok()?;
        let group = last.filter(|_| !is_torn)?;
        let (offset, bit) = (
            state.rng.random_range(group.offset..group.end()),
            state.rng.random_range(0..8),
        );
        state.fs.flip_bit(&segment_path(dir, group.segment), offset, bit);
        Some(format!(
            "last write in {} of {}: bit {bit} of byte {offset}",
            group.segment, self.name
        ))
    }

    /// Cuts the power at a later disk operation.
    pub fn power_cut_at(&self, point: PowerCutPoint) {
        let disk = self.disk();
        match point {
            PowerCutPoint::Operation(kind, skip) => disk.halt_at(kind, skip),
            PowerCutPoint::Path(part, skip) => disk.halt_at_path(part, skip),
        }
    }

    /// Sets the speed of the disk until the process ends.
    pub fn set_disk_speed(&self, speed: DiskSpeed) {
        if let Some(executor) = &self.state().executor {
            executor.set_disk_speed(speed);
        }
    }

    /// Replaces disk and index by what survives the crash. Call it after all tasks of the node have ended.
    pub fn crash(&self, kind: CrashKind) {
        let mut state = self.state();
        state.running = None;
        state.executor = None;
        state.ended = None;
        let seed = state.rng.random();
        state.fs = match kind {
            CrashKind::Kill => state.fs.fork(),
            CrashKind::PowerCut => state.fs.crash(seed),
        };
        let mut rng = StdRng::seed_from_u64(seed);
        // The engine may have flushed any part of its data; the rest is lost with the process.
        let engine = state
            .engine
            .after_crash(|unflushed| rng.random_range(0..=unflushed));
        state.engine = Arc::new(engine);
    }
}

/// Advances the clock of the machine, which all timers and instants of the node use.
async fn run_clock(host: Arc<Host>, fast_per_mille: u32) {
    let started = tokio::time::Instant::now();
    loop {
        host.state().uptime = started.elapsed();
        tokio::time::sleep(CLOCK_STEP).await;
        let jump = std::mem::take(&mut host.state().jump);
        host.state().interruptions += u64::from(!jump.is_zero());
        let ahead = CLOCK_STEP * fast_per_mille / 1_000 + jump;
        if !ahead.is_zero() {
            tokio::time::advance(ahead).await;
        }
    }
}
