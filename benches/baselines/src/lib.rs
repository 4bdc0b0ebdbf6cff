//! The baseline systems that Nezha is benchmarked against. Production code never uses them.
//!
//! To make the comparison fair, each [`Baseline`] is a Nezha node with a different storage engine. It shares
//! Nezha's services, network, Raft, log writer, group commit and caches, and differs only in the [`Engine`]
//! and in how large a value is stored there. The `baseline` binary runs one just as `kvd` runs Nezha.
//!
//! The systems and their names come from the Nezha paper (ICDE 2026), but the implementations are ours.
#![forbid(unsafe_code)]

mod classic;
mod format;
mod settings;
#[cfg(test)]
mod tests;

use std::fmt;
use std::sync::Arc;

use clap::ValueEnum;
use nezha::{NodeParts, Options};
use nezha_store::index::{Engine, RocksEngine};

pub use settings::Settings;

use classic::{ClassicEngine, Wal};

/// Default of `--space-floor-bytes` for a classic store. Its log contains only garbage, so a bound relative
/// to the live data is useless. This one leaves space for the log that is kept for a lagging member (4 GiB).
const CLASSIC_SPACE_FLOOR_BYTES: u64 = 8 << 30;

/// A storage engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Storage {
    /// Whole values in RocksDB. Its WAL is written but not synced, because the synced Raft log makes them
    /// durable.
    Original,
    /// The same, with a WAL that is synced for each batch.
    OriginalSynced,
    /// The same without a WAL, as in PASV (FAST 2022).
    Pasv,
    /// A distributed WiscKey (FAST 2016): values in blob files of RocksDB. The WAL is written but not synced.
    Dwisckey,
    /// Nezha without gc.
    NezhaNogc,
    /// Nezha.
    Nezha,
}

impl Storage {
    /// All storage engines.
    pub const ALL: [Storage; 6] = [
        Storage::Original,
        Storage::OriginalSynced,
        Storage::Pasv,
        Storage::Dwisckey,
        Storage::NezhaNogc,
        Storage::Nezha,
    ];

    /// The WAL of a classic store; `None` if the values stay in the Raft log.
    fn wal(self) -> Option<Wal> {
        match self {
            Storage::Original | Storage::Dwisckey => Some(Wal::Unsynced),
            Storage::OriginalSynced => Some(Wal::Synced),
            Storage::Pasv => Some(Wal::Off),
            Storage::NezhaNogc | Storage::Nezha => None,
        }
    }
}

macro_rules! display_as_on_the_command_line {
    ($($name:ty),*) => { $(
        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                match self.to_possible_value() {
                    Some(value) => f.write_str(value.get_name()),
                    None => write!(f, "{self:?}"),
                }
            }
        }
    )* };
}

display_as_on_the_command_line!(Storage, Settings);

/// A system to compare with: a storage engine with its settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Baseline {
    storage: Storage,
    settings: Settings,
}

impl Baseline {
    /// Creates a baseline.
    pub fn new(storage: Storage, settings: Settings) -> Baseline {
        Baseline { storage, settings }
    }

    /// Returns the parts of a node of this system, with a block cache of `cache_bytes`.
    pub fn parts(self, cache_bytes: u64) -> NodeParts {
        let mut parts = NodeParts {
            version: self.to_string(),
            ..NodeParts::new(cache_bytes)
        };
        match self.storage.wal() {
            Some(wal) => {
                parts.engine = self.classic(wal, cache_bytes);
                parts.inline_value_max = u32::MAX;
            }
            None => parts.engine = Arc::new(RocksEngine::new(&settings::product(self.settings, cache_bytes))),
        }
        parts
    }

    fn classic(self, wal: Wal, cache_bytes: u64) -> Arc<dyn Engine> {
        let blobs = self.storage == Storage::Dwisckey;
        let options = settings::classic(self.settings, blobs, cache_bytes);
        Arc::new(ClassicEngine::new(options, wal))
    }

    /// Adjusts the defaults of gc and of the space bound to this system. No system has a history or
    /// compresses its log, because classic stores cannot.
    pub fn adjust(self, options: &mut Options) {
        options.set_default("history", "off");
        options.set_default("compression", "none");
        if self.storage == Storage::NezhaNogc {
            options.set("gc", "manual");
        }
        if self.storage.wal().is_some() {
            // A compressed value would stay in the log instead of moving to the classic store.
            options.set("compression", "none");
            options.set_default("space-floor-bytes", CLASSIC_SPACE_FLOOR_BYTES.to_string());
        }
    }
}

/// The version that the nodes report.
impl fmt::Display for Baseline {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} baseline {} {}",
            env!("CARGO_PKG_VERSION"),
            self.storage,
            self.settings
        )
    }
}
