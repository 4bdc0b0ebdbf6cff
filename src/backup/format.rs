//! The backup file format, with its reader and writer. Integers are little-endian.
//!
//! ```text
//! file      "NZHABAK\0", version u32, a header frame, data frames, an end frame
//! frame     kind u8, length of the payload u32, checksum u32, payload, checksum u32
//! payload   one zstd frame
//! header    kind 1: a `Header` as protobuf
//! data      kind 2: the next bytes of a snapshot (`src/store/snapshot/format.rs`), or log entries as
//!           `nezha.peer.v1.Entries`
//! end       kind 3: the state hash of a snapshot; empty in a log file
//! ```
//!
//! Each checksum is a running CRC-32 of everything before it in the file's frames, except for the other
//! checksums. It therefore also catches frames that are missing, reordered or from another file.
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crc32fast::Hasher;
use futures::stream::{self, BoxStream};
use futures::{StreamExt, TryStreamExt};
use nezha_api::MESSAGE_BYTES_MAX;
use object_store::ObjectMeta;
use prost::Message;
use tokio::sync::mpsc;

use crate::error::BackupError;
use crate::file::{BackupFile, Header};
use crate::target::Target;
use crate::upload::{IfExists, Upload};

const MAGIC: &[u8; 8] = b"NZHABAK\0";
/// The bytes at offset 16 of a bbolt database, used to recognize etcd snapshots.
const ETCD_MAGIC: [u8; 4] = 0xED0C_DAED_u32.to_le_bytes();
/// Upper bound of the bytes up to the end of the header frame.
const HEADER_BYTES_MAX: u64 = 16 << 10;
const VERSION: u32 = 1;
const HEADER: u8 = 1;
const DATA: u8 = 2;
const END: u8 = 3;
/// Maximum length of a payload, before and after compression.
const PAYLOAD_BYTES_MAX: usize = 2 * MESSAGE_BYTES_MAX;
/// The fastest regular level, because a backup may share its machine with a member.
const ZSTD_LEVEL: i32 = 1;
/// Number of files to open ahead. A day's backup has 20,000 log files, and each costs a round trip.
const FILES_AHEAD: usize = 8;

fn add_to_checksum(checksum: &mut Hasher, bytes: &[u8]) -> u32 {
    checksum.update(bytes);
    checksum.clone().finalize()
}

/// Writes one file, which appears in the target only after [`FileWriter::finish`].
pub struct FileWriter {
    upload: Upload,
    checksum: Hasher,
    bytes: u64,
}

impl FileWriter {
    async fn put(&mut self, bytes: Vec<u8>) -> Result<(), BackupError> {
        self.bytes = self.bytes.saturating_add(bytes.len() as u64);
        self.upload.put(bytes.into()).await
    }

    async fn write_frame(&mut self, kind: u8, content: Bytes) -> Result<(), BackupError> {
        let compressed = tokio::task::spawn_blocking(move || zstd::bulk::compress(&content, ZSTD_LEVEL));
        let mut payload = compressed.await.map_err(std::io::Error::other)??;
        let mut start = vec![kind];
        start.put_u32_le(payload.len() as u32);
        start.put_u32_le(add_to_checksum(&mut self.checksum, &start));
        payload.put_u32_le(add_to_checksum(&mut self.checksum, &payload));
        // The upload limits the length of its buffers, and not their capacity.
        payload.shrink_to_fit();
        self.put(start).await?;
        self.put(payload).await
    }

    /// Appends a data frame. Waits while the target is slow.
    pub async fn write(&mut self, data: Bytes) -> Result<(), BackupError> {
        self.write_frame(DATA, data).await
    }

    /// Completes the file, and returns its length when it is durable.
    pub async fn finish(mut self, state_hash: Bytes) -> Result<u64, BackupError> {
        self.write_frame(END, state_hash).await?;
        self.upload.finish().await?;
        Ok(self.bytes)
    }
}

/// A verified part of a file.
#[derive(Debug, PartialEq)]
pub enum Item {
    /// The next bytes of a snapshot, or log entries.
    Data {
        /// Offset of the frame in the file.
        offset: u64,
        /// Payload of the frame, after decompression.
        data: Bytes,
    },
    /// The end of the file.
    End {
        /// The complete header of the file.
        header: Header,
        /// The state hash of a snapshot.
        state_hash: Bytes,
    },
}

struct FileReader {
    name: String,
    pieces: BoxStream<'static, Result<Bytes, BackupError>>,
    /// The unread rest of the last piece.
    piece: Bytes,
    checksum: Hasher,
    file_bytes: u64,
    read_bytes: u64,
    frame_offset: u64,
}

impl FileReader {
    async fn open(target: &Target, file: &BackupFile) -> Result<(FileReader, Header), BackupError> {
        let mut reader = FileReader {
            name: target.name_of(file),
            pieces: target.download(file),
            piece: Bytes::new(),
            checksum: Hasher::new(),
            file_bytes: file.bytes,
            read_bytes: 0,
            frame_offset: 0,
        };
        if reader.take(MAGIC.len()).await? != MAGIC[..] {
            if reader.piece.get(8..12) == Some(&ETCD_MAGIC) {
                return Err(BackupError::EtcdSnapshot(reader.name));
            }
            return Err(reader.corrupt("not a backup of Nezha"));
        }
        let version = reader.take(4).await?.get_u32_le();
        if version != VERSION {
            let reason = format!("unsupported format version {version}, supported: {VERSION}");
            return Err(reader.corrupt(reason));
        }
        let (kind, content) = reader.frame().await?;
        match Header::decode(content) {
            Ok(header) if kind == HEADER => Ok((reader, header)),
            _ => Err(reader.corrupt("invalid header")),
        }
    }

    fn corrupt(&self, reason: impl ToString) -> BackupError {
        BackupError::Corruption {
            file: self.name.clone(),
            offset: self.frame_offset,
            reason: reason.to_string(),
        }
    }

    async fn take(&mut self, len: usize) -> Result<Bytes, BackupError> {
        self.read_bytes = self.read_bytes.saturating_add(len as u64);
        if len <= self.piece.len() {
            return Ok(self.piece.split_to(len));
        }
        let mut bytes = BytesMut::with_capacity(len);
        while self.piece.len() < len.saturating_sub(bytes.len()) {
            bytes.extend_from_slice(&self.piece);
            let Some(piece) = self.pieces.try_next().await? else {
                return Err(self.corrupt(format!("truncated after {} bytes", self.file_bytes)));
            };
            self.piece = piece;
        }
        bytes.extend_from_slice(&self.piece.split_to(len.saturating_sub(bytes.len())));
        Ok(bytes.freeze())
    }

    /// Reads `len` bytes and the checksum after them.
    async fn take_verified(&mut self, len: usize) -> Result<Bytes, BackupError> {
        let bytes = self.take(len).await?;
        if self.take(4).await?.get_u32_le() != add_to_checksum(&mut self.checksum, &bytes) {
            return Err(self.corrupt("checksum mismatch"));
        }
        Ok(bytes)
    }

    /// Returns the kind and the content of the next frame.
    async fn frame(&mut self) -> Result<(u8, Bytes), BackupError> {
        self.frame_offset = self.read_bytes;
        let mut start = self.take_verified(5).await?;
        let kind = start.get_u8();
        let len = start.get_u32_le() as usize;
        if len > PAYLOAD_BYTES_MAX {
            return Err(self.corrupt(format!("frame too large: {len} bytes, limit {PAYLOAD_BYTES_MAX}")));
        }
        let payload = self.take_verified(len).await?;
        let stated = zstd::zstd_safe::get_frame_content_size(&payload).ok().flatten();
        let content = zstd::bulk::decompress(&payload, PAYLOAD_BYTES_MAX.min(stated.unwrap_or(0) as usize));
        Ok((kind, content.map_err(|error| self.corrupt(error))?.into()))
    }

    async fn next_item(&mut self, header: &Header) -> Result<Item, BackupError> {
        let offset = self.read_bytes;
        match self.frame().await? {
            (DATA, data) => Ok(Item::Data { offset, data }),
            (END, _) if self.read_bytes < self.file_bytes => Err(self.corrupt("bytes follow the last frame")),
            (END, state_hash) => {
                let header = header.clone();
                Ok(Item::End { header, state_hash })
            }
            (kind, _) => Err(self.corrupt(format!("unexpected frame of kind {kind}"))),
        }
    }
}

impl Target {
    /// Starts the file at `path` in this target; an empty path is the target itself.
    pub async fn create(
        &self,
        path: &str,
        header: &Header,
        estimated_bytes: u64,
        if_exists: IfExists,
    ) -> Result<FileWriter, BackupError> {
        self.check_not_linked(&header.chain)?;
        let mut writer = FileWriter {
            upload: self.upload(path, estimated_bytes, if_exists).await?,
            checksum: Hasher::new(),
            bytes: 0,
        };
        writer.put([&MAGIC[..], &VERSION.to_le_bytes()].concat()).await?;
        writer.write_frame(HEADER, header.encode_to_vec().into()).await?;
        Ok(writer)
    }

    /// Reads the complete header of a file.
    pub async fn read_header(&self, file: &BackupFile) -> Result<Header, BackupError> {
        let mut start = file.clone();
        start.bytes = file.bytes.min(HEADER_BYTES_MAX);
        Ok(FileReader::open(self, &start).await?.1)
    }

    /// Whether a file starts with [`MAGIC`], or with what the usual faults leave of it: it is cut short, has
    /// one other byte, or has only zeros. `false` if the file does not exist.
    pub(crate) async fn starts_like_backup(&self, meta: &ObjectMeta) -> Result<bool, BackupError> {
        let mut file = BackupFile::new(meta.clone(), Header::default());
        file.bytes = file.bytes.min(MAGIC.len() as u64);
        let start = match self.download(&file).try_next().await {
            Err(error) if error.is_deleted() => return Ok(false),
            start => start?.unwrap_or_default(),
        };
        let changed = start.iter().zip(MAGIC).filter(|(found, magic)| found != magic);
        let changed_max = usize::from(start.len() == MAGIC.len());
        Ok(changed.count() <= changed_max || start.iter().all(|byte| *byte == 0))
    }

    /// Reads the header of a file of a chain; `None` if the file is corrupt, foreign or deleted.
    pub(crate) async fn read_intact_header(&self, file: &BackupFile) -> Result<Option<Header>, BackupError> {
        match self.read_header(file).await {
            Err(error) if error.is_corruption() || error.is_deleted() => Ok(None),
            header => {
                Ok(Some(header?).filter(|header| header.path_in_chain() == file.header.path_in_chain()))
            }
        }
    }

    /// Reads and verifies `files` in a background task, in their order. The items of each file end with
    /// [`Item::End`] or with an error. Memory: three frames, and 8 MiB for each of eight files.
    pub fn read(&self, files: Vec<BackupFile>) -> mpsc::Receiver<Result<Item, BackupError>> {
        let target = self.clone();
        let files = stream::iter(files).map(move |file| target.clone().items(file));
        let mut items = files.buffered(FILES_AHEAD).flatten().boxed();
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(item) = items.next().await
                && sender.send(item).await.is_ok()
            {}
        });
        receiver
    }

    async fn items(self, file: BackupFile) -> BoxStream<'static, Result<Item, BackupError>> {
        let opened = FileReader::open(&self, &file).await.and_then(|(reader, header)| {
            let stated = header.path_in_chain();
            if stated != file.header.path_in_chain() {
                return Err(reader.corrupt(format!("foreign file: it was written as {stated}")));
            }
            Ok((reader, header))
        });
        let items = stream::try_unfold(Some(opened), |opened| async move {
            let Some((mut reader, header)) = opened.transpose()? else {
                return Ok(None);
            };
            let item = reader.next_item(&header).await?;
            let rest = matches!(item, Item::Data { .. }).then_some(Ok((reader, header)));
            Ok(Some((item, rest)))
        });
        items.boxed()
    }
}

#[cfg(test)]
mod tests;
