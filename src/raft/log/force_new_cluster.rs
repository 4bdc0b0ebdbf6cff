//! Makes a stopped member the only voter, like etcd's `--force-new-cluster`.

use std::collections::{BTreeMap, BTreeSet};

use nezha_vlog::{self as vlog, Error, Payload, Writer};

use crate::raft::types::codec::encode_membership;
use crate::raft::types::{MemberAddrs, Membership, NodeId};
use nezha_store::Store;

/// Appends a membership entry with only this member, and returns the log id of the entry before it.
///
/// All log entries are kept, and are committed at the next start. This includes entries that may not have
/// reached a majority, because acknowledged writes may be among them. The addresses are empty; the member
/// records its own when it starts.
///
/// Errors: of the log. Blocking: two syncs.
pub fn force_new_cluster(
    store: &Store,
    writer: Writer,
    id: NodeId,
    name: &str,
) -> Result<Option<vlog::LogId>, Error> {
    let log = store.log();
    let last = log.last_log_id();
    let term = log
        .vote()
        .map_or(0, |vote| vote.term)
        .max(last.map_or(0, |last| last.term))
        + 1;
    let node = MemberAddrs {
        name: name.to_owned(),
        ..MemberAddrs::default()
    };
    let membership = Membership::new(vec![BTreeSet::from([id])], BTreeMap::from([(id, node)]));
    let membership = membership.expect("the only voter has a node");
    let entry = vlog::Entry {
        log_id: vlog::LogId::new(term, id, last.map_or(0, |last| last.index + 1)),
        payload: Payload::Membership(encode_membership(&membership)),
    };
    // One sync for both: the term of an entry must not be above the vote.
    log.save_vote(
        vlog::Vote {
            term,
            node: id,
            committed: false,
        },
        Box::new(|_| {}),
    )?;
    let appended = log.append(vec![entry], Box::new(|_| {}))?;
    log.close();
    let mut durable = 0;
    writer.run(|seq, _| durable = seq)?;
    if durable >= appended {
        Ok(last)
    } else {
        Err(Error::Closed)
    }
}
