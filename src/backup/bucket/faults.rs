//! Goal: a backup survives what S3 and its network may do, and fails within minutes if the bucket is gone.
//! Method: writes and reads backups through [`FakeS3`], with a paused clock.

use std::time::Duration;

use bytes::Bytes;
use nezha_api::v1::LogPosition;
use tokio::time::{Instant, timeout};

use super::fake::{FakeS3, Fault, Operation};
use crate::upload::REQUESTS_MAX;
use crate::{BackupError, Catalog, Header, IfExists, Item, RestorePoint, Target, TargetLock, chain_name};

/// Lengths of data that need one put, and a multipart upload.
const SMALL: usize = 100;
const LARGE: usize = 9 << 20;
const MINUTE: Duration = Duration::from_mins(1);

fn header() -> Header {
    Header {
        chain: chain_name(&LogPosition::default()),
        ..Header::default()
    }
}

/// Saves a snapshot with data that cannot be compressed, and returns the data.
async fn save(target: &Target, bytes: usize) -> Result<Bytes, BackupError> {
    let block: Vec<u8> = rand::random_iter().take(bytes.min(1 << 20)).collect();
    let data = Bytes::from(block);
    let path = header().path_in_chain();
    let mut file = target.create(&path, &header(), 0, IfExists::Fail).await?;
    for _ in 0..bytes / data.len() {
        file.write(data.clone()).await?;
    }
    file.finish("hash".into()).await?;
    Ok(data)
}

async fn assert_saves_and_restores(target: &Target, bytes: usize) {
    let saved = save(target, bytes).await.unwrap();
    let catalog = Catalog::read(target).await.unwrap();
    assert_eq!(catalog.bad_files().count(), 0);
    let mut items = target.read(catalog.plan(RestorePoint::End).unwrap());
    let mut restored = 0;
    while let Item::Data { data, .. } = items.recv().await.unwrap().unwrap() {
        assert!(data == saved);
        restored += data.len();
    }
    assert_eq!(restored, bytes);
}

#[tokio::test(start_paused = true)]
async fn each_request_is_repeated_after_a_transient_fault() {
    for fault in [
        Fault::Hang,
        Fault::LostResponse,
        Fault::SlowResponse(60 * MINUTE),
        Fault::ClosedPort,
        Fault::Error(400, "RequestTimeout"),
        Fault::Error(503, "SlowDown"),
    ] {
        for bytes in [SMALL, LARGE] {
            let s3 = FakeS3::default();
            s3.inject(move |_, earlier| (earlier == 0).then_some(fault));
            let started = Instant::now();
            assert_saves_and_restores(&s3.target(&[]), bytes).await;
            assert!(started.elapsed() < 5 * MINUTE, "{fault:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_makes_progress_has_no_time_limit() {
    let s3 = FakeS3::default();
    s3.inject(|operation, _| match operation {
        Operation::Part => Some(Fault::SlowRequest(60 * MINUTE)),
        _ => Some(Fault::SlowResponse(Duration::from_secs(25))),
    });
    assert_saves_and_restores(&s3.target(&[]), LARGE).await;
    assert_eq!(s3.count(Operation::Part), 2);
    assert_eq!(s3.count(Operation::Complete), 1);
}

#[tokio::test(start_paused = true)]
async fn a_response_that_is_always_late_gets_more_time() {
    let s3 = FakeS3::default();
    s3.inject(|operation, _| {
        (operation == Operation::Complete).then_some(Fault::LateResponse(MINUTE * 3 / 2))
    });
    assert_saves_and_restores(&s3.target(&[]), LARGE).await;
}

#[tokio::test(start_paused = true)]
async fn only_the_first_parts_are_sent_twice_through_a_proxy_that_buffers_them() {
    let s3 = FakeS3::default();
    s3.inject(|operation, _| (operation == Operation::Part).then_some(Fault::LateResponse(MINUTE * 3 / 4)));
    save(&s3.target(&[]), 33 << 20).await.unwrap();
    assert_eq!(s3.count(Operation::Part), 5 + REQUESTS_MAX);
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_s3_is_still_completing_is_not_given_up() {
    let s3 = FakeS3::default();
    s3.inject(|operation, earlier| match (operation, earlier) {
        (Operation::Complete, 0) => Some(Fault::LostResponse),
        (Operation::Get, 0..20) => Some(Fault::Error(404, "NoSuchKey")),
        _ => None,
    });
    assert_saves_and_restores(&s3.target(&[]), LARGE).await;
}

#[tokio::test(start_paused = true)]
async fn an_upload_survives_expired_credentials_an_outage_and_a_failed_completion() {
    let s3 = FakeS3::default();
    s3.inject(|operation, earlier| match (operation, earlier) {
        (Operation::Part, 0) => Some(Fault::Error(400, "ExpiredToken")),
        (Operation::Complete, 0..80) => Some(Fault::ClosedPort),
        (Operation::Complete, 80) => Some(Fault::Error(200, "InternalError")),
        _ => None,
    });
    assert_saves_and_restores(&s3.target(&[]), LARGE).await;
    assert_eq!(s3.count(Operation::Create), 1);
}

#[tokio::test(start_paused = true)]
async fn a_completion_is_repeated_for_minutes_after_an_error_with_status_200() {
    let s3 = FakeS3::default();
    s3.inject(|operation, earlier| {
        (operation == Operation::Complete && earlier < 60).then_some(Fault::Error(200, "SlowDown"))
    });
    assert_saves_and_restores(&s3.target(&[]), LARGE).await;
}

#[tokio::test(start_paused = true)]
async fn a_bucket_that_is_gone_fails_within_minutes_and_names_the_cause() {
    for (fault, cause) in [
        (Fault::Hang, "no response for"),
        (Fault::ClosedPort, "connection refused"),
        (Fault::Error(503, "SlowDown"), "SlowDown"),
    ] {
        // From the start, and in the middle of an upload.
        for (working, minutes) in [(&[][..], 2), (&[Operation::Head, Operation::Create], 5)] {
            let s3 = FakeS3::default();
            s3.inject(move |operation, _| (!working.contains(&operation)).then_some(fault));
            let target = s3.target(&[]);
            let saved = timeout(minutes * MINUTE, save(&target, LARGE)).await;
            let error = saved.unwrap().unwrap_err();
            let text = error.to_string();
            assert!(
                error.is_unavailable() && text.contains(cause) && text.contains("Next:"),
                "{text}"
            );
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_file_of_another_process_is_not_mistaken_for_a_lost_response() {
    let s3 = FakeS3::default();
    let target = s3.target(&[]);
    save(&target, SMALL).await.unwrap();
    s3.inject(|operation, _| (operation == Operation::Head).then_some(Fault::Error(404, "NoSuchKey")));
    assert!(matches!(save(&target, SMALL).await, Err(BackupError::Exists(_))));
}

#[tokio::test(start_paused = true)]
async fn uploads_have_the_checksum_that_object_lock_needs_unless_it_is_disabled() {
    for (variables, expected) in [
        (&[][..], true),
        (&[("AWS_CHECKSUM_ALGORITHM", "disabled")], false),
    ] {
        let s3 = FakeS3::default();
        let target = s3.target(variables);
        save(&target, LARGE).await.unwrap();
        TargetLock::new(target).acquire(|| ()).await.unwrap();
        let state = s3.state();
        let uploads = state.requests.iter();
        let uploads = uploads.filter(|(operation, _)| matches!(operation, Operation::Put | Operation::Part));
        let has_checksum = uploads.map(|(_, headers)| headers.contains_key("x-amz-checksum-sha256"));
        assert_eq!(Vec::from_iter(has_checksum), [expected; 3]);
    }
}

#[tokio::test(start_paused = true)]
async fn files_are_deleted_without_a_bulk_delete() {
    let s3 = FakeS3::default();
    let target = s3.target(&[]);
    save(&target, SMALL).await.unwrap();
    let catalog = Catalog::read(&target).await.unwrap();
    target.delete(&[&catalog.files()[0]]).await.unwrap();
    assert!(s3.state().objects.is_empty());
}

#[tokio::test(start_paused = true)]
async fn unrelated_objects_block_nothing() {
    let s3 = FakeS3::default();
    let snapshot = header().path_in_chain();
    for folder in ["nezha".to_owned(), format!("nezha/{}", header().chain)] {
        for name in [
            "",
            "/x",
            "./x",
            "..",
            "a\tb",
            "a&#1;b/c",
            "a&#0;b",
            "&lt;Key&gt;",
            "notes.nzb",
        ] {
            let key = format!("{folder}/{name}");
            s3.state().objects.insert(key, "unrelated".into());
        }
    }
    for end in [" ", "/", "/x"] {
        let key = format!("nezha/{snapshot}{end}");
        s3.state().objects.insert(key, "unrelated".into());
    }
    let target = s3.target(&[]);
    assert_saves_and_restores(&target, SMALL).await;
    assert_eq!(Catalog::read(&target).await.unwrap().files().len(), 1);
}

#[tokio::test(start_paused = true)]
async fn an_object_with_the_name_of_the_folder_blocks_no_restore() {
    let s3 = FakeS3::default();
    s3.state().objects.insert("nezha".to_owned(), "unrelated".into());
    assert_saves_and_restores(&s3.target_named("s3://bucket/nezha", &[]), SMALL).await;
}

#[tokio::test(start_paused = true)]
async fn an_archived_object_blocks_only_a_restore_that_may_need_it() {
    let s3 = FakeS3::default();
    let target = s3.target(&[]);
    let key = "nezha/cold.nzb";
    s3.state().objects.insert(key.to_owned(), "unrelated".into());
    s3.state().archived.insert(key.to_owned());
    assert!(Catalog::read(&target).await.unwrap_err().is_denied());
    // The fake dates each object to 2026.
    for (index, time_ms, is_restorable) in [(1, 1 << 40, false), (2, 1 << 41, true)] {
        let mut header = header();
        (header.end.index, header.end.time_ms) = (index, time_ms);
        let name = format!("{index}.nzb");
        let file = target.create(&name, &header, 0, IfExists::Fail).await.unwrap();
        file.finish("hash".into()).await.unwrap();
        let plan = Catalog::read(&target).await.unwrap().plan(RestorePoint::End);
        assert_eq!(plan.is_ok(), is_restorable, "{plan:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_lock_needs_few_puts_survives_faults_and_expires_without_its_holder() {
    let s3 = FakeS3::default();
    let mut holder = TargetLock::new(s3.target(&[]));
    let mut standby = TargetLock::new(s3.target(&[]));
    holder.acquire(|| ()).await.unwrap();
    let outage = Instant::now() + 10 * MINUTE..Instant::now() + 12 * MINUTE;
    s3.inject(move |operation, earlier| {
        let hangs = operation == Operation::Put && earlier == 3;
        let outage = outage.contains(&Instant::now()).then_some(Fault::ClosedPort);
        outage.or(hangs.then_some(Fault::Hang))
    });
    tokio::select! {
        () = holder.wait_lost() => panic!("the holder has lost the lock"),
        acquired = standby.acquire(|| ()) => panic!("the standby has stopped waiting: {acquired:?}"),
        () = tokio::time::sleep(60 * MINUTE) => {}
    }
    assert!(s3.count(Operation::Put) <= 120);

    let takeover = timeout(MINUTE * 5 / 4, standby.acquire(|| ())).await;
    takeover.unwrap().unwrap();
    timeout(Duration::from_secs(5), holder.wait_lost()).await.unwrap();
}
