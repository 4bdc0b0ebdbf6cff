//! Reads a log and compares it with its expected content.

use nezha_vlog::{Command, Entry, Log, Payload, RecoveryCase, StoredValue, ValueRef};

/// Whether recovery truncates the log in this case.
pub fn truncates(case: RecoveryCase) -> bool {
    use RecoveryCase::*;
    matches!(
        case,
        FooterTorn | ZeroTail | GroupHeaderTorn | GroupTruncated | GroupTorn
    )
}

/// Reads all entries, a few at a time.
pub fn read_all(log: &Log) -> Vec<Entry> {
    let end = log.last_log_id().map_or(0, |last| last.index + 1);
    let mut entries: Vec<Entry> = Vec::new();
    let mut next = log.first_index();
    while next < end {
        let read = log.entries(next..end, 50_000).expect("no corruption");
        let Some(last) = read.last() else { break };
        next = last.log_id.index + 1;
        entries.extend(read);
    }
    entries
}

pub fn read_without_values(log: &Log) -> Vec<Entry> {
    let end = log.last_log_id().map_or(0, |last| last.index + 1);
    log.entries_without_values(log.first_index()..end, 64)
        .expect("no corruption")
}

/// Compares an entry without values with the complete entry, and reads the values.
pub fn check_meta(log: &Log, meta: &Entry, entry: &Entry) {
    assert_eq!(meta.log_id, entry.log_id);
    match (&meta.payload, &entry.payload) {
        (Payload::Blank, Payload::Blank) => {}
        (Payload::Membership(a), Payload::Membership(b)) => assert_eq!(a, b),
        (Payload::Command(Command::WithoutValues { request, records }), Payload::Command(command)) => {
            assert_eq!(*request, command.request());
            for (record, expected) in records.iter().zip(command.records()) {
                assert_eq!(
                    (record.is_delete, &record.key),
                    (expected.is_delete, &expected.key)
                );
                let ValueRef { segment, offset, .. } = record.value_ref;
                assert_eq!(record.value_ref, expected.value_ref(segment, offset));
                if let Some(inline) = &record.inline {
                    assert_eq!(StoredValue::uncompressed(inline.clone()), expected.value);
                }
                let value = log
                    .read_value(record.value_ref, &record.key, entry.log_id.index)
                    .expect("no corruption");
                assert_eq!(value, expected.value);
            }
        }
        other => panic!("{other:?}"),
    }
}
