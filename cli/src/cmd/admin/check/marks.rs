//! Marks the members that a majority of the voters contradicts, and clears the marks that the comparison has
//! disproved. A marked member serves no reads.

use futures::future::join_all;
use nezha_api::v1::{Agreement, HashResponse, MarkRequest, Member};
use nezha_client::Client;
use nezha_status::replicas::{Addressee, HashResult};
use nezha_support::errln;

use crate::error::{Exit, cause, exit_of};

/// The hash that a majority of the voters has.
pub struct Majority<'a> {
    pub hash: &'a [u8],
    /// Whether the comparison has covered all data, including the values.
    pub is_complete: bool,
}

/// Updates the mark of each of `replicas`, whose routes are in the same order, and reports on stderr. Returns
/// the exit code of the first call that has failed.
pub async fn update(
    client: &Client,
    replicas: &[(Member, HashResult)],
    routes: &[Addressee],
    majority: Majority<'_>,
) -> Option<Exit> {
    let agrees = |total: &HashResponse| total.hash == majority.hash;
    let is_marked = |total: &HashResponse| total.agreement() != Agreement::Unspecified;
    let totals = || {
        replicas
            .iter()
            .filter_map(|(member, total)| Some((member, total.as_ref().ok()?)))
    };
    let voters = || totals().filter(|(member, total)| member.voter && agrees(total));
    // Marked members may be wrong in the same way, so they cannot vouch for each other against another one.
    let is_trusted = voters().any(|(_, total)| !is_marked(total))
        || replicas.iter().all(|(_, total)| total.as_ref().is_ok_and(agrees));

    let update = async |total: &HashResponse, route: &Addressee| {
        let name = &route.name;
        let differs = !agrees(total);
        if !(differs || majority.is_complete && is_trusted) {
            errln!(
                "{name} stays marked until a check without --prefix and --keys-only finds all replicas equal"
            );
            return None;
        }
        let request = MarkRequest {
            differs,
            majority_ids: voters().map(|(voter, _)| voter.id).collect(),
            applied_index: total.applied_index,
        };
        let result = route.client(client).mark(&route.endpoint, request).await;
        match (&result, differs) {
            (Ok(_), true) => errln!("{name} is marked, and serves no reads"),
            (Ok(_), false) => errln!("the mark of {name} is cleared"),
            (Err(error), true) => {
                errln!(
                    "marking {name} failed: {}. Stop {name}, because it may serve wrong data",
                    cause(error)
                );
            }
            (Err(error), false) => errln!("clearing the mark of {name} failed: {}", cause(error)),
        }
        result.err().map(|error| exit_of(&error))
    };
    let updates = replicas.iter().zip(routes).filter_map(|((_, total), route)| {
        let total = total.as_ref().ok()?;
        (!agrees(total) || is_marked(total)).then(|| update(total, route))
    });
    join_all(updates).await.into_iter().flatten().next()
}
