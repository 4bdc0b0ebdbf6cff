//! Real and fake servers, and functions that run kvctl.

mod fake;
mod kvd;

use std::io::Write;
use std::process::{Child, Command, Stdio};

use nezha_jepsen::cluster::programs::program;

pub use fake::Fake;
pub use kvd::Kvd;

/// A server that kvctl can call.
pub trait Server {
    fn endpoint(&self) -> &str;

    /// Runs kvctl against this server.
    fn run(&self, args: &[&str]) -> Output {
        self.run_with_input(args, b"")
    }

    fn run_with_input(&self, args: &[&str], input: &[u8]) -> Output {
        kvctl(&[&["--endpoints", self.endpoint()], args].concat(), &[], input)
    }
}

/// One endpoint, or several with commas.
impl Server for str {
    fn endpoint(&self) -> &str {
        self
    }
}

/// Output and exit code of kvctl.
#[derive(Debug)]
pub struct Output {
    pub code: Option<i32>,
    pub stdout: Vec<u8>,
    pub stderr: String,
}

impl Output {
    /// Asserts exit code and exact stdout, with an empty stderr where the code is 0.
    #[track_caller]
    pub fn is(&self, code: i32, stdout: &str) -> &Output {
        assert_eq!(self.text(), stdout, "{self:?}");
        assert_eq!(self.code, Some(code), "{self:?}");
        assert!(code != 0 || self.stderr.is_empty(), "{self:?}");
        self
    }

    /// Asserts success and exact stdout. Allows hints on stderr.
    #[track_caller]
    pub fn prints(&self, stdout: &str) -> &Output {
        assert_eq!((self.code, self.text()), (Some(0), stdout), "{self:?}");
        self
    }

    pub fn text(&self) -> &str {
        std::str::from_utf8(&self.stdout).unwrap()
    }

    pub fn json(&self) -> serde_json::Value {
        serde_json::from_slice(&self.stdout).unwrap()
    }

    /// Returns the lines of stdout with single spaces between words, because column widths depend on port
    /// numbers.
    pub fn words(&self) -> Vec<String> {
        self.text()
            .lines()
            .map(|line| line.split_whitespace().collect::<Vec<_>>().join(" "))
            .collect()
    }
}

/// Returns a command for `kvctl` without inherited settings.
pub fn command(args: &[&str], env: &[(&str, &str)]) -> Command {
    let mut command = Command::new(program("kvctl"));
    command
        .args(args)
        .env_remove("KVCTL_ENDPOINTS")
        .env_remove("KVCTL_USER")
        .env_remove("KVCTL_PASSWORD")
        .env_remove("NO_COLOR");
    command.envs(env.iter().copied());
    command
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    command
}

pub fn kvctl(args: &[&str], env: &[(&str, &str)], input: &[u8]) -> Output {
    let mut child = command(args, env).spawn().unwrap();
    child.stdin.take().unwrap().write_all(input).unwrap();
    let output = child.wait_with_output().unwrap();
    Output {
        code: output.status.code(),
        stdout: output.stdout,
        stderr: String::from_utf8(output.stderr).unwrap(),
    }
}

/// Starts kvctl on a terminal, which `script` of util-linux provides. A shell reads `args`.
pub fn on_terminal(server: &Kvd, columns: usize, args: &str) -> Child {
    let line = format!("stty rows 24 cols {columns}; exec \"$KVCTL\" {args}");
    Command::new("script")
        .args(["-qefc", &line, "/dev/null"])
        .env("KVCTL", program("kvctl"))
        .envs([("KVCTL_ENDPOINTS", server.endpoint()), ("SHELL", "/bin/sh")])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap()
}

/// Returns an address with a closed port. Other tests do not use this host, so that none of their servers
/// gets the port.
pub fn closed_endpoint() -> String {
    // The socket never listens, because a child process of another thread can keep it open.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.9:0".parse().unwrap()).unwrap();
    socket.local_addr().unwrap().to_string()
}
