//! Encodes the rows of a [`Cursor`], for scans, ranges and batch gets of both APIs.

use bytes::Bytes;
use nezha_api::chunks::ChunkEncoder;
use nezha_api::codec::field_len;
use nezha_api::etcd::KeyValue;
use nezha_api::v1::{KeyMetadata, Row};
use nezha_store::txn::Pair;
use nezha_store::{Cursor, ROW_OVERHEAD_BYTES, ReadTier, StoreError};
use prost::Message;

/// Number of the field `kvs` of `RangeResponse`, and `rows` of `ScanResponse` and `BatchGetResponse`.
const ROWS_FIELD: u32 = 2;

/// The message as which a row is encoded.
#[derive(Debug, Clone, Copy)]
pub enum RowFormat {
    /// etcd's `KeyValue`.
    Etcd,
    /// `Row` of `nezha.v1`.
    Native,
}

impl RowFormat {
    /// Returns the number of bytes that [`Piece::add_row`] will append, without reading the value.
    pub fn encoded_len(self, (key, entry): &Pair, has_value: bool) -> usize {
        let pair = entry.key_value(key.clone(), Bytes::new());
        let value_len = entry.original_len();
        let other_fields_len = match self {
            RowFormat::Etcd => pair.encoded_len(),
            RowFormat::Native => to_row(pair, entry.key_metadata()).encoded_len(),
        };
        // Protobuf omits an empty value.
        let value_field_len = if has_value && value_len > 0 {
            field_len(value_len)
        } else {
            0
        };
        field_len(other_fields_len + value_field_len)
    }
}

/// The part of a response that is in memory at once.
pub struct Piece {
    /// Has the rows, and whatever the caller puts between them.
    pub encoder: ChunkEncoder,
    /// Number of rows.
    pub rows: u64,
    /// Key of the last row. A copy, because cloning each key would cost an allocation.
    pub last_key: Vec<u8>,
    /// Length of the longest value.
    pub value_len_max: usize,
    format: RowFormat,
    bytes_left: u64,
}

impl Piece {
    /// Creates a piece for rows of at most `bytes_max` together, or for a single larger one.
    pub fn new(encoder: ChunkEncoder, format: RowFormat, bytes_max: u64) -> Self {
        Self {
            encoder,
            rows: 0,
            last_key: Vec::new(),
            value_len_max: 0,
            format,
            bytes_left: bytes_max,
        }
    }

    /// Appends the next row of `cursor`. Returns false if there is none, or if it does not fit.
    pub fn add_row(&mut self, cursor: &mut Cursor, tier: ReadTier<'_>) -> Result<bool, StoreError> {
        let bytes_max = if self.rows == 0 { u64::MAX } else { self.bytes_left };
        let Some((pair, metadata)) = cursor.next_row(bytes_max, tier)? else {
            return Ok(false);
        };
        let bytes = (pair.key.len() + pair.value.len()) as u64 + ROW_OVERHEAD_BYTES;
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.rows += 1;
        pair.key[..].clone_into(&mut self.last_key);
        self.value_len_max = self.value_len_max.max(pair.value.len());
        match self.format {
            RowFormat::Etcd => self.encoder.field(ROWS_FIELD, pair),
            RowFormat::Native => self.encoder.field(ROWS_FIELD, to_row(pair, metadata)),
        }
        Ok(true)
    }
}

fn to_row(pair: KeyValue, metadata: KeyMetadata) -> Row {
    Row {
        key: pair.key,
        value: pair.value,
        metadata: Some(metadata),
    }
}
