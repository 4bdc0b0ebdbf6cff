//! Removes namespaces, mounts and control groups of killed runs. Their names contain the process id of the
//! run.

use std::path::Path;
use std::sync::Once;

use rustix::process::{Pid, Signal, kill_process};

use super::command::run;
use super::disk::throttle;

/// Prefix of all names.
const PREFIX: &str = "nzj";

static SWEPT: Once = Once::new();

/// Name prefix for the resources of cluster `number` of this process.
pub fn name(number: u32) -> String {
    format!("{PREFIX}{}x{number}", std::process::id())
}

/// Process id in a name that was created with [`name`].
fn owner(name: &str) -> Option<u32> {
    name.strip_prefix(PREFIX)?.split_once('x')?.0.parse().ok()
}

/// Whether the process of this name has ended.
fn is_left_over(name: &str) -> bool {
    // This process has created nothing yet, so its own id belongs to an earlier process.
    owner(name).is_some_and(|pid| pid == std::process::id() || !Path::new(&format!("/proc/{pid}")).exists())
}

/// Removes leftovers of earlier runs at the first call in a process. Prints errors.
pub fn remove_once() {
    SWEPT.call_once(|| {
        namespaces();
        mounts();
        throttle::remove_groups(is_left_over);
    });
}

fn namespaces() {
    let listed = std::fs::read_dir("/run/netns").into_iter().flatten().flatten();
    let names = listed.filter_map(|entry| entry.file_name().into_string().ok());
    for name in names.filter(|name| is_left_over(name)) {
        // These processes were started by the killed run.
        let pids = run("ip", &["netns", "pids", &name]).unwrap_or_default();
        for pid in pids
            .lines()
            .filter_map(|pid| Pid::from_raw(pid.trim().parse().ok()?))
        {
            let _ = kill_process(pid, Signal::KILL);
        }
        report(run("ip", &["netns", "del", &name]));
    }
}

fn mounts() {
    let mounts = std::fs::read_to_string("/proc/self/mounts").unwrap_or_default();
    // In reverse order, because mounts may be nested.
    for mount in mounts.lines().rev().filter_map(|line| line.split(' ').nth(1)) {
        if let Some(dir) = Path::new(mount)
            .ancestors()
            .find(|dir| is_left_over(&name_of(dir)))
        {
            report(run("umount", &["-l", mount]));
            // Deletes the images too. Fails while another image is mounted below; then a later iteration
            // deletes it.
            let _ = std::fs::remove_dir_all(dir);
        }
    }
}

fn name_of(path: &Path) -> String {
    path.file_name()
        .map_or_else(String::new, |name| name.to_string_lossy().into_owned())
}

fn report(result: anyhow::Result<String>) {
    if let Err(error) = result {
        nezha_support::errln!("cannot remove leftovers of an earlier run: {error:#}");
    }
}

#[test]
fn only_leftovers_of_ended_processes_are_removed() {
    assert_eq!(owner("nzj123x0n4"), Some(123));
    assert_eq!(owner("eth0"), None);
    assert!(!is_left_over("nzj1x0"), "process 1 runs");
    // Above the largest process id.
    assert!(is_left_over("nzj99999999x0") && !is_left_over("other99999999x0"));
}
