//! Rejects requests meant for another member or cluster, and identifies this member in its responses, so that
//! the caller knows to resolve the name again. See [`nezha_transport::MemberChannel`].

use std::convert::Infallible;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};

use nezha_api::errors::{self, CallError};
use nezha_membership::StartPhase;
use nezha_store::data_dir::Identity;
use nezha_transport::{CLUSTER_ID_HEADER, FROM_HEADER, TO_HEADER, header_number};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{HeaderMap, Request, Response};

use super::{ResponseFuture, reject};
use crate::gate::methods::{MethodRules, Ports};

/// Wraps the router of a port. Requests that state no cluster, such as those of etcd's clients, pass
/// unchanged.
#[derive(Clone)]
pub struct AddresseeCheck<S> {
    router: S,
    name: Arc<str>,
    phase: StartPhase,
    identity: Arc<OnceLock<Identity>>,
}

impl<S> AddresseeCheck<S> {
    /// `identity` is set when the node called `name` has one.
    pub fn new(router: S, name: &str, phase: StartPhase, identity: Arc<OnceLock<Identity>>) -> Self {
        Self {
            router,
            name: name.into(),
            phase,
            identity,
        }
    }
}

/// Whether the gate relays this request if it is for another member. The calls of members are never relayed.
fn may_relay(request: &Request<Body>) -> bool {
    !request.headers().contains_key(FROM_HEADER)
        && MethodRules::find(request.uri().path()).is_some_and(|row| row.ports == Ports::Relayed)
}

/// Refuses an id that is not a number. It would count as "any", so the call would run on the wrong member.
fn check_syntax(headers: &HeaderMap) -> Result<(), CallError> {
    for (name, id) in [(TO_HEADER, "member"), (CLUSTER_ID_HEADER, "cluster")] {
        for value in headers.get_all(name) {
            let text = String::from_utf8_lossy(value.as_bytes());
            if text.parse::<u64>().is_err() {
                let text = format!("must be a decimal {id} id, not '{text:.40}'");
                return Err(errors::invalid_request(name, &text));
            }
        }
    }
    Ok(())
}

fn check(identity: &Identity, request: &Request<Body>) -> Result<(), CallError> {
    let headers = request.headers();
    let cluster = header_number(headers, CLUSTER_ID_HEADER);
    let to = header_number(headers, TO_HEADER);
    let difference = if ![0, identity.cluster_id].contains(&cluster) {
        format!(
            "belongs to cluster {:016x}, not to {cluster:016x}",
            identity.cluster_id
        )
    } else if ![0, identity.node_id].contains(&to) && !may_relay(request) {
        format!("is member {}, not member {to}", identity.node_id)
    } else {
        return Ok(());
    };
    Err(errors::wrong_member(&identity.name, &difference))
}

impl<S> Service<Request<Body>> for AddresseeCheck<S>
where
    S: Service<Request<Body>, Error = Infallible, Future = ResponseFuture>,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = ResponseFuture;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.router.poll_ready(cx)
    }

    fn call(&mut self, request: Request<Body>) -> ResponseFuture {
        if let Err(error) = check_syntax(request.headers()) {
            return reject(error);
        }
        if !request.headers().contains_key(CLUSTER_ID_HEADER) {
            return self.router.call(request);
        }
        let Some(identity) = self.identity.get() else {
            // The router may keep the request until this node has started, possibly as another member than
            // the caller expects.
            return reject(self.phase.error(&self.name));
        };
        let response = match check(identity, &request) {
            Ok(()) => self.router.call(request),
            Err(status) => reject(status),
        };
        let (cluster_id, node_id) = (identity.cluster_id, identity.node_id);
        Box::pin(async move {
            let mut response = response.await?;
            let headers = response.headers_mut();
            headers.insert(CLUSTER_ID_HEADER, cluster_id.into());
            headers.insert(FROM_HEADER, node_id.into());
            Ok(response)
        })
    }
}
