//! Decodes a transaction with the codec that counts its submessages first. The input is the transaction.

use bytes::{BufMut, Bytes};
use futures::FutureExt;
use http_body_util::Full;
use nezha_api::SUBMESSAGES_MAX;
use nezha_api::codec::SizedCodec;
use nezha_api::etcd::{Compare, RequestOp, TxnRequest, request_op};
use prost::Message;

use tonic::Streaming;
use tonic::codec::Codec;

use crate::Target;

pub const TARGET: Target = Target {
    name: "transaction",
    seeds,
    run,
};

/// The number of a field that a transaction does not have.
const UNKNOWN_FIELD: u32 = 15;

/// Checks that the codec returns the same as prost. The input is too short to exceed the limit.
fn run(input: &[u8]) -> bool {
    // The codec counts only in long messages.
    let mut message = Vec::new();
    prost::encoding::bytes::encode(UNKNOWN_FIELD, &vec![0; SUBMESSAGES_MAX], &mut message);
    message.extend_from_slice(input);
    let mut body = vec![0];
    body.put_u32(message.len() as u32);
    body.extend_from_slice(&message);
    let decoder = SizedCodec::<(), TxnRequest>::default().decoder();
    let mut stream = Streaming::new_request(decoder, Full::new(Bytes::from(body)), None, None);
    let decoded = stream.message().now_or_never().expect("the body is complete");
    let decoded = decoded.ok().flatten();
    assert_eq!(decoded, TxnRequest::decode(input).ok());
    decoded.is_some()
}

/// Returns transactions with up to two levels of nested ones.
fn seeds() -> Vec<Vec<u8>> {
    let nest = |inner: &TxnRequest| {
        let operation = RequestOp {
            request: Some(request_op::Request::RequestTxn(inner.clone())),
        };
        Some(TxnRequest {
            compare: vec![Compare::default()],
            success: vec![operation.clone()],
            failure: vec![operation],
        })
    };
    let transactions = std::iter::successors(Some(TxnRequest::default()), nest);
    transactions.take(3).map(|txn| txn.encode_to_vec()).collect()
}
