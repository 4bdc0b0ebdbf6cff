//! Goal: the verdicts equal those of another checker. Method: recorded histories of other stores.

use std::path::{Path, PathBuf};

use nezha_checker::history::jsonl;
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
        let history = jsonl::read(&path).unwrap();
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
