//! Estimates how long the records are that fill a sealed segment, without reading all of it.

use crate::error::Error;
use crate::ids::SegmentId;
use crate::log::Log;
use crate::read::frame_reader::FrameReader;

/// Number of evenly spaced bytes whose records are looked up.
const SAMPLES: u64 = 31;

impl Log {
    /// Returns the median length of the records at some bytes of a sealed segment. About half of the file
    /// consists of longer records, however many short ones lie between them.
    ///
    /// Errors: `NoSuchSegment`; `Corruption`; `Io`. Blocking: reads some frames, but skips long values.
    pub fn median_record_bytes(&self, segment: SegmentId) -> Result<u64, Error> {
        let files = &self.shared.files;
        let table = files.offset_table(segment)?;
        let mut reader = FrameReader::new(files.file(segment)?, segment, table.end);
        median_of_samples(table.end, SAMPLES, |at| {
            let later = table.offsets.partition_point(|offset| u64::from(*offset) <= at);
            let Some(&offset) = later.checked_sub(1).and_then(|entry| table.offsets.get(entry)) else {
                return Ok(None);
            };
            let frame = reader.frame(offset.into());
            let frame = frame.map_err(|error| error.at(&files.dir, segment, offset.into()))?;
            let records = frame.command.records.iter();
            let before = records.take_while(|record| frame.body_offset() + record.offset <= at);
            Ok(before.last().map(|record| record.header.record_len()))
        })
    }
}

/// Returns the median of `length_at` for `samples` evenly spaced offsets below `end`; 0 if none has a length.
///
/// Errors: those of `length_at`.
pub fn median_of_samples<E>(
    end: u64,
    samples: u64,
    mut length_at: impl FnMut(u64) -> Result<Option<u64>, E>,
) -> Result<u64, E> {
    let mut lengths = Vec::new();
    for sample in 0..samples {
        lengths.extend(length_at(end * (2 * sample + 1) / (2 * samples))?);
    }
    lengths.sort_unstable();
    Ok(lengths.get(lengths.len() / 2).copied().unwrap_or(0))
}
