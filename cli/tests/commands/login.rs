//! Goal: the Rust client logs in when necessary, and no more often.
//! Method: the client against a real kvd, whose audit log has a line for each login.

use std::time::Duration;

use futures::future::join_all;
use nezha_api::errors::Reason;
use nezha_api::etcd::{RangeRequest, WatchCreateRequest};
use nezha_api::v1::ScanRequest;
use nezha_client::{Client, ClientOptions, Credentials, Watch};
use tempfile::NamedTempFile;
use tokio::time::{Instant, sleep};

use crate::auth::{enable, password, with_users};
use crate::support::Kvd;

const KEY: &str = "app/k";

fn client(server: &Kvd, user: &str) -> Client {
    let options = ClientOptions {
        credentials: Some(Credentials::new(user, password(user))),
        deadline: Some(Instant::now() + Duration::from_secs(60)),
        ..ClientOptions::default()
    };
    assert!(!format!("{options:?}").contains(&password(user)));
    Client::connect([&server.endpoint], options).unwrap()
}

async fn watch(client: &Client) -> Watch {
    let mut watch = client.watch(WatchCreateRequest {
        key: KEY.into(),
        ..WatchCreateRequest::default()
    });
    watch.next().await.unwrap();
    watch
}

#[tokio::test]
#[ignore = "slow"]
async fn puts_and_a_watch_survive_enabling_and_expiry() {
    let server = with_users("--auth-token=jwt,ttl=1s");
    let root = client(&server, "root");
    let alice = client(&server, "alice");
    let mut watch = watch(&alice).await;
    let end = Instant::now() + Duration::from_secs(4);
    let writers = (0..8).map(|_| async {
        let mut revisions = Vec::new();
        while Instant::now() < end {
            revisions.push(alice.put(KEY, "v").await.unwrap().mod_revision);
        }
        revisions
    });
    let (written, ()) = tokio::join!(join_all(writers), async {
        sleep(Duration::from_millis(300)).await;
        root.auth_enable().await.unwrap();
        sleep(Duration::from_millis(300)).await;
        // Ends the pipeline, while the credentials stay valid.
        root.user_change_password("alice", &password("alice"))
            .await
            .unwrap();
    });
    let mut written = written.concat();
    let mut watched = Vec::new();
    written.sort_unstable();
    while watched.len() < written.len() {
        let events = watch.next().await.unwrap().events.into_iter();
        watched.extend(events.map(|event| event.kv.unwrap().mod_revision.cast_unsigned()));
    }
    assert!(watched == written, "each put takes effect once");
    root.user_revoke_role("alice", "app").await.unwrap();
    let error = loop {
        if let Err(error) = watch.next().await {
            break error;
        }
    };
    assert_eq!(error.reason(), Some(Reason::PermissionDenied), "{error}");
}

#[tokio::test]
#[ignore = "slow"]
async fn each_kind_of_call_replaces_an_expired_token() {
    let server = with_users("--auth-token=jwt,ttl=1s");
    enable(&server);
    let clients = [(); 5].map(|()| client(&server, "root"));
    let range = RangeRequest {
        key: KEY.into(),
        ..RangeRequest::default()
    };
    for pause in [0, 2100] {
        sleep(Duration::from_millis(pause)).await;
        clients[0].status(&server.endpoint).await.unwrap();
        clients[1].lease_grant(60, 0).await.unwrap();
        clients[2].scan(ScanRequest::default()).next().await.unwrap();
        clients[3].etcd_range(range.clone()).await.unwrap();
        watch(&clients[4]).await;
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn calls_share_a_login_and_its_failure() {
    let log = NamedTempFile::new().unwrap();
    let server = with_users(&format!("--audit-log={}", log.path().display()));
    enable(&server);
    let users = [("alice", Ok(())), ("stranger", Err(Some(Reason::LoginFailed)))];
    for (user, expected) in users {
        let client = client(&server, user);
        for _ in 0..3 {
            for result in join_all((0..20).map(|_| client.put(KEY, "v"))).await {
                assert_eq!(result.map(drop).map_err(|error| error.reason()), expected);
            }
        }
    }
    // The line of this call follows those of the logins.
    client(&server, "root").auth_disable().await.unwrap();
    let started = Instant::now();
    let read = || std::fs::read_to_string(&log).unwrap();
    while !read().contains("/AuthDisable") {
        assert!(started.elapsed() < Duration::from_secs(30), "{}", read());
        sleep(Duration::from_millis(20)).await;
    }
    for (user, _) in users {
        let is_login = |line: &&str| line.contains("/Authenticate") && line.contains(user);
        assert_eq!(read().lines().filter(is_login).count(), 1, "{}", read());
    }
}
