//! Decides what happens to the data of a removed member when its node joins again.
//!
//! The data may have the only copy of a write, because the others may have lost it without anybody noticing.
//! So the node keeps it. Only if the disk cannot hold a second copy does it ask the leader to prove that the
//! cluster has all of its writes, which takes a scrub of all voters.

use nezha_api::peer::{self, JoinRequest, JoinResponse};
use nezha_config::Config;
use nezha_store::data_dir::{DataDir, DataDirError, io_error};
use nezha_store::index::{Index, RocksIndex, RocksOptions};
use nezha_store::{Disk, SpaceUser};
use nezha_vlog::recover::IntactLog;

/// The data of a removed member.
pub(super) struct OldData<'a> {
    data: &'a DataDir,
    disk_reserve_bytes: Option<u64>,
    bytes: u64,
    last_entry: Option<peer::LogId>,
}

impl<'a> OldData<'a> {
    /// Measures the data, and finds its newest entry. Blocking.
    pub(super) fn read(config: &Config, data: &'a DataDir) -> Result<Self, DataDirError> {
        Ok(Self {
            data,
            disk_reserve_bytes: config.disk_reserve_bytes,
            bytes: data.data_bytes()?,
            last_entry: last_entry(data),
        })
    }

    /// Tells the leader whether the disk currently lacks space for as much data again.
    pub(super) fn describe(&self, request: &mut JoinRequest) -> Result<(), DataDirError> {
        let path = self.data.path();
        let space = self.data.fs().space(path).map_err(io_error("measure", path))?;
        let disk = Disk::new(space, self.disk_reserve_bytes);
        request.lacks_space = disk.free_bytes < self.bytes + disk.floor_bytes(SpaceUser::Put);
        request.last_entry = self.last_entry;
        Ok(())
    }

    /// Moves the data out of the reach of [`DataDir::reset`], unless the leader has allowed its deletion.
    pub(super) fn keep_if_needed(self, joined: &JoinResponse) -> Result<(), DataDirError> {
        if joined.may_delete_data {
            tracing::warn!("deleting the data of the removed member: the cluster has all of its writes");
        } else {
            let folder = self.data.keep_data()?;
            tracing::warn!(folder = %folder.display(), "keeping the data of the removed member");
        }
        Ok(())
    }
}

/// Returns the newest entry of the log or the index, which is ahead after a snapshot. `None` if corruption
/// may hide a newer one.
fn last_entry(data: &DataDir) -> Option<peer::LogId> {
    let log = IntactLog::find(data.fs().as_ref(), &data.log_dir()).ok()??;
    if log.is_corrupt {
        return None;
    }
    let index_dir = data.index_dir(data.read_current().ok()??);
    let index = RocksIndex::open_read_only(&index_dir, &RocksOptions::default()).ok()?;
    let last = log.last.max(index.state().applied)?;
    Some(peer::LogId {
        term: last.term,
        node: last.node,
        index: last.index,
    })
}
