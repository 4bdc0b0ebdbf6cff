//! The segmented Raft log of Nezha, which is also its value log.
//!
//! This is the central idea of the paper "Nezha" (ICDE 2026): key-value separation as in WiscKey (FAST 2016),
//! without a second write of the value. ARCHITECTURE.md maps the paper to the code.
//!
//! A command is encoded once ([`Command`]) and gets its log index when it is appended. From then on its bytes
//! are the same on the wire, in the log, in sorted value segments and in snapshots. Votes, entries,
//! truncations and purges are written to one sequence of files, and one `fdatasync` covers everything that is
//! queued.
//!
//! Start at [`Log`] (submits and reads), [`Writer`] (group commit), [`mod@format`] (file format) and
//! [`recover`] (table of the recovery cases).
//!
//! Architecture invariant: this crate is synchronous and does not depend on tokio, openraft, rocksdb or
//! prost. All file operations go through [`fs::Fs`].
#![forbid(unsafe_code)]
#![deny(clippy::indexing_slicing)]
#![cfg_attr(test, allow(clippy::indexing_slicing))]

/// Plants a bug: a deliberate defect that the tests must find. It is compiled only with the feature `testing`
/// of the calling crate. `planted.rs` lists the bugs.
///
/// - `planted!("name")` is true if the bug is enabled.
/// - `planted!("name" => statements)` runs the statements if the bug is enabled.
#[doc(hidden)]
#[macro_export]
macro_rules! planted {
    ($name:expr) => {{
        #[cfg(feature = "testing")]
        let is_enabled = $crate::planted::is_enabled($name);
        #[cfg(not(feature = "testing"))]
        let is_enabled = false;
        is_enabled
    }};
    ($name:expr => $($statements:tt)+) => {
        #[cfg(feature = "testing")]
        if $crate::planted::is_enabled($name) {
            $($statements)+;
        }
    };
}

mod copy;
mod entry;
mod error;
pub mod format;
pub mod fs;
mod ids;
pub mod inspect;
mod log;
mod options;
#[cfg(feature = "testing")]
pub mod planted;
mod read;
pub mod recover;
mod write;

pub use entry::command::{Command, RecordRef};
pub use entry::record::{Record, decode_record, encode_record, record_len, verify_record};
pub use entry::{Entry, Payload};
pub use error::{DecodeError, Error};
pub use ids::{LogId, SegmentId, Seq, ValueRef, Vote};
pub use log::Log;
pub use log::hard_state::HardState;
pub use log::segment_content::SegmentInfo;
pub use options::Options;
pub use read::segment_bytes::SegmentBytes;
pub use read::segment_records::{GroupRecords, SegmentRecord, SegmentRecordReader};
pub use recover::RecoveryReport;
pub use recover::recovery_case::RecoveryCase;
pub use write::write_queue::SyncCallback;
pub use write::writer::Writer;
