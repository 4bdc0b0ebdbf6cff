//! I14: compares reads at past revisions with the model.

use std::collections::BTreeMap;
use std::ops::ControlFlow;

use nezha_store::history::HistoryReader;
use nezha_store::index::{IndexView, ScanRange};
use nezha_store::{StoreError, SuperVersion};
use rand::RngExt;
use rand::rngs::StdRng;
use rand::seq::IteratorRandom;

use crate::checks::model::{KeyState, Model};

/// Keys whose values one check reads.
const READ_KEYS: usize = 8;

/// Scans a random revision that `view` has, and gets some keys. The model has applied at least as much.
/// Returns the first difference.
pub fn compare(
    super_version: &SuperVersion,
    view: &dyn IndexView,
    model: &Model,
    rng: &mut StdRng,
) -> Result<Option<String>, StoreError> {
    let revision = rng.random_range(view.state().compacted().max(1)..=view.state().revision);
    let mut reader = HistoryReader::new(view);
    let mut scanned = BTreeMap::new();
    let all = ScanRange {
        reverse: rng.random(),
        ..ScanRange::all()
    };
    reader.scan(&all, revision, &mut |key, entry| {
        scanned.insert(key, entry);
        ControlFlow::Continue(())
    })?;
    if !scanned
        .keys()
        .eq(model.rows_at(revision).filter_map(|(key, row)| row.map(|_| key)))
    {
        return Ok(Some(format!(
            "a scan at revision {revision} has other keys than the model"
        )));
    }
    for (key, expected) in model.rows_at(revision).sample(rng, READ_KEYS) {
        let entry = reader.get(key, revision)?;
        let found = match &entry {
            Some(entry) => Some(KeyState::of(entry, super_version.read(entry, key)?)),
            None => None,
        };
        if found.as_ref() != expected || entry.as_ref() != scanned.get(key) {
            let [found, expected] = [found.as_ref(), expected].map(|row| row.map(KeyState::describe));
            return Ok(Some(format!(
                "{} at revision {revision}: get {found:?}, scan {:?}, model {expected:?}",
                key.escape_ascii(),
                scanned.get(key)
            )));
        }
    }
    Ok(None)
}
