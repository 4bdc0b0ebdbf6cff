//! The programs under test.

use std::io::Read;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::Once;
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::tls;

/// Cargo's directory `target`, for a test program in `target/debug/deps`.
pub(super) fn target_dir() -> PathBuf {
    let test = std::env::current_exe().expect("the path of this program is known");
    test.ancestors().nth(3).expect("cargo runs the test").into()
}

/// The `kvd` that cargo has built for these tests. It contains planted bugs, which `NEZHA_PLANTED_BUG`
/// enables.
pub fn planted_kvd() -> PathBuf {
    target_dir().join("debug/kvd")
}

/// A program under test from the directory `NEZHA_BIN_DIR`, which `make ci` sets to the release build.
/// Default: the directory of [`planted_kvd`]. Under `cargo test`, the first call then blocks until cargo has
/// built kvd and kvctl.
pub fn program(name: &str) -> PathBuf {
    let path = match std::env::var_os("NEZHA_BIN_DIR") {
        Some(dir) => Path::new(&dir).join(name),
        None => {
            static BUILT: Once = Once::new();
            BUILT.call_once(build_programs_of_other_packages);
            planted_kvd().with_file_name(name)
        }
    };
    assert!(
        path.exists(),
        "{} is missing: run `make test`, or set NEZHA_BIN_DIR",
        path.display()
    );
    path
}

/// Builds kvd and kvctl if cargo runs this test. Cargo itself builds only the program of the tested package.
fn build_programs_of_other_packages() {
    let Some(cargo) = std::env::var_os("CARGO") else {
        return;
    };
    // An example gives the crates the features of `cargo test --workspace`. So kvd has the planted bugs, and
    // nothing is compiled twice.
    let status = Command::new(cargo)
        .args(["build", "--quiet", "--workspace", "--locked"])
        .args(["--bin=kvd", "--bin=kvctl", "--example=hello", "--target-dir"])
        .arg(target_dir())
        .status()
        .expect("cargo must start");
    assert!(status.success(), "cannot build kvd and kvctl");
}

/// The server under test.
pub fn kvd() -> PathBuf {
    program("kvd")
}

/// Returns a command with the certificates of the test clusters for kvctl.
pub fn command(program: &Path) -> Command {
    let mut command = Command::new(program);
    command.envs(tls::kvctl_env());
    command
}

/// Runs a program with a timeout. Returns exit code, stdout and stderr.
pub fn run(program: &Path, args: &[&str], patience: Duration) -> (i32, String, String) {
    let mut child = command(program)
        .args(args)
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap_or_else(|e| panic!("cannot start {}: {e}", program.display()));
    let pid = Pid::from_raw(child.id() as i32).expect("the pid of a child is above 0");
    let out = drain(child.stdout.take().expect("stdout is piped"));
    let err = drain(child.stderr.take().expect("stderr is piped"));
    let started = Instant::now();
    let status = loop {
        if let Some(status) = child.try_wait().expect("waiting for the child must succeed") {
            break status;
        }
        if started.elapsed() > patience {
            let _ = kill_process(pid, Signal::KILL);
            let _ = child.wait();
            panic!("{} {args:?} still running after {patience:?}", program.display());
        }
        std::thread::sleep(Duration::from_millis(10));
    };
    let text = |reader: JoinHandle<String>| reader.join().expect("a reader must not panic");
    (status.code().unwrap_or(-1), text(out), text(err))
}

/// Reads a pipe on a thread, so that a full pipe never blocks the writer.
fn drain(mut from: impl Read + Send + 'static) -> JoinHandle<String> {
    std::thread::spawn(move || {
        let mut bytes = Vec::new();
        let _ = from.read_to_end(&mut bytes);
        String::from_utf8_lossy(&bytes).into_owned()
    })
}
