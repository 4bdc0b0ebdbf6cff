//! Goal: only lasting failures are reported, and only a working majority deposes a leader.
//! Method: the tests record the results of probes at member 1, with a paused clock.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors;
use nezha_api::peer::IdentifyResponse;
use nezha_transport::TlsError;
use openraft::Membership;
use tokio::time::sleep;
use tonic::{ConnectError, Status};

use super::failure::{Cause, Failure};
use super::state::{Links, Probe};
use crate::timing::Timing;
use crate::types::{NodeId, StoredMembership};

fn links(voters: u64) -> Links {
    let membership = Membership::new_with_defaults(vec![(1..=voters).collect()], 1..=voters);
    let links = Links::new(1, Timing::default());
    let targets = (2..=voters).map(|id| (id, String::new())).collect();
    links.set_targets(Arc::new(StoredMembership::new(None, membership)), false, &targets);
    links
}

fn respond(links: &Links, probe: Probe, node_id: NodeId, unreachable_ids: &[NodeId]) {
    let member = IdentifyResponse {
        node_id,
        initialized: true,
        unreachable_ids: unreachable_ids.to_vec(),
        ..IdentifyResponse::default()
    };
    links.record_response(probe, &member, Duration::ZERO);
}

fn silence() -> Failure {
    Failure::new(&Status::deadline_exceeded(""), None)
}

#[tokio::test(start_paused = true)]
async fn only_a_majority_that_can_work_makes_a_member_uncallable() {
    // For each other voter, the members that it cannot call.
    let cases: [(&[&[NodeId]], bool); 6] = [
        (&[&[1], &[1]], true),
        (&[&[1], &[]], false),
        (&[&[1]], false),
        (&[&[1, 3], &[1, 2]], false),
        (&[&[1], &[1], &[1], &[]], true),
        (&[&[1], &[1], &[], &[]], false),
    ];
    for (others, expected) in cases {
        let links = links(others.len() as u64 + 1);
        for has_lasted in [false, true] {
            for (id, unreachable) in (2..).zip(others) {
                respond(&links, Probe::Open, id, unreachable);
            }
            sleep(Timing::default().outage()).await;
            assert_eq!(links.is_uncallable(), expected && has_lasted, "{others:?}");
        }
        links.record_failure(Probe::Open, 2, silence());
        assert!(!links.is_uncallable(), "the others need this member again");
    }
}

#[tokio::test(start_paused = true)]
async fn a_link_is_broken_if_only_its_open_connection_works() {
    let links = links(2);
    for is_reported in [false, true] {
        links.record_failure(Probe::New, 2, silence());
        respond(&links, Probe::Open, 2, &[]);
        assert!(links.responds(2) && links.unreachable_ids() == [2]);
        assert_eq!(links.statuses()[0].outage.is_some(), is_reported);
        assert!(!links.are_too_few_to_lead());
        sleep(Timing::default().outage()).await;
    }
    respond(&links, Probe::New, 2, &[]);
    assert!(links.statuses()[0].outage.is_none() && !links.are_too_few_to_lead());
}

#[tokio::test(start_paused = true)]
async fn a_member_that_has_not_started_yet_is_reported_later() {
    let links = links(2);
    for is_reported in [false, false, true] {
        links.record_failure(Probe::Open, 2, silence());
        assert!(!links.responds(2));
        assert_eq!(links.are_too_few_to_lead(), is_reported);
        assert_eq!(links.statuses()[0].outage.is_some(), is_reported);
        sleep(Timing::default().attempt_timeout() / 2).await;
    }
}

#[test]
fn each_failure_has_its_cause() {
    let connecting = |error: io::Error| Status::from_error(Box::new(ConnectError(error.into())));
    let cases = [
        (
            connecting(io::ErrorKind::ConnectionRefused.into()),
            Cause::Refused,
        ),
        (connecting(io::ErrorKind::HostUnreachable.into()), Cause::Network),
        (
            connecting(TlsError::Handshake("wrong name".into()).into()),
            Cause::Tls,
        ),
        (Status::deadline_exceeded(""), Cause::Timeout),
        (
            errors::wrong_member("n3", "is member 3").into(),
            Cause::WrongMember,
        ),
        (Status::unavailable("n2 is still starting"), Cause::NotReady),
    ];
    for (status, cause) in cases {
        assert_eq!(Failure::new(&status, None).cause, cause);
    }
    let unknown = Failure::new(&connecting(io::Error::other("no name")), Some("no name".into()));
    assert_eq!(unknown.cause, Cause::NameLookup);
    assert_eq!(unknown.text, "name lookup failed: no name");
}
