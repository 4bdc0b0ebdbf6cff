//! Downloads a snapshot from a running etcd, and later checks that etcd's data has not changed since.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use nezha_api::etcd::event::EventType;
use nezha_api::etcd::watch_request::RequestUnion;
use nezha_api::etcd::{RangeRequest, WatchCreateRequest, WatchRequest};
use nezha_client::{CertificateFiles, Client, ClientError, ClientOptions, ConnectorOptions, Dialer};
use nezha_etcd_snapshot::{EtcdSnapshot, Lease};
use tonic::{Code, Status, Streaming};

use crate::args::Endpoints;
use crate::context::Context;
use crate::error::{CliError, Exit, exit_of};
use crate::output::{lease_id, progress_bar};
use crate::password::read_credentials;

/// Maximum time until the next message of a stream.
const MESSAGE_WAIT: Duration = Duration::from_mins(2);

/// Options of a running source.
#[derive(Debug, Args)]
pub struct SourceArgs {
    /// Client addresses of a running etcd, or of another Nezha cluster
    #[arg(long, value_name = "URL,...", value_parser = Endpoints::parse)]
    source: Option<Endpoints>,
    /// CA bundle (PEM) for verifying the source; enables TLS
    #[arg(long, value_name = "FILE")]
    source_cacert: Option<PathBuf>,
    /// Client certificate (PEM) to present to the source
    #[arg(long, value_name = "FILE", requires = "source_key")]
    source_cert: Option<PathBuf>,
    /// Private key for --source-cert
    #[arg(long, value_name = "FILE", requires = "source_cert")]
    source_key: Option<PathBuf>,
    /// User to log in as on the source; needs the root role
    #[arg(long, value_name = "NAME")]
    source_user: Option<String>,
    /// File containing the password for --source-user [default: KVCTL_SOURCE_PASSWORD, or else a prompt]
    #[arg(long, value_name = "FILE", requires = "source_user")]
    source_password_file: Option<PathBuf>,
}

/// One member of the source. etcd serves snapshots and lists of leases without a read index, so each of them
/// follows a linearizable read at the same member.
pub struct EtcdSource<'a> {
    context: &'a Context,
    client: Client,
    /// Result of [`auth_status`] before the snapshot.
    auth_status: Option<AuthStatus>,
}

impl<'a> EtcdSource<'a> {
    /// Connects to the first member that serves reads.
    pub async fn connect(context: &'a Context, args: SourceArgs) -> Result<Self, CliError> {
        let file = args.source_password_file.as_deref();
        let log_in = |name| read_credentials(name, file, "--source-password-file", "KVCTL_SOURCE_PASSWORD");
        let dialer = Dialer::with_tls_options(ConnectorOptions {
            trusted_ca_file: args.source_cacert,
            client_cert: CertificateFiles::from_options(args.source_cert, args.source_key),
            ..ConnectorOptions::default()
        });
        let options = ClientOptions {
            dialer: dialer.map_err(ClientError::from)?,
            credentials: args.source_user.as_deref().map(log_in).transpose()?,
            // A million leases, or the start of a snapshot, can take seconds.
            attempt_timeout: context.timeout,
            // The next endpoint may respond.
            on_unreachable: |_| {},
            ..context.options.clone()
        };
        let mut failure = None;
        for endpoint in args.source.into_iter().flat_map(|endpoints| endpoints.0) {
            let client = Client::connect([endpoint], options.clone())?;
            if let Err(error) = revision(&client).await {
                failure = Some(error);
                continue;
            }
            let auth_status = auth_status(&client).await?;
            return Ok(Self {
                context,
                client,
                auth_status,
            });
        }
        Err(failure.expect("--source has an endpoint"))
    }

    /// Returns a file with the snapshot. It contains secrets, so it has no name, and ends with the process.
    pub async fn download(&self) -> Result<File, CliError> {
        let write_error = || CliError::io("write the snapshot to a temporary file in TMPDIR");
        let mut file = tempfile::tempfile().map_err(write_error())?;
        let mut chunks = self
            .client
            .etcd_snapshot(Default::default())
            .await
            .map_err(read_error)?;
        let bar = progress_bar(self.context, "snapshot: {bar:30} {bytes} of {total_bytes}", 0);
        while let Some(chunk) = next(&mut chunks).await? {
            file.write_all(&chunk.blob).map_err(write_error())?;
            bar.inc(chunk.blob.len() as u64);
            bar.set_length(bar.position().saturating_add(chunk.remaining_bytes));
        }
        Ok(file)
    }

    /// Checks that the source still has the data of `snapshot`, except for leases that have ended, which it
    /// returns. They expire even if all clients have stopped.
    pub async fn check_unchanged(&self, snapshot: &EtcdSnapshot) -> Result<Vec<Lease>, CliError> {
        if !self.has_same_users(snapshot).await? {
            return Err(changed("users or roles differ"));
        }
        let last = revision(&self.client).await?;
        let listed = self
            .client
            .etcd_leases(Default::default())
            .await
            .map_err(read_error)?;
        let mut granted = BTreeSet::from_iter(listed.leases.iter().map(|lease| lease.id));
        let mut ended = snapshot.leases.clone();
        ended.retain(|lease| !granted.remove(&lease.id));
        if let Some(id) = granted.first() {
            return Err(changed(&format!("the lease {} was granted", lease_id(*id))));
        }
        if last < snapshot.revision {
            return Err(changed("its revision has decreased"));
        }
        if last > snapshot.revision {
            self.check_events(snapshot.revision, last, &ended).await?;
        }
        Ok(ended)
    }

    /// Whether the source still has the users and roles of `snapshot`.
    async fn has_same_users(&self, snapshot: &EtcdSnapshot) -> Result<bool, CliError> {
        if self.auth_status.is_some() {
            return Ok(auth_status(&self.client).await? == self.auth_status);
        }
        // Before etcd 3.5, only another snapshot shows a changed password.
        revision(&self.client).await?;
        let later = EtcdSnapshot::open(self.download().await?).map_err(|error| CliError::Member {
            exit: Exit::Corruption,
            text: format!("cannot read the second snapshot of the source: {error}"),
        })?;
        Ok(later.auth == snapshot.auth)
    }

    /// Checks that each event after the revision `checked`, up to `last`, deletes a key of an `ended` lease.
    async fn check_events(&self, mut checked: i64, last: i64, ended: &[Lease]) -> Result<(), CliError> {
        let ended = BTreeSet::from_iter(ended.iter().map(|lease| lease.id));
        let request_union = Some(RequestUnion::CreateRequest(WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision: checked + 1,
            prev_kv: true,
            ..WatchCreateRequest::default()
        }));
        let mut responses = self
            .client
            .etcd_watch(WatchRequest { request_union })
            .await
            .map_err(read_error)?;
        let compacted = || changed("it has new revisions, and has compacted them");
        while checked < last {
            let response = next(&mut responses).await?.filter(|response| !response.canceled);
            for event in response.ok_or_else(compacted)?.events {
                let is_delete = event.r#type() == EventType::Delete;
                let pair = event.kv.unwrap_or_default();
                // etcd may omit the deletes of the compacted revision without an error.
                if pair.mod_revision > checked + 1 {
                    return Err(compacted());
                }
                checked = pair.mod_revision;
                // The list of leases is older than the revisions after `last`.
                let has_ended = |lease| ended.contains(&lease) || (lease != 0 && checked > last);
                if !(is_delete && event.prev_kv.is_some_and(|old| has_ended(old.lease))) {
                    let key = self.context.encoding.encode(&pair.key);
                    let verb = if is_delete { "deleted" } else { "written" };
                    return Err(changed(&format!("the key {key} was {verb}")));
                }
            }
        }
        Ok(())
    }
}

/// Returns the current revision, by a linearizable read.
async fn revision(client: &Client) -> Result<i64, CliError> {
    let request = RangeRequest {
        key: "\0".into(),
        count_only: true,
        ..RangeRequest::default()
    };
    let response = client.etcd_range(request).await.map_err(read_error)?;
    Ok(response.header.unwrap_or_default().revision)
}

/// The state of authentication at the source.
#[derive(PartialEq, Eq)]
struct AuthStatus {
    is_enabled: bool,
    /// Rises with each change of a user or a role.
    revision: u64,
}

/// Returns `None` before etcd 3.5, which lacks this call.
async fn auth_status(client: &Client) -> Result<Option<AuthStatus>, CliError> {
    match client.etcd_auth_status(Default::default()).await {
        Ok(status) => Ok(Some(AuthStatus {
            is_enabled: status.enabled,
            revision: status.auth_revision,
        })),
        Err(ClientError::Refused { error, .. }) if error.code == Code::Unimplemented => Ok(None),
        Err(error) => Err(read_error(error)),
    }
}

async fn next<T>(stream: &mut Streaming<T>) -> Result<Option<T>, CliError> {
    let message = tokio::time::timeout(MESSAGE_WAIT, stream.message()).await;
    let message = message.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response")));
    message.map_err(|status| CliError::Member {
        exit: Exit::Unreachable,
        text: format!("cannot read the source: {}", status.message()),
    })
}

fn changed(change: &str) -> CliError {
    CliError::Member {
        exit: Exit::SourceChanged,
        text: format!("the source was changed during the import: {change}; stop all its clients"),
    }
}

fn read_error(error: ClientError) -> CliError {
    let mut exit = exit_of(&error);
    let mut text = format!("cannot read the source: {error}");
    match error {
        // A failed handshake counts as unreachable, and its message names the target's options.
        ClientError::Unavailable { .. } | ClientError::Tls(_) => {
            text +=
                "\nif the source uses TLS, its options are --source-cacert, --source-cert and --source-key";
        }
        // etcd's errors have no reason. It reports a missing or failed login as an invalid argument.
        ClientError::Refused { error, .. }
            if exit == Exit::Denied || (error.reason, error.code) == (None, Code::InvalidArgument) =>
        {
            text += "\nset --source-user to a user with the role root, and check its password";
            exit = Exit::Denied;
        }
        _ => {}
    }
    CliError::Member { exit, text }
}
