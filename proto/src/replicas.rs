//! Compares the hashes of replicas, in the same way in kvd and kvctl.

use bytes::Bytes;

use crate::v1::HashResponse;

/// Returns the hash that more than half of the voters have. Each item has whether a member is a voter, and its response.
///
/// A voter counts even without a response, because it may have the only correct data. A learner does not count: it may have
/// received its data from a wrong leader.
pub fn majority_hash<'a>(
    members: impl Iterator<Item = (bool, Option<&'a HashResponse>)>,
) -> Option<&'a Bytes> {
    let counted = members.filter(|(is_voter, _)| *is_voter);
    let hashes: Vec<Option<&Bytes>> = counted.map(|(_, response)| Some(&response?.hash)).collect();
    let count = |hash| hashes.iter().filter(|other| **other == Some(hash)).count();
    let mut known = hashes.iter().flatten().copied();
    known.find(|hash| count(*hash) * 2 > hashes.len())
}
