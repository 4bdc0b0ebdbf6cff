//! The command line of `kvd local`.

use std::path::PathBuf;

use clap::Args;

const EXAMPLES: &str = "\
Examples:
  kvd local                          a temporary cluster on free ports
  read -r endpoints < <(kvd local)   the same in a script; `kill $!` stops it
  kvd local --data-dir ./demo        keep the data, and use the ports from 7379
  kvd local --data-dir ./demo --tls  with new certificates in ./demo/tls
  kvd local --nodes 1 -- --value-bytes-max 64MiB
  kill -9 $(cat demo/n1/kvd.pid)     kill a node; it is restarted

The nodes are named n1, n2, ...; DIR/<node> contains the data, kvd.pid and kvd.log. Use the same DIR to \
continue a cluster.
Messages go to stderr. If stdout is not a terminal, it receives one line with the endpoints when all nodes \
serve.";

/// Options of `kvd local`.
#[derive(Debug, Clone, Args)]
#[command(after_help = EXAMPLES)]
pub struct LocalOptions {
    /// Number of nodes
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Directory of the cluster, with one subdirectory per node [default: a new one in TMPDIR, which is
    /// deleted at the end]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Client port of the first node; the others use the next ports [default: 7379 with --data-dir,
    /// otherwise a free port]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub client_port: Option<u16>,
    /// Peer port of the first node; the others use the next ports [default: 7479 with --data-dir, otherwise a
    /// free port]
    #[arg(long, value_parser = clap::value_parser!(u16).range(1..))]
    pub peer_port: Option<u16>,
    /// Use TLS on all ports, with certificates that are created at each start
    #[arg(long)]
    pub tls: bool,
    /// Do not restart nodes that end
    #[arg(long)]
    pub no_restart: bool,
    /// Options of kvd for every node
    #[arg(last = true, value_name = "NODE OPTIONS")]
    pub node_options: Vec<String>,
}
