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
        let mut lengths = Vec::new();
        for sample in 0..SAMPLES {
            let at = table.end * (2 * sample + 1) / (2 * SAMPLES);
            let later = table.offsets.partition_point(|offset| u64::from(*offset) <= at);
            let Some(&offset) = later.checked_sub(1).and_then(|entry| table.offsets.get(entry)) else {
                continue;
            };
            let frame = reader.frame(offset.into());
            let frame = frame.map_err(|error| error.at(&files.dir, segment, offset.into()))?;
            let records = frame.command.records.iter();
            let before = records.take_while(|record| frame.body_offset() + record.offset <= at);
            lengths.extend(before.last().map(|record| record.header.record_len()));
        }
        lengths.sort_unstable();
        Ok(lengths.get(lengths.len() / 2).copied().unwrap_or(0))
    }
}
