//! Injects the faults of the network.

use super::{Injected, postponed};
use crate::nemesis::executor::{Executor, InjectError};
use crate::nemesis::links::{around, partition, to_clients};
use crate::nemesis::schedule::{Parameters, PartitionShape, PlannedFault};
use crate::nemesis::target_cluster::{Api, Side, TargetCluster};
use crate::nemesis::undo::{Link, Undo};

impl<V: TargetCluster, A: Api> Executor<V, A> {
    pub(super) fn partition_links(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let targets = self.resolve(planned.target, self.members.clone());
        let (links, detail) = match planned.parameters {
            Parameters::Partition(shape) => {
                let pick = self.draw();
                let links = partition(shape, &self.members, &targets, pick);
                let detail = match shape {
                    PartitionShape::Halves => self.describe_halves(&links),
                    PartitionShape::Isolated | PartitionShape::OutboundLost => {
                        self.mention_leader(shape.to_string(), &targets)
                    }
                    PartitionShape::Bridge | PartitionShape::InboundLost => shape.to_string(),
                };
                (links, detail)
            }
            _ => (to_clients(&targets), "from clients".to_owned()),
        };
        if links.is_empty() {
            return postponed("there is no link to cut");
        }
        let number = self.record(planned.kind, &targets, detail);
        for link in &links {
            let count = self.cuts.entry(*link).or_default();
            *count += 1;
            if *count == 1 {
                self.cluster.cut(link.0, link.1, true)?;
            }
        }
        Ok(Injected {
            number,
            undo: Undo::Partition(links),
            holds: Vec::new(),
        })
    }

    fn describe_halves(&self, links: &[Link]) -> String {
        let Some((Side::Member(first), _)) = links.first() else {
            return "halves".to_owned();
        };
        let beyond = links.iter().filter_map(|(from, to)| match (from, to) {
            (Side::Member(from), Side::Member(to)) if from == first => Some(self.name(*to)),
            _ => None,
        });
        let beyond: Vec<String> = beyond.collect();
        format!(
            "halves: {} on the other side of {}",
            beyond.join(","),
            self.name(*first)
        )
    }

    pub(super) fn degrade_links(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        if self.active.iter().any(|fault| fault.kind == planned.kind) {
            return postponed("another fault of this kind is active");
        }
        let targets = self.resolve(planned.target, self.members.clone());
        let links = around(&self.members, &targets);
        if links.is_empty() {
            return postponed("there is no link to degrade");
        }
        let number = self.record(planned.kind, &targets, planned.parameters.to_string());
        let undo = match planned.parameters {
            Parameters::Loss { percent } => {
                for (from, to) in &links {
                    self.cluster.loss(*from, *to, percent)?;
                }
                Undo::Loss(links)
            }
            Parameters::Delay { delay, jitter } => {
                for (from, to) in &links {
                    self.cluster.delay(*from, *to, delay, jitter)?;
                }
                Undo::Delay(links)
            }
            _ => {
                for (from, to) in &links {
                    self.cluster.half_open(*from, *to, true)?;
                }
                Undo::HalfOpen(links)
            }
        };
        Ok(Injected {
            number,
            undo,
            holds: Vec::new(),
        })
    }

    pub(super) fn close_ports(&mut self, planned: &PlannedFault) -> Result<Injected, InjectError> {
        let Parameters::ClosedPorts(ports) = planned.parameters else {
            return postponed("the parameters are missing");
        };
        if self.active.iter().any(|fault| fault.kind == planned.kind) {
            return postponed("another fault of this kind is active");
        }
        let target = self.resolve(planned.target, self.members.clone())[0];
        let number = self.record(planned.kind, &[target], planned.parameters.to_string());
        self.cluster.close_ports(target, Some(ports))?;
        Ok(Injected {
            number,
            undo: Undo::ClosedPorts(target),
            holds: Vec::new(),
        })
    }
}
