//! A fake server with scripted responses.

use std::convert::Infallible;
use std::future::{Future, Ready, ready};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use nezha_api::etcd::{WatchRequest, WatchResponse};
use nezha_api::v1::kv_service_server::{KvService, KvServiceServer};
use nezha_api::v1::outcome_service_server::{OutcomeService, OutcomeServiceServer};
use nezha_api::v1::pipeline_service_server::{PipelineService, PipelineServiceServer};
use nezha_api::v1::watch_service_server::{WatchService, WatchServiceServer};
use nezha_api::v1::{
    self, DeleteRequest, DeleteResponse, GetRequest, GetResponse, PipelineRequest, PipelineResponse,
    PrepareRequest, PrepareResponse, PutRequest, PutResponse, ResolveRequest, ResolveResponse,
    ResponseHeader, ScanRequest, ScanResponse,
};
use nezha_api::{MESSAGE_BYTES_MAX, errors};
use nezha_client::Dialer;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::mpsc;
use tokio_stream::Stream;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::NamedService;
use tonic::{Request, Response, Status, Streaming};

pub type ResponseFuture<T> = Pin<Box<dyn Future<Output = Result<T, Status>> + Send>>;
pub type Chunks = Pin<Box<dyn Stream<Item = Result<ScanResponse, Status>> + Send>>;

/// Receives the number of the call, from 1, and the request.
pub type Handler<Q, A> = Box<dyn Fn(u32, Q) -> ResponseFuture<A> + Send + Sync>;

/// Responses of a server. The default is an error for each call.
pub struct Script {
    pub put: Handler<PutRequest, PutResponse>,
    pub get: Handler<GetRequest, GetResponse>,
    pub scan: Handler<ScanRequest, Chunks>,
    /// Handler of pipeline requests; `None`: the server does not support pipelines.
    pub pipeline: Option<Piper>,
    /// Receives each watch stream; `None`: the server does not support watches.
    pub watches: Option<mpsc::UnboundedSender<WatchCall>>,
    /// The log index for write ids; `None`: the feature level of the cluster has no ids.
    pub log_index: Option<u64>,
}

/// The server side of a watch stream.
pub struct WatchCall {
    pub request: Request<Streaming<WatchRequest>>,
    pub responses: mpsc::Sender<Result<WatchResponse, Status>>,
}

/// Receives the number of the request on all pipelines, from 1, and the request.
pub type Piper = Arc<dyn Fn(u32, PipelineRequest) -> Step + Send + Sync>;

/// Reaction to a pipeline request.
pub enum Step {
    /// Sends these responses, in this order.
    Respond(Vec<PipelineResponse>),
    /// Closes the stream with an error.
    End(Status),
}

impl Default for Script {
    fn default() -> Script {
        Script {
            put: unexpected(),
            get: unexpected(),
            scan: unexpected(),
            pipeline: None,
            watches: None,
            log_index: Some(1),
        }
    }
}

fn unexpected<Q, A: 'static>() -> Handler<Q, A> {
    Box::new(|_, _| Box::pin(async { Err(Status::invalid_argument("not expected by this test")) }))
}

/// Returns a handler that responds immediately.
pub fn respond<Q, A: Send + 'static>(
    make: impl Fn(u32, Q) -> Result<A, Status> + Send + Sync + 'static,
) -> Handler<Q, A> {
    Box::new(move |nth, request| {
        let response = make(nth, request);
        Box::pin(async move { response })
    })
}

/// Returns a handler that never responds.
pub fn hang<Q, A: 'static>() -> Handler<Q, A> {
    Box::new(|_, _| Box::pin(std::future::pending()))
}

pub fn header(leader_endpoint: &str) -> Option<ResponseHeader> {
    Some(ResponseHeader {
        cluster_id: 7,
        node_id: 1,
        term: 2,
        revision: 10,
        leader_id: 1,
        leader_endpoint: leader_endpoint.to_owned(),
    })
}

pub fn written(leader_endpoint: &str) -> PutResponse {
    PutResponse {
        header: header(leader_endpoint),
        succeeded: true,
        mod_revision: 10,
    }
}

#[derive(Default)]
pub struct Counts {
    pub puts: AtomicU32,
    pub gets: AtomicU32,
    pub scans: AtomicU32,
    /// Number of opened pipelines.
    pub pipelines: AtomicU32,
    /// Number of requests on all pipelines.
    pub piped: AtomicU32,
    /// Timeout of each put that had one.
    pub put_timeouts: Mutex<Vec<Duration>>,
}

fn stated_timeout<T>(request: &Request<T>) -> Option<Duration> {
    let text = request.metadata().get("grpc-timeout")?;
    let text = text.to_str().unwrap();
    let (number, unit) = text.split_at(text.len() - 1);
    let number = number.parse().unwrap();
    Some(match unit {
        "n" => Duration::from_nanos(number),
        "u" => Duration::from_micros(number),
        "m" => Duration::from_millis(number),
        _ => panic!("invalid timeout {text}"),
    })
}

struct Service {
    script: Script,
    counts: Arc<Counts>,
}

#[tonic::async_trait]
impl KvService for Service {
    async fn list_children(
        &self,
        _: Request<v1::ListChildrenRequest>,
    ) -> Result<Response<v1::ListChildrenResponse>, Status> {
        Err(Status::unimplemented("ListChildren"))
    }

    async fn batch_get(
        &self,
        _: Request<v1::BatchGetRequest>,
    ) -> Result<Response<v1::BatchGetResponse>, Status> {
        Err(Status::unimplemented("BatchGet"))
    }

    async fn batch_write(
        &self,
        _: Request<v1::BatchWriteRequest>,
    ) -> Result<Response<v1::BatchWriteResponse>, Status> {
        Err(Status::unimplemented("BatchWrite"))
    }

    async fn delete_range(
        &self,
        _: Request<v1::DeleteRangeRequest>,
    ) -> Result<Response<v1::DeleteRangeResponse>, Status> {
        Err(Status::unimplemented("DeleteRange"))
    }

    async fn set_deadline(
        &self,
        _: Request<v1::SetDeadlineRequest>,
    ) -> Result<Response<v1::SetDeadlineResponse>, Status> {
        Err(Status::unimplemented("SetDeadline"))
    }

    async fn get_time(
        &self,
        _: Request<v1::GetTimeRequest>,
    ) -> Result<Response<v1::GetTimeResponse>, Status> {
        Err(Status::unimplemented("GetTime"))
    }

    async fn put(&self, request: Request<PutRequest>) -> Result<Response<PutResponse>, Status> {
        let nth = self.counts.puts.fetch_add(1, Ordering::SeqCst) + 1;
        self.counts.put_timeouts.lock().extend(stated_timeout(&request));
        (self.script.put)(nth, request.into_inner())
            .await
            .map(Response::new)
    }

    async fn delete(&self, _: Request<DeleteRequest>) -> Result<Response<DeleteResponse>, Status> {
        Err(Status::invalid_argument("not expected by this test"))
    }

    async fn get(&self, request: Request<GetRequest>) -> Result<Response<GetResponse>, Status> {
        let nth = self.counts.gets.fetch_add(1, Ordering::SeqCst) + 1;
        (self.script.get)(nth, request.into_inner())
            .await
            .map(Response::new)
    }

    type ScanStream = Chunks;

    async fn scan(&self, request: Request<ScanRequest>) -> Result<Response<Chunks>, Status> {
        let nth = self.counts.scans.fetch_add(1, Ordering::SeqCst) + 1;
        (self.script.scan)(nth, request.into_inner())
            .await
            .map(Response::new)
    }
}

/// Provides write ids, but refuses to resolve them, so that a lost response leaves the outcome unknown.
struct UnknownOutcomes {
    log_index: Option<u64>,
}

#[tonic::async_trait]
impl OutcomeService for UnknownOutcomes {
    async fn prepare(&self, _: Request<PrepareRequest>) -> Result<Response<PrepareResponse>, Status> {
        Ok(Response::new(PrepareResponse {
            header: None,
            log_index: self.log_index,
        }))
    }

    async fn resolve(&self, _: Request<ResolveRequest>) -> Result<Response<ResolveResponse>, Status> {
        Err(errors::invalid_request("id", "is unknown to this server").into())
    }
}

/// Responds to each login like a cluster whose authentication is off.
#[derive(Clone)]
struct AuthDisabled;

impl NamedService for AuthDisabled {
    const NAME: &str = "nezha.v1.AuthService";
}

impl tonic::codegen::Service<http::Request<Body>> for AuthDisabled {
    type Response = http::Response<Body>;
    type Error = Infallible;
    type Future = Ready<Result<Self::Response, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, _: http::Request<Body>) -> Self::Future {
        ready(Ok(
            Status::failed_precondition("authentication is off").into_http()
        ))
    }
}

struct Pipelines {
    piper: Piper,
    counts: Arc<Counts>,
}

#[tonic::async_trait]
impl PipelineService for Pipelines {
    type PipelineStream = Pin<Box<dyn Stream<Item = Result<PipelineResponse, Status>> + Send>>;

    async fn pipeline(
        &self,
        request: Request<Streaming<PipelineRequest>>,
    ) -> Result<Response<Self::PipelineStream>, Status> {
        self.counts.pipelines.fetch_add(1, Ordering::SeqCst);
        let piper = self.piper.clone();
        let counts = self.counts.clone();
        let mut requests = request.into_inner();
        let (send, responses) = mpsc::channel(64);
        tokio::spawn(async move {
            while let Ok(Some(request)) = requests.message().await {
                let nth = counts.piped.fetch_add(1, Ordering::SeqCst) + 1;
                match piper(nth, request) {
                    Step::Respond(responses) => {
                        for response in responses {
                            send.send(Ok(response)).await.unwrap();
                        }
                    }
                    Step::End(status) => {
                        let _ = send.send(Err(status)).await;
                        return;
                    }
                }
            }
        });
        Ok(Response::new(Box::pin(ReceiverStream::new(responses))))
    }
}

struct Watches(mpsc::UnboundedSender<WatchCall>);

#[tonic::async_trait]
impl WatchService for Watches {
    type WatchStream = ReceiverStream<Result<WatchResponse, Status>>;

    async fn watch(
        &self,
        request: Request<Streaming<WatchRequest>>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let (responses, receiver) = mpsc::channel(64);
        let _ = self.0.send(WatchCall { request, responses });
        Ok(Response::new(ReceiverStream::new(receiver)))
    }
}

/// A running server with its own runtime. Dropping it closes its port and all connections, as the end of a
/// process does.
pub struct Server {
    pub endpoint: String,
    pub counts: Arc<Counts>,
    runtime: Option<Runtime>,
}

impl Server {
    /// Starts a server that responds only to puts.
    pub async fn with_put(put: Handler<PutRequest, PutResponse>) -> Server {
        let script = Script::default();
        Server::start(Script { put, ..script }).await
    }

    /// Starts a server that responds only to gets.
    pub async fn with_get(get: Handler<GetRequest, GetResponse>) -> Server {
        let script = Script::default();
        Server::start(Script { get, ..script }).await
    }

    /// Starts a server that responds only to scans.
    pub async fn with_scan(scan: Handler<ScanRequest, Chunks>) -> Server {
        let script = Script::default();
        Server::start(Script { scan, ..script }).await
    }

    pub async fn start(script: Script) -> Server {
        Server::start_on(TcpListener::bind("127.0.0.1:0").await.unwrap(), script)
    }

    pub fn start_on(listener: TcpListener, script: Script) -> Server {
        let endpoint = listener.local_addr().unwrap().to_string();
        let counts = Arc::new(Counts::default());
        let pipelines = script.pipeline.clone().map(|piper| {
            let counts = counts.clone();
            PipelineServiceServer::new(Pipelines { piper, counts })
        });
        let watches = script.watches.clone().map(Watches).map(WatchServiceServer::new);
        let log_index = script.log_index;
        let service = KvServiceServer::new(Service {
            script,
            counts: counts.clone(),
        })
        .max_decoding_message_size(MESSAGE_BYTES_MAX)
        .max_encoding_message_size(MESSAGE_BYTES_MAX);
        let listener = listener.into_std().unwrap();
        let runtime = tokio::runtime::Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        runtime.spawn(async move {
            let incoming = TcpListenerStream::new(TcpListener::from_std(listener).unwrap());
            tonic::transport::Server::builder()
                .add_service(service)
                .add_service(OutcomeServiceServer::new(UnknownOutcomes { log_index }))
                .add_service(AuthDisabled)
                .add_optional_service(pipelines)
                .add_optional_service(watches)
                .serve_with_incoming(incoming)
                .await
                .unwrap();
        });
        Server {
            endpoint,
            counts,
            runtime: Some(runtime),
        }
    }

    pub fn puts(&self) -> u32 {
        self.counts.puts.load(Ordering::SeqCst)
    }

    pub fn gets(&self) -> u32 {
        self.counts.gets.load(Ordering::SeqCst)
    }

    pub fn pipelines(&self) -> u32 {
        self.counts.pipelines.load(Ordering::SeqCst)
    }

    pub fn scans(&self) -> u32 {
        self.counts.scans.load(Ordering::SeqCst)
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

/// Waits for `condition` in real time. A paused clock of tokio stands still until then, because it does not
/// advance during a blocking task.
pub async fn wait_for(server: &Server, condition: fn(&Counts) -> bool) {
    let counts = server.counts.clone();
    let start = std::time::Instant::now();
    let waiting = tokio::task::spawn_blocking(move || {
        while !condition(&counts) {
            assert!(start.elapsed() < Duration::from_secs(60), "no request arrived");
            std::thread::sleep(Duration::from_millis(1));
        }
    });
    waiting.await.unwrap();
}

/// Advances the running clock of the client, so that a test can reach a long timeout.
pub async fn advance_clock(duration: Duration) {
    tokio::time::pause();
    tokio::time::advance(duration).await;
    tokio::time::resume();
}

/// Runs `body` while the running clock of the client stands still, so that it cannot finish if it waits for a
/// timer.
pub async fn with_stopped_clock<T>(body: impl Future<Output = T>) -> T {
    tokio::time::pause();
    // A paused clock does not advance during a blocking task. This one lasts until the sender is dropped.
    let (_sender, receiver) = std::sync::mpsc::channel::<()>();
    let patience = tokio::task::spawn_blocking(move || receiver.recv_timeout(Duration::from_secs(60)));
    let output = tokio::select! {
        output = body => output,
        _ = patience => panic!("the test waits for a timer, or hangs"),
    };
    tokio::time::resume();
    output
}

/// Returns a dialer for tests that advance the clock, which would make the response to a ping late.
pub fn without_pings() -> Dialer {
    Dialer::default().with_ping_interval(Duration::from_secs(3600))
}

/// Listens on a separate loopback address, so that no other test can take the port while it is closed.
pub async fn listen_apart() -> TcpListener {
    TcpListener::bind("127.0.0.9:0").await.unwrap()
}

/// Returns an address with a closed port.
pub async fn closed_endpoint() -> String {
    listen_apart().await.local_addr().unwrap().to_string()
}
