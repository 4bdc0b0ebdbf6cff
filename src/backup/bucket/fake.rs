//! A bucket in memory that injects faults, for tests with a paused clock.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use object_store::{ClientOptions, HeaderMap, HeaderValue};
use tokio::time::sleep;

use super::Bucket;
use crate::Target;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Operation {
    Head,
    Get,
    List,
    Put,
    Create,
    Part,
    Complete,
    Abort,
    Delete,
    BulkDelete,
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Fault {
    /// The request has no effect and no response.
    Hang,
    /// The request takes effect, but has no response.
    LostResponse,
    ClosedPort,
    /// A status, and the code of an error.
    Error(u16, &'static str),
    /// Sending the body takes this long.
    SlowRequest(Duration),
    /// The response starts this long after the body has been sent.
    LateResponse(Duration),
    /// The body of the response arrives in ten pieces, each after this pause.
    SlowResponse(Duration),
}

/// Chooses the fault of a request, given how many requests for its operation have preceded it.
type Faults = Box<dyn Fn(Operation, usize) -> Option<Fault> + Send>;

#[derive(Default)]
pub(super) struct State {
    /// By key, as it appears in XML.
    pub(super) objects: BTreeMap<String, Bytes>,
    /// The keys that cannot be read.
    pub(super) archived: BTreeSet<String>,
    pub(super) requests: Vec<(Operation, HeaderMap)>,
    /// The only multipart upload, by part number.
    parts: Option<BTreeMap<String, Bytes>>,
    faults: Option<Faults>,
}

#[derive(Clone, Default)]
pub(super) struct FakeS3(Arc<Mutex<State>>);

impl std::fmt::Debug for FakeS3 {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("FakeS3")
    }
}

impl FakeS3 {
    pub(super) fn state(&self) -> std::sync::MutexGuard<'_, State> {
        self.0.lock().unwrap()
    }

    /// Also resets the counts of requests.
    pub(super) fn inject(&self, faults: impl Fn(Operation, usize) -> Option<Fault> + Send + 'static) {
        let mut state = self.state();
        state.faults = Some(Box::new(faults));
        state.requests.clear();
    }

    pub(super) fn count(&self, operation: Operation) -> usize {
        let state = self.state();
        state.requests.iter().filter(|seen| seen.0 == operation).count()
    }

    /// Returns the folder `nezha`, with a client of its own that has these further `variables`.
    pub(super) fn target(&self, variables: &[(&str, &str)]) -> Target {
        self.target_named("s3://bucket/nezha/", variables)
    }

    pub(super) fn target_named(&self, url: &str, variables: &[(&str, &str)]) -> Target {
        let required = [
            ("AWS_ENDPOINT", "https://127.0.0.1:1"),
            ("AWS_ACCESS_KEY_ID", "dummy"),
            ("AWS_SECRET_ACCESS_KEY", "dummy"),
        ];
        let variables = required.iter().chain(variables);
        let variables = variables.map(|&(name, value)| (name.to_owned(), value.to_owned()));
        let bucket = Bucket::connect("bucket", variables.collect(), Arc::new(self.clone())).unwrap();
        Target::in_bucket(bucket, "nezha".into(), url)
    }
}

impl HttpConnector for FakeS3 {
    fn connect(&self, _: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

struct Request {
    operation: Operation,
    key: String,
    query: HashMap<String, String>,
    headers: HeaderMap,
}

impl Request {
    fn parse(request: &HttpRequest) -> Request {
        let pairs = request.uri().query().unwrap_or_default().split('&');
        let query: HashMap<_, _> = pairs
            .map(|pair| pair.split_once('=').unwrap_or((pair, "")))
            .map(|(name, value)| (name.to_owned(), value.replace("%2F", "/")))
            .collect();
        let operation = match (request.method().as_str(), query.contains_key("uploadId")) {
            ("HEAD", _) => Operation::Head,
            ("GET", _) if query.contains_key("list-type") => Operation::List,
            ("GET", _) => Operation::Get,
            ("PUT", false) => Operation::Put,
            ("PUT", true) => Operation::Part,
            ("POST", false) if query.contains_key("uploads") => Operation::Create,
            ("POST", false) => Operation::BulkDelete,
            ("POST", true) => Operation::Complete,
            (_, true) => Operation::Abort,
            (_, false) => Operation::Delete,
        };
        Request {
            operation,
            key: request.uri().path().replace("/bucket/", ""),
            query,
            headers: request.headers().clone(),
        }
    }
}

#[async_trait::async_trait]
impl HttpService for FakeS3 {
    async fn call(&self, http: HttpRequest) -> Result<HttpResponse, HttpError> {
        let request = Request::parse(&http);
        let earlier = self.count(request.operation);
        let fault = {
            let mut state = self.state();
            state.requests.push((request.operation, request.headers.clone()));
            let faults = state.faults.as_ref();
            faults.and_then(|faults| faults(request.operation, earlier))
        };
        if let Some(Fault::SlowRequest(time)) = fault {
            sleep(time).await;
        }
        // A copy, because the client watches for the original to be dropped.
        let body = Bytes::copy_from_slice(&http.into_body().collect().await?.to_bytes());
        match fault {
            Some(Fault::Hang) => std::future::pending().await,
            Some(Fault::ClosedPort) => {
                return Err(HttpError::new_boxed(
                    HttpErrorKind::Connect,
                    "connection refused".into(),
                ));
            }
            Some(Fault::Error(status, code)) => return Ok(error(status, code)),
            Some(Fault::LateResponse(time)) => sleep(time).await,
            _ => {}
        }
        let response = self.state().serve(request, body);
        match fault {
            Some(Fault::LostResponse) => std::future::pending().await,
            Some(Fault::SlowResponse(pause)) => trickle(response, pause).await,
            _ => Ok(response),
        }
    }
}

impl State {
    fn serve(&mut self, request: Request, body: Bytes) -> HttpResponse {
        const UPLOAD: &str = "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>";
        let is_taken =
            request.headers.contains_key("if-none-match") && self.objects.contains_key(&request.key);
        match (request.operation, &mut self.parts) {
            (Operation::Head | Operation::Get, _) => return self.get(&request),
            (Operation::List, _) => return self.list(&request),
            (Operation::BulkDelete, _) => return error(400, "NotImplemented"),
            (Operation::Part | Operation::Complete | Operation::Abort, None) => {
                return error(404, "NoSuchUpload");
            }
            _ if is_taken => return error(412, "PreconditionFailed"),
            (Operation::Put, _) => _ = self.objects.insert(request.key, body),
            (Operation::Delete, _) => _ = self.objects.remove(&request.key),
            (Operation::Create, parts) => *parts = Some(BTreeMap::new()),
            (Operation::Abort, parts) => *parts = None,
            (Operation::Part, Some(parts)) => _ = parts.insert(request.query["partNumber"].clone(), body),
            (Operation::Complete, Some(parts)) => {
                let joined = Vec::from_iter(parts.values().cloned()).concat();
                self.objects.insert(request.key, joined.into());
                self.parts = None;
            }
        }
        reply(200, UPLOAD)
    }

    fn get(&self, request: &Request) -> HttpResponse {
        let Some(object) = self.objects.get(&request.key) else {
            return error(404, "NoSuchKey");
        };
        if self.archived.contains(&request.key) {
            return error(403, "InvalidObjectState");
        }
        let Some(range) = request.headers.get("range") else {
            return reply(200, object.clone());
        };
        let range = range.to_str().unwrap().trim_start_matches("bytes=");
        let (first, last) = range.split_once('-').unwrap();
        let [first, last] = [first, last].map(|offset| offset.parse::<usize>().unwrap());
        let mut response = reply(206, object.slice(first..=last));
        let range = format!("bytes {range}/{}", object.len()).parse().unwrap();
        response.headers_mut().insert("content-range", range);
        response
    }

    fn list(&self, request: &Request) -> HttpResponse {
        let prefix = &request.query["prefix"];
        let has_folders = request.query.contains_key("delimiter");
        let rows = self.objects.iter().filter_map(|(key, object)| {
            let name = key.strip_prefix(prefix)?;
            Some(match name.split_once('/').filter(|_| has_folders) {
                Some((folder, _)) => {
                    format!("<CommonPrefixes><Prefix>{prefix}{folder}/</Prefix></CommonPrefixes>")
                }
                None => format!(
                    "<Contents><Key>{key}</Key><Size>{}</Size>\
                     <LastModified>2026-01-01T00:00:00Z</LastModified></Contents>",
                    object.len()
                ),
            })
        });
        let rows = String::from_iter(BTreeSet::from_iter(rows));
        reply(200, format!("<ListBucketResult>{rows}</ListBucketResult>"))
    }
}

fn reply(status: u16, body: impl Into<Bytes>) -> HttpResponse {
    let body: Bytes = body.into();
    let bytes = body.len();
    let mut response = HttpResponse::new(body.into());
    *response.status_mut() = status.try_into().unwrap();
    let headers = response.headers_mut();
    headers.insert("content-length", bytes.into());
    headers.insert("etag", HeaderValue::from_static("1"));
    response
}

fn error(status: u16, code: &str) -> HttpResponse {
    reply(status, format!("<Error><Code>{code}</Code></Error>"))
}

async fn trickle(response: HttpResponse, pause: Duration) -> Result<HttpResponse, HttpError> {
    let (head, body) = response.into_parts();
    let body = body.bytes().await?;
    let pieces = stream::iter(0..10).then(move |tenth| {
        let piece = body.slice(body.len() * tenth / 10..body.len() * (tenth + 1) / 10);
        async move {
            sleep(pause).await;
            Ok(Frame::data(piece))
        }
    });
    let body = HttpResponseBody::new(StreamBody::new(pieces));
    Ok(HttpResponse::from_parts(head, body))
}
