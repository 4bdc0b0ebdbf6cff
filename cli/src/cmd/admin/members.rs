//! Finds the members that a command calls one by one.

use futures::future::join_all;
use nezha_api::v1::{Member, ResponseHeader};
use nezha_client::{Client, ClientError};

/// Returns the started members, from the list of the endpoint that has applied most, and the header of its
/// response. Endpoints that responded keep their address; the others have the one in the list. Needs no
/// leader.
pub async fn members(
    client: &Client,
    endpoints: &[String],
) -> Result<(ResponseHeader, Vec<Member>), ClientError> {
    let responses = join_all(endpoints.iter().map(|endpoint| client.member_list_from(endpoint))).await;
    let mut lists = Vec::new();
    let mut first_error = None;
    for (endpoint, response) in endpoints.iter().zip(responses) {
        match response {
            Ok((header, members)) => lists.push((endpoint, header, members)),
            Err(error) => first_error = first_error.or(Some(error)),
        }
    }
    let newest = lists
        .iter()
        .max_by_key(|(_, header, _)| (header.term, header.revision));
    let Some((_, newest, members)) = newest else {
        return Err(first_error.unwrap_or(ClientError::Unavailable { failures: Vec::new() }));
    };
    let is = |header: &ResponseHeader, id| (header.cluster_id, header.node_id) == (newest.cluster_id, id);
    let replica = |member: &Member| {
        let responded = lists.iter().find(|(_, header, _)| is(header, member.id));
        let endpoint = responded.map_or(&member.client_endpoint, |(endpoint, ..)| endpoint);
        Member {
            client_endpoint: endpoint.clone(),
            ..member.clone()
        }
    };
    let started = members.iter().filter(|member| !member.is_unstarted());
    Ok((newest.clone(), started.map(replica).collect()))
}
