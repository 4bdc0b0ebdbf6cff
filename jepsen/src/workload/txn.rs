use bytes::Bytes;
use futures::future::BoxFuture;
use nezha_api::etcd::compare::{CompareResult, CompareTarget, TargetUnion};
use nezha_api::etcd::request_op::Request;
use nezha_api::etcd::{
    Compare, KeyValue, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, response_op,
};
use nezha_checker::history::{Call, Found, Outcome, Response, Stamp, TxnKey};
use rand::RngExt;
use rand::seq::SliceRandom;

use super::client::Client;
use super::{FinalRead, Workload, value};

/// Number of keys: few, so that clients conflict. One transaction can read all of them.
const KEYS: usize = 6;

/// Transactions that compare, write and read several keys.
pub struct Txn;

fn key(number: usize, expected: Option<u64>, value: Option<String>) -> TxnKey {
    TxnKey {
        key: format!("txn/{number}"),
        expected,
        value,
    }
}

impl Workload for Txn {
    fn name(&self) -> &'static str {
        "txn"
    }

    fn about(&self) -> &'static str {
        "transactions that compare, write and read several keys"
    }

    fn share(&self) -> usize {
        2
    }

    fn final_read(&self) -> FinalRead {
        FinalRead::Txn((0..KEYS).map(|number| key(number, None, None)).collect())
    }

    fn run<'a>(&'a self, client: &'a mut Client) -> BoxFuture<'a, ()> {
        Box::pin(async move {
            // Last seen revision and value of each key.
            let mut seen: [Option<Found>; KEYS] = Default::default();
            while client.turn().await {
                let (count, is_compared, is_written) = match client.rng.random_range(0..10) {
                    0..3 => (KEYS, false, false),
                    3..5 => (1, true, true),
                    5..8 => (2, true, true),
                    _ => (2, false, true),
                };
                let mut numbers: Vec<usize> = (0..KEYS).collect();
                numbers.shuffle(&mut client.rng);
                numbers.truncate(count);
                let (mut keys, mut values) = (Vec::with_capacity(count), Vec::with_capacity(count));
                for number in &numbers {
                    // Short values are inline in the index.
                    let len = client.rng.random_range(0..300);
                    let value = is_written.then(|| client.new_value(len));
                    let last = seen[*number].as_ref();
                    let revision = last.and_then(|last| last.stamp).map_or(0, |stamp| stamp.revision);
                    keys.push(key(*number, is_compared.then_some(revision), value));
                    values.push(
                        last.filter(|_| client.rng.random())
                            .map(|last| last.value.clone()),
                    );
                }
                if let Outcome::Ok {
                    response: Response::Txn { found, .. },
                } = run(client, keys, &values).await
                {
                    for (number, found) in numbers.into_iter().zip(found) {
                        seen[number] = found;
                    }
                }
            }
        })
    }
}

/// Runs and records a transaction. If `values` has the name of a key's value at its expected revision, the
/// request compares this value instead. Values are unique, so the checkers expect the same result.
pub async fn run(client: &mut Client, keys: Vec<TxnKey>, values: &[Option<String>]) -> Outcome {
    let request = request(&keys, values);
    client
        .record(Call::Txn { keys }, move |connection| async move {
            connection.txn(request).await.map(response)
        })
        .await
}

/// Creates the request: compares and writes keys, and reads all of them at the end in any case.
fn request(keys: &[TxnKey], values: &[Option<String>]) -> TxnRequest {
    let operation = |request| RequestOp {
        request: Some(request),
    };
    let name = |key: &TxnKey| Bytes::copy_from_slice(key.key.as_bytes());
    let compare = keys.iter().enumerate().filter_map(|(position, key)| {
        let revision = key.expected?.cast_signed();
        let (target, operand) = match values.get(position) {
            Some(Some(name)) => (
                CompareTarget::Value,
                TargetUnion::Value(value::bytes(name).into()),
            ),
            _ => (CompareTarget::Mod, TargetUnion::ModRevision(revision)),
        };
        Some(Compare {
            result: CompareResult::Equal.into(),
            target: target.into(),
            key: name(key),
            target_union: Some(operand),
            range_end: Bytes::new(),
        })
    });
    let writes = keys.iter().filter_map(|key| {
        Some(operation(Request::RequestPut(PutRequest {
            key: name(key),
            value: value::bytes(key.value.as_ref()?).into(),
            ..PutRequest::default()
        })))
    });
    let read = |key: &TxnKey| {
        operation(Request::RequestRange(RangeRequest {
            key: name(key),
            ..RangeRequest::default()
        }))
    };
    TxnRequest {
        compare: compare.collect(),
        success: writes.chain(keys.iter().map(read)).collect(),
        failure: keys.iter().map(read).collect(),
    }
}

fn response(response: TxnResponse) -> Response {
    let mut revision = response.header.map_or(0, |header| header.revision);
    let mut found = Vec::new();
    for operation in response.responses {
        if let Some(response_op::Response::ResponseRange(range)) = operation.response {
            if range.header.map(|header| header.revision) != Some(revision) {
                // No write has this revision, so that the checkers report the response.
                revision = 0;
            }
            found.push(range.kvs.first().map(pair));
        }
    }
    Response::Txn {
        succeeded: response.succeeded,
        found,
        revision: revision.cast_unsigned(),
    }
}

/// Converts a key of a response.
pub(super) fn pair(pair: &KeyValue) -> Found {
    Found {
        value: value::identify(&pair.value),
        stamp: Some(Stamp {
            created: pair.create_revision.cast_unsigned(),
            revision: pair.mod_revision.cast_unsigned(),
            version: pair.version.cast_unsigned(),
        }),
    }
}
