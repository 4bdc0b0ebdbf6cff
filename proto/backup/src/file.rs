//! Names and headers of backup files.
//!
//! ```text
//! TIME-CLUSTER.nzb                                       a single backup; it may have any name
//! TIME-CLUSTER/snapshot-0-INDEX-REVISION-TIME_MS.nzb     a snapshot of a chain
//! TIME-CLUSTER/log-AFTER-INDEX-REVISION-TIME_MS.nzb      its log entries from AFTER + 1 to INDEX
//! ```

use nezha_api::time::format_time;
use nezha_api::v1::LogPosition;
use object_store::ObjectMeta;
use object_store::path::Path;

/// End of the names of backup files. A listing ignores other files.
pub const EXTENSION: &str = ".nzb";

/// Returns the name of a chain or a single backup that starts at `position`. Names ascend with the time.
pub fn chain_name(position: &LogPosition) -> String {
    let time = format_time(position.time_ms).replace(['-', ':'], "");
    format!("{time}-{:016x}", position.cluster_id)
}

/// Returns the cluster id in the name of a chain; `None` for other names.
pub(crate) fn cluster_of(chain: &str) -> Option<u64> {
    u64::from_str_radix(chain.split_once("Z-")?.1, 16).ok()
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
}

impl Header {
    /// Returns the path of the file in a target.
    pub fn path_in_chain(&self) -> String {
        let Header { chain, after, end } = self;
        let (kind, after) = after.map_or(("snapshot", 0), |after| ("log", after));
        let (index, revision, time_ms) = (end.index, end.revision, end.time_ms);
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
        };
        (header.path_in_chain() == format!("{chain}/{name}")).then_some(header)
    }
}

/// A file in a target.
#[derive(Clone, Debug)]
pub struct BackupFile {
    pub(crate) path: Path,
    /// Its length.
    pub bytes: u64,
    /// Its header. A listing omits the term, the keys and the live bytes.
    pub header: Header,
}

impl BackupFile {
    pub(crate) fn new(meta: ObjectMeta, header: Header) -> BackupFile {
        let (path, bytes) = (meta.location, meta.size);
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
