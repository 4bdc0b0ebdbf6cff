//! Nezha's segmented Raft log, which doubles as its value log.
//!
//! A replicated store usually writes each value to the Raft log and then again to its storage engine. Here
//! the value stays where Raft appended it, and the index stores only a pointer. This is the central idea of
//! the paper "Nezha" (ICDE 2026): key-value separation as in WiscKey (FAST 2016), but without a second write.
//! ARCHITECTURE.md maps the paper to the code.
//!
//! A [`Command`] is encoded once and stamped with its log index when it is appended. From then on, its value
//! records have the same bytes on the wire, in the log, in value segments and in snapshots. Entries, votes,
//! truncations and purges all go into one sequence of files, so a single `fdatasync` makes everything in the
//! queue durable, in order.
//!
//! Start with [`Log`], which submits writes and serves reads, and [`Writer`], which does the group commit.
//! [`mod@format`] describes the files, and [`recover`] what happens after a crash.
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
pub use entry::compression::{Codec, NONBLOCKING_BYTES_MAX, StoredValue};
pub use entry::record::{Record, decode_record, encode_record, record_len, verify_record};
pub use entry::{Entry, Payload};
pub use error::{DecodeError, Error};
pub use ids::{LogId, SegmentId, Seq, ValueRef, Vote};
pub use log::Log;
pub use log::hard_state::HardState;
pub use log::segment_content::SegmentInfo;
pub use options::Options;
pub use read::record_sample::median_of_samples;
pub use read::segment_bytes::SegmentBytes;
pub use read::segment_records::{GroupRecords, SegmentRecord, SegmentRecordReader};
pub use recover::RecoveryReport;
pub use recover::recovery_case::RecoveryCase;
pub use write::write_queue::SyncCallback;
pub use write::writer::Writer;
