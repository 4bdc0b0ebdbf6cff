//! The load generator behind `kvctl bench`: YCSB's core workloads, plus a probe of the raw disk to compare
//! their results with.
//!
//! The workloads keep the names, defaults and meaning that they have in YCSB (Cooper et al., "Benchmarking
//! Cloud Serving Systems with YCSB", SoCC 2010, <https://github.com/brianfrankcooper/YCSB>), so existing
//! property files run unchanged. They differ only where a plain key-value store forces them to: a record is a
//! single value (`record.rs`), so updating one field reads the record and writes it back (`client.rs`). Every
//! read is verified, because a fast wrong answer is not a result.
//!
//! `kvctl bench` parses [`BenchArgs`] and calls [`run`]. The `ycsb` program adds a [`Driver`] for etcd and
//! calls [`Benchmark::run`]; it lives in a separate crate because etcd's client needs protoc to build.
#![forbid(unsafe_code)]

mod all;
mod args;
mod benchmark;
mod disk_probe;
mod driver;
mod errors;
mod histogram;
mod json_orders;
mod report;
mod runner;
mod size;
mod values;
mod workload;

pub use args::{BenchArgs, Consistency, YCSB_EXAMPLES, YcsbArgs, translate_option};
pub use benchmark::Benchmark;
pub use driver::{Driver, ScannedRecord, WriteCounters, nezha::NezhaDriver};
pub use errors::{BenchError, NOT_CONNECTED, OpError, exit_code};

use anyhow::Context;
use futures::future::LocalBoxFuture;
use nezha_client::ClientOptions;

use crate::args::BenchCommand;

/// Runs one benchmark command against `endpoints` (`host:port`, optionally with `http://`) and prints its
/// report to stdout. `options` configure the Nezha clients, and `access_args` are kvctl's options for the
/// same TLS settings and login, each after a space.
///
/// Errors: invalid arguments, a failed operation, or a read that returned the wrong value. Where the cause
/// decides the exit code, `downcast_ref` finds a [`BenchError`] or a local file's [`std::io::Error`].
/// Blocking: no; the disk probe runs on its own threads.
pub fn run(
    args: BenchArgs,
    endpoints: Vec<String>,
    options: ClientOptions,
    access_args: String,
) -> LocalBoxFuture<'static, anyhow::Result<()>> {
    // Boxed, so that the load generator is compiled here, and not in kvctl, which is optimized less.
    Box::pin(run_command(args, endpoints, options, access_args))
}

async fn run_command(
    args: BenchArgs,
    endpoints: Vec<String>,
    options: ClientOptions,
    access_args: String,
) -> anyhow::Result<()> {
    match args.command {
        BenchCommand::Ycsb(args) => {
            let mut benchmark = Benchmark::new(*args, "nezha", endpoints)?;
            benchmark.access_args = access_args;
            let drivers = NezhaDriver::connect(&benchmark.args, &benchmark.endpoints, options)?;
            benchmark.run(drivers).await.context("YCSB failed")
        }
        BenchCommand::Disk(disk) => tokio::task::spawn_blocking(move || disk_probe::run(&disk))
            .await
            .context("the disk probe panicked")?
            .context("cannot run the disk probe"),
    }
}
