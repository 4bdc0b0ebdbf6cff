//! `kvctl backup run`: continuous backup.
//!
//! Three loops run side by side, so that a slow snapshot never holds up the log. One copies the log, one
//! writes snapshots and deletes old files, and one requests state hashes for `kvd check-backup`. Everything
//! needed to resume after a restart is stored in the target.

use std::cell::{Cell, RefCell};
use std::convert::Infallible;
use std::ops::RangeInclusive;
use std::time::Duration;

use clap::Args;
use nezha_api::v1::{LogPosition, RecordBackupRequest};
use nezha_backup::{
    BackupError, Catalog, Header, IfExists, IndexHash, Target, TargetLock, chain_name, is_idle_log,
};
use nezha_support::signals::listen;
use tokio::signal::unix::SignalKind;
use tokio::sync::Mutex;
use tokio::time::{Instant, sleep};

use super::clock::{Jumps, with_log_time};
use super::progress::print_event;
use super::snapshot::Download;
use super::source::{BackupSource, Candidate, MemberConnection, RETRY_DELAY};
use crate::context::Context;
use crate::error::{CliError, Exit};
use crate::output::format_bytes;

/// How often a log file is written. It leaves time for an election and the upload within the promised 10 s.
const LOG_INTERVAL: Duration = Duration::from_secs(4);
/// How often a bucket receives a log file while the cluster is idle. Such a file only advances the time.
const IDLE_LOG_INTERVAL: Duration = Duration::from_mins(1);
/// Idle files that follow the last write at the usual interval, so that the seconds after it can be restored.
const TRAILING_FILES: u32 = 2;
/// Copy the log early once this much has accumulated, because members retain only a little of it.
const LOG_FILE_BYTES: u64 = 16 << 20;
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Give up on a chain after this many polls fail to find its next log entry. One miss is not enough, because
/// the member that has the entry may have missed the poll.
const MISSES_MAX: usize = 3;
/// Release the lock after this long without reaching the cluster, in case another process can reach it.
const CONTACT_TIMEOUT: Duration = Duration::from_secs(15);
/// The log must grow beyond this size before its size alone triggers a new snapshot.
const LOG_BYTES_MIN: u64 = 256 << 20;
/// Bounds on the time between listings of the target, which detect deleted files. The upper bound is below
/// the backup age that triggers an alert, and always applies to a bucket.
const LIST_INTERVAL_MIN: Duration = Duration::from_secs(10);
const LIST_INTERVAL_MAX: Duration = Duration::from_mins(4);
/// After a listing, pause for this multiple of the time it took, within the bounds above.
const LIST_PAUSE_FACTOR: u32 = 50;
/// Interval at which a backup checks whether its cluster has adopted the target.
const OWNER_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum backoff after failed snapshots. Each attempt puts load on a member.
const SNAPSHOT_RETRY_DELAY_MAX: Duration = Duration::from_mins(1);
/// How long a snapshot may wait for the log.
const LOG_WAIT: Duration = Duration::from_secs(20);
/// After a hash, pause for this multiple of the time it took, because it reads a member's whole index.
const HASH_PAUSE_FACTOR: u32 = 100;
/// Maximum pause after a failed hash, whose duration may only reflect a hung member.
const HASH_RETRY_DELAY_MAX: Duration = Duration::from_hours(1);

/// Arguments of `kvctl backup run`.
#[derive(Debug, Args)]
pub struct RunArgs {
    /// A folder, or s3://BUCKET/PATH
    #[arg(value_parser = Target::new)]
    target: Target,
    /// How far back you can restore; older files are deleted. Time during which no backup runs does not count
    #[arg(long, value_name = "DURATION", default_value = "7d", value_parser = humantime::parse_duration)]
    retention: Duration,
    /// Maximum time between snapshots. A shorter interval takes more space but makes restores faster
    #[arg(long, value_name = "DURATION", default_value = "24h", value_parser = humantime::parse_duration)]
    snapshot_interval: Duration,
}

impl RunArgs {
    /// Returns how long the log of an idle cluster may wait. Snapshots and deletions are due by its time.
    fn idle_log_interval(&self) -> Duration {
        if self.target.is_bucket() {
            IDLE_LOG_INTERVAL.min(self.snapshot_interval).min(self.retention)
        } else {
            Duration::ZERO
        }
    }

    /// Returns the time until the next listing, after one that `took` this long.
    fn list_interval(&self, took: Duration) -> Duration {
        let interval = if self.target.is_bucket() {
            LIST_INTERVAL_MAX
        } else {
            (took * LIST_PAUSE_FACTOR).clamp(LIST_INTERVAL_MIN, LIST_INTERVAL_MAX)
        };
        interval.min(self.retention)
    }
}

/// Runs until SIGTERM, or until an error that a retry cannot mend.
pub async fn run(context: &Context, args: &RunArgs) -> Result<(), CliError> {
    // The first process of a container ignores signals without a handler.
    let mut terminate = listen(SignalKind::terminate()).map_err(CliError::io("listen for signals"))?;
    let mut source = BackupSource::new(context)?;
    let mut lock = TargetLock::new(args.target.clone());
    let attempts = async {
        loop {
            let ended = run_with_lock(context, args, &mut source, &mut lock).await;
            lock.release().await;
            match ended {
                Ok(()) => print_event("another backup has taken the lock"),
                Err(CliError::Backup(error @ BackupError::OtherCluster { .. })) => {
                    print_event(format!("waiting: {error}"));
                    while let Err(CliError::Backup(BackupError::OtherCluster { .. })) =
                        check_owner(args, &mut source).await
                    {
                        sleep(OWNER_INTERVAL).await;
                    }
                }
                Err(error) => pause_or_fail(error, RETRY_DELAY).await?,
            }
        }
    };
    tokio::select! {
        failed = attempts => return failed,
        _ = terminate.recv() => {}
    }
    lock.release().await;
    Ok(())
}

/// Logs `error` and waits, or returns it if it is permanent.
async fn pause_or_fail(error: CliError, delay: Duration) -> Result<(), CliError> {
    use BackupError::{Exists, Invalid, OtherCluster};
    if error.exit() == Exit::Denied
        || matches!(
            error,
            CliError::Backup(Exists(_) | Invalid { .. } | OtherCluster { .. })
        )
    {
        return Err(error);
    }
    print_event(format!("backup failed, retrying  error={}", error.cause()));
    sleep(delay).await;
    Ok(())
}

/// Checks that the target belongs to the cluster.
async fn check_owner(args: &RunArgs, source: &mut BackupSource) -> Result<(), CliError> {
    let cluster_id = source.select(None, |_| true).await?.position.cluster_id;
    Ok(args.target.check_owner(cluster_id).await?)
}

/// Returns when the lock is lost.
async fn run_with_lock(
    context: &Context,
    args: &RunArgs,
    source: &mut BackupSource,
    lock: &mut TargetLock,
) -> Result<(), CliError> {
    // Refuses an existing file.
    args.target.is_folder().await?;
    check_owner(args, source).await?;
    lock.acquire(|| print_event("another backup is running, waiting"))
        .await?;
    tokio::select! {
        () = lock.wait_lost() => Ok(()),
        Err(error) = write_chains(context, args, source) => Err(error),
    }
}

async fn write_chains(
    context: &Context,
    args: &RunArgs,
    source: &mut BackupSource,
) -> Result<Infallible, CliError> {
    let catalog = Catalog::of_chains(&args.target).await?;
    let cluster_id = source.select(None, |_| true).await?.position.cluster_id;
    // Another cluster may have written while this backup has waited for the lock.
    catalog.check_owner(cluster_id)?;
    let last = catalog
        .last_log_header()
        .filter(|last| last.end.cluster_id == cluster_id);
    let mut continued = last.cloned();
    let running_ms_at_start = catalog.running_ms();
    let started = Instant::now();
    drop(catalog);
    loop {
        let (event, header) = match continued.take() {
            Some(header) => ("continuing the chain", header),
            None => ("starting a new chain", start_chain(&args.target, source).await?),
        };
        print_event(format!(
            "{event}  chain={} revision={}",
            header.chain, header.end.revision
        ));
        let chain = Chain {
            context,
            args,
            running_ms_at_start,
            started,
            jumps: RefCell::new(Jumps::new(&header)),
            name: header.chain,
            end: Cell::new(header.end),
            copied_at: Cell::new(Instant::now()),
            idle_files: Cell::new(0),
            awaited_index: Cell::new(0),
            snapshot_index: Cell::new(u64::MAX),
            intact_index: Cell::new(header.intact_index),
            oldest_restorable_ms: Cell::new(0),
            log_bytes: Cell::new(header.log_bytes),
            copying_snapshot: Mutex::new(()),
            listed: Cell::new(None),
            last_hash: RefCell::new(header.last_hash),
        };
        let hashes = chain.request_hashes(source.for_hashes()?);
        let snapshots = chain.write_snapshots(source.clone());
        tokio::select! {
            ended = chain.write_log(source) => ended?,
            Err(error) = snapshots => return Err(error),
            never = hashes => match never {},
        }
    }
}

/// Returns the name and the start of a new chain.
async fn start_chain(target: &Target, source: &mut BackupSource) -> Result<Header, CliError> {
    let from = source.select(None, |_| true).await?;
    target.check_owner(from.position.cluster_id).await?;
    let chain = chain_name(&from.position);
    // From now on, the members keep the log, and write the time into it.
    record(&from.member, &chain, from.position.index, None).await;
    Ok(Header {
        chain,
        // A cluster that has been idle has an old time in its log.
        end: LogPosition {
            log_time_ms: 0,
            time_ms: 0,
            ..from.position
        },
        ..Header::default()
    })
}

/// Only logs an error, because a cluster that rejects writes also needs a backup.
async fn record(member: &MemberConnection, chain: &str, log_index: u64, times: Option<RangeInclusive<u64>>) {
    let (oldest_restorable_ms, restorable_ms) = times.map_or((0, 0), RangeInclusive::into_inner);
    let progress = RecordBackupRequest {
        chain: chain.to_owned(),
        log_index,
        restorable_ms,
        oldest_restorable_ms,
    };
    if let Err(error) = member.record(progress).await {
        print_event(format!(
            "recording the progress failed  error={}",
            CliError::from(error).cause()
        ));
    }
}

/// The files for a restore to the end of the chain, at the last listing.
#[derive(Clone, Copy)]
struct ListedFiles {
    first_index: u64,
    last_index: u64,
    bytes: u64,
}

/// The state that the three loops share.
struct Chain<'a> {
    context: &'a Context,
    args: &'a RunArgs,
    name: String,
    /// End of the last log file.
    end: Cell<LogPosition>,
    /// When the last log file was started.
    copied_at: Cell<Instant>,
    /// Number of log files since the last one with a write.
    idle_files: Cell<u32>,
    /// Log index of the newest snapshot, which the log must reach even if the cluster is idle.
    awaited_index: Cell<u64>,
    /// Log index of a snapshot after which no log file is missing; `u64::MAX` if there is none.
    snapshot_index: Cell<u64>,
    /// See [`Header::intact_index`].
    intact_index: Cell<u64>,
    /// See [`Catalog::oldest_restorable_ms`].
    oldest_restorable_ms: Cell<u64>,
    /// Size of the log after the last snapshot, before compression. A restore needs this disk space.
    log_bytes: Cell<u64>,
    /// [`Header::running_ms`] at the time `started`.
    running_ms_at_start: u64,
    started: Instant,
    jumps: RefCell<Jumps>,
    listed: Cell<Option<ListedFiles>>,
    copying_snapshot: Mutex<()>,
    last_hash: RefCell<Option<IndexHash>>,
}

impl Chain<'_> {
    fn running_ms(&self) -> u64 {
        self.running_ms_at_start + self.started.elapsed().as_millis() as u64
    }

    /// Returns when no member has the next log entry.
    async fn write_log(&self, source: &mut BackupSource) -> Result<(), CliError> {
        let mut due = Instant::now();
        // Not the time of the last success, which a slow target may have delayed.
        let mut lost_at = None;
        let mut misses = 0;
        while misses < MISSES_MAX {
            match self.poll_log(source, &mut due).await {
                Ok(has_log) => {
                    misses = if has_log { 0 } else { misses + 1 };
                    lost_at = None;
                }
                // A snapshot needs no leader, and fails by itself if its member is lost.
                Err(error @ CliError::Client(_))
                    if lost_at.get_or_insert_with(Instant::now).elapsed() > CONTACT_TIMEOUT
                        && self.copying_snapshot.try_lock().is_ok() =>
                {
                    return Err(error);
                }
                Err(error) => {
                    source.skip_member();
                    pause_or_fail(error, RETRY_DELAY).await?;
                }
            }
        }
        print_event(
            "the backup has a gap: the members have purged the next log entry, or the cluster is a new one",
        );
        // Otherwise a target that is too slow for the log would never receive a snapshot.
        drop(self.copying_snapshot.lock().await);
        Ok(())
    }

    /// Writes a log file if one is due, or waits. Returns whether a member has the next log entry.
    async fn poll_log(&self, source: &mut BackupSource, due: &mut Instant) -> Result<bool, CliError> {
        let asked_at = Instant::now();
        let after = self.end.get();
        // Before the position, which then includes the hashed state.
        let last_hash = self.last_hash.borrow().clone();
        let mut from = source
            .select(Some(after), |member| member.log_bytes.is_some())
            .await?;
        from.position = with_log_time(from.position);
        if from.log_bytes.is_some() {
            self.jumps.borrow_mut().observe(from.position, asked_at);
        }
        if from
            .log_bytes
            .is_none_or(|bytes| bytes < LOG_FILE_BYTES && asked_at < *due)
        {
            sleep(POLL_INTERVAL).await;
            return Ok(from.log_bytes.is_some());
        }
        let is_idle = self.is_idle(&from).await?;
        let may_wait = is_idle && !self.needs_idle_file();
        if from.position.index > after.index && !may_wait {
            self.copy_log(&from, last_hash).await?;
            self.log_bytes
                .update(|earlier| earlier + from.log_bytes.unwrap_or(0));
            self.end.set(from.position);
            self.jumps.borrow_mut().commit(from.position.index);
            self.copied_at.set(asked_at);
            self.idle_files
                .update(|files| if is_idle { files + 1 } else { 0 });
        }
        *due = asked_at + LOG_INTERVAL;
        let end = self.end.get();
        // The backup lacks no write up to this time.
        let complete_ms = if may_wait {
            from.position.time_ms
        } else {
            end.time_ms
        };
        let restorable =
            (end.index >= self.snapshot_index.get()).then(|| self.oldest_restorable_ms.get()..=complete_ms);
        // This is a log entry, so that the next file also advances the time of an idle cluster.
        record(&from.member, &self.name, end.index, restorable).await;
        Ok(true)
    }

    /// Whether nothing has been written between the last log file and the position of `from`.
    async fn is_idle(&self, from: &Candidate) -> Result<bool, CliError> {
        let after = self.end.get();
        if from.position.index <= after.index || from.position.revision != after.revision {
            return Ok(false);
        }
        let log = from.read_log(after.index + 1, Duration::ZERO).await?;
        Ok(log.next_index > from.position.index && is_idle_log(log.entries))
    }

    /// Whether a log file is due although it would contain no write.
    fn needs_idle_file(&self) -> bool {
        self.idle_files.get() < TRAILING_FILES
            || self.copied_at.get().elapsed() >= self.args.idle_log_interval()
            || self.end.get().index < self.awaited_index.get()
            || self.jumps.borrow().is_pending()
    }

    async fn copy_log(&self, from: &Candidate, last_hash: Option<IndexHash>) -> Result<(), CliError> {
        let after = self.end.get().index;
        let started = Instant::now();
        let bytes = from.log_bytes.unwrap_or(0);
        let header = Header {
            chain: self.name.clone(),
            after: Some(after),
            end: from.position,
            log_bytes: self.log_bytes.get() + bytes,
            last_hash,
            running_ms: Some(self.running_ms()),
            jumps: self.jumps.borrow().up_to(from.position.index),
            intact_index: self.intact_index.get(),
        };
        let mut file = self
            .args
            .target
            .create(&header.path_in_chain(), &header, bytes, IfExists::Replace)
            .await?;
        let read = |first_index| from.read_log(first_index, started.elapsed());
        let mut response = read(after + 1).await?;
        while response.next_index <= header.end.index {
            let (next, written) = tokio::join!(read(response.next_index), file.write(response.entries));
            written?;
            response = next?;
        }
        file.write(response.entries).await?;
        file.finish(Default::default()).await?;
        Ok(())
    }

    async fn request_hashes(&self, mut source: BackupSource) -> Infallible {
        loop {
            // A snapshot has its own hash.
            while self.snapshot_index.get() == u64::MAX || self.copying_snapshot.try_lock().is_err() {
                sleep(POLL_INTERVAL).await;
            }
            let mut pause = LOG_INTERVAL;
            // The loop of the log reports an unreachable cluster.
            if let Ok(from) = source.select(None, |member| !member.is_leader).await {
                let started = Instant::now();
                let result = from.member.hash(self.end.get().cluster_id).await;
                pause = pause.max(started.elapsed() * HASH_PAUSE_FACTOR);
                match result {
                    Ok(hash) => *self.last_hash.borrow_mut() = Some(hash),
                    Err(error) => {
                        source.skip_member();
                        pause = pause.min(HASH_RETRY_DELAY_MAX);
                        let error = CliError::from(error).cause();
                        print_event(format!("hashing the state failed  error={error}"));
                    }
                }
            }
            sleep(pause).await;
        }
    }

    async fn write_snapshots(&self, mut source: BackupSource) -> Result<Infallible, CliError> {
        let mut delay = RETRY_DELAY;
        loop {
            match self.prune_and_snapshot(&mut source).await {
                Ok(()) => delay = RETRY_DELAY,
                Err(error) => {
                    pause_or_fail(error, delay).await?;
                    delay = SNAPSHOT_RETRY_DELAY_MAX.min(2 * delay);
                }
            }
        }
    }

    /// Lists the target, and deletes old files. Then writes a snapshot if one is due before the next listing.
    async fn prune_and_snapshot(&self, source: &mut BackupSource) -> Result<(), CliError> {
        let RunArgs {
            target,
            snapshot_interval,
            ..
        } = self.args;
        let listed_at = Instant::now();
        let catalog = Catalog::of_chains(target).await?;
        let pause = self.args.list_interval(listed_at.elapsed());
        catalog.check_owner(self.end.get().cluster_id)?;
        let last_snapshot = self.last_snapshot(&catalog);
        if last_snapshot.is_none() {
            self.intact_index.set(self.end.get().index);
        }
        self.delete_old_files(catalog).await;
        if let Some((last, bytes)) = last_snapshot {
            let log_bytes_max = || self.end.get().live_bytes.max(bytes).max(LOG_BYTES_MIN);
            let age = || Duration::from_millis(self.end.get().time_ms.abs_diff(last.time_ms));
            let is_due = || age() >= *snapshot_interval || self.log_bytes.get() > log_bytes_max();
            while self.end.get().index <= last.index || !is_due() {
                sleep(POLL_INTERVAL).await;
                if listed_at.elapsed() > pause {
                    return Ok(());
                }
            }
        }
        let _copying = self.copying_snapshot.lock().await;
        let covered_bytes = self.log_bytes.get();
        let transfer = Download::start(source).await?;
        transfer
            .member
            .check_cluster(transfer.position.cluster_id, self.end.get().cluster_id)?;
        self.awaited_index.set(transfer.position.index);
        // A snapshot that appears before the log has reached it would leave a gap after the previous one.
        let deadline = Instant::now() + LOG_WAIT;
        while last_snapshot.is_some()
            && self.end.get().index < transfer.position.index
            && Instant::now() < deadline
        {
            sleep(POLL_INTERVAL).await;
        }
        let header = Header {
            end: with_log_time(transfer.position),
            running_ms: Some(self.running_ms()),
            ..transfer.header(self.name.clone())
        };
        let bytes = transfer
            .copy(
                self.context,
                target,
                &header.path_in_chain(),
                &header,
                IfExists::Replace,
            )
            .await?;
        self.log_bytes.update(|all| all - covered_bytes);
        print_event(format!(
            "saved a snapshot  revision={} size={}",
            header.end.revision,
            format_bytes(bytes)
        ));
        Ok(())
    }

    /// Returns position and length of the snapshot that a restore to the end needs, and sets
    /// `snapshot_index`.
    fn last_snapshot(&self, catalog: &Catalog) -> Option<(LogPosition, u64)> {
        let mut spans = catalog.spans().into_iter();
        let span = spans.rfind(|span| span.last().header.chain == self.name && !span.is_broken);
        let found = span.and_then(|span| {
            let snapshot = *span.snapshots.last()?;
            let (first, last) = (snapshot.end().index, span.last().end().index);
            let bytes_up_to = |last| snapshot.bytes + span.bytes(first + 1..=last);
            // A file that has changed its length is corrupt.
            let differs =
                |old: ListedFiles| old.first_index == first && old.bytes != bytes_up_to(old.last_index);
            if self.listed.get().is_some_and(differs) || snapshot.bytes == 0 {
                return None;
            }
            self.listed.set(Some(ListedFiles {
                first_index: first,
                last_index: last,
                bytes: bytes_up_to(last),
            }));
            Some((span.start().index, (*snapshot.end(), snapshot.bytes)))
        });
        self.snapshot_index.set(found.map_or(u64::MAX, |found| found.0));
        found.map(|found| found.1)
    }

    /// Only logs an error, because a bucket may forbid deletions.
    async fn delete_old_files(&self, mut catalog: Catalog) {
        let retention_ms = u64::try_from(self.args.retention.as_millis()).unwrap_or(u64::MAX);
        let since_ms = self.running_ms().saturating_sub(retention_ms);
        let deleted = async {
            catalog
                .read_ages(since_ms)
                .await
                .inspect_err(|_| self.oldest_restorable_ms.set(0))?;
            let obsolete = catalog.obsolete_files(since_ms, &self.name);
            let oldest_ms = catalog.oldest_restorable_ms(&self.name, &obsolete, self.intact_index.get());
            self.oldest_restorable_ms.set(oldest_ms.unwrap_or(0));
            self.args.target.delete(&obsolete).await.map(|()| obsolete.len())
        };
        match deleted.await {
            Ok(0) => {}
            Ok(files) => print_event(format!("deleted old files  files={files}")),
            Err(error) => print_event(format!("deleting old files failed  error={error}")),
        }
    }
}
