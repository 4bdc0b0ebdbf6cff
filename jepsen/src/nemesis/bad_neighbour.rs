//! A client that misbehaves, as a fault. It holds no member, so that other faults may hit the same one.

use super::executor::{Executor, InjectError};
use super::inject::{Injected, postponed};
use super::schedule::{Parameters, PlannedFault};
use super::target_cluster::{Api, TargetCluster};
use super::undo::Undo;

impl<V: TargetCluster, A: Api> Executor<V, A> {
    pub(super) fn start_neighbour(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let Parameters::Neighbour(attack) = planned.parameters else {
            return postponed("the parameters are missing");
        };
        if self.active.iter().any(|fault| fault.kind == planned.kind) {
            return postponed("another fault of this kind is active");
        }
        let target = self.free_targets(planned)?[0];
        let number = self.record(planned.kind, &[target], attack.to_string());
        self.cluster.start_neighbour(target, attack)?;
        Ok(Injected {
            number,
            undo: Undo::Neighbour,
            holds: Vec::new(),
        })
    }
}
