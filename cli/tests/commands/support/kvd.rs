//! A real kvd process.

use nezha_jepsen::cluster::process::Process;
use nezha_jepsen::cluster::{Cluster, Node};

use super::Server;

/// Small segments, because the log preallocates them. The leader stays the same on a busy machine.
const OPTIONS: &str = "--log-segment-bytes=8MiB --election-timeout=5s";

/// A cluster of one node without TLS.
pub struct Kvd {
    pub endpoint: String,
    pub peer: String,
    cluster: Cluster,
}

impl Kvd {
    /// Chooses the addresses of a node, without starting it.
    pub fn stopped() -> Kvd {
        let cluster = Cluster::new(1).plaintext();
        let Node { client, peer, .. } = &cluster.nodes[0];
        Kvd {
            endpoint: client.clone(),
            peer: peer.clone(),
            cluster,
        }
    }

    /// Starts n1, the only member of a new cluster, and waits until it serves. Its revision is 1.
    pub fn start() -> Kvd {
        Kvd::start_with("")
    }

    /// As [`Kvd::start`], with further options of kvd.
    pub fn start_with(options: &str) -> Kvd {
        let kvd = Kvd::stopped().spawn(options);
        kvd.run(&["--timeout", "60s", "get", "k", "--allow-missing"])
            .prints("");
        kvd
    }

    /// Starts a stopped node with further options, and does not wait for it.
    pub fn spawn(mut self, options: &str) -> Kvd {
        let options = Vec::from_iter(OPTIONS.split(' ').chain(options.split_whitespace()));
        self.cluster = self.cluster.with_options(&options);
        self.cluster.start_all();
        self
    }

    /// Runs a command line that kvctl has printed, with the directory of this node for `DIR`.
    pub fn execute(&self, line: &str) -> Process {
        let node = &self.cluster.nodes[0];
        let line = format!("{line} {OPTIONS}").replace("DIR", node.dir.to_str().unwrap());
        let args = Vec::from_iter(line.strip_prefix("kvd ").unwrap().split(' ').map(str::to_owned));
        Process::start(&node.program, &args, &[], &node.log).unwrap()
    }

    pub fn insert(&self, rows: &[(&str, &str)]) {
        for (key, value) in rows {
            self.run_with_input(&["put", key, "-"], value.as_bytes())
                .is(0, "OK\n");
        }
    }

    /// Returns the header of a response in JSON. Only the responses of `nezha.v1` name the leader.
    pub fn header(&self, names_leader: bool, revision: u64) -> String {
        let status = self.run(&["status", "-w", "json"]).json();
        let cluster = &status["cluster_id"];
        let term = &status["term"];
        let leader = if names_leader { r#""leader_id":1,"# } else { "" };
        format!(r#""cluster_id":{cluster},"node_id":1,{leader}"term":{term},"revision":{revision}"#)
    }
}

impl Server for Kvd {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }
}
