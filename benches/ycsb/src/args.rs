//! Arguments of `kvctl bench`.

use std::{ffi::OsString, path::PathBuf};

use clap::{Args, Subcommand, ValueEnum};

use crate::{size::parse_size, workload::properties::parse_assignment};

/// Run YCSB workloads, or measure the raw disk.
#[derive(Debug, Clone, Args)]
pub struct BenchArgs {
    /// What to run.
    #[command(subcommand)]
    pub command: BenchCommand,
}

impl BenchArgs {
    /// Selects the JSON report, as `--json` does.
    pub fn select_json(&mut self) {
        match &mut self.command {
            BenchCommand::Ycsb(args) => args.json = true,
            BenchCommand::Disk(args) => args.json = true,
        }
    }
}

/// The benchmark commands.
#[derive(Debug, Clone, Subcommand)]
pub enum BenchCommand {
    /// Run YCSB's core workloads, verifying every read.
    #[command(after_help = YCSB_EXAMPLES)]
    Ycsb(Box<YcsbArgs>),
    /// Measure the raw disk by appending records to files, with an fdatasync after each.
    #[command(after_help = "Example:\n  kvctl bench disk --dir /var/lib/nezha")]
    Disk(DiskArgs),
}

/// Consistency of reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Consistency {
    /// A read returns every write that was acknowledged before it began.
    Linearizable,
    /// A read returns what the member has applied so far.
    Stale,
}

impl Consistency {
    /// The name used on the command line and in reports.
    pub fn name(self) -> &'static str {
        match self {
            Consistency::Linearizable => "linearizable",
            Consistency::Stale => "stale",
        }
    }
}

/// Shown by `kvctl bench ycsb --help`.
pub const YCSB_EXAMPLES: &str = "\
Examples (each as `kvctl bench ycsb ...` or `ycsb ...`):
  ycsb all
  ycsb all --threads 64 -p fieldcount=1 -p fieldlength=4096
  ycsb all -p valueformat=json
  ycsb load --workload a -p recordcount=100000 --threads 64
  ycsb run --workload d -p recordcount=100000 -p maxexecutiontime=30 -s
  ycsb run -P workloads/workloadb -P my.properties -threads 64 -target 5000

By default, `all` loads 10,000 records of 16 KiB, the value size in the Nezha paper, and runs each workload \
for 3 seconds. It reports throughput, latency and write amplification: the bytes that a member wrote to \
disk per byte put.

`load` and `run` use YCSB's default record of 10 fields with 100 bytes each. So does `all` once you set a \
property for the record size, so set both fieldcount and fieldlength. Values are random bytes, \
unless -p valueformat=json selects compressible JSON text.

Give `load` and `run` the same record and key properties. An update reads the record, changes one field \
and writes it back; with -p writeallfields=true it is a single write.";

/// Turns the Java YCSB's single-dash options, such as `-threads`, into long options. Keeps other words.
pub fn translate_option(word: OsString) -> OsString {
    match word.to_str() {
        Some(option @ ("-threads" | "-target" | "-load" | "-db")) => format!("-{option}").into(),
        _ => word,
    }
}

/// The commands of `ycsb`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum YcsbCommand {
    /// Load records under a new prefix, run A to F, delete the records, and print one table.
    All,
    /// Insert the records.
    Load,
    /// Run one workload on the loaded records.
    Run,
}

/// Arguments of `ycsb`. They include those of YCSB and go-ycsb; see [`translate_option`].
#[derive(Debug, Clone, Args)]
pub struct YcsbArgs {
    /// Phases to run [default: run, or load if the dotransactions property is false]
    #[arg(value_enum, conflicts_with_all = ["load", "run"])]
    pub command: Option<YcsbCommand>,
    /// Database name, accepted so that YCSB command lines work; kvctl always calls Nezha.
    pub database: Option<String>,
    /// Same as the DATABASE argument.
    #[arg(long, hide = true, conflicts_with = "database")]
    pub db: Option<String>,
    /// Same as the load command.
    #[arg(long, conflicts_with = "run")]
    pub load: bool,
    /// Same as the run command.
    #[arg(short = 't', long)]
    pub run: bool,
    /// One of YCSB's core workloads, a to f; property files and -p override its settings.
    #[arg(long, value_name = "LETTER", value_parser = ["a", "b", "c", "d", "e", "f"])]
    pub workload: Option<String>,
    /// Read properties from a file; if repeated, later files override earlier ones.
    #[arg(short = 'P', long = "property_file", value_name = "FILE")]
    pub files: Vec<PathBuf>,
    /// Set a property, overriding all files.
    #[arg(short = 'p', long = "prop", value_name = "NAME=VALUE", value_parser = parse_assignment)]
    pub properties: Vec<(String, String)>,
    /// Concurrent clients, each with one operation in flight; overrides threadcount [default: 1; all: 32]
    #[arg(long, value_name = "N")]
    pub threads: Option<u32>,
    /// Operations to start per second, on a fixed schedule; overrides the target property.
    #[arg(long, value_name = "N")]
    pub target: Option<u64>,
    /// Key prefix; overrides the table property [default: usertable; all: ycsb]
    #[arg(long, value_name = "NAME")]
    pub table: Option<String>,
    /// Random seed for choosing keys and operations [default: a new one for each run]
    #[arg(long, value_name = "N")]
    pub seed: Option<u64>,
    /// Exit with 0 even if some operations failed; a wrong read is still an error.
    #[arg(long)]
    pub allow_failures: bool,
    /// Seconds of warm-up before the measurement; overrides warmuptime [default: 0]
    #[arg(long, value_name = "S", value_parser = parse_seconds)]
    pub warmup: Option<f64>,
    /// Print a status line on stderr each second, even if that is not a terminal.
    #[arg(short = 's', long)]
    pub status: bool,
    /// Print the status line at this interval, in seconds.
    #[arg(long, value_name = "S")]
    pub interval: Option<u64>,
    /// Text to print in front of each status line.
    #[arg(short = 'l', long, value_name = "TEXT")]
    pub label: Option<String>,
    /// Read consistency.
    #[arg(long, value_enum, default_value = "linearizable")]
    pub consistency: Consistency,
    /// HTTP/2 connections per endpoint in use, shared by the clients.
    #[arg(long, value_name = "N", default_value_t = 4)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub connections: u32,
    /// Timeout for each operation, in seconds; one above 64 KiB gets another minute per MiB.
    #[arg(long, value_name = "S", default_value_t = 10.0, value_parser = parse_some_seconds)]
    pub op_timeout: f64,
    /// Print one JSON line instead of YCSB's report.
    #[arg(long)]
    pub json: bool,
    /// Also report the disk writes, memory and CPU time of these local processes.
    #[arg(long, value_name = "PID", value_delimiter = ',')]
    pub pids: Vec<u32>,
}

/// Arguments of `disk`.
#[derive(Debug, Clone, Args)]
pub struct DiskArgs {
    /// Directory for the test files, which are removed afterwards.
    #[arg(long, value_name = "D")]
    pub dir: PathBuf,
    /// Record size.
    #[arg(long, value_name = "BYTES", default_value = "64KiB", value_parser = parse_value_size)]
    pub size: u64,
    /// Concurrent writers, each with its own file.
    #[arg(long, value_name = "N", default_value_t = 3)]
    #[arg(value_parser = clap::value_parser!(u32).range(1..=1024))]
    pub writers: u32,
    /// How long to measure, in seconds.
    #[arg(long, value_name = "S", default_value_t = 5.0, value_parser = parse_some_seconds)]
    pub seconds: f64,
    /// Overwrite allocated blocks instead of growing the files.
    #[arg(long)]
    pub overwrite: bool,
    /// Bypass the page cache (O_DIRECT); records must be multiples of 4 KiB.
    #[arg(long)]
    pub direct: bool,
    /// File size at which a writer wraps around to the start.
    #[arg(long, value_name = "BYTES", default_value = "256MiB", value_parser = parse_size)]
    pub file_size: u64,
    /// Print one JSON line instead of the table.
    #[arg(long)]
    pub json: bool,
}

/// The largest value that the store can be configured to accept.
const VALUE_SIZE_MAX: u64 = 64 << 20;

fn parse_value_size(text: &str) -> Result<u64, String> {
    let bytes = parse_size(text).map_err(|error| error.to_string())?;
    if bytes > VALUE_SIZE_MAX {
        return Err(format!("{text} is above the largest value, 64MiB"));
    }
    Ok(bytes)
}

fn parse_seconds(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(seconds) if (0.0..=1e6).contains(&seconds) => Ok(seconds),
        _ => Err(format!("{text:?} is not a number of seconds")),
    }
}

fn parse_some_seconds(text: &str) -> Result<f64, String> {
    let seconds = parse_seconds(text)?;
    if seconds == 0.0 {
        return Err("must be above 0".to_owned());
    }
    Ok(seconds)
}

#[cfg(test)]
mod tests {
    use clap::{CommandFactory, Parser};

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        bench: BenchArgs,
    }

    fn parse(line: &str) -> Result<BenchCommand, clap::Error> {
        Cli::try_parse_from(std::iter::once("bench").chain(line.split_whitespace()))
            .map(|cli| cli.bench.command)
    }

    #[test]
    fn the_definition_is_valid() {
        Cli::command().debug_assert();
    }

    #[test]
    fn ycsb_takes_the_options_of_its_client() {
        let line = "ycsb --load --workload a -P one -P two -p recordcount=5 -p a=b=c --threads 64 \
                    --target 100 -s --json --warmup 2";
        let BenchCommand::Ycsb(ycsb) = parse(line).unwrap() else {
            panic!("not ycsb")
        };
        assert!(ycsb.load && !ycsb.run && ycsb.status && ycsb.json);
        assert_eq!(ycsb.workload.as_deref(), Some("a"));
        assert_eq!(ycsb.files, [PathBuf::from("one"), PathBuf::from("two")]);
        assert_eq!(ycsb.properties[1], ("a".to_owned(), "b=c".to_owned()));
        assert_eq!((ycsb.threads, ycsb.target), (Some(64), Some(100)));
    }

    #[test]
    fn bad_arguments_are_refused() {
        for line in [
            "",
            "disk --dir d --seconds 0",
            "disk",
            "disk --dir d --writers 0",
            "ycsb --load --run",
            "ycsb all --load",
            "ycsb --workload g",
            "ycsb -p recordcount",
            "ycsb --threads x",
            "ycsb --connections 0",
            "ycsb --op-timeout 0",
            "ycsb --warmup -1",
            "ycsb --warmup NaN",
            "ycsb --pids a",
            "disk --dir d --size 65MiB",
        ] {
            assert!(parse(line).is_err(), "{line:?} was accepted");
        }
    }
}
