//! The system table, which holds all replicated state other than keys, the history and the applied state.
//!
//! It is an ordered map from (table, key) to bytes, and its rows are opaque to the index engines, apply's
//! batch, snapshots and hashes. Adding a new kind of state therefore touches none of those. It takes one line
//! in `TABLES`, and one file in this folder with a type that implements `SystemRow` and the functions that
//! apply its requests.

pub(crate) mod alarm;
pub mod auth;
pub(crate) mod backup;
pub(crate) mod deadline;
mod import;
pub(crate) mod lease;
mod row;

use crate::index::IndexError;

pub use alarm::Alarms;
pub use backup::Backups;
pub use deadline::QueuePosition;
pub use import::ImportState;
pub use lease::Lease;
pub use row::{RowText, SystemBatch};

use row::{SystemRow, invalid_row};

/// Returns the text of a row from its key within the table and its value; `None` if it is invalid.
type Describe = fn(&[u8], &[u8]) -> Option<RowText>;

/// All tables, by id. The ids are part of the formats of index, snapshots and hashes.
const TABLES: [(u8, Describe); 9] = [
    table::<Alarms>(),
    table::<Lease>(),
    table::<lease::LeaseKey>(),
    table::<auth::Settings>(),
    table::<auth::User>(),
    table::<auth::Role>(),
    table::<Backups>(),
    table::<ImportState>(),
    table::<deadline::Deadline>(),
];

/// The end of the rows that a snapshot contains. The later ones follow from the keys.
pub(crate) const SNAPSHOT_ROWS_END: &[u8] = &[deadline::Deadline::TABLE];

/// The start and end keys of the rows that belong to neither leases nor keys. Their number does not grow with
/// the data.
pub(crate) const ROWS_WITHOUT_LEASES: [(&[u8], &[u8]); 2] = [
    (&[], &[Lease::TABLE]),
    (&[lease::LeaseKey::TABLE + 1], SNAPSHOT_ROWS_END),
];

const fn table<R: SystemRow>() -> (u8, Describe) {
    (R::TABLE, row::describe::<R>)
}

/// Decodes a row of any table. `key` starts with the id of the table.
///
/// Errors: `InvalidRow` if the table is unknown, or cannot decode the row.
pub fn describe(key: &[u8], value: &[u8]) -> Result<RowText, IndexError> {
    let described = key.split_first().and_then(|(table, key)| {
        let (_, describe) = TABLES.iter().find(|(id, _)| id == table)?;
        describe(key, value)
    });
    described.ok_or_else(|| invalid_row(key))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::index::SYSTEM_END;

    #[test]
    fn ids_of_tables_ascend() {
        let ids = TABLES.iter().map(|(id, _)| *id).chain([SYSTEM_END[0]]);
        assert!(ids.is_sorted_by(|a, b| a < b));
    }

    #[test]
    fn golden_rows() {
        let text = |key: &[u8], value: &[u8]| describe(key, value).ok().map(|row| row.to_string());
        let alarms = b"\x0a\x04\x08\x07\x10\x02";
        let lease = b"\x08\x3c\x10\x09\x18\x05\x20\x01\x28\x03";
        let id = |table: u8, rest: &[u8]| [&[table, 0, 0, 0, 0, 0, 0, 1, 0x11], rest].concat();
        assert_eq!(
            text(&[1], alarms).unwrap(),
            "alarms: Alarms { active: [AlarmMember { member_id: 7, alarm: Corrupt }] }"
        );
        assert_eq!(
            text(&id(2, b""), lease).unwrap(),
            "leases 111: Lease { ttl: 60, grant_index: 9, remaining_ttl: 5, keys: 1, key_bytes: 3, \
             user_id: 0, writer_id: 0, writer_revision: 0 }"
        );
        assert_eq!(
            text(&id(3, b"key"), b"").unwrap(),
            "lease-keys 111 \"key\": LeaseKey"
        );
        assert_eq!(
            text(b"\x05ann", b"\x08\x02\x12\x03\x0a\x01h\x18\x03\x22\x01r").unwrap(),
            "users \"ann\": User { id: 2, password_hash: Some(Secret { .. }), password_revision: 3, \
             roles: [\"r\"] }"
        );

        assert_eq!(text(&[], b""), None, "no table");
        assert_eq!(text(&[99], b""), None, "unknown table");
        assert_eq!(text(&[2, 0], lease), None, "short id");
        assert_eq!(text(&id(2, b""), &lease[..9]), None, "truncated value");
        assert_eq!(text(&id(3, b"key"), lease), None, "unknown fields");
    }
}
