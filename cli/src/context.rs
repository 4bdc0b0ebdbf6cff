//! What every command runs with: the client and the output settings.

use std::collections::HashSet;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Once};
use std::time::Duration;

use clap::ArgMatches;
use clap::parser::ValueSource;
use nezha_client::{Client, ClientError, ClientOptions, Credentials, EndpointFailure};
use nezha_support::shell;
use parking_lot::{Mutex, MutexGuard};
use tempfile::NamedTempFile;
use tokio::time::Instant;

use crate::args::{Format, Global, VERSION};
use crate::encoding::{Encoding, quote};
use crate::error::CliError;

/// Default timeout of a request; also stated in `--help`.
pub const TIMEOUT: Duration = Duration::from_secs(10);

/// Requests time out up to this much earlier than the command, to leave time to print their errors.
const PRINT_TIME_MAX: Duration = Duration::from_millis(100);

/// How long a timeout or an interrupt waits for the guard of [`Progress::delay_exit`].
const EXIT_DELAY_MAX: Duration = Duration::from_secs(5);

/// Ping interval while a command waits for events. A hung member is noticed 3 s after a ping.
const PING_INTERVAL: Duration = Duration::from_secs(2);

/// Describes a command's progress, to complete the message "timed out after 3s: ..." if --timeout expires.
#[derive(Clone, Default)]
pub struct Progress {
    text: Arc<Mutex<Option<String>>>,
    in_flight: Arc<tokio::sync::Mutex<()>>,
    temporary_files: Arc<Mutex<HashSet<PathBuf>>>,
}

/// Until this is dropped, a timeout or an interrupt deletes a file. They exit without running destructors.
pub struct DeletedAtExit {
    path: PathBuf,
    progress: Progress,
}

impl Drop for DeletedAtExit {
    fn drop(&mut self) {
        self.progress.temporary_files.lock().remove(&self.path);
    }
}

impl Progress {
    /// Sets the text that a timeout prints from now on.
    pub fn set(&self, text: impl Into<String>) {
        *self.text.lock() = Some(text.into());
    }

    /// Removes the text, so that a timeout prints the default text.
    pub fn clear(&self) {
        *self.text.lock() = None;
    }

    /// Returns the text; `None` for the default text.
    pub fn text(&self) -> Option<String> {
        self.text.lock().clone()
    }

    /// Returns a guard for which a timeout or an interrupt waits briefly, so that a write in flight can add
    /// its result to the text.
    pub async fn delay_exit(&self) -> tokio::sync::MutexGuard<'_, ()> {
        self.in_flight.lock().await
    }

    /// Creates a temporary file in `folder`.
    pub fn temporary_file(&self, folder: &Path) -> std::io::Result<(NamedTempFile, DeletedAtExit)> {
        let mut paths = self.temporary_files.lock();
        let file = NamedTempFile::with_prefix_in(".kvctl-", folder)?;
        let path = file.path().to_owned();
        paths.insert(path.clone());
        let progress = self.clone();
        Ok((file, DeletedAtExit { path, progress }))
    }

    /// Deletes the temporary files, and returns the text for an exit. Blocks all further calls, so that the
    /// command cannot start writes that the text omits.
    pub async fn freeze(&self) -> Option<String> {
        let _settled = tokio::time::timeout(EXIT_DELAY_MAX, self.delay_exit()).await;
        for path in MutexGuard::leak(self.temporary_files.lock()).drain() {
            // The file may just have got its final name.
            let _ = std::fs::remove_file(path);
        }
        MutexGuard::leak(self.text.lock()).take()
    }
}

pub struct Context {
    pub client: Client,
    pub endpoints: Vec<String>,
    /// The options that select this cluster and user, for a printed command. Each starts with a space.
    pub connection_args: String,
    /// The same without the endpoints.
    pub access_args: String,
    /// Options of `client`.
    pub options: ClientOptions,
    /// `None`: the default of the command.
    pub format: Option<Format>,
    /// Encoding of keys.
    pub encoding: Encoding,
    /// Timeout of a request.
    pub timeout: Duration,
    /// When all requests end; set by --timeout.
    pub deadline: Option<Instant>,
    /// Text for a timeout of the command.
    pub progress: Progress,
    pub stdout_is_terminal: bool,
    pub stderr_is_terminal: bool,
    pub color: bool,
}

impl Context {
    /// Creates the client, which connects on first use.
    pub fn new(
        global: &Global,
        credentials: Option<Credentials>,
        matches: &ArgMatches,
        progress: Progress,
    ) -> Result<Context, CliError> {
        let timeout = global.timeout.unwrap_or(TIMEOUT);
        let deadline = global.timeout.map(|timeout| {
            let print_time = (timeout / 20).min(PRINT_TIME_MAX);
            Instant::now() + timeout.saturating_sub(print_time)
        });
        let dialer = global
            .tls
            .dialer()
            .and_then(|dialer| dialer.for_endpoints(&global.endpoints.0));
        let options = ClientOptions {
            timeout,
            deadline,
            // A pipeline is for many concurrent requests. The error of a unary call is more specific.
            pipelined: false,
            dialer: dialer.map_err(ClientError::from)?,
            sync_interval: None,
            credentials,
            on_unreachable: report_unreachable,
            ..ClientOptions::default()
        };
        let client = Client::connect(&global.endpoints.0, options.clone())?;
        let stdout_is_terminal = std::io::stdout().is_terminal();
        let no_color = std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty());
        let context = Context {
            client,
            endpoints: global.endpoints.0.clone(),
            connection_args: given_option(matches, "endpoints", "endpoints") + &access_args(matches),
            access_args: access_args(matches),
            options,
            format: global.format,
            encoding: global.encoding,
            timeout,
            deadline,
            progress,
            stdout_is_terminal,
            stderr_is_terminal: std::io::stderr().is_terminal(),
            color: stdout_is_terminal && !no_color,
        };
        if global.debug {
            context.print_settings(matches);
        }
        Ok(context)
    }

    /// Returns a client of the same endpoints with another timeout.
    pub fn client_with_timeout(&self, timeout: Duration) -> Result<Client, CliError> {
        let mut options = self.options.clone();
        options.timeout = timeout;
        Ok(Client::connect(&self.endpoints, options)?)
    }

    /// Returns a client of the same endpoints that ignores --timeout, for commands that wait for events.
    pub fn client_without_deadline(&self) -> Result<Client, CliError> {
        Ok(Client::connect(
            &self.endpoints,
            self.options_without_deadline(TIMEOUT),
        )?)
    }

    /// Returns the options of such a client, with this timeout for each request.
    pub fn options_without_deadline(&self, timeout: Duration) -> ClientOptions {
        let mut options = self.options.clone();
        options.timeout = timeout;
        options.deadline = None;
        options.dialer = options.dialer.with_ping_interval(PING_INTERVAL);
        options
    }

    /// Returns the time until the requests end, at most `timeout`.
    pub fn time_left(&self, timeout: Duration) -> Duration {
        let left = |deadline: Instant| deadline.saturating_duration_since(Instant::now());
        self.deadline
            .map_or(timeout, |deadline| left(deadline).min(timeout))
    }

    /// Whether --timeout has expired, so that no further request can be sent.
    pub fn has_expired(&self) -> bool {
        self.time_left(Duration::MAX) <= PRINT_TIME_MAX
    }

    /// Returns the format of commands that print a table by default.
    pub fn table_format(&self) -> Format {
        match self.format {
            Some(format) => format,
            None if self.stdout_is_terminal => Format::Table,
            None => Format::Simple,
        }
    }

    /// Returns the format of commands that print plain text by default.
    pub fn plain_format(&self) -> Format {
        self.format.unwrap_or(Format::Simple)
    }

    /// Decodes a key argument.
    pub fn key(&self, text: &str) -> Result<Vec<u8>, CliError> {
        self.encoding.decode(text).map_err(CliError::Usage)
    }

    fn print_settings(&self, matches: &ArgMatches) {
        let endpoints_from = match matches.value_source("endpoints") {
            Some(ValueSource::CommandLine) => "--endpoints",
            Some(ValueSource::EnvVariable) => "KVCTL_ENDPOINTS",
            _ => "the default",
        };
        nezha_support::errln!("debug: version {VERSION}");
        nezha_support::errln!(
            "debug: endpoints {} (from {endpoints_from})",
            self.endpoints.join(",")
        );
        nezha_support::errln!("debug: connections {:?}", self.options.dialer);
        nezha_support::errln!("debug: timeout {}", humantime::format_duration(self.timeout));
        nezha_support::errln!("debug: encoding {}", self.encoding.name());
        let format = match self.format {
            Some(format) => format!("{format:?}").to_lowercase(),
            None => "default of the command".into(),
        };
        nezha_support::errln!("debug: format {format}");
        nezha_support::errln!(
            "debug: terminal stdout={} stderr={}",
            self.stdout_is_terminal,
            self.stderr_is_terminal
        );
    }
}

/// Returns the options for TLS and the login.
fn access_args(matches: &ArgMatches) -> String {
    let mut args = given_option(matches, "cacert", "cacert")
        + &given_option(matches, "cert_file", "cert")
        + &given_option(matches, "key_file", "key")
        + &given_option(matches, "user", "user")
        + &given_option(matches, "password_file", "password-file");
    if matches.get_flag("insecure_skip_tls_verify") {
        args += " --insecure-skip-tls-verify";
    }
    args
}

/// Returns a space and the option, or nothing if it has its default. Includes an option from the environment,
/// because the variable may have been set only for this command.
fn given_option(matches: &ArgMatches, id: &str, name: &str) -> String {
    match matches.get_raw(id).and_then(|mut values| values.next()) {
        Some(value) if matches.value_source(id) != Some(ValueSource::DefaultValue) => {
            format!(" {}", shell::option(name, &quote(&value.to_string_lossy())))
        }
        _ => String::new(),
    }
}

/// Explains once why the command waits.
fn report_unreachable(failures: &[EndpointFailure]) {
    static REPORTED: Once = Once::new();
    REPORTED.call_once(|| {
        let causes = Vec::from_iter(
            failures
                .iter()
                .map(|each| format!("{}: {}", each.endpoint, each.cause)),
        );
        nezha_support::errln!("cannot connect to any endpoint, retrying: {}", causes.join("; "));
    });
}
