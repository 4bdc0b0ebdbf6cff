//! Collects the status of all members for `kvctl status`.

use std::time::SystemTime;

use futures::future::join_all;
use nezha_api::v1::Member;
use nezha_client::{Client, ClientError, FailureKind, strip_scheme};
use nezha_status::replicas::Addressee;
use nezha_status::{ClockOffset, EndpointStatus, MemberResponse, NoStatus, Report};

use super::members::{MEMBER_TIMEOUT, MemberList, has_failure};
use crate::context::Context;
use crate::error::{CliError, cause, check_access};

type StatusResult = Result<MemberResponse, ClientError>;

/// Requests the status of --endpoints and of all other members that they know, and returns the verdict.
pub async fn fetch_report(context: &Context) -> Result<Report, CliError> {
    // The second half is for members that only the others know.
    let client = context.client_with_timeout((context.timeout / 2).min(MEMBER_TIMEOUT))?;
    let (mut list, results) = tokio::join!(
        MemberList::fetch(&client, &context.endpoints),
        join_all(context.endpoints.iter().map(|endpoint| fetch(&client, endpoint)))
    );
    check_access(&results)?;
    if list.is_err() && results.iter().any(Result::is_ok) {
        // A balancer may have sent the call to a hung member.
        list = MemberList::fetch(&client, &context.endpoints).await;
    }
    let list = list.unwrap_or_default();
    let responded = Vec::from_iter(results.iter().flatten().map(|response| response.header.node_id));
    let others = list.started().filter(|member| !responded.contains(&member.id));
    let mut others = join_all(others.map(|member| fetch_member(&client, &list, member))).await;
    let mut statuses = Vec::new();
    for (endpoint, result) in context.endpoints.iter().zip(results) {
        statuses.push(EndpointStatus {
            endpoint: endpoint.clone(),
            member_id: None,
            via: None,
            result: result.map_err(no_status),
        });
    }
    merge_failures(&mut statuses, &mut others);
    statuses.extend(others);
    Ok(Report::new(&list.members, statuses))
}

async fn fetch(client: &Client, endpoint: &str) -> StatusResult {
    let sent = SystemTime::now();
    let (header, status) = client.service_status(endpoint).await?;
    let clock = ClockOffset::new(sent, status.clock_ms, SystemTime::now());
    Ok(MemberResponse {
        header,
        status,
        clock,
    })
}

async fn fetch_member(client: &Client, list: &MemberList, member: &Member) -> EndpointStatus {
    let call = async |route: &Addressee| {
        let response = fetch(&route.client(client), &route.endpoint).await?;
        route.check(&response.header, &response.status.name)?;
        Ok(response)
    };
    let (route, result) = list.reach(member, call).await;
    EndpointStatus {
        endpoint: route.endpoint,
        member_id: Some(member.id),
        via: route.via,
        result: result.map_err(no_status),
    }
}

fn no_status(error: ClientError) -> NoStatus {
    if has_failure(&error, FailureKind::NotServing) {
        NoStatus::Waiting(cause(&error))
    } else {
        NoStatus::Failed(cause(&error))
    }
}

/// Moves the failures of the `given` endpoints to the failed `members` that explain them, so that a stopped
/// member is one row and one problem.
fn merge_failures(given: &mut Vec<EndpointStatus>, members: &mut [EndpointStatus]) {
    let mut unmatched = Vec::new();
    for member in members.iter_mut().filter(|member| member.result.is_err()) {
        let is_own = |given: &EndpointStatus| {
            given.result.is_err() && strip_scheme(&given.endpoint) == member.endpoint
        };
        match given.iter().position(is_own) {
            Some(at) => member.result = given.remove(at).result,
            None => unmatched.push(member),
        }
    }
    // The other failed endpoints may be the published ports of these members.
    if given.iter().filter(|given| given.result.is_err()).count() > unmatched.len() {
        return;
    }
    for failed in given.extract_if(.., |given| given.result.is_err()) {
        for member in &mut unmatched {
            if let Err(NoStatus::Failed(text)) = &mut member.result {
                *text += &format!("; no status from {} either", failed.endpoint);
            }
        }
    }
}
