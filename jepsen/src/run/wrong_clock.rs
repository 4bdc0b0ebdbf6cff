//! Makes the wall clock of one member at a time wrong, which must not move any deadline.

use std::path::Path;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::JoinHandle;
use std::time::Duration;

use anyhow::{Context, Result};
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};

use crate::cluster::wall_clock::WallClock;

/// How long a clock is wrong, and how long all are right afterwards. The members remember a reading for a
/// second, so without the pause they would see two wrong clocks.
const INTERVAL: Duration = Duration::from_secs(2);
/// The errors of a clock, in seconds. A member that starts while another one is down cannot tell which of two
/// clocks is right, and its keys are late by the error. So the errors stay below the patience of the
/// workload.
const OFFSETS: [i64; 2] = [-6, 6];

/// The thread that sets the clocks.
pub(super) struct WrongClock {
    stop: mpsc::Sender<()>,
    thread: JoinHandle<Result<()>>,
}

impl WrongClock {
    /// Starts to set the clocks of the `members` of the cluster in `dir`.
    pub(super) fn start(dir: &Path, members: usize, seed: u64) -> WrongClock {
        let dir = dir.to_owned();
        let (stop, stopped) = mpsc::channel();
        let thread = std::thread::spawn(move || {
            let mut rng = StdRng::seed_from_u64(seed);
            let goes_on = || stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout);
            while goes_on() {
                let clock = WallClock::new(&dir, rng.random_range(1..=members));
                clock.set_offset(*OFFSETS.choose(&mut rng).unwrap_or(&0))?;
                goes_on();
                clock.set_offset(0)?;
            }
            Ok(())
        });
        WrongClock { stop, thread }
    }

    /// Corrects the clocks. Errors: one of them could not be set.
    pub(super) fn stop(self) -> Result<()> {
        drop(self.stop);
        self.thread
            .join()
            .ok()
            .context("the thread of the clocks has panicked")?
    }
}
