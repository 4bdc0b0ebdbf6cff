//! Traces system calls of a running node and injects faults into them, with strace.

use std::collections::HashMap;
use std::fs::OpenOptions;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, Result, bail, ensure};
use rustix::process::{Pid, Signal, kill_process};

use super::command::text;

/// strace, attached to a process. Detaches when dropped; the process continues.
#[derive(Debug)]
pub struct Tracer {
    strace: Strace,
    output: PathBuf,
}

#[derive(Debug)]
enum Strace {
    /// Attached to a running process.
    Attached(Child),
    /// Started together with the process of this id.
    Wrapped(u32),
}

/// A finished call on a log file.
#[derive(Debug, Clone, PartialEq)]
pub struct Syscall {
    /// Kind of the call.
    pub kind: SyscallKind,
    /// The file, as strace resolved the descriptor.
    pub file: String,
    /// Seconds since 1970.
    pub start: f64,
    /// Seconds since 1970.
    pub end: f64,
    /// Whether it returned 0 or a byte count.
    pub succeeded: bool,
    /// The arguments as strace prints them; for a write, with the bytes.
    pub arguments: String,
}

/// Kind of a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SyscallKind {
    /// Writes to a file.
    Write,
    /// Syncs a file.
    Sync,
}

/// Current time in seconds since 1970, on the clock of strace.
pub fn now() -> f64 {
    SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0.0, |since| since.as_secs_f64())
}

/// Time limit until strace attaches or detaches.
const ATTACH_PATIENCE: Duration = Duration::from_secs(20);

/// Calls that change files, with the bytes of writes.
const WRITES: &[&str] = &[
    "-s",
    "65536",
    "-e",
    "trace=fdatasync,fsync,pwrite64,pwritev,pwritev2",
];
/// Calls that read files, without the bytes.
const READS: &[&str] = &[
    "-s",
    "0",
    "-e",
    "trace=open,openat,openat2,read,readv,pread64,preadv,preadv2,readahead,fadvise64,mmap,sendfile",
];

impl Tracer {
    /// Traces writes and syncs of files, with their bytes. `injections` are strace's, such as
    /// `fdatasync:error=EIO:when=1+`.
    pub fn attach(pid: u32, output: PathBuf, injections: &[&str]) -> Result<Tracer> {
        Tracer::start(pid, output, &strings(WRITES), injections, None)
    }

    /// The same for calls on one file only.
    pub fn attach_to(pid: u32, output: PathBuf, injections: &[&str], file: &str) -> Result<Tracer> {
        Tracer::start(pid, output, &strings(WRITES), injections, Some(file))
    }

    /// Traces calls that open, read or map files, without the bytes.
    pub fn attach_to_reads(pid: u32, output: PathBuf) -> Result<Tracer> {
        Tracer::start(pid, output, &strings(READS), &[], None)
    }

    /// Injects faults into a running process, and traces only the calls of the injection.
    pub fn inject(pid: u32, output: PathBuf, injection: &str) -> Result<Tracer> {
        Tracer::start(pid, output, &calls_of(injection)?, &[injection], None)
    }

    /// The same for calls on one file only.
    pub fn inject_into(pid: u32, output: PathBuf, injection: &str, file: &Path) -> Result<Tracer> {
        let file = Some(text(file)?);
        Tracer::start(pid, output, &calls_of(injection)?, &[injection], file)
    }

    /// Command prefix that starts a process with an injection and keeps its process id. With `file`, only
    /// calls on this file count; for calls with two paths, the first one.
    pub fn wrap(output: &Path, injection: &str, file: Option<&Path>) -> Result<Vec<String>> {
        // -D: the traced process is the child, strace the grandchild. -I 2: otherwise strace blocks SIGTERM.
        // Without --seccomp-bpf, which would be faster: with it, strace 6.1 does not inject.
        let mut line = strings(&["strace", "-D", "-I", "2", "-f", "-qq", "-o", text(output)?]);
        line.extend(calls_of(injection)?);
        line.extend(["-e".to_string(), format!("inject={injection}")]);
        if let Some(file) = file {
            line.extend(strings(&["-P", text(file)?]));
        }
        Ok(line)
    }

    /// The tracer of a process that was started with [`Tracer::wrap`].
    pub fn of_wrapped(pid: u32, output: PathBuf) -> Tracer {
        Tracer {
            strace: Strace::Wrapped(pid),
            output,
        }
    }

    fn start(
        pid: u32,
        output: PathBuf,
        calls: &[String],
        injections: &[&str],
        file: Option<&str>,
    ) -> Result<Tracer> {
        // Not a pipe, because nothing reads it while strace runs.
        let said_path = output.with_extension("said");
        let said = std::fs::write(&said_path, "")
            .and_then(|()| OpenOptions::new().append(true).open(&said_path))
            .with_context(|| format!("cannot create {}", said_path.display()))?;
        let mut command = Command::new("strace");
        command
            .args(["-f", "-ttt", "-T", "-y", "-v", "-o"])
            .arg(&output)
            .args(calls);
        for injection in injections {
            command.args(["-e", &format!("inject={injection}")]);
        }
        if let Some(file) = file {
            command.args(["-P", file]);
        }
        command.args(["-p", &pid.to_string()]);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(said);
        let mut strace = command
            .spawn()
            .context("cannot start strace; deploy/setup/deps.sh ci installs it")?;
        if let Err(error) = wait_attached(&mut strace, pid, &output) {
            let _ = strace.kill();
            let _ = strace.wait();
            let said = std::fs::read_to_string(&said_path).unwrap_or_default();
            return Err(error.context(format!("strace of {injections:?}: {}", said.trim())));
        }
        Ok(Tracer {
            strace: Strace::Attached(strace),
            output,
        })
    }

    /// Kills strace immediately; delayed calls continue.
    pub fn abandon(mut self) {
        if let Strace::Attached(strace) = &mut self.strace {
            let _ = strace.kill();
            let _ = strace.wait();
        }
    }

    /// Detaches and returns the calls on files below a directory named `log`, ordered by their end.
    pub fn finish(mut self) -> Vec<Syscall> {
        self.detach();
        let mut calls = parse(&self.text());
        calls.retain(|call| call.file.contains("/log/"));
        calls.sort_by(|a, b| a.end.total_cmp(&b.end));
        calls
    }

    /// Detaches and returns the calls on files below a directory named `log` or `values`, as strace prints
    /// them.
    pub fn finish_reads(mut self) -> Vec<String> {
        self.detach();
        self.text()
            .lines()
            .filter(|line| line.contains("/log/") || line.contains("/values/"))
            .map(str::to_owned)
            .collect()
    }

    fn text(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.output).unwrap_or_default()).into_owned()
    }

    fn detach(&mut self) {
        match &mut self.strace {
            Strace::Attached(strace) => terminate(strace, ATTACH_PATIENCE),
            // strace ends together with the process; until then, /proc has its process id.
            Strace::Wrapped(pid) => {
                let process = PathBuf::from(format!("/proc/{pid}"));
                let tracer = || tracer_of(&process).and_then(Pid::from_raw);
                let asked = Instant::now();
                while let Some(tracer) = tracer()
                    && asked.elapsed() < ATTACH_PATIENCE
                {
                    let _ = kill_process(tracer, Signal::TERM);
                    std::thread::sleep(Duration::from_millis(5));
                }
            }
        }
    }
}

impl Drop for Tracer {
    fn drop(&mut self) {
        self.detach();
    }
}

/// Sends SIGTERM to strace, and SIGKILL after `timeout`. If the traced process exits while strace detaches,
/// strace can wait forever for the main thread, because it has not reaped the other threads.
fn terminate(strace: &mut Child, timeout: Duration) {
    let started = Instant::now();
    if matches!(strace.try_wait(), Ok(None)) {
        let _ = kill_process(Pid::from_child(strace), Signal::TERM);
    }
    while matches!(strace.try_wait(), Ok(None)) && started.elapsed() < timeout {
        std::thread::sleep(Duration::from_millis(1));
    }
    let _ = strace.kill();
    let _ = strace.wait();
}

fn strings(texts: &[&str]) -> Vec<String> {
    texts.iter().map(|text| text.to_string()).collect()
}

/// Options that trace only the calls of an injection.
fn calls_of(injection: &str) -> Result<Vec<String>> {
    let Some((calls, what)) = injection.split_once(':') else {
        bail!("invalid injection {injection:?}: expected CALLS:FAULT, such as fdatasync:error=EIO:when=3+");
    };
    ensure!(
        !calls.is_empty() && !what.is_empty(),
        "invalid injection {injection:?}: calls or fault are missing"
    );
    Ok(strings(&["-s", "0", "-e", &format!("trace={calls}")]))
}

fn wait_attached(strace: &mut Child, pid: u32, output: &Path) -> Result<()> {
    let started = Instant::now();
    while !all_threads_traced(pid) {
        if let Some(ended) = strace.try_wait().context("cannot wait for strace")? {
            // Either the injection has already ended the process, or strace could not attach.
            let traced = std::fs::metadata(output).map_or(0, |output| output.len());
            ensure!(traced > 0, "strace could not attach to {pid}: {ended}");
            return Ok(());
        }
        ensure!(
            started.elapsed() < ATTACH_PATIENCE,
            "timeout after {ATTACH_PATIENCE:?}: strace does not attach to {pid}"
        );
        std::thread::sleep(Duration::from_millis(20));
    }
    Ok(())
}

fn all_threads_traced(pid: u32) -> bool {
    let Ok(tasks) = std::fs::read_dir(format!("/proc/{pid}/task")) else {
        return false;
    };
    tasks.flatten().all(|task| is_traced(&task.path()))
}

fn is_traced(task: &Path) -> bool {
    // A thread that has ended in between is not untraced.
    !task.join("status").exists() || tracer_of(task).is_some_and(|tracer| tracer != 0)
}

/// Id of the process that traces the process or thread of this /proc directory; 0 if there is none.
fn tracer_of(task: &Path) -> Option<i32> {
    let status = std::fs::read_to_string(task.join("status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix("TracerPid:"))?;
    line.trim().parse().ok()
}

/// Parses the output of strace. Skips calls without a result, which were interrupted by the detaching.
fn parse(text: &str) -> Vec<Syscall> {
    let mut open: HashMap<&str, (f64, &str)> = HashMap::new();
    let mut calls = Vec::new();
    for line in text.lines() {
        let Some((thread, rest)) = line.split_once(' ') else {
            continue;
        };
        let Some((stamp, rest)) = rest.trim_start().split_once(' ') else {
            continue;
        };
        let Ok(stamp) = stamp.parse::<f64>() else { continue };
        if let Some(begin) = rest.strip_suffix("<unfinished ...>") {
            open.insert(thread, (stamp, begin));
        } else if let Some(resumed) = rest.strip_prefix("<... ") {
            let Some((start, begin)) = open.remove(thread) else {
                continue;
            };
            let Some((_, end)) = resumed.split_once(" resumed>") else {
                continue;
            };
            calls.extend(call(start, stamp, &format!("{begin}{end}")));
        } else {
            calls.extend(call(stamp, stamp, rest));
        }
    }
    calls
}

fn call(start: f64, seen: f64, text: &str) -> Option<Syscall> {
    let (name, rest) = text.split_once('(')?;
    let kind = match name {
        "fdatasync" | "fsync" => SyscallKind::Sync,
        "pwrite64" | "pwritev" | "pwritev2" => SyscallKind::Write,
        _ => return None,
    };
    let file = rest.split_once('<')?.1.split_once('>')?.0.to_string();
    // The result follows the last " = ": a value may contain one too.
    let (arguments, result) = rest.rsplit_once(" = ")?;
    let succeeded = result.chars().next()?.is_ascii_digit();
    // "<0.000123>" at the end is the duration.
    let took: f64 = result.rsplit_once('<')?.1.strip_suffix('>')?.parse().ok()?;
    let end = if seen > start {
        seen.max(start)
    } else {
        start + took
    };
    Some(Syscall {
        kind,
        file,
        start,
        end,
        succeeded,
        arguments: arguments.to_string(),
    })
}

/// Whether `calls` contain a write of a record with `key` and a later successful sync of the same file that
/// ended before `by`.
pub fn durable_by(calls: &[Syscall], key: &str, by: f64) -> bool {
    let writes = calls
        .iter()
        .filter(|c| c.kind == SyscallKind::Write && c.succeeded && c.arguments.contains(key));
    writes.into_iter().any(|write| {
        calls.iter().any(|sync| {
            sync.kind == SyscallKind::Sync
                && sync.succeeded
                && sync.file == write.file
                && sync.start >= write.end
                && sync.end <= by
        })
    })
}

#[test]
fn traces_are_read_and_judged() {
    let text = r#"
10 100.000100 pwritev(7</d/n1/log/1.log>, [{iov_base="ab = key-1 <x>", iov_len=14}], 1, 0) = 14 <0.000050>
10 100.000200 fdatasync(7</d/n1/log/1.log> <unfinished ...>
11 100.000250 pwrite64(9</d/n1/store-0/index/LOG>, "x", 1, 0) = 1 <0.000010>
10 100.004200 <... fdatasync resumed>) = 0 <0.004000>
10 100.005000 pwritev(7</d/n1/log/1.log>, [{iov_base="key-2", iov_len=5}], 1, 14) = 5 <0.000050>
10 100.006000 fdatasync(7</d/n1/log/1.log>) = -1 EIO (Input/output error) (INJECTED) <0.000050>
10 100.007000 pwritev(7</d/n1/log/1.log>, [{iov_base="key-3", iov_len=5}], 1, 19) = 5 <0.000050>
"#;
    let calls = parse(text);
    assert_eq!(calls.len(), 6);
    assert_eq!(
        (calls[1].kind, calls[2].kind),
        (SyscallKind::Write, SyscallKind::Sync)
    );
    assert!(durable_by(&calls, "key-1", 100.0043));
    assert!(!durable_by(&calls, "key-1", 100.0040), "the sync was not over");
    assert!(!durable_by(&calls, "key-2", 200.0), "its sync failed");
    assert!(!durable_by(&calls, "key-3", 200.0), "it was never synced");
    assert!(!durable_by(&calls, "key-9", 200.0), "it was never written");
}

#[test]
#[ignore = "needs root"]
fn a_tracer_sees_syncs_and_can_fail_them() {
    let root = tempfile::tempdir().unwrap();
    std::fs::create_dir(root.path().join("log")).unwrap();
    // Writes and syncs after a byte on stdin, so that the tracer is there in time. dd syncs with fsync at its
    // end.
    let file = root.path().join("log/1.log");
    let script = format!(
        "read x; exec dd if=/dev/zero of={} bs=100 count=3 conv=fdatasync",
        file.display()
    );
    for (injections, code) in [(vec![], 0), (vec!["fdatasync,fsync:error=EIO"], 1)] {
        let mut child = Command::new("bash")
            .args(["-c", &script])
            .stdin(Stdio::piped())
            .stderr(Stdio::null())
            .spawn()
            .expect("bash starts");
        let tracer = Tracer::attach(child.id(), root.path().join("trace"), &injections).unwrap();
        std::io::Write::write_all(&mut child.stdin.take().expect("piped"), b"go\n").expect("bash reads");
        assert_eq!(child.wait().expect("it ends").code(), Some(code));
        let calls = tracer.finish();
        let syncs: Vec<&Syscall> = calls.iter().filter(|c| c.kind == SyscallKind::Sync).collect();
        // After a failed fdatasync, dd tries fsync.
        assert!(
            !syncs.is_empty() && syncs.iter().all(|sync| sync.succeeded == (code == 0)),
            "{calls:?}"
        );
    }
}

/// Regression test: strace ignored SIGTERM, and an ended injection killed the process later.
#[cfg(test)]
#[test]
#[ignore = "needs root"]
fn a_wrapped_process_is_let_go() {
    let dir = tempfile::tempdir().unwrap();
    let output = dir.path().join("trace");
    let line = Tracer::wrap(&output, "rename:signal=KILL:when=1", None).unwrap();
    let mut child = Command::new(&line[0])
        .args(&line[1..])
        .args(["sleep", "60"])
        .spawn()
        .unwrap();
    let process = PathBuf::from(format!("/proc/{}", child.id()));
    let started = Instant::now();
    // strace attaches before the program starts. After a detach in between, the program never starts.
    let has_started = || std::fs::read_to_string(process.join("comm")).unwrap() == "sleep\n";
    while tracer_of(&process).unwrap() == 0 || !has_started() {
        assert!(started.elapsed() < ATTACH_PATIENCE, "it is not traced");
    }
    drop(Tracer::of_wrapped(child.id(), output));
    assert_eq!(tracer_of(&process), Some(0));
    assert!(child.try_wait().unwrap().is_none(), "the process continues");
    child.kill().unwrap();
    child.wait().unwrap();
}

#[cfg(test)]
#[test]
fn a_process_that_ignores_sigterm_is_killed() {
    let mut command = Command::new("sh");
    command.args(["-c", "trap '' TERM; exec sleep 30 >&-"]);
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    // The pipe closes after the shell has set the trap.
    std::io::read_to_string(child.stdout.take().unwrap()).unwrap();
    terminate(&mut child, Duration::from_millis(10));
    assert_eq!(child.wait().unwrap().code(), None);
}
