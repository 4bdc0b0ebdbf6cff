//! File format of the log. All integers are little-endian and have a fixed width. Reserved bytes are zero;
//! the decoders reject other values. `vlog/testdata/` has an example of each layout as a golden hex file.
//!
//! A segment file `<id as 16 hex digits>.log` is a header, then groups, and at the end a
//! footer once the segment is sealed.
//!
//! A **prepared segment** may have zeros after its last group, until it is sealed. Each segment starts with
//! version 4, and the writer changes this to 5 before it writes the first zeros. Closing the log removes the
//! zeros, and restores version 4. The versions have no other difference.
//!
//! **Segment header**, 160 bytes. The first 16 bytes keep their meaning in every version.
//! ```text
//!   0   8  magic "NEZHALOG"
//!   8   4  format version: 4, or 5 for a prepared segment
//!  12   4  crc32 of bytes 0..12
//!  16   8  segment id
//!  24   8  id of the segment before it, 0 if it is the first
//!  32 120  hard state of the log after all segments before this one
//! 152   4  salt: a random number that the checksums of group headers and footers cover, so that a client
//!          cannot write a value
//!          that contains a valid one
//! 156   4  crc32 of bytes 0..156
//! ```
//! **Hard state**, 120 bytes: the vote, then three optional log ids.
//! ```text
//!   0   8  vote: 0 none, 1 not committed, 3 committed     8  8  term    16  8  node
//!  24   8  purged: 0 none, 1 present  32  8  term    40  8  node    48  8  index
//!  56  32  committed, same layout
//!  88  32  last entry, or the purge point if there is no entry, same layout
//! ```
//! Log indexes are at most 2^64 - 2.
//!
//! **Group**: a header of 48 bytes, the frames that one sync covers, and the trailer "NZGE". Each byte of the
//! trailer has several set bits, so that one flipped bit cannot make the last sector of a group look lost.
//! ```text
//!   0   4  magic "NZGR"
//!   4   4  number of frames, at least 1
//!   8   8  segment id
//!  16   8  offset of this group in the segment
//!  24   8  durable before: all bytes below this offset were synced before this group was written
//!  32   8  length of the group, including header and trailer
//!  40   4  zero sectors: number of sectors of 512 bytes in which the group has only zeros. Sectors that a
//!          power cut has lost
//!          also contain zeros, so a torn group has more zero sectors than its header states
//!  44   4  crc32 of the salt and bytes 0..44
//! ```
//! **Frame**, a header of 40 bytes and a body. Its checksum does not cover values, because each value record
//! has a checksum of its own.
//! ```text
//!   0   4  crc32 of bytes 4..40, segment id (8 bytes), frame offset (8 bytes) and body; of a command without
//!          the values
//!   4   4  body length
//!   8   1  kind: 1 blank, 2 membership, 3 command, 4 vote, 5 committed, 6 truncate after, 7 purged
//!   9   1  flag: 1 for a committed vote, and for committed and truncate after without a log id (which is
//!          zero then); else 0
//!  10   2  reserved
//!  12   4  raft group, 0
//!  16   8  term
//!  24   8  node
//!  32   8  index: 0 for a vote; the last remaining entry for truncate after
//!  40      body: membership bytes, command, or nothing
//! ```
//! **Command**: a put or a delete of one key, or a request to the state machine with the values that it may
//! write.
//! ```text
//!   0   2  number of value records: 1 without a request
//!   2   4  length of the request, 0 if there is none
//!   6      request, then the value records. A request has no records of deletes
//! ```
//! **Value record**, a header of 24 bytes, the key and the value. Identical in the log, on the wire, in
//! sorted value segments and in snapshots.
//! ```text
//!   0   4  crc32 of all following bytes
//!   4   1  flags: bit 0 is set for a delete, whose value is empty; the others are reserved
//!   5   3  reserved
//!   8   8  log index
//!  16   4  key length
//!  20   4  value length
//!  24      key, then value
//! ```
//! **Footer** of a sealed segment: offset table, leader starts, and a summary at the end of the file.
//! ```text
//!   0   8  magic "NEZHAFTR"
//!   8   8  segment id
//!  16   8  offset of this footer
//!  24 4*n  offset of each entry's frame, in log order
//!     24*k leader starts (the first entry, and the first one of each later leader): index, term, node
//!     216  summary:
//!          0   8  segment id              8   8  offset of the footer
//!         16   8  index of the first entry in the offset table     24   4  n     28   4  k
//!         32   8  truncated from: entries of earlier segments from this index on are truncated; all ones:
//!                 none
//!         40  32  entry with the highest index ever written to the segment, as optional log id
//!         72 120  hard state after this segment
//!        192   4  crc32 of the footer before the leader starts    196   4  crc32 of the leader starts
//!        200   4  number of value records ever written to the segment
//!        204   4  crc32 of the salt and summary bytes 0..204
//!        208   8  magic "NEZHAEND"
//! ```

mod fields;
mod footer;
mod frame_header;
mod group_header;
pub(crate) mod sectors;
mod segment_header;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

pub(crate) use fields::expect_equal;
pub use footer::{Footer, FooterSummary};
pub use frame_header::{FrameCrc, FrameHeader, FrameKind};
pub use group_header::GroupHeader;
pub use segment_header::SegmentHeader;

use crate::ids::SegmentId;

/// Highest format version that this build reads and writes: that of prepared segments.
pub const VERSION: u32 = 5;
/// Format version of all other segments.
pub const UNPREPARED_VERSION: u32 = 4;
/// Magic number at the start of a segment.
pub const SEGMENT_MAGIC: [u8; 8] = *b"NEZHALOG";
/// Magic number at the start of a group.
pub const GROUP_MAGIC: [u8; 4] = *b"NZGR";
/// Magic number at the end of a group.
pub const GROUP_TRAILER: [u8; 4] = *b"NZGE";
/// Magic number at the start of a footer.
pub const FOOTER_MAGIC: [u8; 8] = *b"NEZHAFTR";
/// Magic number at the end of a sealed segment.
pub const END_MAGIC: [u8; 8] = *b"NEZHAEND";
/// Length of a segment header in bytes.
pub const SEGMENT_HEADER_LEN: u64 = 160;
/// Length of a group header in bytes.
pub const GROUP_HEADER_LEN: u64 = 48;
/// Length of a group trailer in bytes.
pub const GROUP_TRAILER_LEN: u64 = GROUP_TRAILER.len() as u64;
/// Length of a frame header in bytes.
pub const FRAME_HEADER_LEN: u64 = 40;
/// Length of a command before its request, in bytes.
pub const COMMAND_HEADER_LEN: u64 = 6;
/// Length of a value record before its key, in bytes.
pub const RECORD_HEADER_LEN: u64 = 24;
/// Length of a footer before its offset table, in bytes.
pub const FOOTER_HEADER_LEN: u64 = 24;
/// Length of the log id at which a leader's entries start, in a footer, in bytes.
pub const LEADER_START_LEN: u64 = 24;
/// Length of a footer's summary in bytes.
pub const SUMMARY_LEN: u64 = 216;
/// Limit of a frame's body in bytes: a value of 64 MiB with its key and headers.
pub const BODY_LEN_MAX: u64 = (64 << 20) + (64 << 10);
/// Limit of one append in bytes. With it, every offset in a segment fits into the four bytes of the offset
/// table.
pub const APPEND_LEN_MAX: u64 = 1 << 30;
/// Largest log index. The index after it must also fit into 64 bits.
pub const INDEX_MAX: u64 = u64::MAX - 1;

/// Returns the path of a log segment.
pub fn segment_path(dir: &Path, segment: SegmentId) -> PathBuf {
    dir.join(format!("{:016x}.log", segment.get()))
}

/// Parses the file name of a log segment; `None` if it is not one.
pub fn parse_segment_name(name: &OsStr) -> Option<SegmentId> {
    let digits = name.to_str()?.strip_suffix(".log")?;
    let canonical = digits.len() == 16 && digits.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    let raw = u64::from_str_radix(digits, 16).ok().filter(|_| canonical)?;
    Some(SegmentId::new(raw)).filter(|id| id.is_log() && raw != 0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn file_names_round_trip_and_others_are_rejected() {
        let path = segment_path(Path::new("d"), SegmentId::new(0xab));
        assert_eq!(path, Path::new("d/00000000000000ab.log"));
        assert_eq!(
            parse_segment_name(path.file_name().unwrap()),
            Some(SegmentId::new(0xab))
        );
        for name in [
            "",
            ".log",
            "1.log",
            "00000000000000AB.log",
            "00000000000000ab.val",
            "0000000000000000.log",
            "+0000000000000ab.log",
            "80000000000000ab.log",
        ] {
            assert_eq!(parse_segment_name(OsStr::new(name)), None, "{name}");
        }
    }
}
