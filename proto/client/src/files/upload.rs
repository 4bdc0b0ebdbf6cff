//! Writes the full pieces of a file. They expire unless the upload keeps renewing them, or commits.

use std::time::Duration;

use bytes::Bytes;
use rand::TryRng;
use rand::rngs::SysRng;
use tokio::io::{AsyncBufReadExt, AsyncRead, BufReader};
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::layout::{self, PIECE_BYTES, Pieces, file_bytes_max};
use super::{FileError, FileInfo, PIECES_IN_FLIGHT};
use crate::api::expiry::unsent_write;
use crate::{Client, ClientError, Condition, Expiry, WriteBatch};

/// The TTL of pieces in an upload's first minute. From then on it is the upload's age, because each renewal
/// visits all pieces.
const PIECE_TTL_MIN: Duration = Duration::from_secs(60);

/// How a file is written.
#[derive(Clone, Copy, Debug, Default)]
pub struct FileOptions {
    /// Refers to the old file and its [`FileInfo::revision`]. Default: none.
    pub condition: Condition,
    /// When the file expires. A TTL starts when the upload ends. Default: never.
    pub expiry: Expiry,
}

/// A file that is being written. Readers see it after [`Upload::commit`].
///
/// If it is dropped or its process dies, its pieces expire within a minute, or within the time for which it had
/// run if that is longer.
#[must_use = "the file is written only by `commit`"]
pub struct Upload {
    pub(super) client: Client,
    pub(super) name: Bytes,
    pub(super) options: FileOptions,
    pub(super) id: u128,
    pub(super) pieces: Pieces,
    pub(super) full_pieces: u64,
    /// The content after the full pieces.
    pub(super) rest: Vec<u8>,
    /// Set during a write, and left set if it fails or is canceled: some of its content is then missing.
    pub(super) is_torn: bool,
    started: Instant,
    sending: JoinSet<Result<(), ClientError>>,
    renewing: JoinSet<()>,
}

impl Client {
    /// Writes a file from a stream of any length, and replaces the old one atomically.
    ///
    /// # Errors
    ///
    /// [`FileError::Content`], and those of [`Client::upload`], [`Upload::write`] and [`Upload::commit`].
    pub async fn write_file(
        &self,
        name: impl AsRef<[u8]>,
        content: impl AsyncRead + Unpin,
        options: FileOptions,
    ) -> Result<FileInfo, FileError> {
        let mut upload = self.upload(name, options).await?;
        let mut content = BufReader::with_capacity(PIECE_BYTES as usize, content);
        loop {
            let chunk = content.fill_buf().await.map_err(FileError::Content)?;
            if chunk.is_empty() {
                return upload.commit().await;
            }
            let length = chunk.len();
            upload.write(chunk).await?;
            content.consume(length);
        }
    }

    /// Starts to write a file.
    ///
    /// # Errors
    ///
    /// [`FileError::InvalidName`] or [`FileError::Client`]. [`FileError::ConditionNotMet`] if the condition
    /// fails already; the commit checks it again.
    pub async fn upload(&self, name: impl AsRef<[u8]>, options: FileOptions) -> Result<Upload, FileError> {
        let name = Bytes::copy_from_slice(layout::checked(name.as_ref())?);
        self.require_deadlines().await?;
        // A forked process would repeat the numbers of its parent's generator.
        let mut id = [0; 16];
        SysRng
            .try_fill_bytes(&mut id)
            .expect("the operating system has random numbers");
        let id = u128::from_le_bytes(id);
        let upload = Upload {
            client: self.clone(),
            pieces: Pieces::new(&name, id),
            name,
            options,
            id,
            full_pieces: 0,
            rest: Vec::new(),
            is_torn: false,
            started: Instant::now(),
            sending: JoinSet::new(),
            renewing: JoinSet::new(),
        };
        if options.condition != Condition::None {
            upload.check_condition(self.stat_file(&upload.name).await?.as_ref())?;
        }
        Ok(upload)
    }
}

impl Upload {
    /// Appends to the file. Its pieces travel in the background, and the call waits only if too many do.
    ///
    /// # Errors
    ///
    /// [`FileError::TooLarge`] or [`FileError::Client`]. After an error, or if the call is canceled, the upload
    /// is over, and its calls fail with [`FileError::UploadLost`].
    pub async fn write(&mut self, content: &[u8]) -> Result<(), FileError> {
        if std::mem::replace(&mut self.is_torn, true) {
            return Err(FileError::UploadLost);
        }
        if let Err(error) = self.append(content).await {
            self.discard_after(&error).await;
            return Err(error);
        }
        self.is_torn = false;
        Ok(())
    }

    /// Returns the number of bytes written so far.
    pub fn size(&self) -> u64 {
        self.full_pieces * PIECE_BYTES + self.rest.len() as u64
    }

    async fn append(&mut self, mut content: &[u8]) -> Result<(), FileError> {
        let limit = file_bytes_max(&self.name);
        if self.size() + content.len() as u64 > limit {
            let name = self.name.clone();
            return Err(FileError::TooLarge { name, limit });
        }
        while let Some((end, more)) = content.split_at_checked(PIECE_BYTES as usize - self.rest.len()) {
            self.rest.extend_from_slice(end);
            self.wait_for_pieces(PIECES_IN_FLIGHT - 1).await?;
            self.send_piece();
            content = more;
        }
        self.rest.extend_from_slice(content);
        Ok(())
    }

    fn send_piece(&mut self) {
        let number = self.full_pieces;
        self.full_pieces += 1;
        let content = std::mem::replace(&mut self.rest, layout::piece_buffer());
        let value = self.pieces.encode(number, content);
        let key = self.pieces.key(number);
        let ttl = piece_ttl(self.started);
        let client = self.client.clone();
        self.sending
            .spawn(async move { client.put_with_ttl(key, value, ttl).await.map(drop) });
        if number == 0 {
            self.renewing
                .spawn(renew(self.client.clone(), self.pieces.clone(), self.started));
        }
    }

    /// Waits until at most `in_flight` pieces are not stored yet.
    pub(super) async fn wait_for_pieces(&mut self, in_flight: usize) -> Result<(), FileError> {
        while self.sending.len() > in_flight
            && let Some(sent) = self.sending.join_next().await
        {
            // Whatever has become of a piece, the file is unchanged.
            sent.map_err(|_| FileError::UploadLost)?.map_err(unsent_write)?;
        }
        Ok(())
    }

    pub(super) fn check_condition(&self, old: Option<&FileInfo>) -> Result<(), FileError> {
        let revision = old.map_or(0, |old| old.revision);
        let holds = match self.options.condition {
            Condition::None => true,
            Condition::Absent => old.is_none(),
            Condition::ModRevision(expected) => revision == expected,
        };
        let name = self.name.clone();
        holds
            .then_some(())
            .ok_or(FileError::ConditionNotMet { name, revision })
    }

    /// Frees the pieces at once, which matters if they have filled a disk. If that is impossible, they expire.
    pub(super) async fn discard_after(&mut self, error: &FileError) {
        self.renewing.abort_all();
        self.sending.abort_all();
        // After an unknown outcome, the pieces may be those of the current file.
        let is_possible = !matches!(
            error,
            FileError::Client(
                ClientError::OutcomeUnknown { .. }
                    | ClientError::Malformed { .. }
                    | ClientError::Unavailable { .. }
            )
        );
        if is_possible && self.full_pieces > 0 {
            let _ = self.client.delete_selected(self.pieces.all()).await;
        }
    }
}

fn piece_ttl(started: Instant) -> Duration {
    started.elapsed().max(PIECE_TTL_MIN)
}

/// Extends the TTL of all pieces whenever a third of it has passed.
async fn renew(client: Client, pieces: Pieces, started: Instant) {
    loop {
        tokio::time::sleep(piece_ttl(started) / 3).await;
        // The commit writes the last piece. A renewal that arrives after it would make the file expire.
        let renewal = || {
            WriteBatch::new()
                .check(pieces.last_key(), Condition::Absent)
                .set_range_expiry(pieces.all_but_last(), Expiry::After(piece_ttl(started)))
        };
        while client.batch_write(renewal()).await.is_err() {
            tokio::time::sleep(client.options.backoff_max).await;
        }
    }
}
