//! `kvctl backup run`. One loop copies the log, and another one writes snapshots and deletes old files, so
//! that a long snapshot does not delay the log. The target has all state that a restart needs.

use std::cell::Cell;
use std::convert::Infallible;
use std::time::{Duration, SystemTime};

use clap::Args;
use nezha_api::v1::{LogPosition, ReadLogRequest};
use nezha_backup::{BackupError, Catalog, Header, Target, TargetLock, chain_name};
use tokio::signal::unix::{SignalKind, signal};
use tokio::time::{Instant, sleep};

use super::snapshot::Transfer;
use super::source::{Candidate, Member, Source};
use super::{RETRY_DELAY, log};
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::format_bytes;

/// Interval of log files. It leaves time for an election and the upload within 10 s.
const LOG_INTERVAL: Duration = Duration::from_secs(4);
/// Size of the log that is copied before the interval has passed, because the members keep little log.
const LOG_FILE_BYTES: u64 = 16 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Number of polls without the next log entry that end a chain. Its only member may have missed one poll.
const MISSES_MAX: usize = 3;
/// A log up to this size causes no snapshot.
const LOG_BYTES_MIN: u64 = 256 << 20;
/// Maximum time between two listings of the target.
const LIST_INTERVAL: Duration = Duration::from_hours(1);
/// Longest pause after failed snapshots, each of which loads a member.
const SNAPSHOT_RETRY_DELAY_MAX: Duration = Duration::from_mins(1);

/// Arguments of `kvctl backup run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// A folder, or s3://BUCKET/PATH
    #[arg(value_parser = Target::new)]
    target: Target,
    /// Period in which each time stays restorable; files that only older times need are deleted
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = humantime::parse_duration)]
    retention: Duration,
    /// Maximum time between two snapshots. A shorter one needs more space, and makes a restore faster
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = humantime::parse_duration)]
    snapshot_interval: Duration,
}

/// Runs until SIGTERM, or until an error that a retry cannot mend.
pub async fn run(context: &Context, args: &RunArgs) -> Result<(), CliError> {
    // The first process of a container ignores signals without a handler.
    let mut terminate = signal(SignalKind::terminate()).map_err(CliError::io("listen for signals"))?;
    let (mut source, mut lock) = (Source::new(context)?, TargetLock::new(args.target.clone()));
    let attempts = async {
        loop {
            match run_with_lock(context, args, &mut source, &mut lock).await {
                Ok(()) => log("another backup has taken the lock"),
                Err(error) => pause_after(error, RETRY_DELAY).await?,
            }
        }
    };
    tokio::select! {
        failed = attempts => failed,
        _ = terminate.recv() => Ok(()),
    }
}

/// Logs `error` and waits, or returns it if it is permanent.
async fn pause_after(error: CliError, delay: Duration) -> Result<(), CliError> {
    if error.exit() == Exit::Denied || matches!(error, CliError::Backup(BackupError::Invalid { .. })) {
        return Err(error);
    }
    log(format!("backup failed, retrying  error={}", error.cause()));
    sleep(delay).await;
    Ok(())
}

/// Returns when the lock is lost.
async fn run_with_lock(
    context: &Context,
    args: &RunArgs,
    source: &mut Source,
    lock: &mut TargetLock,
) -> Result<(), CliError> {
    // Refuses an existing file.
    args.target.is_folder().await?;
    lock.acquire(|| log("another backup is running, waiting")).await?;
    tokio::select! {
        lost = lock.wait_lost() => Ok(lost?),
        Err(error) = write_chains(context, args, source) => Err(error),
    }
}

/// Returns the header of the last log file of the newest chain, unless it is corrupt.
async fn last_log_file(target: &Target) -> Result<Option<Header>, BackupError> {
    let catalog = Catalog::of_chains(target).await?;
    let Some(file) = catalog.files().iter().rfind(|file| !file.is_snapshot()) else {
        return Ok(None);
    };
    match target.read_header(file).await {
        Err(error) if error.is_corruption() => {
            log(error);
            Ok(None)
        }
        header => header.map(Some),
    }
}

async fn write_chains(
    context: &Context,
    args: &RunArgs,
    source: &mut Source,
) -> Result<Infallible, CliError> {
    let mut last = last_log_file(&args.target).await?;
    loop {
        let (event, name, end) = match last.take() {
            Some(header) => ("continuing the chain", header.chain, header.end),
            None => {
                let Candidate { member, position, .. } = source.select(None, |_| true).await?;
                // From now on, the members keep the log, and write the time into it.
                record(&member, &chain_name(&position), position.index, 0).await;
                ("starting a new chain", chain_name(&position), position)
            }
        };
        log(format!("{event}  chain={name} revision={}", end.revision));
        let chain = Chain {
            context,
            args,
            name,
            end: Cell::new(end),
            restorable_from: Cell::new(u64::MAX),
            log_bytes: Cell::new(0),
        };
        let snapshots = chain.write_snapshots(source.clone());
        tokio::select! {
            ended = chain.write_log(source) => ended?,
            Err(error) = snapshots => return Err(error),
        }
        log("the backup has a gap: the members have purged the next log entry, or the cluster is a new one");
    }
}

/// Only logs an error, because a cluster that rejects writes also needs a backup.
async fn record(member: &Member, chain: &str, log_index: u64, restorable_ms: u64) {
    if let Err(error) = member.record(chain, log_index, restorable_ms).await {
        log(format!(
            "recording the progress failed  error={}",
            CliError::from(error).cause()
        ));
    }
}

/// The state that both loops share.
struct Chain<'a> {
    context: &'a Context,
    args: &'a RunArgs,
    name: String,
    /// End of the last log file.
    end: Cell<LogPosition>,
    /// Log index of a snapshot after which no log file is missing; `u64::MAX` if there is none.
    restorable_from: Cell<u64>,
    /// Length of the log files after the last snapshot.
    log_bytes: Cell<u64>,
}

impl Chain<'_> {
    /// Returns when no member has the next log entry.
    async fn write_log(&self, source: &mut Source) -> Result<(), CliError> {
        let (mut due, mut misses) = (Instant::now(), 0);
        while misses < MISSES_MAX {
            match self.poll_log(source, &mut due).await {
                Ok(has_log) => misses = if has_log { 0 } else { misses + 1 },
                Err(error) => {
                    source.skip_member();
                    pause_after(error, RETRY_DELAY).await?;
                }
            }
        }
        Ok(())
    }

    /// Writes a log file if one is due, or waits. Returns whether a member has the next log entry.
    async fn poll_log(&self, source: &mut Source, due: &mut Instant) -> Result<bool, CliError> {
        let (asked_at, after) = (Instant::now(), self.end.get());
        let from = source
            .select(Some(after), |member| member.log_bytes.is_some())
            .await?;
        if from
            .log_bytes
            .is_none_or(|bytes| bytes < LOG_FILE_BYTES && asked_at < *due)
        {
            sleep(POLL_INTERVAL).await;
            return Ok(from.log_bytes.is_some());
        }
        if from.position.index > after.index {
            let bytes = self.copy_log(&from).await?;
            self.log_bytes.update(|earlier| earlier + bytes);
            self.end.set(from.position);
        }
        *due = asked_at + LOG_INTERVAL;
        let end = self.end.get();
        let restorable_ms = if end.index >= self.restorable_from.get() {
            end.time_ms
        } else {
            0
        };
        // This is a log entry, so that the next file also advances the time of an idle cluster.
        record(&from.member, &self.name, end.index, restorable_ms).await;
        Ok(true)
    }

    async fn copy_log(&self, from: &Candidate) -> Result<u64, CliError> {
        let (member, after) = (&from.member, self.end.get().index);
        let header = Header {
            chain: self.name.clone(),
            after: Some(after),
            end: from.position,
        };
        let (path, estimated_bytes) = (header.path_in_chain(), from.log_bytes.unwrap_or(0));
        let mut file = self.args.target.create(&path, &header, estimated_bytes).await?;
        let read = async |first_index| {
            let last_index = header.end.index;
            let request = ReadLogRequest {
                first_index,
                last_index,
            };
            let (responder, response) = member.client.read_log(&member.endpoint, &request).await?;
            member
                .check_cluster(responder.cluster_id, header.end.cluster_id)
                .map(|()| response)
        };
        let mut response = read(after + 1).await?;
        while response.next_index <= header.end.index {
            let (next, written) = tokio::join!(read(response.next_index), file.write(response.entries));
            written?;
            response = next?;
        }
        file.write(response.entries).await?;
        Ok(file.finish(Default::default()).await?)
    }

    async fn write_snapshots(&self, mut source: Source) -> Result<Infallible, CliError> {
        let mut delay = RETRY_DELAY;
        loop {
            match self.snapshot_when_due(&mut source).await {
                Ok(()) => delay = RETRY_DELAY,
                Err(error) => {
                    pause_after(error, delay).await?;
                    delay = SNAPSHOT_RETRY_DELAY_MAX.min(2 * delay);
                }
            }
        }
    }

    /// Lists the target, and deletes old files. Then writes a snapshot if one is due before the next listing.
    async fn snapshot_when_due(&self, source: &mut Source) -> Result<(), CliError> {
        let RunArgs {
            target,
            retention,
            snapshot_interval,
        } = self.args;
        let (catalog, listed_at) = (Catalog::of_chains(target).await?, Instant::now());
        if let Some((last, bytes)) = self.last_snapshot(&catalog) {
            self.delete_old_files(catalog).await;
            let age = || Duration::from_millis(self.end.get().time_ms.abs_diff(last.time_ms));
            let is_due = || age() >= *snapshot_interval || self.log_bytes.get() > bytes.max(LOG_BYTES_MIN);
            while self.end.get().index <= last.index || !is_due() {
                sleep(POLL_INTERVAL).await;
                if listed_at.elapsed() > LIST_INTERVAL.min(*retention) {
                    return Ok(());
                }
            }
        }
        let transfer = Transfer::start(source).await?;
        transfer
            .member
            .check_cluster(transfer.position.cluster_id, self.end.get().cluster_id)?;
        let header = transfer.header(self.name.clone());
        let bytes = transfer
            .copy(self.context, target, &header.path_in_chain(), &header)
            .await?;
        log(format!(
            "saved a snapshot  revision={} size={}",
            header.end.revision,
            format_bytes(bytes)
        ));
        Ok(())
    }

    /// Returns position and length of the snapshot that a restore to the end needs, and updates the shared
    /// state.
    fn last_snapshot(&self, catalog: &Catalog) -> Option<(LogPosition, u64)> {
        let mut spans = catalog.spans().into_iter();
        let span = spans.rfind(|span| span.last().header.chain == self.name && !span.is_broken);
        self.restorable_from
            .set(span.as_ref().map_or(u64::MAX, |span| span.start().index));
        let span = span?;
        let files = span.files_from(span.snapshots.last()?, |_| false);
        self.log_bytes.set(files[1..].iter().map(|file| file.bytes).sum());
        Some((*files[0].end(), files[0].bytes))
    }

    /// Only logs an error, because a bucket may forbid deletions.
    async fn delete_old_files(&self, catalog: Catalog) {
        // The earlier of two clocks, so that one wrong clock deletes nothing too early.
        let now = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
        let since = now
            .min(Duration::from_millis(self.end.get().time_ms))
            .saturating_sub(self.args.retention);
        let obsolete = catalog.obsolete_files(since.as_millis() as u64, &self.name);
        match self.args.target.delete(&obsolete).await {
            Ok(()) if obsolete.is_empty() => {}
            Ok(()) => log(format!("deleted old files  files={}", obsolete.len())),
            Err(error) => log(format!("deleting old files failed  error={error}")),
        }
    }
}
