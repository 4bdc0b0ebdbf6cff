//! Finds a route to every member, for commands that call the members one by one.
//!
//! A member's advertised address may be unreachable from where kvctl runs, or may even lead to a different
//! member or cluster. In that case, one of the `--endpoints` relays the calls.

use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use nezha_api::v1::{Member, ResponseHeader};
use nezha_client::{Client, ClientError, EndpointFailure, FailureKind, KnownMembers};
use nezha_status::replicas::Addressee;
use nezha_support::errln;
use tokio::time::{sleep, timeout};

use crate::context::Context;

/// A member that does not respond within this time counts as unreachable.
pub const MEMBER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for one route before also trying the next.
const NEXT_ROUTE_DELAY: Duration = Duration::from_millis(300);
/// Number of relayed attempts. They may use the same endpoint, because a balancer may choose a hung member.
const RELAYED_ATTEMPTS: usize = 3;

/// The members of a cluster.
#[derive(Default)]
pub struct MemberList {
    pub members: Vec<Member>,
    header: ResponseHeader,
    /// The endpoints of this cluster that have responded, with the ids of their members.
    responders: Vec<(String, u64)>,
}

impl MemberList {
    /// Returns the newest list that the endpoints know or lead to. Needs no leader.
    pub async fn fetch(client: &Client, endpoints: &[String]) -> Result<MemberList, ClientError> {
        let responses = join_all(endpoints.iter().map(|endpoint| client.known_members(endpoint))).await;
        let Some(best) = responses.iter().flatten().reduce(newer) else {
            let first_error = responses.into_iter().find_map(Result::err);
            return Err(first_error.unwrap_or(ClientError::Unavailable { failures: Vec::new() }));
        };
        let mut responders = Vec::new();
        for (endpoint, response) in endpoints.iter().zip(&responses) {
            if let Ok(KnownMembers { header, .. }) = response
                && header.cluster_id == best.header.cluster_id
            {
                responders.push((endpoint.clone(), header.node_id));
            }
        }
        let others = ask_better_informed(client, best, &responders).await;
        let newest = others.iter().fold(best, newer);
        Ok(MemberList {
            members: newest.members.clone(),
            header: newest.header.clone(),
            responders,
        })
    }

    /// Returns the members that have started at least once.
    pub fn started(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().filter(|member| !member.is_unstarted())
    }

    /// Sends `call` to the advertised address of `member`, and then through the endpoints. Returns the first
    /// route that succeeds, or else the one whose error explains most.
    pub async fn reach<T>(
        &self,
        member: &Member,
        call: impl AsyncFn(&Addressee) -> Result<T, ClientError>,
    ) -> (Addressee, Result<T, ClientError>) {
        let attempt = async |via: Option<String>| {
            let mut route = Addressee::new(&self.header, member);
            route.via = via.filter(|via| *via != route.endpoint);
            let result = call(&route).await;
            (route, result)
        };
        let mut relays = self.responders.iter().cycle().take(RELAYED_ATTEMPTS);
        let mut running = FuturesUnordered::from_iter([attempt(None)]);
        let mut failures = Vec::new();
        while !running.is_empty() {
            tokio::select! {
                Some((route, result)) = running.next() => match result {
                    Ok(response) => return (route, Ok(response)),
                    Err(error) => failures.push((route, error)),
                },
                () = sleep(NEXT_ROUTE_DELAY) => {}
            }
            if let Some((endpoint, _)) = relays.next() {
                running.push(attempt(Some(endpoint.clone())));
            }
        }
        let best = failures
            .into_iter()
            .min_by_key(|(route, error)| error_rank(route, error));
        let (route, error) = best.expect("the first attempt has failed");
        (route, Err(error))
    }

    /// Returns the route for the calls to `member`. Each attempt takes at most `time_max`.
    async fn route(&self, client: &Client, member: &Member, time_max: Duration) -> Addressee {
        if let Some((endpoint, _)) = self.responders.iter().find(|(_, id)| *id == member.id) {
            return Addressee {
                endpoint: endpoint.clone(),
                ..Addressee::new(&self.header, member)
            };
        }
        let probe = async |route: &Addressee| {
            let response = timeout(time_max, route.client(client).status(&route.endpoint)).await;
            let (header, status) =
                response.map_err(|_| ClientError::Unavailable { failures: Vec::new() })??;
            route.check(&header, &status.name)
        };
        let (route, result) = self.reach(member, probe).await;
        if result.is_err() {
            errln!(
                "no status from {}; start it, or add an address that leads to it to --endpoints",
                member.name
            );
        }
        route
    }
}

fn newer<'a>(first: &'a KnownMembers, second: &'a KnownMembers) -> &'a KnownMembers {
    if second.is_newer_than(first) {
        second
    } else {
        first
    }
}

/// Returns the lists of the members that may know more than the `responders`, which may all lag or be cut
/// off: of the leader in `list`, or without one of all its members.
async fn ask_better_informed(
    client: &Client,
    list: &KnownMembers,
    responders: &[(String, u64)],
) -> Vec<KnownMembers> {
    let leader_id = list.header.leader_id;
    // A list from a member with a leader is recent, and the advertised addresses may lead nowhere.
    let patience = if leader_id == 0 {
        MEMBER_TIMEOUT
    } else {
        NEXT_ROUTE_DELAY
    };
    let members = list.members.iter().filter(|member| {
        let has_responded = responders.iter().any(|(_, id)| *id == member.id);
        !has_responded && !member.is_unstarted() && (leader_id == 0 || leader_id == member.id)
    });
    let calls = members.map(async |member| {
        let client = Addressee::new(&list.header, member).client(client);
        let call = client.known_members(&member.client_endpoint);
        let other = timeout(patience, call).await.ok()?.ok()?;
        (other.header.cluster_id == list.header.cluster_id).then_some(other)
    });
    join_all(calls).await.into_iter().flatten().collect()
}

/// Whether an endpoint has failed in this way.
pub fn has_failure(error: &ClientError, kind: FailureKind) -> bool {
    let is_kind = |failure: &EndpointFailure| failure.kind == kind;
    matches!(error, ClientError::Unavailable { failures } if failures.iter().any(is_kind))
}

/// Returns a lower number for an error that explains more about the member.
fn error_rank(route: &Addressee, error: &ClientError) -> u8 {
    let is_wrong_member =
        matches!(error, ClientError::WrongMember { .. }) || has_failure(error, FailureKind::WrongMember);
    match route.via {
        _ if has_failure(error, FailureKind::NotServing) => 0,
        Some(_) if !is_wrong_member => 1,
        None => 2,
        // The endpoint has not relayed the call, so its error says nothing about the member.
        Some(_) => 3,
    }
}

/// Returns the started members, and the route to each of them in the same order.
pub async fn members(
    context: &Context,
    client: &Client,
) -> Result<(Vec<Member>, Vec<Addressee>), ClientError> {
    let list = MemberList::fetch(client, &context.endpoints).await?;
    // A hung member must leave time for the calls to the others.
    let time_max = MEMBER_TIMEOUT.min(context.time_left(context.timeout) / 3);
    let routes = join_all(list.started().map(|member| list.route(client, member, time_max))).await;
    Ok((list.started().cloned().collect(), routes))
}
