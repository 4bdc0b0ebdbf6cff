//! Goal: the verdicts equal those of another checker. Method: recorded histories of other stores, in their
//! original format and after an export to EDN.

use std::path::{Path, PathBuf};

use nezha_checker::history::{edn, read};
use nezha_checker::{self as check, Options, Verdict};

fn recorded() -> Vec<(PathBuf, Verdict)> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("testdata/linearizability");
    let verdicts = std::fs::read_to_string(folder.join("verdicts.tsv")).expect("read verdicts.tsv");
    let verdict = |line: &str| {
        let (file, verdict) = line.split_once('\t').expect("two columns");
        let verdict = match verdict {
            "true" => Verdict::Linearizable,
            "false" => Verdict::Violated,
            other => panic!("unknown verdict {other:?}"),
        };
        (folder.join(file), verdict)
    };
    let all: Vec<_> = verdicts.lines().skip(1).map(verdict).collect();
    assert!(all.len() >= 56, "only {} histories", all.len());
    all
}

#[test]
fn verdicts_equal_the_recorded_ones() {
    for (path, verdict) in recorded() {
        let history = read::read(&path).unwrap();
        assert!(history.operations.len() > 20, "{} is incomplete", path.display());
        let report = check::check(&history, &Options::default());
        assert_eq!(report.verdict(), verdict, "{}: {report}", path.display());
        let witnesses = report.findings.iter().map(|finding| finding.operations.len());
        assert!(
            witnesses.clone().all(|length| (1..40).contains(&length)),
            "{}: {report}",
            path.display()
        );
    }
}

/// The export turns a rejected condition into a failure, which Knossos does not check. This can only hide
/// violations, so only linearizable histories must keep their verdict.
#[test]
fn exports_keep_verdicts() {
    for (path, verdict) in recorded() {
        let history = read::read(&path).unwrap();
        let mut exported = Vec::new();
        edn::write(&history, &mut exported).unwrap();
        let exported = String::from_utf8(exported).unwrap();
        let again = read::parse(&exported).unwrap();
        assert_eq!(again.operations.len(), history.operations.len());
        let report = check::check(&again, &Options::default());
        if verdict == Verdict::Linearizable {
            assert_eq!(report.verdict(), verdict, "{}: {report}", path.display());
        }
        let mut twice = Vec::new();
        edn::write(&again, &mut twice).unwrap();
        assert_eq!(String::from_utf8(twice).unwrap(), exported, "{}", path.display());
    }
}
