//! Goal: histories do not change when they are written and read, and errors contain the line. Method:
//! a simulated history, and invalid files.

use nezha_checker::history::jsonl::{self, Header, Writer};
use nezha_checker::history::{Canceled, Event, Fault, Update, Watch};
use serde_json::json;

use crate::simulate::{Shape, simulate};

fn fault(kind: &str, began: u64, ended: Option<u64>) -> Fault {
    Fault {
        kind: kind.to_owned(),
        members: vec!["n1".to_owned(), "n2".to_owned()],
        detail: format!("{kind} \"quoted\""),
        began,
        ended,
    }
}

#[test]
fn json_format_keeps_the_whole_history() {
    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("history.jsonl");
    let mut history = simulate(&Shape::default(), 1).history;
    history.faults = vec![fault("kill", 5, None), fault("pause", 7, Some(9))];
    let event = Event {
        key: "k".to_owned(),
        revision: 2,
        put: None,
        previous: None,
    };
    history.watches = vec![Watch {
        updates: vec![Update {
            received: 9,
            revision: 2,
            events: vec![event],
        }],
        canceled: Some(Canceled::Compacted),
        ..Watch::default()
    }];
    let run = json!({"nodes": 3}).as_object().unwrap().clone();
    let header = Header::new(7, run);
    let writer = Writer::create(&path, &header).unwrap();
    assert!(
        Writer::create(&path, &header).is_err(),
        "an existing history must not be overwritten"
    );
    // Several threads write the lines in any order.
    std::thread::scope(|scope| {
        let (first, second) = history.operations.split_at(100);
        scope.spawn(|| {
            second
                .iter()
                .for_each(|operation| writer.operation(operation).unwrap())
        });
        scope.spawn(|| {
            first
                .iter()
                .for_each(|operation| writer.operation(operation).unwrap())
        });
        scope.spawn(|| {
            history
                .faults
                .iter()
                .rev()
                .for_each(|fault| writer.fault(fault).unwrap())
        });
    });
    writer.watch(&history.watches[0]).unwrap();
    writer.flush().unwrap();
    let text = std::fs::read_to_string(&path).unwrap();
    let (read_header, _) = jsonl::parse(&text).unwrap();
    assert_eq!(read_header, header);
    let mut again = jsonl::read(&path).unwrap();
    history.sort();
    let by = |operation: &nezha_checker::history::Operation| (operation.invoked, operation.process);
    again.operations.sort_by_key(by);
    history.operations.sort_by_key(by);
    assert_eq!(again, history);
}

#[test]
fn invalid_files_are_rejected_with_the_line() {
    let header = "{\"format\":\"nezha-jepsen-history\",\"version\":1,\"seed\":7,\"run\":{}}\n";
    let error = |text: &str| jsonl::parse(text).unwrap_err().to_string();
    assert!(
        error(&header.replace(":1,", ":2,")).contains("\"nezha-jepsen-history\" version 2 is not supported")
    );
    assert!(error(&header.replace("nezha", "other")).contains("\"other-jepsen-history\" version 1"));
    assert!(error(&format!("{header}{{\"fault\":1}}\n")).starts_with("line 2: "));
    assert!(error(&format!("{header}\n\n")).starts_with("line 2: "));
    let cut = format!("{header}{{\"operation\":{{\"process\":1");
    assert!(error(&cut).starts_with("line 2 is incomplete"), "{}", error(&cut));
    assert!(error(header.trim_end()).starts_with("line 1 is incomplete"));
    for unknown in ["\n", "hello\n", "[1 2]\n", "{}\n"] {
        assert!(
            error(unknown).starts_with("line 1: expected the header"),
            "{unknown:?}"
        );
    }
}
