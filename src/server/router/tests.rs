//! Goal: the router responds to requests that no service receives. Method: calls without a network.

use nezha_api::errors::{ApiError, Reason};
use nezha_api::v1::{PutRequest, PutResponse};
use nezha_connection::memory::{Account, Reply};

use super::grpc_call::request_limit;
use super::*;
use crate::gate::dialect::NATIVE;
use crate::gate::methods::Size;

/// Returns the error of a put whose handler fails without details.
async fn put(body: &'static str) -> Status {
    let call = GrpcCall {
        request: Request::new(Body::new(body.to_owned())),
        origin: Origin::Client,
        dialect: &NATIVE,
        limit: request_limit::<()>(Size::Value, 100),
        metrics: CallMetrics::start("", Instant::now()),
        account: Account::internal(),
    };
    let handler = |_: PutRequest, _| async { Reply::<PutResponse>::Err(Status::internal("handler").into()) };
    let response = call.unary(handler).await.unwrap();
    Status::from_header_map(response.headers()).unwrap()
}

/// Goal: a request that tonic cannot decode is rejected with a reason, and other errors are not changed.
#[tokio::test]
async fn malformed_requests_are_rejected_with_a_reason() {
    // Field 1 as a number instead of bytes; an empty body; half a message; a compressed one without its
    // encoding.
    for body in [
        "\0\0\0\0\x02\x08\x05",
        "",
        "\0\0\0\0\x05\x0a",
        "\x01\0\0\0\x02\x0a\0",
    ] {
        let status = put(body).await;
        let error = ApiError::from_status(&status);
        assert_eq!(error.reason, Some(Reason::InvalidRequest), "{status}");
        assert_eq!((error.code, error.proposed), (Code::InvalidArgument, Some(false)));
        assert_eq!(error.violations[0].0, "message");
    }
    // An empty message is valid, so the error of the handler is not changed.
    assert_eq!(put("\0\0\0\0\0").await.message(), "handler");
    let long = ApiError::from_status(&put("\0\x7f\0\0\0").await);
    assert_eq!(long.reason, Some(Reason::ValueTooLarge));
}
