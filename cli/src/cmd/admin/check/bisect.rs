use nezha_api::v1::{HashRequest, Member};
use nezha_status::replicas::{Comparer, HashComparison, HashResult, compare_hashes, hash_at_common_index};

/// A key that differs between members.
pub struct DifferingKey {
    pub key: Vec<u8>,
    /// Names of the members that have the key.
    pub present_on: Vec<String>,
    /// Names of the members that do not.
    pub missing_on: Vec<String>,
}

/// Finds the first inconsistent key by bisection. Each step compares at its own log index, so that it works
/// during writes.
///
/// `replicas` are the members at the endpoints of `comparer`.
/// `keys`: upper limit on the position of the key. Returns `None` if the members became equal, or if a step
/// was inconclusive.
pub async fn first_inconsistency(
    comparer: &Comparer,
    replicas: &[&Member],
    range: &HashRequest,
    mut keys: u64,
) -> Option<DifferingKey> {
    let mut range = range.clone();
    range.history_start = 0;
    range.system_start = None;
    while keys > 1 {
        range.limit_keys = keys / 2;
        let results = hash_at_common_index(comparer, &range).await;
        match compare_hashes(&results) {
            HashComparison::Inconsistent => keys = range.limit_keys,
            HashComparison::Equal => {
                range.start = next_start(&results)?.into();
                keys -= range.limit_keys;
            }
            HashComparison::Inconclusive => return None,
        }
    }
    range.limit_keys = 1;
    let results = hash_at_common_index(comparer, &range).await;
    if compare_hashes(&results) != HashComparison::Inconsistent {
        return None;
    }
    // Members without the key have hashed a later one, or none.
    let hashed = results.iter().flatten().filter(|hash| hash.keys > 0);
    let key = hashed.map(|hash| hash.last_key.clone()).min()?;
    let names = |present: bool| {
        let replicas = replicas.iter().zip(results.iter().flatten());
        let found = replicas.filter(|(_, hash)| (hash.keys > 0 && hash.last_key == key) == present);
        found.map(|(replica, _)| replica.name.clone()).collect()
    };
    Some(DifferingKey {
        present_on: names(true),
        missing_on: names(false),
        key: key.to_vec(),
    })
}

/// Returns the first possible key after the hashed ones; `None` if no key was hashed.
fn next_start(results: &[HashResult]) -> Option<Vec<u8>> {
    let last = &results.iter().flatten().next()?.last_key;
    (!last.is_empty()).then(|| [last, &b"\0"[..]].concat())
}
