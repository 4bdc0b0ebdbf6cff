//! Scripted members, for states that a real kvd cannot easily show: errors, gc jobs, and replicas that
//! differ.

use std::collections::{BTreeMap, VecDeque};
use std::convert::Infallible;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::TcpListener;
use std::sync::Arc;
use std::time::Duration;

use nezha_api::errors;
use nezha_api::v1::*;
use parking_lot::Mutex;
use prost::Message;
use tokio::runtime::Runtime;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::{Request, Response, Status};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::Server;

/// The script of a fake member, and the requests that it has received.
#[derive(Default)]
pub struct FakeState {
    /// Member id of this node, from 1.
    id: u64,
    pub members: Vec<Member>,
    /// `None` imitates release 0.5.
    pub list_version: Option<MemberListVersion>,
    pub status: StatusResponse,
    /// Error of every call except Status, MemberList, and those for write ids.
    pub failure: Option<Status>,
    /// Responds only to Status, MemberList, and the calls for write ids.
    pub hang: bool,
    /// Delays every response.
    pub delay: Duration,
    /// Responses of GcStatus, in order; the last one is repeated.
    pub gc: VecDeque<GcStatusResponse>,
    /// Keys and values, for Hash.
    pub rows: BTreeMap<String, &'static str>,
    /// Number of entries that the node applies at each Status request, to simulate writes. If it is 0, the
    /// node applies only committed entries, and only for a Hash request.
    pub pace: u64,
    /// Methods of the received calls, in order.
    calls: Vec<String>,
    /// Log indexes of the received Hash requests, in order.
    pub hashes: Vec<u64>,
    /// Whether the last Mark request has set the mark.
    pub is_marked: bool,
    /// Rejects Mark requests.
    pub refuses_marks: bool,
}

impl FakeState {
    fn header(&self) -> Option<ResponseHeader> {
        let leader = self.members.iter().find(|member| member.leader);
        Some(ResponseHeader {
            cluster_id: 0xabc,
            node_id: self.id,
            term: 3,
            revision: 0,
            leader_id: leader.map_or(0, |leader| leader.id),
            leader_endpoint: leader.map_or_else(String::new, |leader| leader.client_endpoint.clone()),
        })
    }

    fn status(&mut self) -> StatusResponse {
        self.status.applied_index += self.pace;
        self.status.header = self.header();
        self.status.clone()
    }

    fn member_list(&self) -> MemberListResponse {
        MemberListResponse {
            header: self.header(),
            members: self.members.clone(),
            version: self.list_version,
        }
    }

    fn prepare(&self) -> PrepareResponse {
        PrepareResponse {
            header: self.header(),
            log_index: Some(self.status.committed_index),
        }
    }

    fn gc_status(&mut self) -> GcStatusResponse {
        let response = match self.gc.len() {
            0 | 1 => self.gc.front().cloned(),
            _ => self.gc.pop_front(),
        };
        GcStatusResponse {
            header: self.header(),
            name: self.status.name.clone(),
            ..response.unwrap_or_default()
        }
    }

    /// Applies the log up to the index of the request. The hash differs from that of kvd, because the tests
    /// only compare hashes with each other.
    fn hash(&mut self, request: HashRequest) -> Result<HashResponse, Status> {
        let name = &self.status.name;
        let index = request.applied_index;
        self.hashes.push(index);
        if index < self.status.applied_index {
            return Err(errors::invalid_state(name, "a later index is applied", None).into());
        }
        if index > self.status.committed_index && self.pace == 0 {
            return Err(errors::timed_out(name, &format!("log index {index}")).into());
        }
        self.status.applied_index = index;
        let mut hasher = DefaultHasher::new();
        let mut response = HashResponse {
            header: self.header(),
            name: self.status.name.clone(),
            applied_index: index,
            agreement: if self.is_marked {
                Agreement::Minority
            } else {
                Agreement::Unspecified
            }
            .into(),
            ..HashResponse::default()
        };
        for (key, value) in &self.rows {
            let is_full = request.limit_keys > 0 && response.keys == request.limit_keys;
            if !is_full && key.as_bytes() >= request.start && key.as_bytes().starts_with(&request.prefix) {
                (key, value.len(), (!request.keys_only).then_some(value)).hash(&mut hasher);
                response.keys += 1;
                response.bytes += (key.len() + value.len()) as u64;
                response.last_key = key.clone().into();
            }
        }
        response.hash = hasher.finish().to_le_bytes().to_vec().into();
        Ok(response)
    }

    fn mark(&mut self, request: &MarkRequest) -> Result<MarkResponse, Status> {
        if self.refuses_marks {
            return Err(errors::invalid_state(&self.status.name, "no marks", None).into());
        }
        self.is_marked = request.differs;
        Ok(MarkResponse {
            header: self.header(),
        })
    }
}

/// Responds to one call.
async fn serve(
    state: Arc<Mutex<FakeState>>,
    call: http::Request<Body>,
) -> Result<http::Response<Body>, Infallible> {
    let method = call.uri().path().rsplit('/').next().unwrap().to_owned();
    state.lock().calls.push(method.clone());
    let is_scripted = !["Status", "MemberList", "Prepare", "Resolve"].contains(&method.as_str());
    let (header, hang, delay, failure) = {
        let state = state.lock();
        (state.header(), state.hang, state.delay, state.failure.clone())
    };
    tokio::time::sleep(delay).await;
    if is_scripted && hang {
        std::future::pending::<()>().await;
    }
    // A request of the type `()` skips all fields.
    Ok(match (method.as_str(), failure.filter(|_| is_scripted)) {
        (_, Some(failure)) => unary(call, |()| Err::<(), _>(failure.clone())).await,
        ("Status", _) => unary(call, |()| Ok(state.lock().status())).await,
        ("MemberList", _) => unary(call, |()| Ok(state.lock().member_list())).await,
        ("Prepare", _) => unary(call, |()| Ok(state.lock().prepare())).await,
        // A lost response therefore leaves the outcome unknown.
        ("Resolve", _) => {
            let refusal = || errors::invalid_request("id", "is unknown to this member").into();
            unary(call, |()| Err::<(), _>(refusal())).await
        }
        ("GcStatus", _) => unary(call, |()| Ok(state.lock().gc_status())).await,
        ("Hash", _) => unary(call, |request| state.lock().hash(request)).await,
        ("Mark", _) => unary(call, |request| state.lock().mark(&request)).await,
        // Each response has its header in field 1. The other fields keep their defaults.
        _ => {
            unary(call, |()| {
                Ok(GcRunResponse {
                    header: header.clone(),
                })
            })
            .await
        }
    })
}

async fn unary<Q: Message + Default + 'static, R: Message + 'static>(
    call: http::Request<Body>,
    respond: impl Fn(Q) -> Result<R, Status>,
) -> http::Response<Body> {
    let respond = |request: Request<Q>| std::future::ready(respond(request.into_inner()).map(Response::new));
    let mut grpc = Grpc::new(ProstCodec::<R, Q>::default());
    grpc.unary(service_fn(respond), call).await
}

/// A running fake server with its own runtime.
pub struct Fake {
    pub endpoint: String,
    pub state: Arc<Mutex<FakeState>>,
    runtime: Option<Runtime>,
}

impl Fake {
    /// Starts `count` nodes of one cluster; n1 is the leader.
    pub fn cluster(count: u64) -> Vec<Fake> {
        let listeners: Vec<TcpListener> = (0..count)
            .map(|_| TcpListener::bind("127.0.0.1:0").unwrap())
            .collect();
        let members: Vec<Member> = listeners
            .iter()
            .zip(1..)
            .map(|(listener, id)| Member {
                id,
                name: format!("n{id}"),
                peer_endpoint: format!("10.0.0.{id}:7380"),
                client_endpoint: listener.local_addr().unwrap().to_string(),
                voter: true,
                leader: id == 1,
                matched_index: 100,
                read_replica: false,
            })
            .collect();
        listeners
            .into_iter()
            .zip(1..)
            .map(|(listener, id)| {
                let status = StatusResponse {
                    name: format!("n{id}"),
                    version: "0.1.0".into(),
                    role: if id == 1 { Role::Leader } else { Role::Follower }.into(),
                    ready: true,
                    last_log_index: 100,
                    committed_index: 100,
                    applied_index: 101 - id,
                    flushed_index: 90,
                    keys: 12,
                    original_bytes: 9 << 20,
                    live_bytes: 3 << 20,
                    disk_bytes: 5 << 20,
                    disk_free_bytes: 7 << 30,
                    index_reads: 1000,
                    index_misses: 25,
                    uptime_ms: 3_600_000,
                    ..StatusResponse::default()
                };
                let state = FakeState {
                    id,
                    members: members.clone(),
                    status,
                    ..FakeState::default()
                };
                Fake::start(listener, state)
            })
            .collect()
    }

    /// Starts one node.
    pub fn one() -> Fake {
        Fake::cluster(1).remove(0)
    }

    fn start(listener: TcpListener, state: FakeState) -> Fake {
        let endpoint = listener.local_addr().unwrap().to_string();
        let state = Arc::new(Mutex::new(state));
        let shared = state.clone();
        listener.set_nonblocking(true).unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.spawn(async move {
            let listener = tokio::net::TcpListener::from_std(listener).unwrap();
            let service = service_fn(move |call| serve(shared.clone(), call));
            let server = tonic::transport::Server::builder();
            server
                .serve_with_incoming(service, TcpListenerStream::new(listener))
                .await
                .unwrap();
        });
        Fake {
            endpoint,
            state,
            runtime: Some(runtime),
        }
    }

    /// Returns the received calls of these methods, in order.
    pub fn calls(&self, methods: &[&str]) -> Vec<String> {
        let mut calls = self.state.lock().calls.clone();
        calls.retain(|call| methods.contains(&call.as_str()));
        calls
    }

    pub fn fail_with(&self, status: Status) {
        self.state.lock().failure = Some(status);
    }
}

impl Server for Fake {
    fn endpoint(&self) -> &str {
        &self.endpoint
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            // Waits until the port is closed, so that later connections are refused.
            runtime.shutdown_timeout(Duration::from_secs(10));
        }
    }
}
