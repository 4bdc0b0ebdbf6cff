//! Reads the pieces of one version of a file. They never change, so their revisions do not matter.

use std::ops::{Bound, Range, RangeBounds};

use bytes::Bytes;
use futures::future::ready;
use futures::stream::{self, BoxStream};
use futures::{FutureExt, StreamExt};
use nezha_api::errors::Reason;
use nezha_api::v1::Consistency;

use super::layout::{PIECE_BYTES, Pieces};
use super::{FileError, FileInfo, PIECES_IN_FLIGHT};
use crate::Client;

impl Client {
    /// Returns a range of a file's bytes as a stream of chunks; pass `..` for all. A range may exceed the file.
    ///
    /// The stream has the version that `file` describes. If that is replaced or deleted, the stream continues
    /// in the history. It ends after its first error: [`FileError::Damaged`], [`FileError::Gone`] or
    /// [`FileError::Client`].
    pub fn read_file(
        &self,
        file: &FileInfo,
        range: impl RangeBounds<u64>,
    ) -> BoxStream<'static, Result<Bytes, FileError>> {
        let range = within(range, file.size);
        let client = self.clone();
        let file = file.clone();
        let chunks = stream::iter(numbers(&range, file.size)).map(move |number| {
            // A task goes on while the caller is busy, so its request cannot time out unattended.
            let (task, chunk) =
                read_chunk(client.clone(), file.clone(), number, range.clone()).remote_handle();
            tokio::spawn(task);
            chunk
        });
        let until_error = |has_failed: &mut bool, chunk: Result<Bytes, FileError>| {
            ready((!std::mem::replace(has_failed, chunk.is_err())).then_some(chunk))
        };
        chunks
            .buffered(PIECES_IN_FLIGHT)
            .scan(false, until_error)
            .fuse()
            .boxed()
    }
}

/// Returns the part of `range` that lies in a file of `size` bytes.
fn within(range: impl RangeBounds<u64>, size: u64) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(start) => *start,
        Bound::Excluded(start) => start.saturating_add(1),
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(end) => end.saturating_add(1).min(size),
        Bound::Excluded(end) => size.min(*end),
        Bound::Unbounded => size,
    };
    start.min(end)..end
}

/// Returns the pieces to read. A range up to the end includes an empty last piece, which confirms the size.
fn numbers(range: &Range<u64>, size: u64) -> Range<u64> {
    let end = if range.end == size {
        size / PIECE_BYTES + 1
    } else {
        range.end.div_ceil(PIECE_BYTES)
    };
    range.start / PIECE_BYTES..end
}

/// Returns the bytes of one piece that lie in `range`.
async fn read_chunk(
    client: Client,
    file: FileInfo,
    number: u64,
    range: Range<u64>,
) -> Result<Bytes, FileError> {
    let pieces = Pieces::new(&file.name, file.upload);
    let offset = number * PIECE_BYTES;
    let length = PIECE_BYTES.min(file.size - offset);
    let key = if length == PIECE_BYTES {
        pieces.key(number)
    } else {
        pieces.last_key()
    };
    let damaged = |fault| FileError::Damaged {
        name: file.name.clone(),
        piece: number,
        fault,
    };
    let value = fetch(&client, &file, key)
        .await?
        .ok_or_else(|| damaged("missing"))?;
    let content = pieces
        .decode(number, &value)
        .filter(|content| content.len() as u64 == length);
    let start = range.start.saturating_sub(offset);
    let end = length.min(range.end - offset);
    Ok(content
        .ok_or_else(|| damaged("altered"))?
        .slice(start as usize..end as usize))
}

/// Reads a piece. The present comes first, because a read may take longer than the history lasts.
async fn fetch(client: &Client, file: &FileInfo, key: Bytes) -> Result<Option<Bytes>, FileError> {
    if let Some(value) = client.get(key.clone()).await? {
        return Ok(Some(value));
    }
    match client.get_at(key, file.seen_at, Consistency::Linearizable).await {
        Err(error) if error.reason() == Some(Reason::RevisionCompacted) => Err(FileError::Gone {
            name: file.name.clone(),
        }),
        past => Ok(past?.found.map(|found| found.value)),
    }
}
