//! `kvctl lock`: runs a command while it owns a lock.

mod process;

use std::ffi::OsString;
use std::process::ExitCode;

use clap::Args;
use nezha_client::{ClientError, Session};
use nezha_support::errln;
use tokio::time::Instant;

use super::lease::parse_ttl;
use crate::context::Context;
use crate::error::{CliError, Exit, exit_code_of, exit_code_of_signal};
use process::{Process, Signals};

const EXAMPLES: &str = "\
Examples:
  kvctl lock backup -- ./backup.sh --full
  kvctl lock backup --timeout 30s -- ./backup.sh
  kvctl lock backup --ttl 1m -- sh -c 'echo \"$KVCTL_LOCK_REVISION\"'

Waits for the lock, runs COMMAND, releases the lock, and exits with the exit code of COMMAND. Clients get the
lock in the order of their requests; `etcdctl lock` uses the same locks. --timeout limits only the wait
(exit code 5); without it, kvctl waits without a limit.
COMMAND receives the variables KVCTL_LOCK_KEY, a key that exists while it owns the lock, and
KVCTL_LOCK_REVISION, a fencing token that is higher for each later owner. It does not inherit KVCTL_PASSWORD.

The lock is lost if its key is deleted, or if kvctl cannot renew its lease. kvctl then sends SIGTERM to
COMMAND, and SIGKILL a fifth of the TTL later (at most 10s), before the lease can expire. kvctl then exits \
with 11.
kvctl forwards SIGINT and SIGTERM. If it has no controlling terminal, it also sends them to the children of
COMMAND. If kvctl itself is killed or paused, COMMAND continues and the lock expires: use the fencing token.";

/// Arguments of `kvctl lock`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct LockArgs {
    /// Name of the lock; its keys have the prefix NAME/
    name: String,
    /// Time after which the lock is released if kvctl dies, in seconds or with a unit, such as 90s or 5m
    #[arg(long, value_parser = parse_ttl, default_value = "10s")]
    ttl: i64,
    /// Program and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

/// Runs a command under a lock. Returns the exit code of the command.
pub async fn run(context: &Context, args: LockArgs) -> Result<ExitCode, CliError> {
    let mut signals = Signals::new()?;
    let name = context.key(&args.name)?;
    // The grant fails if the cluster is unreachable. All later requests are retried without a limit.
    let grant = context.client.lease_grant(args.ttl, 0);
    let on_outage = |error: &ClientError| errln!("request for the lock failed, retrying: {error}");
    let session = tokio::select! {
        session = Session::new(context.client_without_deadline()?, grant, on_outage) => session?,
        signal = signals.next() => return Ok(exit_code_of_signal(signal.as_raw())),
    };
    let result = run_locked(context, &args, &session, &name, &mut signals).await;
    if let Err(cause) = session.close().await {
        errln!("lock not released, it expires with its lease: {cause}");
    }
    result
}

async fn run_locked(
    context: &Context,
    args: &LockArgs,
    session: &Session,
    name: &[u8],
    signals: &mut Signals,
) -> Result<ExitCode, CliError> {
    let lock = tokio::select! {
        lock = session.lock(name) => lock?,
        () = sleep_until(context.deadline) => {
            let timeout = humantime::format_duration(context.timeout);
            return Err(CliError::Member {
                exit: Exit::Timeout,
                text: format!("timed out after {timeout}: the lock was not acquired, and the command did \
                               not run"),
            });
        }
        signal = signals.next() => return Ok(exit_code_of_signal(signal.as_raw())),
    };
    let variables = [
        ("KVCTL_LOCK_KEY", context.encoding.encode(lock.key())),
        ("KVCTL_LOCK_REVISION", lock.fencing_token().to_string()),
    ];
    let mut process = Process::spawn(&args.command, variables)?;
    let mut lost = std::pin::pin!(lock.lost());
    loop {
        tokio::select! {
            // After a pause of kvctl, the command may have ended without the lock.
            biased;
            cause = &mut lost => {
                process.terminate(session.grace_period()).await?;
                return Err(CliError::Member {
                    exit: Exit::LockLost,
                    text: format!("lock lost, command terminated: {}", CliError::Client(cause)),
                });
            }
            status = process.wait() => return Ok(exit_code_of(status?)),
            signal = signals.next() => process.signal(signal),
        }
    }
}

async fn sleep_until(deadline: Option<Instant>) {
    match deadline {
        Some(deadline) => tokio::time::sleep_until(deadline).await,
        None => std::future::pending().await,
    }
}
