//! The join and replacement checks that need no call to another member.

use nezha_api::peer::{self, Promotion};

use nezha_raft::{MemberAddrs, MemberInfo};
use nezha_vlog::LogId;

/// Whether joins and replacements wait for `member`: it is a voter, or will become one without an operator.
pub(super) fn is_or_becomes_voter(member: &MemberInfo) -> bool {
    let stays_learner = member.node.read_replica || member.node.promotion == Promotion::OnRequest;
    member.voter || !(stays_learner || member.is_unstarted())
}

/// Checks that no other member is being added or replaced.
pub(super) fn check_no_learner(others: &[&MemberInfo]) -> Result<(), String> {
    match others.iter().find(|other| !other.voter) {
        Some(learner) => Err(format!(
            "members join one at a time, and {0} is still a learner. Next: wait; if {0} is lost, run `kvctl \
             member remove {0}`",
            learner.node.name
        )),
        None => Ok(()),
    }
}

/// Checks that `node` has the address of `lost`. A member at another address may only be restarting.
pub(super) fn check_address(lost: &MemberInfo, node: &MemberAddrs) -> Result<(), String> {
    let MemberAddrs { name, peer_addr, .. } = &lost.node;
    if *peer_addr == node.peer_addr {
        return Ok(());
    }
    Err(format!(
        "a member with this name has the peer address {peer_addr}. Next: if it is lost, run `kvctl member \
         remove {name}`"
    ))
}

/// Checks that `node` has the role of `lost`, so that a wrong option does not change the number of voters.
pub(super) fn check_role(lost: &MemberInfo, node: &MemberAddrs) -> Result<(), String> {
    if lost.node.read_replica == node.read_replica {
        return Ok(());
    }
    let added = if lost.node.read_replica { "with" } else { "without" };
    Err(format!(
        "a member with this name was added {added} --read-replica. Next: start this node {added} this \
         option; to change the role, run `{}`",
        nezha_support::shell::member_remove(&node.name)
    ))
}

/// Checks that the other voters are a majority of all voters, including the lost one.
pub(super) fn check_majority(others: &[&MemberInfo]) -> Result<(), String> {
    let remaining = others.iter().filter(|other| other.voter).count();
    let all = remaining + 1;
    if remaining * 2 > all {
        return Ok(());
    }
    Err(format!(
        "the other voters are not a majority: {remaining} of {all}. Next: see docs/operating/recovery.md"
    ))
}

/// Whether a log with the entry `ours` also had `theirs`, and so all entries before it. Only two entries of
/// the same leader show this.
pub(super) fn follows(ours: Option<LogId>, theirs: &peer::LogId) -> bool {
    ours.is_some_and(|ours| {
        (ours.term, ours.node) == (theirs.term, theirs.node) && ours.index >= theirs.index
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::changes::tests::member;

    #[test]
    fn only_an_entry_of_the_same_leader_proves_an_earlier_one() {
        let theirs = peer::LogId {
            term: 2,
            node: 1,
            index: 10,
        };
        let proves = |term, node, index| follows(Some(LogId::new(term, node, index)), &theirs);
        assert!(proves(2, 1, 10) && proves(2, 1, 50));
        assert!(!proves(2, 1, 9) && !proves(2, 3, 10) && !proves(3, 1, 50) && !follows(None, &theirs));
    }

    #[test]
    fn the_other_voters_must_be_a_majority_of_the_old_voters() {
        let voter = member(1, true);
        let other = member(2, true);
        let learner = member(3, false);
        assert!(check_majority(&[&voter, &other]).is_ok());
        assert!(check_majority(&[&voter, &learner]).is_err());
    }
}
