use nezha_client::ClientOptions;

use crate::context::Context;
use crate::error::CliError;

/// Shown by `kvctl bench --help`.
pub const EXAMPLES: &str = "\
Examples:
  kvctl bench ycsb --load --workload a -p recordcount=100000 --threads 64
  kvctl bench ycsb --run --workload a -p recordcount=100000 -p maxexecutiontime=10 --threads 64
  kvctl bench disk --dir /var/lib/nezha";

/// Runs the load generator.
pub async fn run(context: &Context, args: nezha_ycsb::BenchArgs) -> Result<(), CliError> {
    context
        .progress
        .set("the benchmark has not finished, and its results are lost");
    let options = ClientOptions {
        dialer: context.options.dialer.clone(),
        credentials: context.options.credentials.clone(),
        on_unreachable: context.options.on_unreachable,
        ..ClientOptions::default()
    };
    nezha_ycsb::run(args, context.endpoints.clone(), options)
        .await
        .map_err(CliError::Bench)
}
