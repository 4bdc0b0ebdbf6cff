//! Text form of schedules.

use std::fmt;

use super::schedule::{
    BurstFault, Maintenance, Parameters, PartitionShape, PlannedFault, PowerCut, Schedule, Stalled, Syscalls,
    Target,
};

impl fmt::Display for Schedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "seed {}: {} faults", self.seed, self.faults.len())?;
        for planned in &self.faults {
            writeln!(f, "{planned}")?;
        }
        Ok(())
    }
}

impl fmt::Display for PlannedFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PlannedFault {
            at,
            kind,
            target,
            duration,
            parameters,
        } = self;
        let at = at.as_secs_f64();
        write!(f, "{at:7.2} s  {:<13} {target}", kind.name())?;
        if !duration.is_zero() {
            write!(f, " for {:.1} s", duration.as_secs_f64())?;
        }
        match parameters {
            Parameters::None => Ok(()),
            _ => write!(f, ": {parameters}"),
        }
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Target::One { .. } => "one member",
            Target::Leader => "the leader",
            Target::Minority { .. } => "a minority",
            Target::Majority { .. } => "a majority",
            Target::All => "all",
        })
    }
}

impl fmt::Display for Parameters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Parameters::None => Ok(()),
            Parameters::PowerCut(cut) => write!(f, "{cut}"),
            Parameters::Partition(shape) => write!(f, "{shape}"),
            Parameters::Neighbour(attack) => write!(f, "{attack}"),
            Parameters::SlowSyncs(sync) => write!(f, "{} ms for each sync", sync.as_millis()),
            Parameters::ClosedPorts(ports) => {
                let verdict = if ports.refuses { "refusing" } else { "dropping" };
                let which = if ports.cuts_established { "all" } else { "new" };
                write!(f, "{verdict} {which} connections")
            }
            Parameters::Loss { percent } => write!(f, "{percent} %"),
            Parameters::Delay { delay, jitter } => {
                write!(f, "{} ms, jitter {} ms", delay.as_millis(), jitter.as_millis())
            }
            Parameters::Call { calls, nth } => write!(f, "at {calls} number {nth}"),
            Parameters::Throttle { bytes_per_second } => write!(f, "{} kB/s", bytes_per_second / 1000),
            Parameters::Burst {
                maintenance,
                fault,
                pause,
            } => {
                write!(f, "{maintenance}, {} ms later {fault}", pause.as_millis())
            }
        }
    }
}

impl fmt::Display for PowerCut {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ms = self.stall.as_millis();
        match self.stalled {
            Stalled::None => write!(f, "without stalled disks")?,
            Stalled::Disks => write!(f, "after {ms} ms without disk writes")?,
            Stalled::Logs => write!(f, "after {ms} ms without log syncs")?,
        }
        if self.leader_last {
            write!(f, ", the leader is not stalled and restarts last")
        } else {
            Ok(())
        }
    }
}

impl fmt::Display for PartitionShape {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            PartitionShape::Halves => "halves",
            PartitionShape::Isolated => "isolated",
            PartitionShape::Bridge => "bridge",
            PartitionShape::OutboundLost => "one-way, outbound lost",
            PartitionShape::InboundLost => "one-way, inbound lost",
        })
    }
}

impl fmt::Display for Syscalls {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Syscalls::Write => "write",
            Syscalls::Sync => "sync",
            Syscalls::Rename => "rename or unlink",
        })
    }
}

impl fmt::Display for Maintenance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Maintenance::Gc => "gc",
            Maintenance::Purge => "purge",
        })
    }
}

impl fmt::Display for BurstFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            BurstFault::Kill => "kill",
            BurstFault::PowerCut(_) => "power cut",
            BurstFault::Transfer => "transfer",
        })
    }
}
