//! Revision check: no response reflects an older state than an earlier response, and the metadata of each key
//! is consistent. Each write increments the version of a key until the key is deleted.

use rustc_hash::FxHashMap;

use crate::facts::{Facts, Floor, proven, response};
use crate::history::{Response, Stamp};
use crate::report::{Findings, Options};
use crate::timeline::{Seen, Timeline};

pub(crate) fn check(facts: &Facts<'_>, options: &Options) -> Findings {
    let mut findings = Findings::new("revisions", options);
    claims(facts, &mut findings);
    let mut owners: FxHashMap<u64, &str> = FxHashMap::default();
    for line in &facts.lines {
        owners.extend(line.effects.iter().map(|effect| (effect.revision, line.key)));
    }
    for line in &facts.lines {
        let deletes = Deletes::of(line);
        let mut last: Option<&(Stamp, &str, usize)> = None;
        for entry in &line.stamps {
            let (stamp, value, position) = entry;
            if let Some((same, same_value, other)) = last
                && same.revision == stamp.revision
            {
                if same != stamp || same_value != value {
                    let text = format!(
                        "inconsistent responses for {} at revision {}: {}, and {}",
                        line.key,
                        stamp.revision,
                        describe(same_value, same),
                        describe(value, stamp)
                    );
                    findings.add(text, [*other, *position]);
                }
                continue;
            }
            last = Some(entry);
            if let Some(what) = contradiction(line, &deletes, &owners, *stamp) {
                let writer = line.effect(stamp.revision).and_then(|effect| effect.operation);
                let text = format!("{} was {}: {what}", line.key, describe(value, stamp));
                findings.add(text, writer.into_iter().chain([*position]));
            }
        }
    }
    findings
}

/// Checks that reads never reflect an older revision than an earlier response. `witness` checks the revisions
/// of scans.
fn claims(facts: &Facts<'_>, findings: &mut Findings) {
    let responses = facts.operations.iter().enumerate();
    let floor = Floor::new(
        responses
            .filter_map(|(position, operation)| Some((operation.ended?, proven(operation, true), position))),
    );
    for (position, operation) in facts.operations.iter().enumerate() {
        let Some(Response::Read { at: Some(at), .. }) = response(operation) else {
            continue;
        };
        let (reached, by) = floor.before(operation.invoked);
        if *at < reached {
            let text = format!(
                "stale read: it reflects revision {at}, but an earlier response had revision {reached}"
            );
            findings.add(text, by.into_iter().chain([position]));
        }
    }
}

fn describe(value: &str, stamp: &Stamp) -> String {
    let Stamp {
        created,
        revision,
        version,
    } = stamp;
    format!("{value:?} (revision {revision}, created {created}, version {version})")
}

/// Deletes of one key, by revision.
struct Deletes(Vec<u64>);

impl Deletes {
    fn of(line: &Timeline<'_>) -> Deletes {
        let deletes = line.effects.iter().filter(|effect| effect.value.is_none());
        Deletes(deletes.map(|effect| effect.revision).collect())
    }

    fn up_to(&self, revision: u64) -> usize {
        self.0.partition_point(|delete| *delete <= revision)
    }
}

/// Checks metadata against the known writes.
fn contradiction(
    line: &Timeline<'_>,
    deletes: &Deletes,
    owners: &FxHashMap<u64, &str>,
    stamp: Stamp,
) -> Option<String> {
    let Stamp {
        created,
        revision,
        version,
    } = stamp;
    if created > revision || version == 0 || (version == 1) != (created == revision) {
        return Some("inconsistent metadata".to_owned());
    }
    for revision in [revision, created] {
        if let Some(owner) = owners.get(&revision).filter(|owner| **owner != line.key) {
            return Some(format!("revision {revision} is a write of {owner}"));
        }
    }
    if !line.fits(Seen::Absent, created.saturating_sub(1)) {
        return Some("the key existed before".to_owned());
    }
    let loose_puts_by = |revision: u64| {
        let puts = line.loose.iter().filter(|loose| loose.value.is_some());
        puts.filter(|loose| loose.from <= revision).count() as u64
    };
    match line.effect(created) {
        Some(effect) if effect.value.is_some() => {}
        None if loose_puts_by(created) > 0 => {}
        _ => return Some(format!("no operation created it at revision {created}")),
    }
    if deletes.up_to(revision) > deletes.up_to(created) {
        return Some("it was deleted after its creation".to_owned());
    }
    // The number of a gap is the number of effects up to a revision.
    let known = 1 + (line.gap(revision) - line.gap(created)) as u64;
    let most = known + loose_puts_by(revision);
    if version < known || version > most {
        return Some(format!("the version should be between {known} and {most}"));
    }
    None
}
