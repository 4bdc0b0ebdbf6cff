//! Lays out the response to a read from its index entries alone. Its length is then known before the first
//! value is read, so it can be sent piece by piece. (I12)

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use nezha_api::chunks::{CHUNK_BYTES, ChunkEncoder, start_field, start_message};
use nezha_api::codec::field_len;
use nezha_api::etcd::{RangeResponse, ResponseHeader, TxnResponse};
use nezha_api::v1::BatchGetResponse;
use nezha_store::txn::{CommandResult, OperationResult, RangeRead, RangeResult, pair_bytes};
use nezha_store::{Cursor, ReadTier, ReaderPin, Rest, StoreError};
use prost::Message;

use super::response::inner_header;
use crate::api::kv::piece::{Piece, RowFormat};
use crate::node_state::Responder;

/// A response is a single piece if neither its encoding nor its keys in memory exceed this many bytes.
pub(super) const WHOLE_BYTES_MAX: u64 = 2 << 20;

// Numbers of fields: `responses` of `TxnResponse`, `response_range` of `ResponseOp`, and `range_response` of
// `RangeStreamResponse`.
const RESPONSES_FIELD: u32 = 3;
const RESPONSE_RANGE_FIELD: u32 = 1;
const RANGE_RESPONSE_FIELD: u32 = 1;

/// The protobuf message as which the ranges of a transaction are encoded.
#[derive(Debug, Clone, Copy)]
pub(super) enum ResponseType {
    /// `RangeResponse`, for exactly one range.
    Range,
    /// `RangeStreamResponse`, for exactly one range.
    RangeStream,
    /// `TxnResponse`, without nested ones.
    Txn,
    /// `BatchGetResponse`, which has the keys of all ranges in one list. The fields are those of its request.
    /// The ranges must not set `keys_only` themselves, because they would forget the sizes of their values.
    BatchGet { revision: u64, keys_only: bool },
}

/// A response without its values.
pub(super) struct ResponseLayout {
    /// Size of the encoded message, in bytes.
    pub(super) len: usize,
    /// Memory of the keys, in bytes.
    pub(super) pair_bytes: u64,
    /// Memory for reading the largest value, in bytes.
    pub(super) value_bytes_max: u64,
    format: RowFormat,
    parts: VecDeque<Part>,
    /// One row for each [`Part::Get`]. A common cursor lets the disk work on many of them at once.
    gets: Rows,
    /// The piece that a step has left unfinished.
    piece: Option<Piece>,
}

enum Part {
    Encoded(Vec<u8>),
    Range(Box<Rows>),
    Get,
}

struct Rows {
    cursor: Cursor,
    /// `None` if the cursor reads no values, and so keeps no files.
    _pin: Option<Arc<ReaderPin>>,
}

impl ResponseLayout {
    /// `pin` lasts as long as the layout keeps GC from deleting files.
    pub(super) fn new(
        result: CommandResult,
        response_type: ResponseType,
        responder: &Responder,
        pin: ReaderPin,
    ) -> Self {
        let has_values = !matches!(response_type, ResponseType::BatchGet { keys_only: true, .. });
        let files = result
            .super_version
            .zip(Some(Arc::new(pin)))
            .filter(|_| has_values);
        let gets = result.txn.gets();
        let (super_version, pin) = files.clone().filter(|_| !gets.is_empty()).unzip();
        let mut layout = Self {
            len: 0,
            pair_bytes: 0,
            value_bytes_max: 0,
            format: RowFormat::Etcd,
            parts: VecDeque::new(),
            gets: Rows {
                cursor: Cursor::over_gets(gets, super_version),
                _pin: pin,
            },
            piece: None,
        };
        let header = responder.etcd_header(result.revision);
        match response_type {
            ResponseType::Range | ResponseType::RangeStream => {}
            ResponseType::Txn => layout.add_fields(&TxnResponse {
                header: Some(header),
                succeeded: result.txn.succeeded,
                responses: Vec::new(),
            }),
            ResponseType::BatchGet { revision, .. } => {
                layout.format = RowFormat::Native;
                let revision = if revision == 0 {
                    result.revision
                } else {
                    revision.min(result.revision)
                };
                layout.add_fields(&BatchGetResponse {
                    header: Some(responder.header(revision)),
                    rows: Vec::new(),
                });
            }
        }
        for operation in result.txn.operations {
            let is_get = operation.as_get().is_some();
            let OperationResult::Range {
                revision,
                keys_only,
                read: RangeRead::Done(selected),
            } = operation
            else {
                unreachable!("a read-only transaction has only ranges, and has read them")
            };
            let (super_version, pin) = files.clone().filter(|_| !keys_only).unzip();
            let rows_len = layout.count_rows(&selected, super_version.is_some());
            match response_type {
                ResponseType::Range => layout.start_range(&[], header, &selected, rows_len),
                ResponseType::RangeStream => {
                    layout.start_range(&[RANGE_RESPONSE_FIELD], header, &selected, rows_len);
                }
                ResponseType::Txn => {
                    let path = [RESPONSES_FIELD, RESPONSE_RANGE_FIELD];
                    layout.start_range(&path, inner_header(revision), &selected, rows_len);
                }
                ResponseType::BatchGet { .. } => {}
            }
            let last_fields = last_fields(&selected);
            if is_get {
                layout.parts.push_back(Part::Get);
            } else if !selected.pairs.is_empty() {
                let cursor = Cursor::over(selected.pairs, super_version);
                layout
                    .parts
                    .push_back(Part::Range(Box::new(Rows { cursor, _pin: pin })));
            }
            if let RowFormat::Etcd = layout.format {
                layout.add_fields(&last_fields);
            }
        }
        layout
    }

    /// Adds the rows of `range` to the sizes, and returns their encoded length.
    fn count_rows(&mut self, range: &RangeResult, has_values: bool) -> usize {
        let mut rows_len = 0;
        for pair @ (_, entry) in &range.pairs {
            rows_len += self.format.encoded_len(pair, has_values);
            self.pair_bytes += pair_bytes(pair);
            if has_values {
                self.value_bytes_max = self.value_bytes_max.max(entry.read_bytes());
            }
        }
        self.len += rows_len;
        rows_len
    }

    /// Starts a `RangeResponse` within the fields of `path`, of which each contains only the next one.
    fn start_range(&mut self, path: &[u32], header: ResponseHeader, range: &RangeResult, rows_len: usize) {
        let first_fields = RangeResponse {
            header: Some(header),
            ..RangeResponse::default()
        };
        let range_len = first_fields.encoded_len() + rows_len + last_fields(range).encoded_len();
        let mut encoded = Vec::new();
        for (depth, number) in path.iter().enumerate() {
            let len = (depth + 1..path.len()).fold(range_len, |len, _| field_len(len));
            start_field(*number, len, &mut encoded);
        }
        first_fields.encode_raw(&mut encoded);
        self.add_encoded(encoded);
    }

    fn add_fields(&mut self, message: &impl Message) {
        self.add_encoded(message.encode_to_vec());
    }

    fn add_encoded(&mut self, encoded: Vec<u8>) {
        self.len += encoded.len();
        self.parts.push_back(Part::Encoded(encoded));
    }

    /// Whether the first piece is the whole response. It then starts with gRPC's prefix.
    pub(super) fn is_whole(&self) -> bool {
        self.pair_bytes.max(self.len as u64) <= WHOLE_BYTES_MAX
    }

    /// Whether all pieces were read.
    pub(super) fn is_done(&self) -> bool {
        self.parts.is_empty()
    }

    /// Reads and encodes the next piece. Only a value above [`CHUNK_BYTES`] is not copied, and has a buffer
    /// of its own.
    pub(super) fn read_piece(&mut self, tier: ReadTier<'_>) -> Result<Vec<Bytes>, StoreError> {
        let mut piece = self.piece.take().unwrap_or_else(|| self.start_piece());
        match self.fill(&mut piece, tier) {
            Ok(()) => Ok(piece.encoder.finish()),
            Err(error) => {
                self.piece = Some(piece);
                Err(error)
            }
        }
    }

    fn start_piece(&self) -> Piece {
        if !self.is_whole() {
            let encoder = ChunkEncoder::new(CHUNK_BYTES, CHUNK_BYTES);
            return Piece::new(encoder, self.format, CHUNK_BYTES as u64);
        }
        let mut prefix = Vec::new();
        start_message(self.len, &mut prefix);
        let mut encoder = ChunkEncoder::new(prefix.len() + self.len, CHUNK_BYTES);
        encoder.raw(&prefix);
        Piece::new(encoder, self.format, u64::MAX)
    }

    fn fill(&mut self, piece: &mut Piece, tier: ReadTier<'_>) -> Result<(), StoreError> {
        while let Some(part) = self.parts.front_mut() {
            let is_complete = match part {
                Part::Encoded(encoded) => {
                    piece.encoder.raw(encoded);
                    true
                }
                Part::Range(rows) => {
                    while piece.add_row(&mut rows.cursor, tier)? {}
                    rows.cursor.rest(tier)? == Rest::Nothing
                }
                Part::Get => piece.add_row(&mut self.gets.cursor, tier)?,
            };
            if !is_complete {
                break;
            }
            self.parts.pop_front();
        }
        Ok(())
    }
}

/// Returns the fields of a `RangeResponse` that follow its keys. The JSON gateway keeps this order.
fn last_fields(range: &RangeResult) -> RangeResponse {
    RangeResponse {
        more: range.more,
        count: range.count.cast_signed(),
        ..RangeResponse::default()
    }
}
