//! States of a key at each revision, as far as they are known.
//!
//! Effects with a known revision divide the revisions into gaps. Within a gap, the key keeps the state of the
//! effect at its start, unless a *loose* operation took effect: one without a response and without a visible
//! effect. The possible states are therefore complete, and exact if there is no loose operation.

use crate::history::{Expected, Stamp};

/// A write with a known revision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Effect<'a> {
    pub(super) revision: u64,
    /// New value; `None` for a delete.
    pub(super) value: Option<&'a str>,
    /// The operation, if it is known.
    pub(super) operation: Option<usize>,
}

/// A write that may have taken effect at an unknown revision.
#[derive(Clone, Copy, Debug)]
pub(super) struct Loose<'a> {
    /// Lowest possible revision.
    pub(super) from: u64,
    pub(super) value: Option<&'a str>,
}

/// The writes of one key, and the metadata that responses have shown of it.
#[derive(Debug, Default)]
pub(super) struct Timeline<'a> {
    pub(super) key: &'a str,
    /// All writes of the key in the order of invocation, including failed ones.
    pub(super) mutations: Vec<usize>,
    /// Sorted by revision.
    pub(super) effects: Vec<Effect<'a>>,
    pub(super) loose: Vec<Loose<'a>>,
    /// Metadata in responses, with the value and the position of the operation.
    pub(super) stamps: Vec<(Stamp, &'a str, usize)>,
    loose_put_from: u64,
    loose_delete_from: u64,
}

/// Observed state of a key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Seen<'a> {
    Absent,
    Exists,
    Value(&'a str, Option<Stamp>),
    /// The key exists with this revision.
    Revision(u64),
    /// The key is absent or has another revision.
    OtherThanRevision(u64),
    /// The key is absent or has another value.
    OtherThan(&'a str),
}

/// A range of revisions, both ends included.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RevisionRange {
    pub(super) lo: u64,
    pub(super) hi: u64,
}

impl RevisionRange {
    pub(super) fn and(self, other: RevisionRange) -> Option<RevisionRange> {
        let both = RevisionRange {
            lo: self.lo.max(other.lo),
            hi: self.hi.min(other.hi),
        };
        (both.lo <= both.hi).then_some(both)
    }
}

impl<'a> Seen<'a> {
    /// State that a met condition proves.
    pub(super) fn held(expected: &'a Expected) -> Seen<'a> {
        match expected {
            Expected::Absent => Seen::Absent,
            Expected::Revision(revision) => Seen::Revision(*revision),
            Expected::Value(value) => Seen::Value(value, None),
        }
    }

    /// State that a failed condition proves.
    pub(super) fn not_held(expected: &'a Expected) -> Seen<'a> {
        match expected {
            Expected::Absent => Seen::Exists,
            Expected::Revision(revision) => Seen::OtherThanRevision(*revision),
            Expected::Value(value) => Seen::OtherThan(value),
        }
    }
}

impl<'a> Timeline<'a> {
    pub(super) fn new(key: &'a str) -> Self {
        Timeline {
            key,
            loose_put_from: u64::MAX,
            loose_delete_from: u64::MAX,
            ..Timeline::default()
        }
    }

    /// Sorts the data, once it is complete.
    pub(super) fn seal(&mut self) {
        self.effects.sort_by_key(|effect| effect.revision);
        // `witness` reports duplicate revisions.
        self.effects.dedup_by_key(|effect| effect.revision);
        self.stamps.sort_by_key(|(stamp, ..)| stamp.revision);
        for loose in &self.loose {
            let first = match loose.value {
                Some(_) => &mut self.loose_put_from,
                None => &mut self.loose_delete_from,
            };
            *first = loose.from.min(*first);
        }
    }

    /// The effect at exactly this revision.
    pub(super) fn effect(&self, revision: u64) -> Option<&Effect<'a>> {
        let found = self
            .effects
            .binary_search_by_key(&revision, |effect| effect.revision);
        found.ok().map(|position| &self.effects[position])
    }

    /// Number of the gap that contains `revision`; gap 0 is before the first effect.
    pub(super) fn gap(&self, revision: u64) -> usize {
        self.effects.partition_point(|effect| effect.revision <= revision)
    }

    /// The effect at the start of a gap.
    pub(super) fn base(&self, gap: usize) -> Option<&Effect<'a>> {
        gap.checked_sub(1).and_then(|position| self.effects.get(position))
    }

    fn bounds(&self, gap: usize) -> RevisionRange {
        RevisionRange {
            lo: self.base(gap).map_or(0, |effect| effect.revision),
            hi: self
                .effects
                .get(gap)
                .map_or(u64::MAX, |effect| effect.revision.saturating_sub(1)),
        }
    }

    /// Revisions in `gap` at which the key may have had the state `seen`.
    fn window(&self, seen: Seen<'_>, gap: usize) -> Option<RevisionRange> {
        let bounds = self.bounds(gap);
        let value = self.base(gap).and_then(|effect| effect.value);
        let loose_from = |from: u64| {
            let from = from.max(bounds.lo.saturating_add(1));
            bounds.and(RevisionRange {
                lo: from,
                hi: u64::MAX,
            })
        };
        let any_from = self.loose_put_from.min(self.loose_delete_from);
        let is_base = |revision| bounds.lo == revision && value.is_some();
        let fits = match seen {
            Seen::Absent => value.is_none(),
            Seen::Exists => value.is_some(),
            Seen::Value(seen, Some(stamp)) => is_base(stamp.revision) && value == Some(seen),
            Seen::Value(seen, None) => value == Some(seen),
            Seen::Revision(revision) => is_base(revision),
            Seen::OtherThanRevision(revision) => !is_base(revision),
            Seen::OtherThan(other) => value != Some(other),
        };
        if fits {
            return Some(bounds);
        }
        // An observed revision is already an effect if only one operation can have written it.
        let at = |revision: u64, from: u64| {
            let is_inside = bounds.lo < revision && revision <= bounds.hi && from <= revision;
            is_inside.then_some(RevisionRange {
                lo: revision,
                hi: bounds.hi,
            })
        };
        match seen {
            Seen::Absent => loose_from(self.loose_delete_from),
            Seen::Exists => loose_from(self.loose_put_from),
            Seen::Value(seen, Some(stamp)) => at(stamp.revision, self.loose_value_from(seen)),
            Seen::Value(seen, None) => loose_from(self.loose_value_from(seen)),
            Seen::Revision(revision) => at(revision, self.loose_put_from),
            Seen::OtherThanRevision(_) | Seen::OtherThan(_) => loose_from(any_from),
        }
    }

    fn loose_value_from(&self, value: &str) -> u64 {
        let same = self.loose.iter().filter(|loose| loose.value == Some(value));
        same.map(|loose| loose.from).min().unwrap_or(u64::MAX)
    }

    /// Gaps in `within` that may contain `seen`.
    fn gaps(&self, seen: Seen<'_>, within: RevisionRange) -> std::ops::RangeInclusive<usize> {
        match seen {
            Seen::Value(_, Some(Stamp { revision, .. })) | Seen::Revision(revision) => {
                let gap = self.gap(revision);
                gap..=gap
            }
            _ => self.gap(within.lo)..=self.gap(within.hi),
        }
    }

    /// Revisions within `within` at which the key may have had the state `seen`, sorted.
    pub(super) fn windows<'b>(
        &'b self,
        seen: Seen<'b>,
        within: RevisionRange,
    ) -> impl Iterator<Item = RevisionRange> + use<'a, 'b> {
        self.gaps(seen, within)
            .filter_map(move |gap| self.window(seen, gap)?.and(within))
    }

    /// Whether the key may have had the state `seen` at `revision`.
    pub(super) fn fits(&self, seen: Seen<'_>, revision: u64) -> bool {
        let point = RevisionRange {
            lo: revision,
            hi: revision,
        };
        self.windows(seen, point).next().is_some()
    }
}
