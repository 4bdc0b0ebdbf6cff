//! Goal: a scan returns each row once, and all rows of one revision.
//! Method: a fake server whose streams fail.

use std::time::Duration;

use bytes::Bytes;
use nezha_api::errors::{self, LeaderHint, Reason};
use nezha_api::v1::{Consistency, GetResponse, ResponseHeader, Row, ScanRequest, ScanResponse};
use nezha_client::{Client, ClientError, ClientOptions};
use tonic::Status;

use crate::support::{Chunks, Script, Server, header, respond, with_stopped_clock};

fn client(server: &Server) -> Client {
    let options = ClientOptions {
        backoff_base: Duration::from_millis(1),
        sync_interval: None,
        ..ClientOptions::default()
    };
    Client::connect([&server.endpoint], options).unwrap()
}

fn chunk(revision: u64, keys: &[&'static str], done: bool) -> Result<ScanResponse, Status> {
    let rows: Vec<Row> = keys
        .iter()
        .map(|key| Row {
            key: (*key).into(),
            value: "v".into(),
            metadata: None,
        })
        .collect();
    let resume_key = rows.last().map(|row| row.key.clone()).unwrap_or_default();
    let header = header("").map(|header| ResponseHeader { revision, ..header });
    Ok(ScanResponse {
        header,
        rows,
        done,
        more: false,
        resume_key,
    })
}

/// A stream that ends without the last chunk, as if the connection had failed.
fn chunks(items: Vec<Result<ScanResponse, Status>>) -> Chunks {
    Box::pin(tokio_stream::iter(items))
}

async fn collect(client: &Client, request: ScanRequest) -> (Vec<Bytes>, Option<ClientError>) {
    let mut scan = client.scan(request);
    let mut keys = Vec::new();
    loop {
        match scan.next().await {
            Ok(Some(row)) => keys.push(row.key),
            Ok(None) => return (keys, None),
            Err(error) => {
                assert!(scan.next().await.unwrap().is_none(), "an error ends the scan");
                return (keys, Some(error));
            }
        }
    }
}

#[tokio::test]
async fn all_chunks_are_returned() {
    let scan = respond(|_, _| Ok(chunks(vec![chunk(5, &["a", "b"], false), chunk(5, &["c"], true)])));
    let server = Server::with_scan(scan).await;
    let (keys, error) = collect(&client(&server), ScanRequest::default()).await;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(keys, ["a", "b", "c"]);
    assert_eq!(server.scans(), 1);
}

#[tokio::test]
async fn failure_before_the_first_row_is_retried() {
    let scan = respond(|nth, _| match nth {
        1 => Ok(chunks(vec![])),
        2 => Ok(chunks(vec![chunk(5, &[], false)])),
        // Another revision: no row of the old one was returned.
        _ => Ok(chunks(vec![chunk(6, &["a"], true)])),
    });
    let server = Server::with_scan(scan).await;
    let (keys, error) = collect(&client(&server), ScanRequest::default()).await;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(keys, ["a"]);
}

#[tokio::test]
async fn continues_on_the_same_revision_without_repeating_rows() {
    let scan = respond(|nth, request: ScanRequest| {
        if nth == 1 {
            return Ok(chunks(vec![chunk(5, &["a", "b"], false)]));
        }
        assert_eq!(request.resume_key, "b");
        assert_eq!((request.limit_rows, request.revision), (8, 5));
        Ok(chunks(vec![chunk(5, &["c"], true)]))
    });
    let server = Server::with_scan(scan).await;
    let request = ScanRequest {
        limit_rows: 10,
        ..ScanRequest::default()
    };
    let (keys, error) = collect(&client(&server), request).await;
    assert!(error.is_none(), "{error:?}");
    assert_eq!(keys, ["a", "b", "c"]);
    assert_eq!(server.scans(), 2);
}

#[tokio::test]
async fn revisions_are_not_mixed() {
    let scan = respond(|nth, _| match nth {
        1 => Ok(chunks(vec![chunk(5, &["a", "b"], false)])),
        _ => Ok(chunks(vec![chunk(6, &["c"], true)])),
    });
    let server = Server::with_scan(scan).await;
    let (keys, error) = collect(&client(&server), ScanRequest::default()).await;
    assert_eq!(keys, ["a", "b"]);
    let Some(ClientError::ScanInterrupted { at, .. }) = error else {
        panic!("{error:?}")
    };
    assert_eq!((at.rows, at.revision, at.resume_key), (2, 5, "b".into()));
}

#[tokio::test]
async fn a_prefix_scan_starts_again_if_the_revision_has_changed() {
    let scan = respond(|_, _| Ok(chunks(vec![chunk(5, &["a"], false), chunk(6, &["b"], true)])));
    let server = Server::with_scan(scan).await;
    let error = client(&server).scan_prefix("").await.unwrap_err();
    assert!(matches!(error, ClientError::Unavailable { .. }), "{error:?}");
    assert_eq!(server.scans(), 5);

    let scan = respond(|nth, _| match nth {
        1 => Ok(chunks(vec![chunk(5, &["a"], false)])),
        _ => Ok(chunks(vec![chunk(6, &["b"], true)])),
    });
    let server = Server::with_scan(scan).await;
    let rows = client(&server).scan_prefix("").await.unwrap();
    assert_eq!(Vec::from_iter(rows.iter().map(|row| &row.key[..])), [b"b"]);
}

#[tokio::test]
async fn a_scan_outlasts_any_number_of_expired_streams() {
    const KEYS: [&str; 8] = ["a", "b", "c", "d", "e", "f", "g", "h"];
    let scan = respond(|nth, _| {
        let key = KEYS[nth as usize - 1];
        let expired = errors::scan_expired("n1", &key.into());
        Ok(chunks(vec![chunk(5, &[key], key == "h"), Err(expired.into())]))
    });
    let server = Server::with_scan(scan).await;
    let (keys, error) = collect(&client(&server), ScanRequest::default()).await;
    assert!(keys == KEYS && error.is_none(), "{error:?}");
}

/// Starts a server whose first stream fails after one row, and whose next `count` streams fail for `reason`.
async fn refusing_to_resume(reason: Reason, count: u32) -> Server {
    let scan = respond(move |nth, _| {
        let mut error = errors::plain(reason.code(), "refused");
        error.reason = Some(reason);
        Ok(chunks(vec![match nth {
            1 => chunk(5, &["a"], false),
            _ if nth - 1 <= count => Err(error.into()),
            _ => chunk(5, &["b"], true),
        }]))
    });
    Server::with_scan(scan).await
}

#[tokio::test]
async fn a_scan_waits_for_a_lagging_member_until_the_timeout() {
    let server = refusing_to_resume(Reason::RevisionInFuture, 6).await;
    let (keys, error) = collect(&client(&server), ScanRequest::default()).await;
    assert!(keys == ["a", "b"] && error.is_none(), "{error:?}");

    let server = refusing_to_resume(Reason::RevisionInFuture, u32::MAX).await;
    let options = ClientOptions {
        timeout: Duration::from_millis(300),
        ..ClientOptions::default()
    };
    let client = Client::connect([&server.endpoint], options).unwrap();
    assert!(collect(&client, ScanRequest::default()).await.1.is_some());
}

#[tokio::test]
async fn a_scan_ends_without_its_revision_or_its_permission() {
    let server = refusing_to_resume(Reason::RevisionCompacted, 1).await;
    let (_, error) = collect(&client(&server), ScanRequest::default()).await;
    let Some(ClientError::ScanInterrupted {
        at,
        cause,
        is_compacted: true,
        ..
    }) = error
    else {
        panic!("{error:?}")
    };
    assert!(cause.contains("ended before the last chunk"), "{cause}");
    assert_eq!(at.resume_key, "a");

    let server = refusing_to_resume(Reason::PermissionDenied, 1).await;
    let (_, error) = collect(&client(&server), ScanRequest::default()).await;
    assert_eq!(error.unwrap().reason(), Some(Reason::PermissionDenied));
}

#[tokio::test]
async fn corruption_is_not_retried() {
    let scan = respond(|_, _| {
        Ok(chunks(vec![Err(errors::data_corrupt(
            "n1",
            "vlog/1",
            9,
            "CRC differs",
        )
        .into())]))
    });
    let server = Server::with_scan(scan).await;
    let (_, error) = collect(&client(&server), ScanRequest::default()).await;
    assert_eq!(error.unwrap().reason(), Some(Reason::DataCorrupt));
    assert_eq!(server.scans(), 1);
}

#[tokio::test]
async fn linearizable_reads_continue_at_the_leader_that_a_corrupt_follower_names() {
    let leader = Server::start(Script {
        get: respond(|_, _| {
            let header = header("");
            Ok(GetResponse {
                header,
                ..GetResponse::default()
            })
        }),
        scan: respond(|_, _| Ok(chunks(vec![chunk(10, &["a"], true)]))),
        ..Script::default()
    })
    .await;
    let endpoint = leader.endpoint.clone();
    let mut corrupt = errors::data_corrupt("n2", "index", 9, "CRC differs");
    corrupt.leader = Some(LeaderHint { id: 1, endpoint });
    let corrupt = Status::from(corrupt);
    let in_stream = corrupt.clone();
    let follower = Server::start(Script {
        get: respond(move |_, _| Err(corrupt.clone())),
        scan: respond(move |_, _| Ok(chunks(vec![Err(in_stream.clone())]))),
        ..Script::default()
    })
    .await;
    let (keys, error) = collect(&client(&follower), ScanRequest::default()).await;
    assert!(keys == ["a"] && error.is_none(), "{error:?}");
    client(&follower)
        .get_versioned("a", Consistency::Linearizable)
        .await
        .unwrap();
    let stale = client(&follower).get_versioned("a", Consistency::Stale).await;
    assert_eq!(stale.unwrap_err().reason(), Some(Reason::DataCorrupt));
}

#[tokio::test]
async fn scan_fails_if_every_stream_fails() {
    let scan = respond(|_, _| Ok(chunks(vec![])));
    let server = Server::with_scan(scan).await;
    let (keys, error) = collect(&client(&server), ScanRequest::default()).await;
    assert!(keys.is_empty());
    assert!(
        matches!(error, Some(ClientError::Unavailable { .. })),
        "{error:?}"
    );
}

#[tokio::test]
async fn a_failed_scan_resumes_after_its_last_row_with_new_attempts() {
    // The scan gives up after five streams, and then needs three more.
    let scan = respond(|nth, request: ScanRequest| {
        if nth == 1 {
            return Ok(chunks(vec![chunk(5, &["a"], false)]));
        }
        assert_eq!((request.resume_key, request.revision), ("a".into(), 5));
        Ok(chunks(Vec::from_iter((nth == 8).then(|| chunk(5, &["b"], true)))))
    });
    let server = Server::with_scan(scan).await;
    let mut scan = client(&server).scan(ScanRequest::default());
    assert_eq!(scan.next().await.unwrap().unwrap().key, "a");
    let error = scan.next().await.unwrap_err();
    assert!(matches!(error, ClientError::ScanInterrupted { .. }), "{error:?}");
    assert_eq!((scan.next().await.unwrap(), server.scans()), (None, 5));

    scan.resume();
    assert_eq!(scan.next().await.unwrap().unwrap().key, "b");
    // A scan that has ended does not start again.
    scan.resume();
    assert_eq!((scan.next().await.unwrap(), server.scans()), (None, 8));
}

/// Regression: eight unread scans used up the window of the connection.
#[tokio::test]
async fn unread_scans_do_not_block_other_calls() {
    let endless = respond(|_, _| {
        let mut large = chunk(5, &["a"], false).unwrap();
        large.rows[0].value = vec![0; 1 << 20].into();
        Ok(Box::pin(tokio_stream::iter(std::iter::repeat(Ok(large)))) as Chunks)
    });
    let server = Server::with_scan(endless).await;
    let client = client(&server);
    with_stopped_clock(async {
        let mut scans = Vec::new();
        for _ in 0..16 {
            let mut scan = client.scan(ScanRequest::default());
            // Meanwhile, the server fills the windows of the earlier scans.
            for _ in 0..3 {
                assert_eq!(scan.next().await.unwrap().unwrap().value.len(), 1 << 20);
            }
            scans.push(scan);
        }
    })
    .await;
    assert_eq!(server.scans(), 16);
}
