use nezha_api::v1::LogPosition;

use crate::RestorePoint::{End, Revision, Time};
use crate::{BackupFile, Catalog, Header, RestorePoint, Target, TargetLock, chain_name};

/// Parses files such as `a5`, a snapshot of chain a, and `a5-9`, a log file. Index, revision, running time
/// and time in seconds are equal, unless another time follows, as in `a5-9@20`. The suffix `!` marks a jump.
/// Chain z belongs to a later cluster.
fn catalog(files: &str) -> Catalog {
    let mut jumps = Vec::new();
    let file = |text: &str| {
        let (name, time) = text.split_once('@').unwrap_or((text, ""));
        let (chain, numbers) = name.split_at(1);
        let mut numbers = numbers.rsplit('-').map(|number| number.parse().unwrap());
        let index = numbers.next().unwrap();
        jumps.extend(time.ends_with('!').then_some(index));
        let end = LogPosition {
            cluster_id: u64::from(chain == "z"),
            index,
            revision: index,
            time_ms: time.trim_end_matches('!').parse().unwrap_or(index) * 1000,
            ..LogPosition::default()
        };
        BackupFile {
            path: format!("backups/{name}").into(),
            bytes: 1,
            header: Header {
                chain: chain.to_owned(),
                after: numbers.next(),
                end,
                running_ms: Some(index),
                jumps: jumps.clone(),
                ..Header::default()
            },
        }
    };
    let files = Vec::from_iter(files.split(' ').map(file));
    let mut catalog = Catalog::new(
        &Target::new("/backups").unwrap(),
        files.iter().rev().cloned().collect(),
    );
    let logs = files.into_iter().filter(|file| !file.is_snapshot());
    catalog.chain_ends = logs
        .map(|file| (file.header.chain.clone(), file.header))
        .collect();
    catalog.owners.clusters = vec![0, 1];
    catalog
}

fn names<'f>(files: impl IntoIterator<Item = &'f BackupFile>) -> String {
    Vec::from_iter(files.into_iter().map(|file| file.path.filename().unwrap())).join(" ")
}

fn plan(files: &str, point: RestorePoint) -> String {
    let plan = catalog(files).plan(point);
    plan.map_or_else(|error| error.to_string(), |files| names(&files))
}

#[test]
fn a_plan_starts_at_the_newest_snapshot_before_its_point() {
    let files = "a1-3 a3-6 a5 a6-9 a9-12 a10 a12-15 b20 b20-25";
    assert_eq!(plan(files, Revision(5)), "a5");
    assert_eq!(plan(files, Revision(9)), "a5 a3-6 a6-9");
    assert_eq!(plan(files, Time(13_000)), "a10 a9-12 a12-15");
    assert_eq!(
        plan(files, Time(10_999)),
        "a5 a3-6 a6-9 a9-12",
        "a10 may have later writes"
    );
    assert_eq!(plan(files, End), "b20 b20-25");
    assert!(plan(files, Time(4_000)).contains("all its states are newer"));
    assert!(plan(files, Time(17_000)).contains("before it is revision 15"));
    assert!(plan(files, Time(26_000)).contains("before it is revision 25"));
}

#[test]
fn a_single_backup_does_not_hide_a_chain() {
    assert_eq!(plan("a1 a1-9 b5", End), "a1 a1-9");
    assert_eq!(plan("a1 a1-9 b5", Time(6_000)), "a1 a1-9");
}

#[test]
fn log_files_of_two_writers_may_overlap() {
    assert_eq!(plan("a1 a1-8 a2-4 a4-9 a8-12", End), "a1 a1-8 a4-9 a8-12");
}

#[test]
fn missing_log_files_break_a_span() {
    let broken = |files| Vec::from_iter(catalog(files).spans().iter().map(|span| span.is_broken));
    assert_eq!(broken("a1 a1-4 a6-9"), [true]);
    assert_eq!(broken("a1 a4-6"), [true]);
    assert_eq!(broken("a1 a1-4 a6 a6-9"), [true, false]);
    assert_eq!(
        broken("a1 a1-4 a6"),
        [false, false],
        "the log has not reached a6 yet"
    );
    assert!(plan("a1 a1-4 a6-9", End).contains("missing after /backups/a1-4"));
    assert_eq!(plan("a1 a1-4 a6-9", Time(4_000)), "a1 a1-4");
}

#[test]
fn retention_keeps_each_time_within_it_and_the_newest_snapshot() {
    let catalog = catalog("a1 a1-4 b5 b5-8 b8-12 b10 b12-15 b14 c20-22");
    let obsolete = |since_ms| names(catalog.obsolete_files(since_ms, "c"));
    assert_eq!(obsolete(4), "");
    assert_eq!(obsolete(9), "a1 a1-4");
    assert_eq!(obsolete(11), "a1 b5 a1-4 b5-8");
    assert_eq!(obsolete(99), "a1 b5 b10 a1-4 b5-8 b8-12");
}

#[test]
fn the_oldest_restorable_time_follows_deleted_files_gaps_and_jumps() {
    let start = |files, since_ms| {
        let catalog = catalog(files);
        catalog.oldest_restorable_ms("b", &catalog.obsolete_files(since_ms, "b"), 0)
    };
    assert_eq!(start("a1 a1-4 b5 b5-8 b8-12 b10 b12-15", 9), Some(5_000));
    assert_eq!(start("a1 a1-4 b5 b5-8 b8-12 b10 b12-15", 11), Some(10_000));
    assert_eq!(start("b1 b1-4 b6 b6-9", 0), Some(6_000));
    assert_eq!(start("b1 b1-4 b4-6@900! b6-9@903", 0), Some(900_000));
    assert_eq!(start("a1 b2-4", 0), None);
    assert_eq!(
        catalog("b1 b1-4 b3").oldest_restorable_ms("b", &[], 2),
        Some(3_000)
    );
}

#[test]
fn retention_keeps_the_last_state_of_each_cluster() {
    assert_eq!(names(catalog("a1 b2 b2-4 z9").obsolete_files(99, "z")), "a1");
}

#[test]
fn a_newer_chain_without_a_snapshot_is_reported() {
    assert!(plan("a1 a1-4 b6-9", End).contains("the first snapshot of a newer chain"));
    assert_eq!(catalog("a1 a1-4 b6-9").missing_files().len(), 1);
    assert_eq!(plan("a1 a1-4 b6-9 c12", End), "c12");
}

#[test]
fn retention_keeps_the_last_log_file() {
    assert_eq!(
        names(catalog("a1 a1-3 a3-4 a6").obsolete_files(99, "a")),
        "a1 a1-3"
    );
}

/// Regression: the time decided which backup is the newest.
#[test]
fn the_log_orders_backups() {
    assert_eq!(plan("a1@900 b5", End), "b5");
    assert_eq!(plan("a1@900 a1-4@904 b5 b5-8", End), "b5 b5-8");
    let mut rolled_back = catalog("a1 a1-9 b5 b5-8");
    rolled_back.chain_ends.get_mut("b").unwrap().running_ms = Some(20);
    assert_eq!(names(&rolled_back.plan(Revision(8)).unwrap()), "b5 b5-8");
    assert!(
        rolled_back
            .plan(End)
            .unwrap_err()
            .to_string()
            .contains("either may be")
    );
}

#[test]
fn a_later_chain_with_an_earlier_running_time_is_neither_hidden_nor_deleted() {
    let mut catalog = catalog("a1 a1-4 b5 b5-8");
    catalog.chain_ends.get_mut("a").unwrap().running_ms = Some(100);
    assert!(
        catalog
            .plan(End)
            .unwrap_err()
            .to_string()
            .contains("either may be")
    );
    assert_eq!(names(catalog.obsolete_files(50, "c")), "");
}

#[test]
fn a_clock_does_not_choose_between_clusters() {
    let mut catalog = catalog("a9 z5@900");
    assert!(
        catalog
            .plan(End)
            .unwrap_err()
            .to_string()
            .contains("revision 9 of cluster")
    );
    catalog.owners.is_adopted = true;
    assert_eq!(names(&catalog.plan(End).unwrap()), "z5");
}

#[test]
fn a_time_needs_exactly_one_stretch() {
    // The clock is ahead for some seconds.
    let files = "a1@100 a1-2@104 a2-3@900! a3@900 a3-4@904 a4-5@116! a5-6@120";
    assert_eq!(plan(files, Time(102_000)), "a1 a1-2");
    assert_eq!(plan(files, Time(118_000)), "a3 a3-4 a4-5 a5-6");
    assert!(
        plan(files, Time(110_000)).contains("revision 2 at 1970-01-01T00:01:44.000Z, and then the clock")
    );
    assert!(plan(files, Time(500_000)).contains("lacks the requested state"));
    // A backup of 0.2.0, whose clock goes back.
    let files = "a1@100 a1-2@110 a2-3@120 a3-4@101 a4@101 a4-5@105";
    assert!(plan(files, Time(103_000)).contains("revisions 2 and 5"));
    assert_eq!(plan(files, Time(115_000)), "a1 a1-2 a2-3");
}

/// Regression: a snapshot with an early time made all files before it obsolete.
#[test]
fn retention_ignores_times() {
    let mut catalog = catalog("a10@500 a10-11@504 a11@1 a11-12@1 a12@900 a12-13@900");
    assert_eq!(names(catalog.obsolete_files(10, "a")), "");
    // A file of 0.2.0 has no age, and stays until a later snapshot expires.
    catalog.files[0].header.running_ms = None;
    assert_eq!(names(catalog.obsolete_files(11, "a")), "");
    assert_eq!(names(catalog.obsolete_files(12, "a")), "a10");
}

#[tokio::test]
async fn no_link_in_a_target_is_followed() {
    let dir = tempfile::tempdir().unwrap();
    let folder = dir.path().join("target");
    let outside = dir.path().join("outside");
    let header = Header {
        chain: chain_name(&LogPosition::default()),
        ..Header::default()
    };
    let unfinished = outside.join(header.path_in_chain().split_once('/').unwrap().1.to_owned() + "#1");
    std::fs::create_dir(&folder)
        .and(std::fs::create_dir(&outside))
        .unwrap();
    std::fs::write(&unfinished, "important").unwrap();
    std::os::unix::fs::symlink(&outside, folder.join(&header.chain)).unwrap();
    std::os::unix::fs::symlink(&unfinished, folder.join("LOCK")).unwrap();
    let target = Target::new(folder.to_str().unwrap()).unwrap();
    assert!(TargetLock::new(target.clone()).acquire(|| ()).await.is_err());
    std::fs::remove_file(folder.join("LOCK")).unwrap();
    std::fs::hard_link(&unfinished, folder.join("LOCK")).unwrap();
    TargetLock::new(target.clone()).acquire(|| ()).await.unwrap();
    assert!(
        target
            .create(&header.path_in_chain(), &header, 0, crate::IfExists::Replace)
            .await
            .is_err()
    );
    assert!(Catalog::of_chains(&target).await.is_err());
    assert_eq!(std::fs::read(&unfinished).unwrap(), b"important");
}

#[tokio::test]
async fn a_bad_single_backup_blocks_only_a_restore_that_may_need_it() {
    let dir = tempfile::tempdir().unwrap();
    let target = Target::new(dir.path().to_str().unwrap()).unwrap();
    let at = |time_ms| LogPosition {
        time_ms,
        revision: 7,
        ..LogPosition::default()
    };
    let header = Header {
        end: at(5000),
        ..Header::default()
    };
    let file = target
        .create("good.nzb", &header, 0, crate::IfExists::Replace)
        .await
        .unwrap();
    file.finish("hash".into()).await.unwrap();
    for (name, modified_s, may_be_newer) in [
        (chain_name(&at(1000)), 9, false),
        (chain_name(&at(9000)), 1, true),
        ("bad".to_owned(), 1, false),
        ("bad".to_owned(), 9, true),
    ] {
        let path = dir.path().join(format!("{name}.nzb"));
        let modified = std::time::UNIX_EPOCH + std::time::Duration::from_secs(modified_s);
        std::fs::File::create(&path)
            .unwrap()
            .set_modified(modified)
            .unwrap();
        let catalog = Catalog::read(&target).await.unwrap();
        assert!(catalog.bad_files().next().unwrap().to_string().contains(&name));
        assert_eq!(names(&catalog.plan(Revision(7)).unwrap()), "good.nzb");
        assert_eq!(catalog.plan(End).is_err(), may_be_newer, "{name}");
        std::fs::remove_file(path).unwrap();
    }
}
