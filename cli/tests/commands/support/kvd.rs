//! A real kvd process.

use std::process::{Child, Command, Stdio};

use nezha_jepsen::cluster::loopback::{claim_subnet, loopback_host};
use tempfile::TempDir;

use super::{Server, programs};

/// A node on a loopback address of its own. The process is killed when the value is dropped.
pub struct Kvd {
    pub endpoint: String,
    pub peer: String,
    process: Option<Child>,
    dir: TempDir,
}

impl Kvd {
    /// Chooses the addresses of a node, without starting it.
    pub fn stopped() -> Kvd {
        let host = loopback_host(claim_subnet(), 0);
        Kvd {
            endpoint: format!("{host}:7379"),
            peer: format!("{host}:7380"),
            process: None,
            dir: tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap(),
        }
    }

    /// Starts n1, the only member of a new cluster, and waits until it serves. Its revision is 1.
    pub fn start() -> Kvd {
        Kvd::start_with("")
    }

    /// As [`Kvd::start`], with further options of kvd.
    pub fn start_with(options: &str) -> Kvd {
        let mut node = Kvd::stopped();
        let (client, peer) = (&node.endpoint, &node.peer);
        node.execute(&format!(
            "kvd --name n1 --initial-cluster n1={peer} --data-dir DIR --listen-client {client} \
             --listen-peer {peer} {options}"
        ));
        node.run(&["--timeout", "60s", "get", "k", "--allow-missing"])
            .is(0, "");
        node
    }

    /// Runs a command line of kvd in the directory of the node.
    pub fn execute(&mut self, line: &str) {
        let mut words = line.split_whitespace();
        let program = programs().join(words.next().unwrap());
        let mut command = Command::new(&program);
        command.args(words).current_dir(&self.dir).stdin(Stdio::null());
        // Small segments, because the log preallocates them.
        command.args(["--log-segment-bytes=8MiB", "--log-level=error"]);
        // The leader stays the same on a busy machine.
        command.arg("--election-timeout=5s");
        self.process = Some(command.spawn().unwrap_or_else(|error| {
            panic!(
                "{}: {error}; run `make tools`, or set NEZHA_BIN_DIR",
                program.display()
            )
        }));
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
        let (cluster, term) = (&status["cluster_id"], &status["term"]);
        let leader = if names_leader { r#""leader_id":1,"# } else { "" };
        format!(r#""cluster_id":{cluster},"node_id":1,{leader}"term":{term},"revision":{revision}"#)
    }
}

impl Server for Kvd {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl Drop for Kvd {
    fn drop(&mut self) {
        if let Some(process) = &mut self.process {
            let _ = process.kill();
            let _ = process.wait();
        }
    }
}
