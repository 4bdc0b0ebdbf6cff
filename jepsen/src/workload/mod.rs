//! Workloads of the clients, and how each operation is sent, classified and recorded.
//!
//! A workload owns the keys below `<name>/`, so that several workloads can run in one cluster. To add a
//! workload, add a file and a line in [`all`].

mod churn;
pub mod client;
mod counter;
mod definition;
mod large;
mod lease;
mod register;
mod rotation;
mod scan;
mod set;
mod ttl;
pub(crate) mod txn;
pub mod value;
mod watcher;
mod writes;

use std::sync::Arc;

pub use client::recorder::{Counts, Recorder};
pub use client::{Client, Collector, Parts};
pub use definition::{FinalRead, Workload};
pub use lease::Lease;
pub use scan::Scan;
pub use ttl::Ttl;
pub use watcher::Watcher;
pub use writes::{SizeOf, Writes};

/// Returns start and end of the keys of a workload.
pub fn key_range(workload: &str) -> (String, String) {
    // The byte after '/'.
    (format!("{workload}/"), format!("{workload}0"))
}

/// Creates all workloads.
pub fn all() -> Vec<Arc<dyn Workload>> {
    vec![
        Arc::new(register::Register::default()),
        Arc::new(set::Set::default()),
        Arc::new(counter::Counter::default()),
        Arc::new(scan::Scan::default()),
        Arc::new(large::Large::default()),
        Arc::new(churn::Churn::default()),
        Arc::new(txn::Txn),
        Arc::new(Lease::default()),
        Arc::new(Ttl::default()),
    ]
}

/// Name for all workloads together, except [`Ttl`]: the check of the backup makes several clocks wrong at
/// once.
pub const MIXED: &str = "mixed";

/// Parses a comma-separated list of workloads.
///
/// Errors: an unknown name.
pub fn named(names: &str) -> Result<Vec<Arc<dyn Workload>>, String> {
    if names == MIXED {
        return Ok(Vec::from_iter(
            all().into_iter().filter(|workload| workload.name() != Ttl::NAME),
        ));
    }
    let mut chosen: Vec<Arc<dyn Workload>> = Vec::new();
    for name in names.split(',').map(str::trim) {
        let known = all();
        let Some(found) = known.iter().find(|workload| workload.name() == name) else {
            let known: Vec<&str> = known.iter().map(|workload| workload.name()).collect();
            return Err(format!(
                "unknown workload {name:?}; known workloads: {}, {MIXED}",
                known.join(", ")
            ));
        };
        if chosen.iter().all(|workload| workload.name() != name) {
            chosen.push(found.clone());
        }
    }
    Ok(chosen)
}

/// Assigns a workload to each client: two clients for each workload, so that they conflict, then the rest by
/// shares.
pub fn assign(workloads: &[Arc<dyn Workload>], clients: usize) -> Vec<usize> {
    let twice = (0..workloads.len()).chain(0..workloads.len());
    let mut assigned: Vec<usize> = twice.take(clients.max(workloads.len())).collect();
    let deck: Vec<usize> = workloads
        .iter()
        .enumerate()
        .flat_map(|(position, workload)| std::iter::repeat_n(position, workload.share()))
        .collect();
    // Spread evenly, so that each number of clients gets a fair mix.
    let spread = (0..).map(|turn: usize| deck[turn * 7 % deck.len()]);
    let missing = clients.saturating_sub(assigned.len());
    assigned.extend(spread.take(missing));
    assigned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_and_errors_say_which_there_are() {
        assert_eq!(named(MIXED).unwrap().len(), all().len() - 1);
        let two = named("set, register,set").unwrap();
        assert_eq!(
            two.iter().map(|w| w.name()).collect::<Vec<_>>(),
            ["set", "register"]
        );
        let error = named("set,registr").err().unwrap();
        assert!(
            error.contains("\"registr\"") && error.contains("register"),
            "{error}"
        );
    }

    #[test]
    fn every_workload_gets_clients_by_its_share() {
        let workloads = all();
        assert!(workloads.iter().all(|workload| workload.share() > 0));
        let assigned = assign(&workloads, 40);
        assert_eq!(assigned.len(), 40);
        for (position, workload) in workloads.iter().enumerate() {
            let got = assigned.iter().filter(|at| **at == position).count();
            assert!(got >= workload.share(), "{}: {got}", workload.name());
        }
        assert_eq!(assign(&workloads, 1).len(), workloads.len());
        // With enough clients, each workload has two: many bugs need concurrent clients.
        let few = assign(&workloads, 2 * workloads.len());
        assert!((0..workloads.len()).all(|position| few.iter().filter(|at| **at == position).count() == 2));
    }

    #[test]
    fn ranges_hold_the_keys_of_their_workload_alone() {
        let (start, end) = key_range(all()[0].name());
        assert!(("register/00.1".."register0").contains(&"register/99"));
        assert_eq!((start.as_str(), end.as_str()), ("register/", "register0"));
    }
}
