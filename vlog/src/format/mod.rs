//! The log's file format.
//!
//! The log is a sequence of segment files named `<id as 16 hex digits>.log`. Each consists of a header, a
//! durable mark, one group for every sync, and a footer once the segment is sealed:
//!
//! ```text
//! segment  =  header  [durable mark]  group*  [footer]
//! group    =  header  frame+  trailer
//! frame    =  header  [membership | command]
//! command  =  header  [request]  value record*
//! ```
//!
//! All integers are fixed-width and little-endian, and decoders reject reserved bytes that are not zero. The
//! layouts below list each field's offset and size in bytes. `vlog/testdata/` contains a golden example of
//! each in hex.
//!
//! Every segment starts at format version 4. The writer raises that in place when it uses a feature that
//! older releases would mistake for corruption, and the versions are otherwise identical:
//!
//! - It adds 4 to a segment that is still empty, to give it a durable mark. The groups then start at offset
//!   8192 instead of right after the header.
//! - It adds 1 before it writes zeros after the last group, which makes a **prepared segment**. Closing the
//!   log removes the zeros and subtracts 1 again.
//! - It adds 2 with the first compressed value.
//!
//! **Segment header**, 160 bytes. The first 16 bytes have the same meaning in every version.
//! ```text
//!   0   8  magic "NEZHALOG"
//!   8   4  format version, 4 to 11
//!  12   4  crc32 of bytes 0..12
//!  16   8  segment id
//!  24   8  id of the previous segment, 0 if there is none
//!  32 120  hard state of the log at the start of this segment
//! 152   4  salt: a random number included in the checksums of group headers and footers, so that
//!          a client cannot forge either inside a value
//! 156   4  crc32 of bytes 0..156
//! ```
//! **Hard state**, 120 bytes: the vote, then three optional log ids.
//! ```text
//!   0   8  vote: 0 none, 1 not committed, 3 committed
//!   8   8    term
//!  16   8    node
//!  24   8  purge point: 0 none, 1 present
//!  32   8    term
//!  40   8    node
//!  48   8    index
//!  56  32  committed log id, in the same layout
//!  88  32  last entry, or the purge point if the log is empty, in the same layout
//! ```
//! Log indexes are at most 2^64 - 2.
//!
//! **Durable mark**, at offset 4096. It is overwritten in place, so it shares its 4 KiB block with nothing
//! else. Readers ignore an invalid mark, and the zeros around it.
//! ```text
//!   0   4  magic "NZDM"
//!   4   8  segment id
//!  12   8  durable length: all bytes below this offset were synced before the mark was written
//!  20   4  crc32 of the salt and bytes 0..20
//! ```
//! **Group**: a 48-byte header, the frames that one sync covers, and the trailer "NZGE". Every trailer byte
//! has several bits set, so that a single bit flip cannot make the group's last sector look lost.
//! ```text
//!   0   4  magic "NZGR"
//!   4   4  number of frames, at least 1
//!   8   8  segment id
//!  16   8  offset of this group in the segment
//!  24   8  durable before: all bytes below this offset were synced before this group was written
//!  32   8  length of the group, including header and trailer
//!  40   4  zero sectors: number of 512-byte sectors in which the group is all zeros. A sector lost
//!          in a power cut also reads as zeros, so a torn group has more of them than stated here
//!  44   4  crc32 of the salt and bytes 0..44
//! ```
//! **Frame**: a 40-byte header and a body. The checksum skips values, because each value record has its own.
//! ```text
//!   0   4  crc32 of bytes 4..40, the segment id (8 bytes), the frame offset (8 bytes), and the
//!          body without its values
//!   4   4  body length
//!   8   1  kind: 1 blank, 2 membership, 3 command, 4 vote, 5 committed, 6 truncate after, 7 purged
//!   9   1  flag: for kind 4, 1 if the vote is committed; for kinds 5 and 6, 1 if there is no log id,
//!          whose fields are then zero; otherwise 0
//!  10   2  reserved
//!  12   4  raft group, always 0
//!  16   8  term
//!  24   8  node
//!  32   8  index: 0 for a vote; the last remaining entry for truncate after
//!  40      body: membership bytes, a command, or nothing
//! ```
//! **Command**: a put or delete of one key, or a state machine request together with the values that it may
//! write.
//! ```text
//!   0   2  number of value records, always 1 without a request
//!   2   4  request length, 0 if there is none
//!   6      request, then the value records. With a request, none of them is a delete
//! ```
//! **Value record**: a 24-byte header, the key and the value. The bytes are identical in the log, on the
//! wire, in value segments and in snapshots.
//! ```text
//!   0   4  crc32 of all following bytes
//!   4   4  bit 0: set for a delete, whose value is empty
//!          bits 1 to 4: codec: 0 none, 1 an LZ4 block, 2 a Zstandard frame
//!          bits 5 to 31: original length of a compressed value, above its stored length and at most
//!          64 MiB; 0 without a codec
//!   8   8  log index
//!  16   4  key length
//!  20   4  stored length of the value
//!  24      key, then the stored value
//! ```
//! **Footer** of a sealed segment: the offset table, the leader starts, and a summary at the end of the file.
//! ```text
//!   0   8  magic "NEZHAFTR"
//!   8   8  segment id
//!  16   8  offset of this footer
//!  24 4*n  offset table: the offset of each entry's frame, in log order
//!    24*k  leader starts: index, term and node of the first entry, and of each later leader's first
//!     216  summary:
//!            0   8  segment id
//!            8   8  offset of the footer
//!           16   8  index of the first entry in the offset table
//!           24   4  n
//!           28   4  k
//!           32   8  index from which entries in earlier segments are truncated; all ones for none
//!           40  32  entry with the highest index ever written to the segment, as an optional log id
//!           72 120  hard state at the end of this segment
//!          192   4  crc32 of the footer up to the leader starts
//!          196   4  crc32 of the leader starts
//!          200   4  number of value records ever written to the segment
//!          204   4  crc32 of the salt and summary bytes 0..204
//!          208   8  magic "NEZHAEND"
//! ```

mod durable_mark;
mod fields;
mod footer;
mod frame_header;
mod group_header;
pub(crate) mod sectors;
mod segment_header;

use std::ffi::OsStr;
use std::path::{Path, PathBuf};

pub use durable_mark::DurableMark;
pub(crate) use fields::expect_equal;
pub use footer::{Footer, FooterSummary};
pub use frame_header::{FrameCrc, FrameHeader, FrameKind};
pub use group_header::GroupHeader;
pub use segment_header::SegmentHeader;

use crate::ids::SegmentId;

/// Format version of a new segment.
pub const BASE_VERSION: u32 = 4;
/// Bit in the format version of a prepared segment.
pub const PREPARED_BIT: u32 = 1;
/// Bit in the format version of a segment with compressed values.
pub const COMPRESSED_BIT: u32 = 2;
/// Format version of a segment with a durable mark, without the two bits.
pub const MARKED_VERSION: u32 = 8;
/// Highest format version that this build reads and writes, with a mark and both bits.
pub const VERSION: u32 = 11;
/// Magic number at the start of a segment.
pub const SEGMENT_MAGIC: [u8; 8] = *b"NEZHALOG";
/// Magic number at the start of a durable mark.
pub const MARK_MAGIC: [u8; 4] = *b"NZDM";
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
/// Offset of the durable mark's block in a segment, in bytes.
pub const MARK_OFFSET: u64 = 4096;
/// Length of the durable mark's block in bytes.
pub const MARK_LEN: u64 = 4096;
/// Length of a group header in bytes.
pub const GROUP_HEADER_LEN: u64 = 48;
/// Length of a group trailer in bytes.
pub const GROUP_TRAILER_LEN: u64 = GROUP_TRAILER.len() as u64;
/// Length of a frame header in bytes.
pub const FRAME_HEADER_LEN: u64 = 40;
/// Length of a command header in bytes.
pub const COMMAND_HEADER_LEN: u64 = 6;
/// Length of a value record header in bytes.
pub const RECORD_HEADER_LEN: u64 = 24;
/// Length of the fields in front of a footer's offset table, in bytes.
pub const FOOTER_HEADER_LEN: u64 = 24;
/// Length of one leader start in a footer, in bytes.
pub const LEADER_START_LEN: u64 = 24;
/// Length of a footer's summary in bytes.
pub const SUMMARY_LEN: u64 = 216;
/// Largest original length of a compressed value in bytes, which bounds the memory for decompressing it.
pub const ORIGINAL_LEN_MAX: u32 = 64 << 20;
/// Largest frame body in bytes, enough for a 64 MiB value with its key and headers.
pub const BODY_LEN_MAX: u64 = (64 << 20) + (64 << 10);
/// Largest append in bytes. This limit keeps every offset in a segment small enough for the 32-bit offset
/// table.
pub const APPEND_LEN_MAX: u64 = 1 << 30;
/// Largest log index, chosen so that the next index still fits into 64 bits.
pub const INDEX_MAX: u64 = u64::MAX - 1;

/// Returns the offset of the first group in a segment with or without a durable mark.
pub fn first_group_offset(has_mark: bool) -> u64 {
    if has_mark {
        MARK_OFFSET + MARK_LEN
    } else {
        SEGMENT_HEADER_LEN
    }
}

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
