use std::path::PathBuf;

use clap::Args;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::nemesis::FaultKind;
use crate::workload;

/// Small segments, and little log for lagging members, so that they need snapshots.
pub const SNAPSHOTS: &[&str] = &[
    "--log-segment-bytes=1MiB",
    "--space-floor-bytes=8MiB",
    "--lagging-log-bytes-max=1MiB",
];

/// Options of `nezha-jepsen run`. The recipes for planted bugs use them too.
#[derive(Clone, Debug, Args)]
pub struct Options {
    /// Duration of the fault injection, in seconds; start, repair and final checks take additional time
    #[arg(long, default_value_t = 60, value_name = "N")]
    pub seconds: u64,
    /// Number of members: 3 or 5
    #[arg(long, default_value_t = 3, value_name = "N", value_parser = nodes)]
    pub nodes: usize,
    /// Seed of faults, clients and operations; printed at the start [default: random]
    #[arg(long, value_name = "SEED")]
    pub seed: Option<u64>,
    /// Faults to inject: names or groups (process, network, disk, membership, api), separated by commas; or
    /// all, none [default: all]
    #[arg(long, value_name = "FAULTS")]
    pub only: Option<String>,
    /// Workloads, separated by commas; mixed: all
    #[arg(long, default_value = workload::MIXED, value_name = "NAMES")]
    pub workload: String,
    /// Target rate of all clients together, in operations per second
    #[arg(long, default_value_t = 800, value_name = "N")]
    pub rate: u32,
    /// Number of clients
    #[arg(long, default_value_t = 24, value_name = "N")]
    pub clients: usize,
    /// Number of clients that watch the keys of the workloads
    #[arg(long, default_value_t = 4, value_name = "N", value_parser = clap::value_parser!(u8).range(1..))]
    pub watchers: u8,
    /// kvd binary, with kvctl in the same directory [default: kvd in the directory of this program]
    #[arg(long, value_name = "PATH")]
    pub kvd: Option<PathBuf>,
    /// Start the members with this older kvd, and upgrade one after the other during the faults
    #[arg(long, value_name = "PATH")]
    pub upgrade_from: Option<PathBuf>,
    /// Options of every member; replaces the defaults, which make segments small and snapshots frequent. The
    /// seed chooses the missing options for the history and for watches
    #[arg(long, value_name = "OPTION", allow_hyphen_values = true, default_values = SNAPSHOTS)]
    pub kvd_option: Vec<String>,
    /// Use TLS with client certificates on all ports
    #[arg(long)]
    pub tls: bool,
    /// Environment variables of every member, such as --kvd-env=NEZHA_PLANTED_BUG=skip-crc
    #[arg(long, value_name = "NAME=VALUE")]
    pub kvd_env: Vec<String>,
    /// Size of each member's disk, in MiB
    #[arg(long, default_value_t = 768, value_name = "MIB")]
    pub disk_mib: u64,
    /// Directory for the results of the run
    #[arg(long, default_value = "target/jepsen", value_name = "DIR")]
    pub dir: PathBuf,
    /// Print only the result
    #[arg(long)]
    pub quiet: bool,
}

fn nodes(text: &str) -> Result<usize, String> {
    match text {
        "3" => Ok(3),
        "5" => Ok(5),
        _ => Err("must be 3 or 5".to_owned()),
    }
}

/// Path of the kvd binary: the given one, or kvd in the directory of this program.
pub fn kvd(given: Option<&PathBuf>) -> PathBuf {
    let default = || std::env::current_exe().unwrap_or_default().with_file_name("kvd");
    given.cloned().unwrap_or_else(default)
}

/// Adds the option `name` unless `options` has it.
fn set_default(options: &mut Vec<String>, name: &str, value: &str) {
    if !options
        .iter()
        .any(|option| option.split('=').next() == Some(name))
    {
        options.push(format!("{name}={value}"));
    }
}

impl Options {
    /// The fault kinds of the run.
    ///
    /// Errors: unknown names.
    pub fn kinds(&self) -> Result<Vec<FaultKind>, String> {
        let mut kinds = FaultKind::parse_list(self.only.as_deref().unwrap_or("all"))?;
        kinds.sort();
        kinds.dedup();
        Ok(kinds)
    }

    /// Options of the members in a run with this seed.
    pub fn member_options(&self, seed: u64) -> Vec<String> {
        let mut rng = StdRng::seed_from_u64(seed);
        let mut options = self.kvd_option.clone();
        let history = if rng.random_ratio(1, 4) { "off" } else { "on" };
        set_default(&mut options, "--history", history);
        set_default(&mut options, "--watch-progress-notify-interval", "200ms");
        // Small limits, so that watches read the history and meet compactions, and gc has work. Without a
        // history, watches need the default cache.
        if !options.iter().any(|option| option == "--history=off") {
            let history_bytes = ["8MiB", "16MiB", "32MiB", "64MiB"][rng.random_range(0..4)];
            set_default(&mut options, "--history-bytes-max", history_bytes);
            let cache_bytes = ["0", "64KiB", "1MiB", "32MiB"][rng.random_range(0..4)];
            set_default(&mut options, "--watch-cache-bytes", cache_bytes);
        }
        options
    }

    /// Environment variables of the members.
    ///
    /// Errors: one without `=`.
    pub fn env(&self) -> Result<Vec<(String, String)>, String> {
        let pair = |text: &String| match text.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
            None => Err(format!("invalid --kvd-env {text:?}: expected NAME=VALUE")),
        };
        self.kvd_env.iter().map(pair).collect()
    }

    /// Command line that repeats the run with `seed`.
    pub fn command(&self, seed: u64) -> String {
        let mut words = vec![format!(
            "nezha-jepsen run --seconds {} --seed {seed} --workload {} --rate {} --clients {} --watchers {}",
            self.seconds, self.workload, self.rate, self.clients, self.watchers
        )];
        if let Some(only) = &self.only {
            words.push(format!("--only {only}"));
        }
        words.push(format!("--nodes {} --disk-mib {}", self.nodes, self.disk_mib));
        words.extend(self.kvd.iter().map(|kvd| format!("--kvd {}", kvd.display())));
        words.extend(
            self.upgrade_from
                .iter()
                .map(|old| format!("--upgrade-from {}", old.display())),
        );
        words.extend(self.tls.then(|| "--tls".to_owned()));
        words.extend(
            self.kvd_option
                .iter()
                .map(|option| format!("--kvd-option={option}")),
        );
        words.extend(self.kvd_env.iter().map(|pair| format!("--kvd-env={pair}")));
        words.join(" ")
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        options: Options,
    }

    fn parse(line: &[&str]) -> Options {
        let words = ["nezha-jepsen"].iter().chain(line);
        Line::try_parse_from(words).unwrap().options
    }

    #[test]
    fn the_defaults_are_small_segments_and_all_faults() {
        assert_eq!(parse(&[]).kvd_option, SNAPSHOTS);
        assert_eq!(parse(&["--kvd-option=--gc=off"]).kvd_option, ["--gc=off"]);
        assert_eq!(parse(&[]).kinds().unwrap().len(), FaultKind::all().count());
    }

    #[test]
    fn the_command_repeats_the_run() {
        let options = parse(&[
            "--only",
            "kill,gc",
            "--nodes",
            "5",
            "--kvd-option=--gc=off",
            "--tls",
            "--kvd-env=A=b",
        ]);
        let command = options.command(7);
        let words: Vec<&str> = command.split(' ').skip(2).collect();
        let again = parse(&words);
        assert_eq!(again.seed, Some(7));
        assert_eq!(again.command(7), command);
        assert_eq!(again.kinds().unwrap(), [FaultKind::Kill, FaultKind::Gc]);
        assert_eq!(again.env().unwrap(), [("A".to_owned(), "b".to_owned())]);
    }

    #[test]
    fn the_seed_chooses_the_history_unless_an_option_does() {
        let is_off = |seed: &u64| {
            parse(&[])
                .member_options(*seed)
                .contains(&"--history=off".to_owned())
        };
        assert!((10..40).contains(&(0..100).filter(is_off).count()));
        for seed in 0..100 {
            let options = parse(&["--kvd-option=--history=on"]).member_options(seed);
            let names: Vec<&str> = options
                .iter()
                .filter_map(|option| option.split('=').next())
                .collect();
            assert_eq!(options[0], "--history=on");
            assert_eq!(
                names[1..],
                [
                    "--watch-progress-notify-interval",
                    "--history-bytes-max",
                    "--watch-cache-bytes"
                ]
            );
        }
    }

    #[test]
    fn bad_options_are_refused() {
        assert!(Line::try_parse_from(["x", "--nodes", "4"]).is_err());
        assert!(parse(&["--kvd-env=A"]).env().is_err());
        assert!(parse(&["--only", "kil"]).kinds().is_err());
    }
}
