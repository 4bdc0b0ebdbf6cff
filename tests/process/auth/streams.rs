//! Goal: a stream ends when it loses its right, and survives other refusals.
//! Method: the test opens each kind of stream, and then revokes the permission or lets the token expire.

use std::time::Duration;

use nezha_jepsen::cluster::{Cluster, retry};
use serde_json::{Value, json};
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::scenario;
use super::session::{DENIED, INVALID_TOKEN, NO_USER, OK, Session, Stream, encode, hashed_user, verdict};

const PIPELINE: &str = "PipelineService/Pipeline";
const GET: &str = r#"{"get":{"key":"<a/key>"}}"#;
const CANCEL_REASON: &str = "rpc error: code = PermissionDenied desc = etcdserver: permission denied";

fn watch(key: &str) -> Value {
    json!({"create_request": {"key": encode(key)}})
}

/// Writes `key`, and asserts that its event is the next response.
async fn assert_delivers(root: &Session, stream: &mut Stream, key: &str) {
    root.put(key, 0).await;
    assert_eq!(
        stream.receive().await.unwrap()["events"][0]["kv"]["key"],
        encode(key)
    );
}

/// Mistake 12: an expired token or one refused watch broke the whole stream (etcd issues 12385, 11708).
#[test]
fn mistake_12_a_watch_survives_a_refusal_and_the_expiry_of_its_token() {
    let cluster = Cluster::new(1).with_options(&["--auth-token", "jwt,ttl=1s"]);
    scenario(cluster, async |cluster, root, alice| {
        // On a slow machine, the token may expire during an attempt.
        let open = || async {
            let alice = alice.login("alice").await;
            let mut watches = alice.start("Watch/Watch", watch("a/key")).await?;
            let refusal = watches.exchange(watch("b/key")).await.unwrap_err();
            Ok::<_, Status>((watches, refusal, alice.start(PIPELINE, GET).await?, alice))
        };
        let (mut watches, refusal, mut pipeline, expired) = retry("open streams", open).await;
        assert_eq!(refusal.message(), CANCEL_REASON);
        tokio::time::sleep(Duration::from_millis(1100)).await;
        // Go clients log in again after exactly these errors.
        for (session, code, text) in [
            (expired, Code::Unauthenticated, INVALID_TOKEN),
            (
                Session::anonymous(&cluster.nodes[0]),
                Code::InvalidArgument,
                NO_USER,
            ),
        ] {
            let status = session
                .call("KV/Range", json!({"key": "<a/key>"}))
                .await
                .unwrap_err();
            let text = format!("etcdserver: {text}");
            assert_eq!((status.code(), status.message()), (code, text.as_str()));
            let status = session.call("Watch/Watch", watch("a/key")).await.unwrap_err();
            assert_eq!(
                status.message(),
                format!("rpc error: code = {code:?} desc = {text}")
            );
        }
        assert_eq!(verdict(&pipeline.exchange(GET).await), INVALID_TOKEN);
        assert_eq!(verdict(&watches.exchange(watch("a/other")).await), OK);
        assert_delivers(&root, &mut watches, "a/key").await;
    });
}

/// Revokes the permission of one of two watches. Returns the event that this watch still receives, if any.
pub fn event_after_revocation(cluster: Cluster) -> Option<Value> {
    scenario(cluster, async |_, root, alice| {
        for method in ["Watch/Watch", "WatchService/Watch"] {
            root.grant("alice", "READ", "b/key", "").await;
            let mut watches = alice.start(method, watch("a/key")).await.unwrap();
            watches.exchange(watch("b/key")).await.unwrap();
            assert_delivers(&root, &mut watches, "b/key").await;
            root.revoke("alice", "b/key", "").await;
            root.put("b/key", 0).await;
            match watches.receive().await {
                Ok(event) => return Some(event),
                Err(status) => assert_eq!(status.message(), CANCEL_REASON),
            }
            assert_delivers(&root, &mut watches, "a/key").await;
        }
        None
    })
}

/// Mistake 13: a watch was checked only at its creation.
#[test]
fn mistake_13_a_watch_ends_with_its_permission() {
    assert_eq!(event_after_revocation(Cluster::new(1)), None);
}

#[test]
#[ignore = "slow"]
fn mistake_13_other_streams_end_with_their_permission() {
    scenario(Cluster::new(1).plaintext(), async |cluster, root, alice| {
        for i in 0..48 {
            root.ok(
                "KV/Put",
                json!({"key": format!("<a/large/{i}>"), "value": "<250000>"}),
            )
            .await;
        }
        // The small window keeps the scan open.
        let endpoint = Endpoint::from_shared(format!("http://{}", cluster.nodes[0].client)).unwrap();
        let mut slow = alice.clone();
        slow.channel = endpoint.initial_stream_window_size(65_535_u32).connect_lazy();
        let mut scan = slow
            .start("KvService/Scan", json!({"prefix": "<a/large/>"}))
            .await
            .unwrap();
        let large = json!({"key": "<a/large/>", "range_end": "<a/large0>"});
        let mut range = slow.start("KV/RangeStream", large).await.unwrap();
        root.grant_lease(1).await;
        alice.grant_lease(2).await;
        root.ok("Lock/Lock", json!({"name": "<a/lock>", "lease": 1}))
            .await;
        let mut observer = alice
            .start("Election/Observe", json!({"name": "<a/lock>"}))
            .await
            .unwrap();
        let mut renewals = alice
            .start("Lease/LeaseKeepAlive", json!({"ID": 1}))
            .await
            .unwrap();
        let mut pipeline = alice.start(PIPELINE, GET).await.unwrap();
        let waiter = alice.call("Lock/Lock", json!({"name": "<a/lock>", "lease": 2}));
        let (locked, _) = tokio::join!(waiter, async {
            root.wait_exists("a/lock/2", true).await;
            root.revoke("alice", "a/", "a0").await
        });
        assert_eq!(verdict(&locked), DENIED);
        root.wait_exists("a/lock/2", false).await;
        assert_eq!(verdict(&observer.receive().await), DENIED);
        assert_eq!(verdict(&renewals.exchange(json!({"ID": 1})).await), DENIED);
        assert_eq!(verdict(&pipeline.exchange(GET).await), DENIED);
        while let Ok(chunk) = scan.receive().await {
            assert!(chunk["done"].is_null(), "the scan has returned all rows");
        }
        let mut message = range.receive().await;
        while message.is_ok() {
            message = range.receive().await;
        }
        assert_eq!(verdict(&message), DENIED);
    });
}

#[test]
fn mistake_13_streams_end_with_their_password() {
    scenario(Cluster::new(1), async |_, root, alice| {
        let mut streams = Vec::new();
        for (method, request, code) in [
            // etcd's Go client resumes its watches only after this code.
            ("Watch/Watch", watch("a/key").to_string(), Code::Unavailable),
            (
                "WatchService/Watch",
                watch("a/key").to_string(),
                Code::Unauthenticated,
            ),
            ("Lease/LeaseKeepAlive", "{}".to_owned(), Code::Unauthenticated),
            (PIPELINE, GET.to_owned(), Code::Unauthenticated),
        ] {
            streams.push((method, alice.start(method, request).await.unwrap(), code));
        }
        root.ok("Auth/UserChangePassword", hashed_user("alice", 4)).await;
        for (method, mut stream, code) in streams {
            assert_eq!(stream.receive().await.unwrap_err().code(), code, "{method}");
        }
    });
}
