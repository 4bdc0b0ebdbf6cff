//! Errors and exit codes.

use std::os::unix::process::ExitStatusExt;
use std::process::{ExitCode, ExitStatus};
use std::{fmt, io};

use nezha_api::errors::Reason;
use nezha_backup::BackupError;
use nezha_client::{ClientError, EndpointFailure, FailureKind};
use nezha_ycsb::BenchError;
use tonic::Code;

/// Exit codes of kvctl; stable, listed in `kvctl --help`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
pub enum Exit {
    /// Success.
    Ok = 0,
    /// Key not found, or condition not met.
    ConditionNotMet = 1,
    /// Invalid usage, or an error of a local file or a backup target.
    Usage = 2,
    /// Cannot connect, or no leader.
    Unreachable = 3,
    /// Rejected by the server.
    Refused = 4,
    /// Timeout; the outcome of a write is unknown.
    Timeout = 5,
    /// The cluster or a member is unhealthy.
    Unhealthy = 6,
    /// A disk is almost full.
    NoSpace = 7,
    /// Stored data is corrupt.
    Corruption = 8,
    /// Replicas are inconsistent.
    Inconsistent = 9,
    /// Not all replicas could be compared.
    Inconclusive = 10,
    /// The lock was lost while its command ran.
    LockLost = 11,
    /// The source was changed during an import.
    SourceChanged = 12,
    /// The target does not have exactly the imported keys, or an undo or a copy of a folder has left
    /// something out.
    TargetChanged = 13,
    /// Login failed, user required, or permission denied.
    Denied = 14,
    /// Interrupted by the user.
    Interrupted = 130,
}

/// Returns the exit code of a child process, as a shell reports it.
pub fn exit_code_of(status: ExitStatus) -> ExitCode {
    match status.code() {
        Some(code) => ExitCode::from(code as u8),
        None => exit_code_of_signal(status.signal().unwrap_or_default()),
    }
}

/// Returns the exit code of a process that a signal has ended, as a shell reports it.
pub fn exit_code_of_signal(signal: i32) -> ExitCode {
    ExitCode::from(128 + signal as u8)
}

/// Error of a command; `Display` is its text on stderr.
#[derive(Debug)]
pub enum CliError {
    /// Key not found, or condition not met.
    ConditionNotMet(String),
    /// Invalid arguments.
    Usage(String),
    /// Error of a local file or stream.
    Io { what: String, source: io::Error },
    /// Error of the client library.
    Client(ClientError),
    /// Already printed; sets only the exit code.
    Reported(Exit),
    /// The member responded, but the operation failed.
    Member { exit: Exit, text: String },
    /// Error of a backup or of its target.
    Backup(BackupError),
    /// The benchmark failed.
    Bench(anyhow::Error),
}

impl CliError {
    /// Wraps an error of a local file or stream; `what` completes "cannot ...".
    pub fn io(what: impl Into<String>) -> impl FnOnce(io::Error) -> CliError {
        |source| CliError::Io {
            what: what.into(),
            source,
        }
    }

    pub fn exit(&self) -> Exit {
        match self {
            CliError::ConditionNotMet(_) => Exit::ConditionNotMet,
            CliError::Backup(error) if error.is_corruption() => Exit::Corruption,
            CliError::Usage(_) | CliError::Io { .. } | CliError::Backup(_) => Exit::Usage,
            CliError::Client(error) => exit_of(error),
            CliError::Reported(exit) | CliError::Member { exit, .. } => *exit,
            CliError::Bench(error) => match error.downcast_ref::<BenchError>() {
                Some(BenchError::Usage(_)) => Exit::Usage,
                Some(BenchError::Unreachable(_)) => Exit::Unreachable,
                Some(BenchError::Denied(_)) => Exit::Denied,
                None if error.is::<io::Error>() => Exit::Usage,
                None => Exit::Refused,
            },
        }
    }

    /// Adds how far a command of many requests got. Omits the hint "nothing was changed", which refers only
    /// to the last request.
    pub fn with_progress(self, progress: &str) -> CliError {
        let exit = self.exit();
        let text = match self {
            CliError::Client(error) if exit != Exit::Denied => format!("{error}\n{progress}"),
            error => format!("{error}\n{progress}"),
        };
        CliError::Member { exit, text }
    }

    /// Returns the error on one line and without a hint, for the log of a command that retries.
    pub fn cause(&self) -> String {
        let text = match self {
            CliError::Client(error) => error.to_string(),
            error => error.to_string(),
        };
        Vec::from_iter(text.split_whitespace()).join(" ")
    }

    /// Whether stdout was closed, which is not an error (`kvctl scan | head`).
    pub fn is_broken_pipe(&self) -> bool {
        matches!(self, CliError::Io { source, .. } if source.kind() == io::ErrorKind::BrokenPipe)
    }
}

impl fmt::Display for CliError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            CliError::ConditionNotMet(text) | CliError::Usage(text) | CliError::Member { text, .. } => {
                f.write_str(text)
            }
            CliError::Io { what, source } => write!(f, "cannot {what}: {source}"),
            CliError::Client(error) => {
                match error {
                    ClientError::Refused { endpoint, .. } if is_unimplemented(error) => {
                        write!(f, "{endpoint}: {UNIMPLEMENTED}")?;
                    }
                    error => write!(f, "{error}")?,
                }
                match hint(error) {
                    Some(hint) => write!(f, "\n{hint}"),
                    None => Ok(()),
                }
            }
            CliError::Reported(_) => Ok(()),
            CliError::Backup(error) => write!(f, "{error}"),
            CliError::Bench(error) => write!(f, "{error:#}"),
        }
    }
}

impl From<ClientError> for CliError {
    fn from(error: ClientError) -> CliError {
        CliError::Client(error)
    }
}

impl From<BackupError> for CliError {
    fn from(error: BackupError) -> CliError {
        CliError::Backup(error)
    }
}

/// Returns the cause of an error without the endpoint, for output that already has it.
pub fn cause(error: &ClientError) -> String {
    match error {
        error if is_unimplemented(error) => UNIMPLEMENTED.into(),
        ClientError::Unavailable { failures } => match failures.first() {
            Some(failure) => failure.cause.clone(),
            None => "no response".into(),
        },
        ClientError::Refused { error, .. } => error.message.clone(),
        ClientError::OutcomeUnknown { cause, .. } => format!("outcome unknown: {cause}"),
        error => error.to_string(),
    }
}

const UNIMPLEMENTED: &str =
    "unknown method: this is a peer port (use the address of --listen-client), or kvd is older than kvctl";

/// Whether the server does not implement the method.
fn is_unimplemented(error: &ClientError) -> bool {
    let error = error.api_error();
    error.is_some_and(|error| error.code == Code::Unimplemented && error.reason.is_none())
}

/// Returns the exit code for a client library error.
pub fn exit_of(error: &ClientError) -> Exit {
    match error {
        ClientError::InvalidEndpoint { .. } | ClientError::Tls(_) => Exit::Usage,
        ClientError::Refused { error, .. } => match (error.reason, error.code) {
            (Some(Reason::NoSpace), _) => Exit::NoSpace,
            (_, Code::Unauthenticated | Code::PermissionDenied) => Exit::Denied,
            (_, Code::DataLoss) => Exit::Corruption,
            _ => Exit::Refused,
        },
        ClientError::OutcomeUnknown { .. } => Exit::Timeout,
        ClientError::Unavailable { failures } if timed_out(failures) => Exit::Timeout,
        ClientError::Unavailable { .. } | ClientError::ScanInterrupted { .. } => Exit::Unreachable,
        _ => Exit::Refused,
    }
}

/// Fails if no member has served a request, and one has denied it. Such results do not show whether the
/// members are healthy.
pub fn check_access<'a, T: 'a>(
    results: impl IntoIterator<Item = &'a Result<T, ClientError>>,
) -> Result<(), CliError> {
    let errors: Option<Vec<_>> = results.into_iter().map(|result| result.as_ref().err()).collect();
    let exit = Exit::Denied;
    let Some(error) = errors.into_iter().flatten().find(|error| exit_of(error) == exit) else {
        return Ok(());
    };
    let text = hint(error).map_or(error.to_string(), |hint| format!("{error}\n{hint}"));
    Err(CliError::Member { exit, text })
}

/// Whether an endpoint timed out, and none reported that there is no leader; or whether there was no time for
/// an attempt.
fn timed_out(failures: &[EndpointFailure]) -> bool {
    let any = |kind| failures.iter().any(|failure| failure.kind == kind);
    failures.is_empty() || any(FailureKind::TimedOut) && !any(FailureKind::NoLeader)
}

/// Returns the next step, if the error does not state it.
fn hint(error: &ClientError) -> Option<&'static str> {
    match error {
        ClientError::Unavailable { failures } => {
            let all = |kind| failures.iter().all(|failure| failure.kind == kind);
            Some(if all(FailureKind::Unreachable) {
                "nothing was changed; check that kvd is running, or set --endpoints to other members"
            } else {
                "nothing was changed; check `kvctl status`, or retry with a longer --timeout"
            })
        }
        ClientError::LeaseNotRenewed { .. } => Some("check `kvctl status`, or raise --ttl"),
        error if is_unimplemented(error) => {
            Some("nothing was changed; `kvctl status` shows the version of each member")
        }
        error if error.reason() == Some(Reason::UserRequired) => Some("set --user, or --cert and --key"),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nezha_api::errors::{self, ApiError};

    fn refused(status: tonic::Status) -> CliError {
        let error = Box::new(ApiError::from_status(&status));
        CliError::Client(ClientError::Refused {
            endpoint: "a:1".into(),
            error,
        })
    }

    fn unavailable(kinds: &[FailureKind]) -> CliError {
        let failures = kinds
            .iter()
            .map(|kind| EndpointFailure {
                endpoint: "a:1".into(),
                kind: *kind,
                reason: None,
                cause: "x".into(),
            })
            .collect();
        CliError::Client(ClientError::Unavailable { failures })
    }

    #[test]
    fn exit_codes_follow_the_table() {
        assert_eq!(
            refused(errors::value_too_large(2, 1).into()).exit(),
            Exit::Refused
        );
        assert_eq!(
            refused(errors::no_space("n1", 1, 2, "free space").into()).exit(),
            Exit::NoSpace
        );
        assert_eq!(
            refused(errors::data_corrupt("n1", "f", 1, "crc").into()).exit(),
            Exit::Corruption
        );
        let unknown = ClientError::OutcomeUnknown {
            endpoint: "a:1".into(),
            cause: "x".into(),
        };
        assert_eq!(CliError::Client(unknown).exit(), Exit::Timeout);
        assert_eq!(unavailable(&[FailureKind::Unreachable]).exit(), Exit::Unreachable);
        assert_eq!(
            unavailable(&[FailureKind::Unreachable, FailureKind::TimedOut]).exit(),
            Exit::Timeout
        );
        assert_eq!(
            unavailable(&[FailureKind::NoLeader, FailureKind::TimedOut]).exit(),
            Exit::Unreachable
        );
        assert_eq!(
            CliError::ConditionNotMet(String::new()).exit(),
            Exit::ConditionNotMet
        );
        let bench = |error: anyhow::Error| CliError::Bench(error.context("cannot run")).exit();
        assert_eq!(bench(BenchError::Usage("x".into()).into()), Exit::Usage);
        assert_eq!(
            bench(BenchError::Unreachable("x".into()).into()),
            Exit::Unreachable
        );
        assert_eq!(bench(io::Error::other("x").into()), Exit::Usage);
        assert_eq!(bench(anyhow::anyhow!("x")), Exit::Refused);
    }
}
