//! Load generator that runs YCSB's core workloads, and a probe of the raw disk.
//!
//! Source: Cooper et al., "Benchmarking Cloud Serving Systems with YCSB" (SoCC 2010).
//!
//! `kvctl bench` parses [`BenchArgs`] and calls [`run`]. The program `ycsb` adds a [`Driver`] for etcd and
//! calls [`Benchmark::run`]. It is a crate of its own, because etcd's client needs protoc.
//!
//! Names, defaults and semantics of the workloads are those of YCSB
//! (<https://github.com/brianfrankcooper/YCSB>). They differ where a store of plain keys and values makes it
//! necessary: a record is one value (`record.rs`), and an update of one field reads the record and writes it
//! back (`client.rs`). Every read is verified.
#![forbid(unsafe_code)]

mod all;
mod args;
mod benchmark;
mod disk_probe;
mod driver;
mod errors;
mod histogram;
mod report;
mod runner;
mod size;
mod values;
mod workload;

pub use args::{BenchArgs, Consistency, YCSB_EXAMPLES, YcsbArgs, translate_option};
pub use benchmark::Benchmark;
pub use driver::{Driver, ScannedRecord, nezha::NezhaDriver};
pub use errors::{BenchError, NOT_CONNECTED, OpError, exit_code};

use anyhow::Context;
use futures::future::LocalBoxFuture;
use nezha_client::ClientOptions;

use crate::args::BenchCommand;

/// Runs one benchmark command against `endpoints` (`host:port`, or with `http://`) and prints its report on
/// stdout. `options` configure the clients of Nezha.
///
/// Errors: bad arguments, an operation failed, or a value that was read differs from the one written for
/// its key. `downcast_ref` finds a [`BenchError`], or the [`std::io::Error`] of a local file, in some of
/// them.
/// Blocking: no; the disk probe runs on its own threads.
pub fn run(
    args: BenchArgs,
    endpoints: Vec<String>,
    options: ClientOptions,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    // Boxed, so that the load generator is compiled here, and not in kvctl, which is optimized less.
    Box::pin(run_command(args, endpoints, options))
}

async fn run_command(args: BenchArgs, endpoints: Vec<String>, options: ClientOptions) -> anyhow::Result<()> {
    match args.command {
        BenchCommand::Ycsb(args) => {
            let benchmark = Benchmark::new(*args, "nezha", endpoints)?;
            let drivers = NezhaDriver::connect(&benchmark.args, &benchmark.endpoints, options)?;
            benchmark.run(drivers).await.context("YCSB failed")
        }
        BenchCommand::Disk(disk) => tokio::task::spawn_blocking(move || disk_probe::run(&disk))
            .await
            .context("the disk probe panicked")?
            .context("cannot run the disk probe"),
    }
}
