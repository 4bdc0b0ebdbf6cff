//! Minimizes a non-linearizable history of one key.
//!
//! Each step weakens the history: it removes the end, then reads, then acknowledgements. If the weaker
//! history is not linearizable, neither is the original one. Writes are never removed, because correct reads
//! would become wrong.

use std::time::Instant;

use super::wgl::{Budget, Model, Search, Span, search};

/// Limit of states in one search. A search that reaches it counts as linearizable, so that the operations are
/// kept.
const STATES_MAX: u64 = 10_000;
/// Limit of states in all searches for one finding: about 0.25 s.
const STATES_MAX_ALL: u64 = 400_000;

/// Numbers of the operations that show that `spans` are not linearizable.
pub(super) fn shrink<M: Model>(model: &M, spans: &[Span], until: Instant) -> Vec<usize> {
    let mut trial = Trial {
        model,
        until,
        states: STATES_MAX_ALL,
    };
    let mut least = trial.shortest(spans);
    // Removed reads make searches shorter, removed acknowledgements longer.
    trial.forget(&mut least, false);
    trial.forget(&mut least, true);
    let asked = |span: &&Span| span.ended.is_some();
    let observers: Vec<usize> = least.iter().filter(asked).map(|span| span.operation).collect();
    let is_shown = |span: &&Span| {
        asked(span)
            || observers
                .iter()
                .any(|observer| model.mentions(*observer, span.operation))
    };
    least.iter().filter(is_shown).map(|span| span.operation).collect()
}

struct Trial<'a, M> {
    model: &'a M,
    until: Instant,
    states: u64,
}

impl<M: Model> Trial<'_, M> {
    fn is_impossible(&mut self, spans: &[Span]) -> bool {
        let states = STATES_MAX.min(self.states);
        let mut budget = Budget {
            states,
            until: self.until,
        };
        let found = search(self.model, spans, &mut budget);
        // Each search has a minimum cost.
        self.states = self.states.saturating_sub(states - budget.states + 100);
        found == Search::Impossible
    }

    /// Shortest non-linearizable prefix of the history.
    fn shortest(&mut self, spans: &[Span]) -> Vec<Span> {
        let mut ends: Vec<u64> = spans.iter().filter_map(|span| span.ended).collect();
        ends.sort_unstable();
        let (mut fine, mut wrong) = (0, ends.len().saturating_sub(1));
        let mut shortest = spans.to_vec();
        while fine < wrong {
            let middle = fine.midpoint(wrong);
            let cut = until(spans, ends[middle]);
            if self.is_impossible(&cut) {
                wrong = middle;
                shortest = cut;
            } else {
                fine = middle + 1;
            }
        }
        shortest
    }

    /// Removes the responses of writes or of reads, first in large groups.
    fn forget(&mut self, spans: &mut Vec<Span>, changes: bool) {
        let mut many = spans.len().next_power_of_two();
        loop {
            let mut from = 0;
            while from < spans.len() {
                let to = (from + many).min(spans.len());
                let mut fewer = spans.clone();
                let chosen = fewer[from..to].iter_mut();
                for span in chosen.filter(|span| self.model.changes(span.operation) == changes) {
                    span.ended = None;
                    span.sure = false;
                }
                if fewer != *spans && self.is_impossible(&fewer) {
                    *spans = fewer;
                }
                from = to;
            }
            if many <= 1 {
                return;
            }
            many /= 2;
        }
    }
}

/// Operations invoked until `time`; those that ended later have an unknown outcome.
fn until(spans: &[Span], time: u64) -> Vec<Span> {
    let begun = spans.iter().filter(|span| span.invoked <= time);
    let known = begun.map(|span| match span.ended {
        Some(ended) if ended <= time => *span,
        _ => Span {
            ended: None,
            sure: false,
            ..*span
        },
    });
    known.collect()
}
