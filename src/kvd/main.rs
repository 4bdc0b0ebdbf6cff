//! `kvd`: runs a node or a local cluster, and checks, dumps or recovers the files of a stopped node.
#![forbid(unsafe_code)]

use std::path::PathBuf;

use clap::{Args, CommandFactory, FromArgMatches, Parser, Subcommand};
use nezha::{
    CertsOptions, CheckBackupOptions, Config, DumpFormat, LocalOptions, NodeParts, OfflineError, Options,
    RecoverOptions, Recovered, SecretsOptions, exit,
};
use rustix::fs::Mode;

/// Returns freed memory to the system soon, RocksDB's memory included (feature `override`). With glibc's
/// allocator, a leader that sends 16 MiB values to a lagging follower needs twice the memory.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Printed by `--version`, and returned in the status of the node.
const VERSION: &str =
    nezha_support::version::of_build(env!("CARGO_PKG_VERSION"), option_env!("NEZHA_VERSION"));

const EXAMPLES: &str = "\
Examples:
  Run a local cluster of three nodes:
    kvd local --data-dir ./demo
  Create certificates for three members, and print each member's TLS_OPTIONS:
    kvd certs --dir certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
  Start the first member of a new three-member cluster (use the same list on each):
    kvd --name n1 --data-dir /var/lib/nezha --listen-client 10.0.0.1:7379 --listen-peer 10.0.0.1:7380 \\
        --initial-cluster n1=10.0.0.1:7380,n2=10.0.0.2:7380,n3=10.0.0.3:7380 TLS_OPTIONS
  Add a fourth member:
    kvd certs --dir certs n4=10.0.0.4
    kvctl --endpoints 10.0.0.1:7379 member add n4 --peer-addr 10.0.0.4:7380 --client-addr 10.0.0.4:7379
    kvd --name n4 --data-dir /var/lib/nezha --listen-client 10.0.0.4:7379 --listen-peer 10.0.0.4:7380 \\
        --join 10.0.0.1:7380 TLS_OPTIONS
  Encrypt all connections in a trusted network, without authentication:
    kvd --auto-tls --peer-auto-tls --insecure
  Accept only clients with a certificate:
    kvd --client-cert-auth --cert-file server.crt --key-file server.key --trusted-ca-file ca.crt
  Restore a backup (add the option on each empty member):
    kvd ... --restore-from s3://backups/nezha --restore-at 2026-12-24T18:30:00Z
  Check the files of a stopped node:
    kvd check /var/lib/nezha

You can also set any option through an environment variable (KVD_DATA_DIR for --data-dir) or in
the TOML file given with --config (data-dir = \"...\"). Flags override the environment, which
overrides the file.

Exit codes:
  0   stopped by a signal
  1   other error
  2   invalid options
  10  disk full
  11  a log write or sync failed
  12  corrupt or unsupported data
  13  removed from the cluster, or the data directory is wiped, missing, a copy, or
      belongs to another node or cluster
  14  data directory in use
  15  port in use
  16  the leader's log contradicts a committed entry";

const RECOVER: &str = "\
Use this when a majority of the members is lost for good. Stop the member first and keep a copy of its
directory, because it can never rejoin its old cluster. Keys keep their revisions, but the store's
revision jumps ahead and the history is compacted, which makes every watching client re-read its keys.

Examples:
  kvd recover /var/lib/nezha
  cp -a backup/n1 restored && kvd recover restored
  kvd recover /var/lib/nezha --accept-loss

Exit codes: 0 recovered; 12 corrupt data; 13 not the data directory of a member; 14 data directory in use.";

const CERTS: &str = "\
The first run creates a CA that is valid for 20 years. Every run issues new certificates and keys for the
given members and users, and for the administrator, root. Earlier certificates stay valid, and kvd picks
up replaced files without a restart.

Examples:
  Create or renew a cluster's certificates:
    kvd certs --dir certs n1=10.0.0.1 n2=10.0.0.2 n3=10.0.0.3
  Add a member with two names, and a user:
    kvd certs --dir certs n4=10.0.0.4,db4.example --user app";

const FILL_SECRETS: &str = "\
The Secrets must already exist, and any that contain a certificate are left alone. If the CA's Secret is
empty while another one contains a certificate, the command changes nothing. New certificates are valid
for ten years.

Example:
  kvd fill-secrets --ca-secret nezha-ca --member-secret nezha-member-tls \\
      --client-secret nezha-client-tls --hosts 'nezha,*.nezha-members'";

#[derive(Parser)]
#[command(
    name = "kvd",
    version = VERSION,
    about = "Nezha: a replicated key-value store that writes every value once"
)]
// As in etcd, the last value of a repeated flag counts, so that scripts can append flags.
#[command(after_help = EXAMPLES, args_conflicts_with_subcommands = true, args_override_self = true)]
struct Cli {
    #[command(subcommand)]
    command: Option<KvdCommand>,
    #[command(flatten)]
    serve: Options,
}

#[derive(Subcommand)]
enum KvdCommand {
    /// Run a node (the default when no command is given)
    #[command(after_help = EXAMPLES)]
    Serve(Box<Options>),
    /// Run a local cluster, one process per node
    Local(LocalOptions),
    /// Create or renew certificates for members and users
    #[command(after_help = CERTS)]
    Certs(CertsOptions),
    /// Verify all checksums and references in a stopped node's files
    #[command(
        after_help = "Example:\n  kvd check demo/n1\n\nExit codes: 0 no problems; 12 corrupt or \
                      inconsistent data."
    )]
    Check(Offline),
    /// Turn a stopped member, or a copy of its directory, into a new single-member cluster
    #[command(after_help = RECOVER)]
    Recover {
        #[command(flatten)]
        offline: Offline,
        #[command(flatten)]
        options: RecoverOptions,
    },
    /// Test a backup by restoring it into a temporary directory and checking it against the cluster's state
    /// hashes
    #[command(
        after_help = "Example:\n  kvd check-backup s3://backups/nezha\n\nExit codes: 0 no problems; 2 no \
                      backup found; 12 corrupt or missing files, or a hash mismatch."
    )]
    CheckBackup(CheckBackupOptions),
    /// Print the contents of a stopped node's files
    #[command(after_help = "Example:\n  kvd dump demo/n1 --json | less")]
    Dump(Offline),
    /// Write a CA and certificates into empty Kubernetes Secrets; run it inside a pod
    #[command(after_help = FILL_SECRETS)]
    FillSecrets(SecretsOptions),
}

/// Arguments of the commands that read a stopped node.
#[derive(Args)]
struct Offline {
    /// Data directory of the stopped node
    dir: PathBuf,
    /// Print JSON instead of text; dump prints one object per line
    #[arg(long)]
    json: bool,
}

fn main() {
    nezha_support::manual::write_if_requested(Cli::command);
    // All new files are private to the user, also those of RocksDB, which has no option for this.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
    if program.ends_with("etcd") {
        nezha_store::exit_process(nezha::run_as_etcd(VERSION, parts));
    }
    let matches = nezha_support::manual::join_help_lines(Cli::command()).try_get_matches();
    let cli = matches.and_then(|matches| Cli::from_arg_matches(&matches));
    let cli = cli.unwrap_or_else(|error| nezha_support::console::exit_with(&error));
    let code = match cli.command {
        None => nezha::run_process("kvd", cli.serve, parts),
        Some(KvdCommand::Serve(options)) => nezha::run_process("kvd", *options, parts),
        Some(KvdCommand::Local(options)) => nezha::run_local(&options),
        Some(KvdCommand::Certs(options)) => exit_code(nezha::write_certificates(&options)),
        Some(KvdCommand::Check(offline)) => check(&offline),
        Some(KvdCommand::Recover { offline, options }) => recover(&offline, &options),
        Some(KvdCommand::CheckBackup(options)) => nezha::check_backup(&options),
        Some(KvdCommand::Dump(offline)) => dump(&offline),
        Some(KvdCommand::FillSecrets(options)) => exit_code(nezha::fill_secrets(&options)),
    };
    // Do not return from main: threads that still run must not delay the exit, and no destructor may write.
    nezha_store::exit_process(code);
}

fn parts(config: &Config) -> NodeParts {
    NodeParts {
        version: VERSION.to_owned(),
        ..NodeParts::new(config.index_cache_bytes)
    }
}

fn check(offline: &Offline) -> i32 {
    let report = match nezha::check(&offline.dir) {
        Ok(report) => report,
        Err(error) => return refuse(&error),
    };
    let text = if offline.json {
        serde_json::to_string_pretty(&report).unwrap_or_else(|error| error.to_string())
    } else {
        report.to_string()
    };
    nezha_support::outln!("{text}");
    if report.is_sound() { 0 } else { exit::DATA_REFUSED }
}

fn recover(offline: &Offline, options: &RecoverOptions) -> i32 {
    let recovered = match nezha::recover(&offline.dir, options) {
        Ok(recovered) => recovered,
        Err(error) => return refuse(&error),
    };
    if offline.json {
        let text = serde_json::to_string_pretty(&recovered).unwrap_or_else(|error| error.to_string());
        nezha_support::outln!("{text}");
        return 0;
    }
    let Recovered {
        name,
        cluster_id,
        old_cluster_id,
        last_index,
        revision,
        lost,
        ..
    } = recovered;
    if let Some(lost) = lost {
        nezha_support::outln!("Lost: {lost}.");
    }
    nezha_support::outln!(
        "{name} is now the only member of the new cluster {cluster_id}, with the writes up to log index \
         {last_index}.\nIts revision is {revision}.\n\
         Start it with the same options as before. Members of the old cluster {old_cluster_id} cannot join.\n\
         Keep their data until `kvctl status` shows that the new cluster is healthy. Then give each an\n\
         empty data directory, and add it with `kvctl member add`. With --auto-membership,\n\
         the empty data directory is enough."
    );
    0
}

fn dump(offline: &Offline) -> i32 {
    let format = if offline.json {
        DumpFormat::JsonLines
    } else {
        DumpFormat::Text
    };
    let mut out = std::io::BufWriter::new(std::io::stdout().lock());
    match nezha::dump(&offline.dir, format, &mut out) {
        Ok(()) => 0,
        // The reader closed the pipe, as in `kvd dump DIR | head`.
        Err(OfflineError::Output(error)) if error.kind() == std::io::ErrorKind::BrokenPipe => 0,
        Err(error) => refuse(&error),
    }
}

/// Prints the error of a command, and returns the exit code.
fn exit_code(result: anyhow::Result<()>) -> i32 {
    let Err(error) = result else {
        return 0;
    };
    nezha_support::errln!("kvd: {error:#}");
    exit::OTHER
}

fn refuse(error: &OfflineError) -> i32 {
    nezha_support::errln!("kvd: {error}");
    error.exit_code()
}
