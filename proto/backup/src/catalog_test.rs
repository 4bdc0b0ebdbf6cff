use nezha_api::v1::LogPosition;

use crate::RestorePoint::{End, Revision, Time};
use crate::{BackupFile, Catalog, Header, RestorePoint, Target, chain_name};

/// Parses files such as `a5`, a snapshot of chain a, and `a5-9`, a log file. Index, revision and time are
/// equal. Chain z belongs to another cluster.
fn catalog(files: &str) -> Catalog {
    let file = |text: &str| {
        let (chain, numbers) = text.split_at(1);
        let mut numbers = numbers.rsplit('-').map(|number| number.parse().unwrap());
        let index = numbers.next().unwrap();
        let end = LogPosition {
            cluster_id: u64::from(chain == "z"),
            index,
            revision: index,
            time_ms: index,
            ..LogPosition::default()
        };
        let (chain, after) = (chain.to_owned(), numbers.next());
        BackupFile {
            path: format!("backups/{text}").into(),
            bytes: 1,
            header: Header {
                chain,
                after,
                end,
                ..Header::default()
            },
        }
    };
    Catalog::new(
        &Target::new("/backups").unwrap(),
        files.rsplit(' ').map(file).collect(),
    )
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
    assert_eq!(plan(files, Time(13)), "a10 a9-12 a12-15");
    assert_eq!(plan(files, End), "b20 b20-25");
    assert!(plan(files, Time(4)).contains("all its states are newer"));
    assert!(plan(files, Time(17)).contains("before it is revision 15"));
    assert!(plan(files, Time(26)).contains("before it is revision 25"));
}

#[test]
fn a_single_backup_does_not_hide_a_chain() {
    assert_eq!(plan("a1 a1-9 b5", End), "a1 a1-9");
    assert_eq!(plan("a1 a1-9 b5", Time(6)), "a1 a1-9");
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
    assert_eq!(plan("a1 a1-4 a6-9", Time(4)), "a1 a1-4");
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
    let file = target.create("good.nzb", &header, 0).await.unwrap();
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
