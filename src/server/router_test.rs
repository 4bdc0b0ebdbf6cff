//! Goal: the router responds to requests that no service receives. Method: calls without a network.

use std::future::{Ready, ready};

use http_body_util::BodyExt;
use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::{PutRequest, PutResponse};
use tonic::codegen::http::StatusCode;
use tonic::server::{Grpc, UnaryService};
use tonic_prost::ProstCodec;

use super::*;
use crate::server::admission::Budget;
use crate::server::call_context::CallContext;

/// A handler that returns an error without details.
struct Handler;

impl UnaryService<PutRequest> for Handler {
    type Response = PutResponse;
    type Future = Ready<Result<tonic::Response<PutResponse>, Status>>;

    fn call(&mut self, request: tonic::Request<PutRequest>) -> Self::Future {
        drop(CallContext::of(&request));
        ready(Err(Status::internal("a handler's")))
    }
}

/// Regression: the response was 405, so that clients did not try again.
#[tokio::test]
async fn a_starting_member_asks_clients_of_the_gateway_to_try_again() {
    let request = Request::post("/v3/kv/put").body(Body::empty()).unwrap();
    let response = Router::new("n1").serve(request).await.unwrap();
    assert_eq!(response.status(), StatusCode::SERVICE_UNAVAILABLE);
    let body = response.into_body().collect().await.unwrap().to_bytes();
    let text = str::from_utf8(&body).unwrap();
    assert!(text.starts_with("{\"error\":\"n1 is starting"), "{text}");
    assert!(text.contains("\"code\":14,"), "{text}");
}

async fn put(body: &'static str) -> Option<Status> {
    let limit = MessageLimit {
        messages: Messages::One,
        message_bytes_max: SMALL_MESSAGE_BYTES_MAX,
        too_large: small_request_too_large,
        is_upload: true,
        uncounted_bytes_max: 0,
        budget: Budget::new("requests", "n1", 1 << 20, Duration::from_secs(1)),
    };
    let (request, permit) = admitted(Request::new(Body::new(body.to_owned())), &limit);
    let mut grpc = Grpc::new(ProstCodec::<PutResponse, PutRequest>::default());
    let response = grpc.unary(Handler, request).await;
    decode_error(&Status::from_header_map(response.headers())?, &permit)
}

/// Goal: a request that tonic cannot decode is rejected with a reason, and other errors are not changed.
#[tokio::test]
async fn malformed_requests_are_rejected_with_a_reason() {
    // Field 1 as a number instead of bytes; an empty body; half a message; a compressed one without its encoding.
    for body in [
        "\0\0\0\0\x02\x08\x05",
        "",
        "\0\0\0\0\x05\x0a",
        "\x01\0\0\0\x02\x0a\0",
    ] {
        let status = put(body).await.unwrap_or_else(|| panic!("{body:?} is refused"));
        let error = ApiError::from_status(&status);
        assert_eq!(error.reason, Some(Reason::InvalidRequest), "{status}");
        assert_eq!((error.code, error.proposed), (Code::InvalidArgument, Some(false)));
        assert_eq!(error.violations[0].0, "message");
    }
    // An empty message is valid, so the error of the handler is not changed.
    assert!(put("\0\0\0\0\0").await.is_none());
    let long = put("\0\x7f\0\0\0").await;
    assert!(long.is_none(), "the error of the body has details: {long:?}");
}
