//! `kvctl bench`: hands the connection settings to the load generator in `benches/ycsb/`.

use std::ffi::OsString;

use nezha_client::ClientOptions;

use crate::args::Format;
use crate::context::Context;
use crate::error::CliError;

/// Shown by `kvctl bench --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl bench ycsb all
  kvctl bench ycsb load --workload a -p recordcount=100000 --threads 64
  kvctl bench ycsb run --workload a -p recordcount=100000 -p maxexecutiontime=10 --threads 64
  kvctl bench disk --dir /var/lib/nezha";

/// Returns this process's arguments, with the Java YCSB's options after `bench ycsb` translated to ours.
pub fn translated_args() -> Vec<OsString> {
    let mut words = Vec::from_iter(std::env::args_os());
    let own = words.iter_mut().take_while(|word| **word != "--");
    let of_bench = own.skip_while(|word| **word != "bench");
    for word in of_bench.skip_while(|word| **word != "ycsb") {
        *word = nezha_ycsb::translate_option(std::mem::take(word));
    }
    words
}

/// Runs the load generator.
pub async fn run(context: &Context, mut args: nezha_ycsb::BenchArgs) -> Result<(), CliError> {
    context
        .progress
        .set("the benchmark has not finished, and its results are lost");
    if matches!(context.format, Some(Format::Json | Format::Jsonl)) {
        args.select_json();
    }
    let options = ClientOptions {
        dialer: context.options.dialer.clone(),
        credentials: context.options.credentials.clone(),
        on_unreachable: context.options.on_unreachable,
        ..ClientOptions::default()
    };
    nezha_ycsb::run(
        args,
        context.endpoints.clone(),
        options,
        context.access_args.clone(),
    )
    .await
    .map_err(CliError::Bench)
}
