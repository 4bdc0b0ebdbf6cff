//! Finds out how much memory this process may use.

use std::path::Path;

use procfs::process::Process;
use sysinfo::{ProcessRefreshKind, ProcessesToUpdate, System};

/// Returns the machine's memory or this process's lowest cgroup limit, in bytes; 0 if unknown.
pub(super) fn memory_bytes() -> u64 {
    let high = Process::myself().ok().and_then(|process| high_bytes(&process));
    hard_limit_bytes().min(high.unwrap_or(u64::MAX))
}

/// Returns the machine's memory, or the cgroup limit at which the kernel kills this process if that is less.
fn hard_limit_bytes() -> u64 {
    let Ok(mut system) = System::new() else {
        return 0;
    };
    system.refresh_memory();
    let machine = system.total_memory();
    let Ok(pid) = sysinfo::get_current_pid() else {
        return machine;
    };
    system.refresh_processes_specifics(
        ProcessesToUpdate::Some(&[pid]),
        false,
        ProcessRefreshKind::nothing(),
    );
    let cgroup = system.process(pid).and_then(|process| process.cgroup_limits());
    cgroup.map_or(machine, |cgroup| cgroup.total_memory.min(machine))
}

/// Returns the lowest `memory.high` (systemd's `MemoryHigh`) of the process's cgroup and its parents, which
/// sysinfo does not read. Above it, the kernel throttles the process. Only cgroup v2 has this limit.
fn high_bytes(process: &Process) -> Option<u64> {
    let cgroups = process.cgroups().ok()?;
    let cgroup = cgroups.into_iter().find(|cgroup| cgroup.hierarchy == 0)?;
    let mounts = process.mountinfo().ok()?;
    let mut limits = Vec::new();
    for mount in mounts.iter().filter(|mount| mount.fs_type == "cgroup2") {
        // A container may mount only a part of the hierarchy.
        if let Ok(path) = Path::new(&cgroup.pathname).strip_prefix(&mount.root) {
            let dirs = path.ancestors().map(|dir| mount.mount_point.join(dir));
            limits.extend(dirs.filter_map(|dir| read_limit(&dir.join("memory.high"))));
        }
    }
    limits.into_iter().min()
}

/// Returns `None` if the file is missing, or says `max`.
fn read_limit(file: &Path) -> Option<u64> {
    std::fs::read_to_string(file).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::fs::{create_dir_all, write};

    use super::*;

    /// Regression: a member sized its caches for the whole machine, and the kernel throttled it.
    #[test]
    fn the_lowest_memory_high_of_a_cgroup_and_its_parents_counts() {
        let dir = tempfile::tempdir().unwrap();
        let proc = dir.path().join("1");
        let mount = dir.path().join("cgroup");
        create_dir_all(&proc).unwrap();
        create_dir_all(mount.join("slice/unit")).unwrap();
        let process = Process::new_with_root(proc.clone()).unwrap();
        let mountinfo = format!("30 20 0:26 /pod {} rw - cgroup2 cgroup2 rw\n", mount.display());
        write(proc.join("mountinfo"), mountinfo).unwrap();
        write(proc.join("cgroup"), "1:cpu:/other\n0::/pod/slice/unit\n").unwrap();
        for (cgroup, limit, expected) in [
            ("slice/unit", "max\n", None),
            ("slice", "3000\n", Some(3000)),
            ("slice/unit", "2000\n", Some(2000)),
            ("", "1000\n", Some(1000)),
        ] {
            write(mount.join(cgroup).join("memory.high"), limit).unwrap();
            assert_eq!(high_bytes(&process), expected, "{cgroup}");
        }
    }
}
