//! A Nezha node with another storage engine, for comparisons. Its command line and API are those of `kvd`.
#![forbid(unsafe_code)]

use clap::Parser;
use nezha::{Options, exit, run_process};
use nezha_baselines::{Baseline, Settings, Storage};

// As in kvd.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

const EXAMPLES: &str = "\
Example:
  baseline --system original --settings tuned --name n1 --data-dir data/n1 --initial-cluster n1=127.0.0.1:7380

All options except --system, --settings and --no-fsync are those of kvd; see kvd --help.
The default of --history is off.";

/// Run one node of a system that Nezha is compared with.
#[derive(Parser)]
#[command(name = "baseline", version, after_help = EXAMPLES)]
struct Cli {
    /// Storage engine
    #[arg(long, value_enum)]
    system: Storage,
    /// Settings of RocksDB
    #[arg(long, value_enum)]
    settings: Settings,
    /// Do not sync the Raft log, votes and RocksDB's WAL; a power failure may lose all data
    #[arg(long)]
    no_fsync: bool,
    #[command(flatten)]
    options: Options,
}

fn main() {
    let Cli {
        system,
        settings,
        no_fsync,
        mut options,
    } = Cli::parse();
    let code = match Baseline::new(system, settings, !no_fsync) {
        Ok(baseline) => {
            baseline.adjust(&mut options);
            run_process("baseline", options, |config| {
                if baseline.fsync() {
                    tracing::info!(%baseline, "running a baseline")
                } else {
                    tracing::warn!(
                        %baseline,
                        "NO FSYNC: acknowledged writes are lost at a power failure"
                    )
                }
                baseline.parts(config.index_cache_bytes)
            })
        }
        Err(contradiction) => {
            nezha::internals::errln!("baseline: {contradiction}");
            exit::USAGE
        }
    };
    // As in kvd: exit without running destructors, because none may write any more.
    nezha::flush_and_exit(code);
}
