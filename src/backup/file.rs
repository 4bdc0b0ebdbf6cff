//! Backup file names and headers, and how chains are laid out in a target.
//!
//! ```text
//! TIME-CLUSTER.nzb                                       a single backup; it may have any name
//! TIME-CLUSTER/snapshot-0-INDEX-REVISION-TIME_MS.nzb     a snapshot of a chain
//! TIME-CLUSTER/log-AFTER-INDEX-REVISION-TIME_MS.nzb      its log entries from AFTER + 1 to INDEX
//! OWNER                                                  see `owner.rs`
//! ```
#![cfg_attr(not(test), deny(clippy::arithmetic_side_effects, clippy::indexing_slicing))]

use bytes::Bytes;
use nezha_api::v1::LogPosition;
use nezha_support::time::format_time;
use object_store::ObjectMeta;
use object_store::path::Path;

use crate::error::BackupError;
use crate::target::Target;

/// File name extension of backup files. Listings ignore all other files.
pub const EXTENSION: &str = ".nzb";

/// Returns the name of a chain or a single backup that starts at `position`.
pub fn chain_name(position: &LogPosition) -> String {
    let time = format_time(position.time_ms).replace(['-', ':'], "");
    format!("{time}-{:016x}", position.cluster_id)
}

/// Returns the cluster id in the name of a chain; `None` for other names.
pub(crate) fn cluster_of(chain: &str) -> Option<u64> {
    let (time, id) = chain.split_once("Z-")?;
    let shape = time.replace(|c: char| c.is_ascii_digit(), "0");
    parse_cluster_id(id).filter(|_| shape == "00000000T000000.000")
}

/// Parses a cluster id of 16 hexadecimal digits.
pub(crate) fn parse_cluster_id(text: &str) -> Option<u64> {
    u64::from_str_radix(text, 16).ok().filter(|_| text.len() == 16)
}

/// A single backup with an invalid header, whose state is therefore unknown.
#[derive(Debug)]
pub(crate) struct BadFile {
    pub(crate) meta: ObjectMeta,
    pub(crate) file: String,
    pub(crate) offset: u64,
    pub(crate) reason: String,
}

impl BadFile {
    /// Whether its name, or else the time of its last change, allows a state after `position`.
    pub(crate) fn may_follow(&self, position: &LogPosition) -> bool {
        match self
            .meta
            .location
            .filename()
            .and_then(|name| name.strip_suffix(EXTENSION))
        {
            Some(name) if cluster_of(name).is_some() => *name >= *chain_name(position),
            _ => self.meta.last_modified.timestamp_millis() >= position.time_ms as i64,
        }
    }

    pub(crate) fn error(&self, advice: &str) -> BackupError {
        BackupError::Corruption {
            file: self.file.clone(),
            offset: self.offset,
            reason: format!("{}{advice}", self.reason),
        }
    }
}

/// The first frame of a file.
#[derive(Clone, PartialEq, prost::Message)]
pub struct Header {
    /// See [`chain_name`].
    #[prost(string, tag = "1")]
    pub chain: String,
    /// Log index before the first entry of a log file; `None` in a snapshot.
    #[prost(uint64, optional, tag = "2")]
    pub after: Option<u64>,
    /// The state at the end of the file.
    #[prost(message, required, tag = "3")]
    pub end: LogPosition,
    /// Approximate size of the log since the last snapshot, before compression.
    #[prost(uint64, tag = "4")]
    pub log_bytes: u64,
    /// In a log file: the newest state hash of the chain. Its log index may lie in an earlier file.
    #[prost(message, optional, tag = "5")]
    pub last_hash: Option<IndexHash>,
    /// In a chain: for how long continuous backups had run on this target, in milliseconds of their
    /// monotonic clocks. The retention uses it instead of a wall clock. `None` in files of 0.2.0.
    #[prost(uint64, optional, tag = "6")]
    pub running_ms: Option<u64>,
    /// In a log file: the last log index of each file of the chain in which the clock has jumped.
    #[prost(uint64, repeated, tag = "7")]
    pub jumps: Vec<u64>,
    /// In a log file: files of the chain before this log index may be missing or corrupt.
    #[prost(uint64, tag = "8")]
    pub intact_index: u64,
}

/// The state hash of a member without the checksums of values, which is the start of that of a snapshot.
#[derive(Clone, PartialEq, prost::Message)]
pub struct IndexHash {
    /// Log index of the hashed state.
    #[prost(uint64, tag = "1")]
    pub applied_index: u64,
    /// The SHA-256 that the call `Hash` returns with `keys_only`.
    #[prost(bytes = "bytes", tag = "2")]
    pub hash: Bytes,
}

impl Header {
    /// Returns the path of the file in a target.
    pub fn path_in_chain(&self) -> String {
        let Header {
            chain, after, end, ..
        } = self;
        let (kind, after) = after.map_or(("snapshot", 0), |after| ("log", after));
        let index = end.index;
        let revision = end.revision;
        let time_ms = end.time_ms;
        format!("{chain}/{kind}-{after:012}-{index:012}-{revision}-{time_ms}{EXTENSION}")
    }

    /// Returns the fields that a path of [`Header::path_in_chain`] states.
    pub(crate) fn from_path(chain: &str, name: &str) -> Option<Header> {
        let (kind, numbers) = name.strip_suffix(EXTENSION)?.split_once('-')?;
        let mut numbers = numbers.split('-').map_while(|number| number.parse().ok());
        let header = Header {
            chain: chain.to_owned(),
            after: Some(numbers.next()?).filter(|_| kind == "log"),
            end: LogPosition {
                cluster_id: cluster_of(chain)?,
                index: numbers.next()?,
                revision: numbers.next()?,
                time_ms: numbers.next()?,
                ..LogPosition::default()
            },
            ..Header::default()
        };
        (header.path_in_chain() == format!("{chain}/{name}")).then_some(header)
    }
}

/// A file in a target.
#[derive(Clone, Debug)]
pub struct BackupFile {
    pub(crate) path: Path,
    /// Length of the file in the target, in bytes.
    pub bytes: u64,
    /// Its header. A listing has only the fields that the path states.
    pub header: Header,
}

impl BackupFile {
    pub(crate) fn new(meta: ObjectMeta, header: Header) -> BackupFile {
        let path = meta.location;
        let bytes = meta.size;
        BackupFile { path, bytes, header }
    }

    /// Whether the file is a snapshot, and not a log file.
    pub fn is_snapshot(&self) -> bool {
        self.header.after.is_none()
    }

    /// Returns the state at the end of the file.
    pub fn end(&self) -> &LogPosition {
        &self.header.end
    }
}

/// The contents of the top folder of a target.
pub(crate) struct RootListing {
    /// Names of the folders that are chains.
    pub(crate) chains: Vec<String>,
    /// The files outside of all folders, such as single backups and OWNER.
    pub(crate) files: Vec<ObjectMeta>,
}

impl Target {
    /// Lists the top folder. Omits folders that are not chains, such as lost+found.
    pub(crate) async fn list_root(&self) -> Result<RootListing, BackupError> {
        let listing = self.list("").await?;
        let names = listing.common_prefixes.iter().filter_map(Path::filename);
        let chains = names.filter(|name| cluster_of(name).is_some());
        Ok(RootListing {
            chains: chains.map(str::to_owned).collect(),
            files: listing.objects,
        })
    }

    /// Whether a file in the top folder counts as a single backup, which may be corrupt. One that was not
    /// named by `kvctl backup save` must also look like a backup.
    pub(crate) async fn is_single_backup(&self, meta: &ObjectMeta) -> Result<bool, BackupError> {
        let name = meta.location.filename().unwrap_or_default();
        match name.strip_suffix(EXTENSION).map(cluster_of) {
            None => Ok(false),
            Some(Some(_)) => self.check_not_linked(name).map(|()| true),
            Some(None) => Ok(!self.is_linked(name) && self.starts_like_backup(meta).await?),
        }
    }

    /// Returns the files of a chain, in no order.
    pub(crate) async fn list_chain(&self, chain: &str) -> Result<Vec<BackupFile>, BackupError> {
        self.check_not_linked(chain)?;
        let mut files = Vec::new();
        for meta in self.list(chain).await?.objects {
            let header = meta
                .location
                .filename()
                .and_then(|name| Header::from_path(chain, name));
            if let Some(header) = header {
                self.check_not_linked(&header.path_in_chain())?;
                files.push(BackupFile::new(meta, header));
            }
        }
        Ok(files)
    }
}
