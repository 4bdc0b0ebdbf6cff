//! Executor of a simulated node: runs its blocking work on the single thread of the simulation.
//!
//! Work that waits for other work gets a real thread, but only one thread runs at any time: threads and
//! simulation pass control to each other.
//!
//! A slow sync blocks the log writer between its write and its acknowledgement. Other work may hold a lock
//! during a sync, so it is delayed afterwards: at its result, or at its next wait.

use std::cell::{Cell, RefCell};
use std::ops::ControlFlow;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, SystemTime};

use futures::FutureExt;
use futures::future::BoxFuture;
use nezha_store::{SimulatedExecutor, Work};
use parking_lot::{Mutex, MutexGuard};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::runtime::Handle;
use tokio::time::sleep;

use crate::plan::DiskSpeed;

/// Delay of a piece of work by thread and disk, with a normal and with a slow disk.
const NORMAL_MICROS: std::ops::Range<u64> = 50..2_000;
const SLOW_MICROS: std::ops::Range<u64> = 20_000..400_000;

/// An idle log writer with slow syncs looks for work so many times in the duration of a sync.
const POLLS_PER_SYNC: u32 = 16;

const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);
/// Years between 1970 and the start of the simulation, so that a clock can be behind.
const START_YEARS: u32 = 50;

/// Executor of a node between two restarts.
pub struct Executor {
    shared: Arc<Mutex<Shared>>,
    /// Duration of each sync.
    sync: Duration,
}

struct Shared {
    rng: StdRng,
    disk: DiskSpeed,
    clock_error_years: i32,
    exit: Option<i32>,
}

impl Executor {
    /// Creates an executor that draws its delays from `seed`. The disk must call [`before_sync`].
    pub fn new(seed: u64, sync: Duration) -> Arc<Executor> {
        Arc::new(Executor {
            sync,
            shared: Arc::new(Mutex::new(Shared {
                rng: StdRng::seed_from_u64(seed),
                disk: DiskSpeed::Normal,
                clock_error_years: 0,
                exit: None,
            })),
        })
    }

    /// Sets the speed of the disk.
    pub fn set_disk_speed(&self, speed: DiskSpeed) {
        self.shared().disk = speed;
    }

    /// Sets how far the date is ahead.
    pub fn set_clock_error(&self, years: i32) {
        self.shared().clock_error_years = years;
    }

    /// Exit code of the process, once the node has ended it.
    pub fn exit_code(&self) -> Option<i32> {
        self.shared().exit
    }

    fn delay(&self) -> Duration {
        let shared = &mut *self.shared();
        let range = if shared.disk == DiskSpeed::Slow {
            SLOW_MICROS
        } else {
            NORMAL_MICROS
        };
        Duration::from_micros(shared.rng.random_range(range))
    }

    fn shared(&self) -> MutexGuard<'_, Shared> {
        self.shared.lock()
    }
}

/// Message from the simulation to a thread.
enum Turn {
    Go,
    /// The node has crashed: unwind.
    End,
}

/// Message from a thread to the simulation.
enum Reply {
    WaitsFor(BoxFuture<'static, ()>),
    Done,
}

thread_local! {
    /// Channels of a thread that works for a node.
    static TURN: RefCell<Option<(Receiver<Turn>, Sender<Reply>)>> = const { RefCell::new(None) };
    /// How long a sync blocks this thread, if it is a log writer.
    static BLOCKING_SYNC: Cell<Option<Duration>> = const { Cell::new(None) };
    /// Syncs of the current work whose time has not passed yet.
    static DEFERRED_SYNCS: Cell<u32> = const { Cell::new(0) };
}

/// Lets the time of a sync pass, now or later.
pub fn before_sync() {
    match BLOCKING_SYNC.get() {
        Some(duration) => block_thread(sleep(duration).boxed()),
        None => DEFERRED_SYNCS.set(DEFERRED_SYNCS.get() + 1),
    }
}

/// Returns a future that waits for the deferred syncs of the current work.
fn deferred_syncs(sync: Duration) -> impl Future<Output = ()> {
    let duration = sync * DEFERRED_SYNCS.take();
    async move {
        if !duration.is_zero() {
            sleep(duration).await;
        }
    }
}

/// Passes control from this thread to the simulation until `until` is ready.
fn block_thread(until: BoxFuture<'static, ()>) {
    TURN.with_borrow(|turn| {
        let (_, said) = turn.as_ref().expect("only threads of this executor wait");
        let _ = said.send(Reply::WaitsFor(until));
    });
    wait_for_turn();
}

/// Panic payload that unwinds a thread of a crashed node.
struct NodeCrashed;

fn wait_for_turn() {
    let turn = TURN.with_borrow(|turn| {
        let (turns, _) = turn.as_ref().expect("only threads of this executor wait");
        turns.recv()
    });
    if !matches!(turn, Ok(Turn::Go)) {
        resume_unwind(Box::new(NodeCrashed));
    }
}

/// The simulation's handle of a thread. Ends the thread when dropped.
struct ThreadHandle {
    turns: Sender<Turn>,
    said: Receiver<Reply>,
    done: bool,
}

impl ThreadHandle {
    /// Runs the thread until it is done.
    async fn drive(mut self) {
        loop {
            if self.turns.send(Turn::Go).is_err() {
                self.done = true;
                return;
            }
            match self.said.recv() {
                Ok(Reply::WaitsFor(until)) => until.await,
                Ok(Reply::Done) | Err(_) => {
                    self.done = true;
                    return;
                }
            }
        }
    }
}

impl Drop for ThreadHandle {
    fn drop(&mut self) {
        while !self.done {
            let _ = self.turns.send(Turn::End);
            // A destructor that waits receives the same message.
            self.done = !matches!(self.said.recv(), Ok(Reply::WaitsFor(_)));
        }
    }
}

impl SimulatedExecutor for Executor {
    fn spawn_blocking(&self, work: Work) -> BoxFuture<'static, ()> {
        let delay = self.delay();
        let sync = self.sync;
        let task = tokio::spawn(async move {
            sleep(delay).await;
            DEFERRED_SYNCS.set(0);
            work();
            deferred_syncs(sync).await;
        });
        task.map(drop).boxed()
    }

    fn spawn_detached(&self, work: Work) {
        let delay = self.delay();
        let (turns, my_turns) = channel();
        let (saying, said) = channel();
        let inside = Handle::current();
        std::thread::spawn(move || {
            let _inside = inside.enter();
            TURN.set(Some((my_turns, saying.clone())));
            // The panic hook has recorded it.
            let _ = catch_unwind(AssertUnwindSafe(|| {
                wait_for_turn();
                work();
            }));
            TURN.set(None);
            let _ = saying.send(Reply::Done);
        });
        let hand = ThreadHandle {
            turns,
            said,
            done: false,
        };
        tokio::spawn(async move {
            let hand = hand;
            sleep(delay).await;
            hand.drive().await;
        });
    }

    fn block_on(&self, until: BoxFuture<'static, ()>) {
        if std::thread::panicking() {
            return;
        }
        // The scheduler may delay a thread that is ready.
        let is_late = self.shared().rng.random_ratio(1, 2);
        let late = is_late.then(|| self.delay());
        let syncs = deferred_syncs(self.sync);
        let until = async move {
            syncs.await;
            until.await;
            if let Some(late) = late {
                sleep(late).await;
            }
        };
        block_thread(until.boxed());
    }

    fn spawn_loop(&self, mut step: Box<dyn FnMut() -> ControlFlow<()> + Send>) {
        // Its own generator, so that the number of rounds does not change the delays of other work.
        let mut rng = StdRng::seed_from_u64(self.shared().rng.random());
        let sync = self.sync;
        let shared = self.shared.clone();
        // Runs one round. Returns the pause before the next one, if there is one.
        let mut round = move || {
            let disk = shared.lock().disk;
            if disk != DiskSpeed::Hung && step().is_break() {
                return None;
            }
            let micros = if disk == DiskSpeed::Normal {
                200..1500
            } else {
                SLOW_MICROS
            };
            Some(Duration::from_micros(rng.random_range(micros)))
        };
        if sync.is_zero() {
            let first = self.delay();
            tokio::spawn(async move {
                sleep(first).await;
                while let Some(pause) = round() {
                    sleep(pause).await;
                }
            });
            return;
        }
        self.spawn_detached(Box::new(move || {
            // The pause counts as a part of the sync.
            let poll_interval = sync / POLLS_PER_SYNC;
            BLOCKING_SYNC.set(Some(sync - poll_interval));
            while let Some(pause) = round() {
                block_thread(sleep(pause.max(poll_interval)).boxed());
            }
        }));
    }

    fn yield_now(&self) {
        if self.shared().rng.random_ratio(1, 4) {
            self.block_on(sleep(self.delay()).boxed());
        }
    }

    fn wall_clock(&self) -> SystemTime {
        SystemTime::now() + YEAR * START_YEARS.saturating_add_signed(self.shared().clock_error_years)
    }

    fn exit(&self, code: i32) {
        self.shared().exit.get_or_insert(code);
    }
}
