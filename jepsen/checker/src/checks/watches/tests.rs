//! Goal: correct watches and restores pass, and each violated guarantee is found. Method: one small history,
//! and changes of it.

use crate::history::{
    Call, Canceled, Event, Filter, Found, History, LeaseStep, Operation, Outcome, Response, Row, Stamp,
    TxnKey, Update, Watch,
};
use crate::report::Options;

fn found(value: &str, created: u64, revision: u64, version: u64) -> Option<Found> {
    Some(Found {
        value: value.to_owned(),
        stamp: Some(Stamp {
            created,
            revision,
            version,
        }),
    })
}

/// Operations that create the revisions 2 to 9 and 11; the lease expires at 10. The last write never takes
/// effect.
fn operations() -> Vec<Operation> {
    let ok = |response| Outcome::Ok { response };
    let written = |revision| {
        ok(Response::Written {
            revision: Some(revision),
        })
    };
    let unknown = || Outcome::Unknown {
        why: "timeout".into(),
    };
    let write = |key: &str, value: &str| Call::Write {
        key: key.into(),
        value: value.into(),
    };
    let delete = |key: &str| Call::Delete {
        key: key.into(),
        expected: None,
    };
    let txn_key = |key: &str| TxnKey {
        key: key.into(),
        expected: None,
        value: Some(format!("{key}1")),
    };
    let txn = Response::Txn {
        succeeded: true,
        found: vec![found("t1", 4, 4, 1), found("u1", 4, 4, 1)],
        revision: 4,
    };
    let attach = Call::Lease {
        key: "l".into(),
        step: LeaseStep::Attach,
    };
    let read = Response::Read {
        found: found("a3", 8, 11, 2),
        at: Some(11),
    };
    let calls = [
        (write("a", "a0"), written(2)),
        (write("a", "a1"), written(3)),
        (
            Call::Txn {
                keys: vec![txn_key("t"), txn_key("u")],
            },
            ok(txn),
        ),
        (
            write("b", "failed"),
            Outcome::Fail {
                why: "no leader".into(),
            },
        ),
        (write("b", "b1"), unknown()),
        (delete("a"), unknown()),
        (attach, ok(Response::Lease { exists_ms: Some(0) })),
        (write("a", "a2"), written(8)),
        (
            delete("b"),
            ok(Response::Deleted {
                existed: true,
                revision: Some(9),
            }),
        ),
        (write("a", "a3"), written(11)),
        (write("a", "lost"), unknown()),
        (Call::Read { key: "a".into() }, ok(read)),
    ];
    let operation = |((call, outcome), number): ((Call, Outcome), u64)| Operation {
        process: number,
        invoked: 10 * number,
        ended: Some(10 * number + 5),
        endpoint: String::new(),
        call,
        outcome,
    };
    calls.into_iter().zip(1..).map(operation).collect()
}

fn event(key: &str, revision: u64, put: Option<Found>, previous: Option<Found>) -> Event {
    Event {
        key: key.into(),
        revision,
        put,
        previous,
    }
}

fn update(revision: u64, events: Vec<Event>) -> Update {
    Update {
        received: 1000,
        revision,
        events,
    }
}

/// A watch of all keys from revision 2. The update at position `n` has revision `n + 2`.
fn complete() -> Watch {
    let events = [
        event("a", 2, found("a0", 2, 2, 1), None),
        event("a", 3, found("a1", 2, 3, 2), found("a0", 2, 2, 1)),
        event("t", 4, found("t1", 4, 4, 1), None),
        event("u", 4, found("u1", 4, 4, 1), None),
        event("b", 5, found("b1", 5, 5, 1), None),
        event("a", 6, None, found("a1", 2, 3, 2)),
        event("l", 7, found("l~0", 7, 7, 1), None),
        event("a", 8, found("a2", 8, 8, 1), None),
        event("b", 9, None, found("b1", 5, 5, 1)),
        event("l", 10, None, found("l~0", 7, 7, 1)),
        event("a", 11, found("a3", 8, 11, 2), found("a2", 8, 8, 1)),
    ];
    let revisions = events.chunk_by(|one, other| one.revision == other.revision);
    Watch {
        start_revision: 2,
        prev_kv: true,
        updates: revisions
            .map(|events| update(events[0].revision, events.to_vec()))
            .collect(),
        ..Watch::default()
    }
}

/// Returns `watch` with the events of the complete watch that it selects, and progress notifications for the
/// other revisions.
fn served(mut watch: Watch) -> Watch {
    let mut updates = complete().updates;
    updates.retain(|update| update.revision >= watch.start_revision);
    for update in &mut updates {
        update
            .events
            .retain(|event| watch.selects(&event.key, event.put.is_some()));
        for event in update.events.iter_mut().filter(|_| !watch.prev_kv) {
            event.previous = None;
        }
    }
    watch.updates = updates;
    watch
}

fn from(start_revision: u64) -> Watch {
    Watch {
        start_revision,
        ..Watch::default()
    }
}

/// Returns the findings of all checkers as `check: text`.
fn findings(watches: Vec<Watch>) -> Vec<String> {
    let history = History {
        operations: operations(),
        watches,
        faults: Vec::new(),
    };
    let findings = crate::check(&history, &Options::default()).findings.into_iter();
    findings
        .map(|finding| format!("{}: {}", finding.check, finding.text))
        .collect()
}

#[track_caller]
fn assert_found(watches: Vec<Watch>, expected: &str) {
    let found = findings(watches);
    assert!(
        found.iter().any(|text| text.starts_with(expected)),
        "{expected}: {found:#?}"
    );
}

#[test]
fn correct_watches_pass_alone_and_together() {
    let mut watches = vec![complete(), from(0), from(50)];
    for start_revision in 1..=11 {
        for (start, end) in [("", ""), ("a", "a\0"), ("b", "u")] {
            for filter in [None, Some(Filter::NoPut), Some(Filter::NoDelete)] {
                watches.extend([false, true].map(|prev_kv| {
                    served(Watch {
                        start: start.into(),
                        end: end.into(),
                        filter,
                        prev_kv,
                        ..from(start_revision)
                    })
                }));
            }
        }
    }
    let mut from_now = served(from(7));
    from_now.start_revision = 0;
    from_now.updates.insert(0, update(6, Vec::new()));
    let mut compacted = complete();
    compacted.updates.truncate(3);
    compacted.canceled = Some(Canceled::Compacted);
    let mut batched = complete();
    batched.updates = vec![
        update(11, batched.events().cloned().collect()),
        update(11, Vec::new()),
    ];
    watches.extend([from_now, compacted, batched]);
    for watch in &watches {
        assert_eq!(findings(vec![watch.clone()]), [""; 0]);
    }
    assert_eq!(findings(watches), [""; 0]);
}

#[test]
fn each_violated_guarantee_is_found() {
    type Mutation = fn(&mut Watch);
    let cases: [(&str, Mutation); 24] = [
        ("filter", |watch| watch.end = "u".into()),
        ("filter", |watch| watch.filter = Some(Filter::NoDelete)),
        ("ordered", |watch| watch.start_revision = 3),
        ("ordered", |watch| {
            watch.updates.insert(2, watch.updates[1].clone())
        }),
        ("ordered", |watch| {
            let earlier = watch.updates.remove(1);
            watch.updates[1].events.extend(earlier.events);
        }),
        ("unique", |watch| watch.updates[2].events.extend_from_within(..1)),
        ("atomic", |watch| {
            let second = watch.updates[2].events.split_off(1);
            watch.updates.insert(3, update(4, second));
        }),
        ("resumable", |watch| drop(watch.updates.remove(0))),
        ("reliable", |watch| drop(watch.updates.remove(2))),
        // Only a previous value shows the revision of this put.
        ("reliable", |watch| drop(watch.updates.remove(3))),
        ("progress", |watch| watch.updates.insert(6, update(8, Vec::new()))),
        ("progress", |watch| watch.updates.push(update(10, Vec::new()))),
        ("previous", |watch| watch.prev_kv = false),
        ("previous", |watch| watch.updates[1].events[0].previous = None),
        ("previous", |watch| {
            watch.updates[4].events[0].previous = found("a0", 2, 2, 1)
        }),
        ("previous", |watch| {
            watch.updates[6].events[0].previous = found("a1", 2, 3, 2)
        }),
        // No response shows this delete, but the next put creates the key.
        ("previous", |watch| drop(watch.updates.remove(4))),
        ("committed", |watch| {
            watch.updates[1].events[0].previous = found("corrupt", 2, 2, 1)
        }),
        ("committed", |watch| {
            watch.updates[3].events[0].put = found("failed", 5, 5, 1)
        }),
        ("committed", |watch| {
            watch.updates[5].events[0].put = found("corrupt", 7, 7, 1)
        }),
        ("committed", |watch| {
            watch.updates[9].events[0].put = found("a3", 8, 11, 3)
        }),
        ("committed", |watch| watch.updates[9].received = 1),
        ("committed", |watch| watch.updates[6].events[0].put = None),
        ("committed", |watch| {
            watch.updates.push(update(12, vec![event("l", 12, None, None)]))
        }),
    ];
    for (guarantee, mutate) in cases {
        let mut watch = complete();
        mutate(&mut watch);
        assert_found(vec![watch], &format!("watches: {guarantee}: "));
    }
}

#[test]
fn watches_must_agree_on_changes_without_a_response() {
    let mut misses_expiry = served(from(9));
    misses_expiry.updates.remove(1);
    assert_eq!(findings(vec![misses_expiry.clone()]), [""; 0]);
    assert_found(vec![misses_expiry, complete()], "watches: reliable: ");
    let mut other_revision = from(7);
    other_revision.updates = vec![update(7, vec![event("b", 7, found("b1", 7, 7, 1), None)])];
    assert_found(vec![complete(), other_revision], "watches: committed: ");
}

#[test]
fn reads_and_acknowledged_writes_refute_events_of_writes_without_a_response() {
    let only = |event: Event| Watch {
        start: "a".into(),
        end: "a\0".into(),
        updates: vec![update(event.revision, vec![event.clone()])],
        ..from(event.revision)
    };
    // The write was sent after revision 11 was acknowledged.
    assert_found(
        vec![only(event("a", 10, found("lost", 8, 10, 2), None))],
        "witness: ",
    );
    // The last read returns the second version since revision 8.
    assert_found(vec![only(event("a", 10, None, None))], "revisions: ");
    assert_found(vec![only(event("a", 9, None, None))], "watches: committed: ");
}

fn rows_at(revision: u64) -> Vec<Row> {
    let mut rows: Vec<Row> = Vec::new();
    for event in complete().events().filter(|event| event.revision <= revision) {
        rows.retain(|row| row.key != event.key);
        rows.extend(event.put.clone().map(|Found { value, stamp }| Row {
            key: event.key.clone(),
            value,
            stamp,
        }));
    }
    rows
}

fn is_restored(watches: &[Watch], revision: u64, rows: &[Row]) -> bool {
    let history = History {
        operations: operations(),
        watches: watches.to_vec(),
        faults: Vec::new(),
    };
    crate::check_restore(&history, revision, rows).is_empty()
}

#[test]
fn a_restore_to_another_revision_is_found() {
    for revision in 1..=11 {
        assert!(is_restored(&[], revision, &rows_at(revision)), "{revision}");
        for actual in 1..=11 {
            let passes = is_restored(&[complete()], revision, &rows_at(actual));
            assert_eq!(passes, actual == revision, "{actual} instead of {revision}");
        }
    }
}

#[test]
fn a_wrong_row_of_a_restore_is_found_without_watches() {
    type Defect = fn(&mut Vec<Row>);
    let defects: [(u64, Defect); 6] = [
        (4, |rows| rows.retain(|row| row.key != "a")),
        (4, |rows| rows.retain(|row| row.key != "u")),
        (4, |rows| rows[0].value = "a0".into()),
        (5, |rows| rows[3].value = "failed".into()),
        (5, |rows| rows[3].key = "unwritten".into()),
        (11, |rows| rows[2].stamp.as_mut().unwrap().version = 1),
    ];
    for (revision, defect) in defects {
        let mut rows = rows_at(revision);
        defect(&mut rows);
        assert!(!is_restored(&[], revision, &rows), "{rows:?}");
    }
}
