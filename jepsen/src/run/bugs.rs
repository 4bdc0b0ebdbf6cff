//! Planted bugs, and for each a recipe: a run that is likely to find it.
//!
//! A recipe consists of normal options of a run. Without the bug, the same run must pass.

use std::path::Path;

use super::options::{Options, SNAPSHOTS};
use crate::workload::MIXED;

/// A planted bug and its recipe.
#[derive(Clone, Copy, Debug)]
pub struct Recipe {
    /// Value of `NEZHA_PLANTED_BUG`.
    pub bug: &'static str,
    /// The defect.
    pub about: &'static str,
    /// Workloads of the run.
    pub workload: &'static str,
    /// Faults of the run.
    pub only: &'static str,
    /// Options of the members.
    pub kvd: &'static [&'static str],
    /// Operations per second.
    pub rate: u32,
}

/// Small segments, so that gc and purges have work, and cold files exist.
const SMALL: &[&str] = &["--log-segment-bytes=1MiB", "--space-floor-bytes=8MiB"];
/// The planted bugs that these clients can notice. The process tests find the others. The crash tests of the
/// log find `vote-unordered`, because Raft waits for each vote before it submits other writes.
pub const RECIPES: [Recipe; 25] = [
    Recipe {
        bug: "ack-before-fsync",
        about: "writes are acknowledged before they are synced",
        workload: "register,set",
        only: "power-cut",
        kvd: &[],
        rate: 800,
    },
    Recipe {
        bug: "skip-crc",
        about: "the checksum of values is not checked",
        // Its values stay live for seconds and are read often. The small cache lets reads reach the files.
        workload: "scan",
        only: "bit-rot",
        kvd: &[SMALL[0], SMALL[1], "--log-cache-bytes=1MiB"],
        rate: 400,
    },
    Recipe {
        bug: "apply-before-commit",
        about: "entries are applied as soon as they are appended",
        workload: "register,set,scan",
        only: "partition,pause,kill",
        kvd: &[],
        rate: 800,
    },
    Recipe {
        bug: "flush-without-log",
        about: "the index is flushed before the log is synced",
        workload: "register,set",
        only: "power-cut",
        kvd: &[],
        rate: 800,
    },
    Recipe {
        bug: "purge-past-flushed",
        about: "the log is purged beyond what the index has flushed",
        workload: "register,churn",
        only: "purge,burst,kill,power-cut",
        kvd: SMALL,
        rate: 800,
    },
    Recipe {
        bug: "relocate-without-compare",
        about: "gc overwrites the pointers of keys that were written during the job",
        workload: "large,churn",
        only: "gc",
        kvd: SMALL,
        rate: 1500,
    },
    Recipe {
        bug: "unlink-before-flush",
        about: "files are deleted before the index without them is flushed",
        workload: "churn",
        // A kill loses the unflushed index. Power cuts take longer, and a purge would flush it.
        only: "kill,gc",
        kvd: SMALL,
        rate: 1000,
    },
    Recipe {
        bug: "unlink-pinned",
        about: "files are deleted while readers still need them",
        workload: "scan,churn",
        only: "gc",
        kvd: SMALL,
        rate: 1500,
    },
    Recipe {
        bug: "install-not-atomic",
        about: "CURRENT is removed before the new one is written",
        workload: "churn,large",
        only: "kill-at-install",
        kvd: SNAPSHOTS,
        rate: 800,
    },
    Recipe {
        bug: "stale-read-deposed",
        about: "a deposed leader answers reads from its own state",
        workload: "register",
        only: "partition,pause",
        kvd: &[],
        rate: 1000,
    },
    Recipe {
        bug: "read-index-reused",
        about: "a read uses the read index of an earlier read",
        workload: "register",
        // A partitioned leader stops reads at about the time when the others elect its successor. A paused
        // one notices it later.
        only: "pause",
        kvd: &[],
        rate: 1500,
    },
    Recipe {
        bug: "follower-reuses-read-index",
        about: "a follower reuses a read index that it has requested before the read arrived",
        workload: "register",
        // A follower that continues after a pause lacks many writes.
        only: "pause",
        kvd: &[],
        rate: 1500,
    },
    Recipe {
        bug: "write-lost-on-transfer",
        about: "an acknowledged write is lost during a leadership transfer",
        workload: "register,set",
        only: "transfer,partition",
        kvd: &[],
        rate: 1500,
    },
    Recipe {
        bug: "resend-before-fence",
        about: "a write is sent again while its first copy can still commit",
        workload: "counter",
        only: "kill,pause",
        kvd: &[],
        rate: 1500,
    },
    Recipe {
        bug: "answer-of-other-write",
        about: "a write without a response receives the response to an earlier write",
        workload: "counter",
        only: "kill,pause",
        kvd: &[],
        rate: 1500,
    },
    Recipe {
        bug: "snapshot-misses-last",
        about: "a snapshot lacks its last entries",
        workload: "register,churn",
        only: "purge,pause,kill,replace",
        kvd: SNAPSHOTS,
        rate: 1000,
    },
    Recipe {
        bug: "scan-two-revisions",
        about: "a scan returns rows of two revisions",
        workload: "scan",
        only: "none",
        kvd: &[],
        rate: 1500,
    },
    Recipe {
        bug: "txn-compares-own-write",
        about: "the comparisons of a transaction see its first write",
        workload: "txn",
        only: "none",
        kvd: &[],
        rate: 1000,
    },
    Recipe {
        bug: "lease-local-clock",
        about: "each member measures the time of leases by its own clock, and ignores renewals by other \
                leaders",
        workload: "lease",
        only: "transfer",
        kvd: &[],
        rate: 400,
    },
    Recipe {
        bug: "deadline-local-clock",
        about: "the leader sets and judges deadlines by its own wall clock",
        workload: "ttl",
        only: "transfer",
        kvd: &[],
        rate: 400,
    },
    Recipe {
        bug: "expiry-skips-earlier-terms",
        about: "a new leader does not expire the keys whose deadline passed before its term",
        workload: "ttl",
        only: "kill",
        kvd: &[],
        rate: 400,
    },
    Recipe {
        bug: "progress-overtakes-event",
        about: "a progress notification is sent before the pending events of its watch",
        workload: "register,churn",
        only: "none",
        kvd: &["--watch-cache-bytes=32MiB"],
        rate: 800,
    },
    Recipe {
        bug: "slow-watch-loses-event",
        about: "a watch skips a revision when it falls back from the cache to the history",
        workload: "register,churn",
        only: "pause",
        // The cache holds only a few values of the workload churn.
        kvd: &["--watch-cache-bytes=16KiB"],
        rate: 800,
    },
    Recipe {
        bug: "event-before-commit",
        about: "the leader sends the events of an entry before it is committed",
        // The bug affects only a plain put that follows an applied entry, so it needs a leader that is often
        // idle.
        workload: "set",
        only: "partition",
        kvd: &["--watch-cache-bytes=1MiB"],
        rate: 150,
    },
    Recipe {
        bug: "watch-misses-start",
        about: "a watch from a past revision starts at the current revision",
        workload: "register,set",
        only: "none",
        kvd: &["--watch-cache-bytes=1MiB"],
        rate: 400,
    },
];

impl Recipe {
    /// Options of the run with the bug, or of the control run without it.
    pub fn options(&self, kvd: &Path, dir: &Path, seed: u64, seconds: u64, planted: bool) -> Options {
        let mut kvd_option: Vec<String> = self.kvd.iter().map(ToString::to_string).collect();
        // For the other bugs, watchers only take CPU time from the clients.
        let tests_watches = self.kvd.iter().any(|option| option.starts_with("--watch"));
        let watchers = if tests_watches { 8 } else { 1 };
        let tests_gc = self.kvd.contains(&SMALL[0]);
        let history = if tests_watches || tests_gc { "on" } else { "off" };
        kvd_option.push(format!("--history={history}"));
        if tests_gc && !tests_watches {
            // A long history would delay gc.
            kvd_option.push("--history-bytes-max=1MiB".to_owned());
        }
        Options {
            seconds,
            nodes: 3,
            seed: Some(seed),
            only: Some(self.only.to_owned()),
            workload: self.workload.to_owned(),
            rate: self.rate,
            clients: 24,
            watchers,
            kvd: Some(kvd.to_owned()),
            upgrade_from: None,
            kvd_option,
            kvd_env: if planted {
                vec![format!("NEZHA_PLANTED_BUG={}", self.bug)]
            } else {
                Vec::new()
            },
            disk_mib: 512,
            tls: false,
            dir: dir.to_owned(),
            quiet: true,
        }
    }
}

/// Parses a comma-separated list of bugs; `None` means all.
///
/// Errors: an unknown name.
pub fn named(names: Option<&str>) -> Result<Vec<Recipe>, String> {
    let Some(names) = names else {
        return Ok(RECIPES.to_vec());
    };
    let find = |name: &str| {
        let found = RECIPES.iter().find(|recipe| recipe.bug == name).copied();
        found.ok_or_else(|| {
            let known: Vec<&str> = RECIPES.iter().map(|recipe| recipe.bug).collect();
            format!("unknown planted bug {name:?}; known bugs: {}", known.join(", "))
        })
    };
    names.split(',').map(str::trim).map(find).collect()
}

/// Options of a run with all faults and workloads, without a bug.
pub fn control(kvd: &Path, dir: &Path, seed: u64, seconds: u64) -> Options {
    Options {
        only: Some("all".to_owned()),
        workload: MIXED.to_owned(),
        watchers: 4,
        kvd_option: [SMALL[0], SMALL[1], "--history=off"].map(str::to_owned).into(),
        ..RECIPES[0].options(kvd, dir, seed, seconds, false)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::workload;

    #[test]
    fn every_recipe_is_a_run_that_can_be_done() {
        let mut names: Vec<&str> = RECIPES.iter().map(|recipe| recipe.bug).collect();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), RECIPES.len());
        for recipe in RECIPES {
            let options = recipe.options(Path::new("kvd"), Path::new("dir"), 1, 30, true);
            assert!(options.kinds().is_ok(), "{}", recipe.bug);
            assert!(workload::named(&options.workload).is_ok(), "{}", recipe.bug);
            let env = options.env().unwrap();
            assert_eq!(env, [("NEZHA_PLANTED_BUG".to_owned(), recipe.bug.to_owned())]);
            let control = recipe.options(Path::new("kvd"), Path::new("dir"), 1, 30, false);
            assert!(control.env().unwrap().is_empty());
        }
    }

    #[test]
    fn bugs_are_found_by_name() {
        assert_eq!(named(None).unwrap().len(), RECIPES.len());
        assert_eq!(named(Some("skip-crc, unlink-pinned")).unwrap().len(), 2);
        assert!(named(Some("skip-crd")).unwrap_err().contains("skip-crc"));
    }
}
