//! Goal: batches and range deletes are atomic.
//! Method: the Rust client against real members. Raw calls at a follower cover forwarding.

use bytes::Bytes;
use nezha_api::errors::Reason;
use nezha_api::v1::batch_operation::Operation;
use nezha_api::v1::{
    BatchGetRequest, BatchOperation, BatchWriteRequest, DeleteRangeRequest, KeyCheck, PutRequest,
};
use nezha_client::{Client, ClientOptions, Condition, WriteBatch};
use nezha_jepsen::cluster::{Cluster, SERVING_PATIENCE, assert_refused, block_on, tls};
use tonic::Code;

pub(crate) fn connect(cluster: &Cluster) -> Client {
    let options = ClientOptions {
        timeout: SERVING_PATIENCE,
        dialer: tls::dialer(),
        ..ClientOptions::default()
    };
    Client::connect(cluster.nodes.iter().map(|node| &node.client), options).unwrap()
}

pub(crate) async fn keys(client: &Client) -> Vec<Bytes> {
    let rows = client.scan_prefix("").await.unwrap();
    rows.into_iter().map(|row| row.key).collect()
}

#[test]
fn a_batch_takes_effect_only_if_all_of_its_conditions_hold() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster);
        let first = WriteBatch::new().put("lock", "me").put("old", "1");
        let revision = client.batch_write(first).await.unwrap().header.revision;
        let unchanged = Condition::ModRevision(revision);
        let rename = || WriteBatch::new().put("new", "1").delete("old").delete("absent");
        for failing in [
            rename().check("lock", Condition::Absent),
            rename().put_if("lock", "you", Condition::ModRevision(revision + 1)),
            rename().check("lock", unchanged).delete_if("other", unchanged),
        ] {
            let result = client.batch_write(failing).await.unwrap();
            assert_eq!((result.succeeded, result.deleted), (false, 0));
            assert_eq!(keys(&client).await, ["lock", "old"]);
        }
        let result = client
            .batch_write(rename().check("lock", unchanged))
            .await
            .unwrap();
        assert_eq!((result.succeeded, result.deleted), (true, 1));
        assert_eq!(result.header.revision, revision + 1);
        let values = client.batch_get(["old", "new", "lock", "new"]).await.unwrap();
        assert_eq!(
            values,
            [None, Some("1"), Some("me"), Some("1")].map(|value| value.map(Bytes::from))
        );

        let too_long = (0..129).fold(WriteBatch::new(), |batch, n| batch.put(n.to_string(), ""));
        for (invalid, reason) in [
            (too_long, Reason::InvalidRequest),
            (rename().put("new", "twice"), Reason::InvalidRequest),
            (rename().delete(""), Reason::KeyEmpty),
            (
                rename().put("large", vec![0; (16 << 20) + 1]),
                Reason::ValueTooLarge,
            ),
        ] {
            assert_eq!(
                client.batch_write(invalid).await.unwrap_err().reason(),
                Some(reason)
            );
        }
        assert_eq!(keys(&client).await, ["lock", "new"]);
    });
}

/// Small responses are built in memory, and large ones are streamed.
#[test]
fn a_batch_get_returns_the_rows_of_a_scan_at_any_size() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster);
        for largest in [1000, 5 << 20] {
            let mut revision = 0;
            for (key, len) in [("a", 0), ("b", largest), ("d", 1), ("e", 200)] {
                // The largest value is stored compressed.
                let value = key.repeat(len);
                revision = client.put(key, value).await.unwrap().mod_revision;
            }
            let mut rows = client.scan_prefix("").await.unwrap();
            client.delete("b").await.unwrap();
            let mut request = BatchGetRequest {
                keys: ["a", "b", "c", "d", "e"].map(Bytes::from).into(),
                revision,
                ..BatchGetRequest::default()
            };
            let (header, found) = client.batch_get_with(request.clone()).await.unwrap();
            assert!(found == rows, "largest value: {largest}");
            assert_eq!(header.revision, revision);

            request.keys_only = true;
            rows.iter_mut().for_each(|row| row.value.clear());
            assert_eq!(client.batch_get_with(request.clone()).await.unwrap().1, rows);

            request.revision = u64::MAX;
            let future = client.batch_get_with(request).await.unwrap_err();
            assert_eq!(future.reason(), Some(Reason::RevisionInFuture), "{future}");
        }
        let too_many = client.batch_get(vec!["a"; 129]).await.unwrap_err();
        assert!(too_many.to_string().contains("limit 128"), "{too_many}");
    });
}

#[test]
fn a_range_delete_selects_keys_as_a_scan_does_but_never_all_by_mistake() {
    let cluster = Cluster::serving_steadily(1);
    block_on(async {
        let client = connect(&cluster);
        let all = ["\0", "a", "b", "b/1", "b/2", "b0", "c", "d"];
        client.put_many(all.map(|key| (key, ""))).await.unwrap();
        for refused in [
            client.delete_prefix("").await,
            client.delete_between("".."").await,
            client.delete_between("".."\0").await,
            client.delete_between("c".."b").await,
        ] {
            assert_eq!(refused.unwrap_err().reason(), Some(Reason::InvalidRange));
        }
        assert_eq!(client.delete_prefix("b/").await.unwrap(), 2);
        assert_eq!(client.delete_between("a".."b0").await.unwrap(), 2);
        assert_eq!(client.delete_between("d".."").await.unwrap(), 1);
        assert_eq!(keys(&client).await, ["\0", "b0", "c"]);
        assert_eq!(client.delete_between("\0".."").await.unwrap(), 3);
    });
}

#[test]
#[ignore = "slow"]
fn a_follower_translates_the_writes_and_forwards_them() {
    let cluster = Cluster::serving_steadily(3);
    block_on(async {
        let mut follower = cluster.nodes[(cluster.leader().await + 1) % 3].conn().kv();
        let batch = |operation| BatchWriteRequest {
            operations: vec![BatchOperation { operation }],
        };
        let key = Bytes::from("a/1");
        let put = Operation::Put(PutRequest {
            key: key.clone(),
            ..PutRequest::default()
        });
        let written = follower.batch_write(batch(Some(put))).await.unwrap().into_inner();
        assert!(written.succeeded);
        let delete = DeleteRangeRequest {
            prefix: "a/".into(),
            ..DeleteRangeRequest::default()
        };
        let deleted = follower.delete_range(delete).await.unwrap().into_inner();
        assert_eq!(deleted.deleted, 1);
        assert_eq!(
            deleted.header.unwrap().revision,
            written.header.unwrap().revision + 1
        );

        let precondition = None;
        for invalid in [None, Some(Operation::Check(KeyCheck { key, precondition }))] {
            let refused = follower.batch_write(batch(invalid)).await;
            assert_refused(refused, Code::InvalidArgument, "INVALID_REQUEST");
        }
    });
}
