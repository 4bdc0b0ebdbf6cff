//! Injects faults into a cluster: fault kinds, schedules drawn from a seed, and their execution.
//!
//! A schedule contains kinds and times. The affected members are chosen when a fault is injected, and
//! recorded in the history. The executor never destroys more data than a replicated store can lose: at most
//! one disk is lost at a time, and a majority of the others has its data before the next disk is lost.

mod bad_neighbour;
mod display;
mod executor;
mod exits;
mod fault_kind;
mod inject;
mod links;
mod members;
mod operator_errors;
mod progress;
mod real;
mod schedule;
mod target_cluster;
mod undo;

pub use executor::{Executor, NemesisReport};
pub use fault_kind::{FaultGroup, FaultKind};
pub use inject::OF_THE_LEADER;
pub use real::{ApiClient, LocalCluster};
pub use schedule::{
    BurstFault, Maintenance, Parameters, PartitionShape, PlannedFault, PowerCut, Schedule, Stalled, Syscalls,
    Target,
};
pub use target_cluster::{Api, Exit, Side, TargetCluster};
