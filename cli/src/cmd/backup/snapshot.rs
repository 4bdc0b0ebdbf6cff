//! Copies a snapshot from a member to a backup target, and implements `kvctl backup save`.

use nezha_api::v1::{LogPosition, ReadSnapshotRequest, ReadSnapshotResponse, RecordBackupRequest};
use nezha_backup::{BackupError, EXTENSION, Header, IfExists, Target, chain_name};
use nezha_client::{ClientError, FailureKind};
use nezha_support::time::format_time;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::progress::{ByteProgress, print_event};
use super::source::{BackupSource, MemberConnection, retry};
use crate::context::{Context, TIMEOUT};
use crate::error::{CliError, Exit};
use crate::output::{cluster_id, format_bytes, show};

/// Number of snapshots that `save` starts before it fails.
const ATTEMPTS_MAX: usize = 3;

/// A snapshot that a member has pinned.
pub struct Download {
    pub member: MemberConnection,
    pub position: LogPosition,
    id: u64,
    started: Instant,
    estimated_bytes: u64,
    /// Runs [`MemberConnection::keep_alive`] until it is dropped.
    _keep_alive: JoinSet<()>,
}

impl Download {
    /// Starts a snapshot; if possible on a follower, whose pinned files cannot stall writes.
    pub async fn start(source: &mut BackupSource) -> Result<Download, ClientError> {
        let member = source.select(None, |member| !member.is_leader).await?.member;
        // If this transfer fails, the next one uses another member.
        source.skip_member();
        let request = ReadSnapshotRequest::default();
        let (_, first) = member.reader.read_snapshot(&member.endpoint, &request).await?;
        let mut keep_alive = JoinSet::new();
        keep_alive.spawn(member.clone().keep_alive(first.transfer_id));
        Ok(Download {
            member,
            position: first.position.unwrap_or_default(),
            started: Instant::now(),
            id: first.transfer_id,
            estimated_bytes: first.estimated_bytes,
            _keep_alive: keep_alive,
        })
    }

    /// Returns the header of the file of this snapshot.
    pub fn header(&self, chain: String) -> Header {
        Header {
            chain,
            end: self.position,
            ..Header::default()
        }
    }

    async fn read(&self, offset: u64) -> Result<ReadSnapshotResponse, ClientError> {
        let MemberConnection { reader, endpoint, .. } = &self.member;
        let transfer_id = self.id;
        let request = ReadSnapshotRequest { transfer_id, offset };
        Ok(retry(self.started.elapsed().max(TIMEOUT), async || {
            reader.read_snapshot(endpoint, &request).await
        })
        .await?
        .1)
    }

    /// Writes the snapshot to `path` in `target`, and returns the length of the file.
    pub async fn copy(
        &self,
        context: &Context,
        target: &Target,
        path: &str,
        header: &Header,
        if_exists: IfExists,
    ) -> Result<u64, CliError> {
        let mut file = target
            .create(path, header, self.estimated_bytes, if_exists)
            .await?;
        let mut progress = ByteProgress::new(context, "saving a snapshot", self.estimated_bytes);
        let mut response = self.read(0).await?;
        let mut offset = 0;
        while response.state_hash.is_empty() {
            offset += response.chunk.len() as u64;
            let (next, written) = tokio::join!(self.read(offset), file.write(response.chunk));
            written?;
            response = next?;
            progress.set(offset);
        }
        Ok(file.finish(response.state_hash).await?)
    }
}

/// Writes one backup, and never replaces a file.
pub async fn save(context: &Context, target: &Target) -> Result<(), CliError> {
    let is_folder = target.is_folder().await?;
    let mut source = BackupSource::new(context)?;
    let mut retries = 1..ATTEMPTS_MAX;
    let (transfer, file, bytes) = loop {
        let transfer = retry(TIMEOUT, async || {
            let started = Download::start(&mut source).await;
            if let Err(ClientError::Unavailable { failures }) = &started
                && failures.iter().all(|each| each.kind == FailureKind::Unreachable)
            {
                (context.options.on_unreachable)(failures);
            }
            started
        })
        .await?;
        let header = transfer.header(chain_name(&transfer.position));
        let path = if is_folder {
            match target.check_owner(transfer.position.cluster_id).await {
                // The policy of a bucket may allow only uploads.
                Err(error) if error.is_denied() => {}
                checked => checked?,
            }
            format!("{}{EXTENSION}", header.chain)
        } else {
            String::new()
        };
        match transfer
            .copy(context, target, &path, &header, IfExists::Fail)
            .await
        {
            // In a folder, the next attempt has another name.
            Err(error @ CliError::Backup(BackupError::Exists(_))) if !is_folder => return Err(error),
            Err(CliError::Backup(error)) if error.is_unavailable() => return Err(error.into()),
            Err(error) if error.exit() != Exit::Denied && retries.next().is_some() => {
                print_event(format!(
                    "snapshot failed, starting again  error={}",
                    error.cause()
                ));
            }
            copied => break (transfer, target.name_at(&path), copied?),
        }
    };
    let LogPosition {
        revision, time_ms, ..
    } = transfer.position;
    let progress = RecordBackupRequest {
        restorable_ms: time_ms,
        ..RecordBackupRequest::default()
    };
    if let Err(error) = transfer.member.record(progress).await {
        print_event(format!(
            "the backup is complete, but recording it for the metrics failed  error={error}"
        ));
    }
    let json = serde_json::json!({
        "file": file,
        "bytes": bytes,
        "cluster_id": cluster_id(transfer.position.cluster_id),
        "revision": revision,
        "time": format_time(time_ms),
    });
    show(
        context,
        &json,
        &format!("saved revision {revision} to {file} ({})", format_bytes(bytes)),
    )
}
