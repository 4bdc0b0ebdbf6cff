//! Injects the planned faults, and ends them.

use std::collections::BTreeMap;
use std::time::Duration;

use nezha_jepsen::cluster::ClosedPorts;
use nezha_vlog::fs::InjectedError;
use rand::RngExt;

use crate::env::firewall;
use crate::env::host::Bootstrap;
use crate::env::net::{self, client_addr};
use crate::operator::Request;
use crate::plan::{self, AdminCall, CrashKind, DiskSpeed, Fault, Target};
use crate::runner::{Runner, Scheduled};

/// Free bytes of a full disk.
const FULL_DISK_FREE_BYTES: u64 = 64 << 10;

impl Runner<'_> {
    pub(crate) fn count(counts: &mut BTreeMap<(usize, usize), u32>, link: (usize, usize), more: bool) {
        let count = counts.entry(link).or_default();
        *count = if more { *count + 1 } else { count.saturating_sub(1) };
    }

    /// Applies the active faults to a directed link.
    pub(crate) fn set_link(&mut self, link: (usize, usize)) {
        let (from, to) = (self.hosts[link.0].name.as_str(), self.hosts[link.1].name.as_str());
        let count = |counts: &BTreeMap<(usize, usize), u32>, link| counts.get(&link).copied().unwrap_or(0);
        let delayed = count(&self.delays, link) + count(&self.delays, (link.1, link.0)) > 0;
        if count(&self.partitions, link) > 0 {
            self.sim.partition_oneway(from, to);
        } else if delayed {
            self.sim.hold(from, to);
        } else {
            self.sim.release(from, to);
            self.sim.repair_oneway(from, to);
        }
    }

    /// Sets the loss rate of a link, in both directions.
    pub(crate) fn lose(&mut self, link: (usize, usize), per_mille: u32) {
        let (from, to) = (self.hosts[link.0].name.as_str(), self.hosts[link.1].name.as_str());
        self.sim
            .set_link_fail_rate(from, to, f64::from(per_mille) / 1_000.0);
    }

    pub(crate) fn resolve(&self, target: Target) -> usize {
        match target {
            Target::Member(position) => position,
            Target::Leader => self.leader().unwrap_or(0),
        }
    }

    pub(crate) fn count_fault(&mut self, name: &str) {
        *self.result.faults.entry(name.to_owned()).or_default() += 1;
    }

    /// Records that the disk of a member may return EIO. It also does so between a power cut at a call and
    /// the end of the process.
    pub(crate) fn expect_eio(&mut self, position: usize) {
        self.recorder.fault(nezha_checker::history::Fault {
            kind: "eio".to_owned(),
            members: vec![self.hosts[position].name.clone()],
            detail: String::new(),
            began: 0,
            ended: Some(0),
        });
    }

    #[expect(
        clippy::too_many_lines,
        reason = "one flat match with a short arm for each fault"
    )]
    pub(crate) fn inject(&mut self, fault: &Fault) {
        let name = fault.name();
        match fault {
            Fault::Crash {
                target,
                kind,
                downtime,
            } => {
                let position = self.resolve(*target);
                if self.alive[position] {
                    self.count_fault(name);
                    self.crash(position, *kind);
                    self.after(*downtime, Scheduled::Start(position));
                }
            }
            Fault::PowerCutAtCall { target, point } => {
                let position = self.resolve(*target);
                if self.alive[position] {
                    self.count_fault(name);
                    self.expect_eio(position);
                    self.hosts[position].power_cut_at(*point);
                }
            }
            Fault::PowerCutAll { downtime } => {
                self.count_fault(name);
                self.cut_power_of_all(*downtime);
            }
            Fault::CorruptLastWrite {
                target,
                downtime,
                duration,
            } => {
                let position = self.resolve(*target);
                if !self.alive[position] {
                    // A killed process may have left an unsynced write, which a later power cut could tear.
                    self.hosts[position].crash(CrashKind::PowerCut);
                }
                self.cut_power_of_all(*downtime);
                if let Some(detail) = self.hosts[position].corrupt_last_write() {
                    self.must_not_start[position] = true;
                    self.corrupted(position, name, detail, *duration);
                }
            }
            Fault::Restart { target } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                self.hosts[position].stop();
            }
            Fault::Partition {
                targets,
                one_way,
                duration,
            } => {
                self.count_fault(name);
                self.partition(targets, *one_way, *duration);
            }
            Fault::ClosedPorts {
                target,
                ports,
                duration,
            } => {
                self.count_fault(name);
                let machine = self.sim.lookup(self.hosts[self.resolve(*target)].name.as_str());
                firewall::close(machine, *ports);
                self.after(*duration, Scheduled::OpenPorts(machine));
            }
            Fault::Delay { links, duration } => {
                self.count_fault(name);
                self.delay(links, *duration);
            }
            Fault::Loss {
                links,
                per_mille,
                duration,
            } => {
                self.count_fault(name);
                for link in links {
                    self.lose(*link, *per_mille);
                }
                self.after(*duration, Scheduled::EndLoss(links.clone()));
            }
            Fault::Eio {
                target,
                operation,
                skip,
            } => {
                let position = self.resolve(*target);
                if self.alive[position] {
                    self.count_fault(name);
                    self.may_exit[position] = true;
                    self.expect_eio(position);
                    self.hosts[position]
                        .disk()
                        .inject(*operation, *skip, InjectedError::Eio);
                }
            }
            Fault::DiskFull { target, duration } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                self.fill_disk(position, name, *duration);
            }
            Fault::SlowDisk {
                target,
                speed,
                duration,
            } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                self.hosts[position].set_disk_speed(*speed);
                self.after(*duration, Scheduled::EndSlowDisk(position));
            }
            Fault::ClockJump { target, by } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                self.hosts[position].jump(*by);
            }
            Fault::WrongClock {
                target,
                years,
                duration,
            } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                self.hosts[position].set_clock_error(*years);
                self.after(*duration, Scheduled::EndWrongClock(position));
            }
            Fault::SwapAddresses { targets, duration } => {
                self.count_fault(name);
                self.swap_addresses(targets, *duration);
            }
            Fault::Grow => {
                self.count_fault(name);
                self.join();
            }
            Fault::Shrink { target, runs_on } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                self.runs_on[position] = *runs_on;
                self.leave(position);
            }
            Fault::BitRot { target, duration } => {
                let position = self.resolve(*target);
                if let Some(detail) = self.hosts[position].rot() {
                    self.corrupted(position, name, detail, *duration);
                }
            }
            Fault::Admin { target, call } => {
                self.count_fault(name);
                let position = self.resolve(*target);
                let endpoint = client_addr(&self.hosts[position].name);
                self.operator.push(Request::Admin(*call, endpoint));
            }
        }
    }

    /// Cuts the links from `targets` to all other hosts, and the links back unless `one_way` is set.
    fn partition(&mut self, targets: &[usize], one_way: bool, duration: Duration) {
        let outside = (0..self.hosts.len()).filter(|position| !targets.contains(position));
        let mut links = Vec::new();
        for other in outside {
            for target in targets {
                links.push((*target, other));
                if !one_way {
                    links.push((other, *target));
                }
            }
        }
        for link in &links {
            Self::count(&mut self.partitions, *link, true);
            self.set_link(*link);
        }
        self.after(duration, Scheduled::EndPartition(links));
    }

    /// Holds the messages of each link for `duration` and up to one more second.
    fn delay(&mut self, links: &[(usize, usize)], duration: Duration) {
        for link in links {
            Self::count(&mut self.delays, *link, true);
            self.set_link(*link);
            self.set_link((link.1, link.0));
            let more = Duration::from_millis(self.rng.random_range(0..1_000));
            self.after(duration + more, Scheduled::EndDelay(*link));
        }
    }

    fn fill_disk(&mut self, position: usize, fault: &str, duration: Duration) {
        // A full disk may prevent a start, but must not end a running process.
        self.may_exit[position] |= self.hosts[position].running().is_none();
        self.hosts[position].disk().fill(FULL_DISK_FREE_BYTES);
        let number = self.recorder.fault(nezha_checker::history::Fault {
            kind: fault.to_owned(),
            members: vec![self.hosts[position].name.clone()],
            detail: String::new(),
            began: self.recorder.last_invoked_at(),
            ended: None,
        });
        self.after(duration, Scheduled::FreeDisk(position, number));
    }

    /// Restarts `targets`, and resolves their names to the wrong addresses for `duration`.
    fn swap_addresses(&mut self, targets: &[usize], duration: Duration) {
        let mut names = Vec::new();
        for position in targets {
            names.push(self.hosts[*position].name.clone());
            if self.alive[*position] {
                self.crash(*position, CrashKind::Kill);
                self.after(Duration::ZERO, Scheduled::Start(*position));
            }
        }
        net::misdirect(&names);
        self.after(duration, Scheduled::CorrectNames);
    }

    fn cut_power_of_all(&mut self, downtime: Duration) {
        for position in 0..self.hosts.len() {
            if self.alive[position] {
                self.crash(position, CrashKind::PowerCut);
                let more = Duration::from_millis(self.rng.random_range(0..500));
                self.after(downtime + more, Scheduled::Start(position));
            }
        }
    }

    /// Records that a file of a member is corrupt, and plans the replacement of the member after `duration`.
    fn corrupted(&mut self, position: usize, fault: &str, detail: String, duration: Duration) {
        self.count_fault(fault);
        self.say(detail.clone());
        self.is_corrupt[position] = true;
        self.recorder.fault(nezha_checker::history::Fault {
            kind: fault.to_owned(),
            members: vec![self.hosts[position].name.clone()],
            detail,
            began: 0,
            ended: None,
        });
        self.after(duration, Scheduled::Replace(position));
    }

    /// Requests that a new member is added.
    fn join(&mut self) {
        self.named += 1;
        // Every second new member needs a snapshot, even if gc has not purged the log yet.
        if let Some(leader) = self.leader().filter(|_| self.named.is_multiple_of(2)) {
            let endpoint = client_addr(&self.hosts[leader].name);
            self.operator.push(Request::Admin(AdminCall::Purge, endpoint));
        }
        self.operator.push(Request::Add(format!("n{}", self.named)));
    }

    /// Requests that a member is removed.
    fn leave(&mut self, position: usize) {
        self.operator
            .push(Request::Remove(self.hosts[position].name.clone()));
    }

    /// Requests that a new member replaces this one.
    pub(crate) fn replace(&mut self, position: usize) {
        self.leave(position);
        self.join();
    }

    /// Starts the members that the operator has added, and stops the removed ones.
    pub(crate) fn apply_member_changes(&mut self) {
        for name in self.operator.take_removed() {
            self.say(format!("{name} was removed"));
            if let Some(position) = self.hosts.iter().position(|host| host.name == name) {
                self.is_member[position] = false;
                self.after(self.runs_on[position], Scheduled::StopRemoved(position));
            }
        }
        for name in self.operator.take_added() {
            self.say(format!("{name} was added and starts"));
            let members = self.members().map(|host| host.name.clone()).collect();
            let seed = self.rng.random();
            self.add(&name, Bootstrap::Joiner(members), seed);
            // Half of the new members lose power while they catch up, usually from a snapshot.
            if !self.is_healed && self.rng.random_ratio(1, 2) {
                let position = self.hosts.len() - 1;
                let point = plan::power_cut_point(&mut self.rng);
                self.expect_eio(position);
                self.hosts[position].power_cut_at(point);
            }
        }
    }

    /// Injects a fault into the leader that lasts until the next repair. Returns false if the others are no
    /// majority.
    pub(crate) fn inject_lasting_fault(&mut self) -> bool {
        let Some(leader) = self.leader().filter(|_| self.members().count() >= 3) else {
            return false;
        };
        let target = Target::Member(leader);
        let duration = Duration::from_secs(3600);
        let fault = match self.rng.random_range(0..8) {
            0 => Fault::Crash {
                target,
                kind: CrashKind::Kill,
                downtime: duration,
            },
            way @ (1 | 2) => Fault::Partition {
                targets: vec![leader],
                one_way: way == 1,
                duration,
            },
            3 => Fault::DiskFull { target, duration },
            4 => Fault::SlowDisk {
                target,
                speed: DiskSpeed::Slow,
                duration,
            },
            5 | 6 => Fault::ClosedPorts {
                target,
                ports: ClosedPorts::draw(&mut self.rng),
                duration,
            },
            _ => Fault::SlowDisk {
                target,
                speed: DiskSpeed::Hung,
                duration,
            },
        };
        self.say(format!("lasting fault: {fault:?}"));
        self.inject(&fault);
        true
    }

    /// Ends all faults and starts all stopped members.
    pub(crate) fn heal(&mut self) {
        self.say("repairing all faults".to_owned());
        self.is_healed = true;
        for (_, what) in std::mem::take(&mut self.scheduled) {
            self.run_scheduled(what);
        }
        for position in 0..self.hosts.len() {
            self.hosts[position].disk().clear_fault();
            self.start(position);
        }
    }
}
