use std::io::ErrorKind;
use std::process::{ExitCode, ExitStatus, Stdio};

use clap::Args;
use nezha_api::etcd::event::EventType;
use nezha_api::etcd::{Event, KeyValue, WatchCreateRequest};
use nezha_api::prefix_range;
use nezha_client::ClientError;
use serde::Serialize;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use crate::args::Format;
use crate::context::Context;
use crate::error::{CliError, exit_code_of};
use crate::output::{KeyJson, ValueJson, end_if_stdout_closed, metadata, print_json, print_line};
use crate::password::PASSWORD_VARIABLE;
use crate::terminal::format_value;

const EXAMPLES: &str = "\
Examples:
  kvctl watch config/
  kvctl watch config/port --exact --prev-value
  kvctl watch '' --from-revision 42 -w jsonl
  kvctl watch config/ --exec 'echo \"$KVCTL_WATCH_KEY\"; cat'

Prints every change exactly once and in order, until interrupted. After a failure, even an outage of the
whole cluster, it resumes on any endpoint where it left off, or exits with 4 if the next change is no
longer in the history. --timeout limits only the start.

The simple format is one change per line: revision, put or delete, key and value, separated by tabs and
with backslashes and unprintable bytes escaped. --prev-value appends the previous value if the key existed.
JSON keys of a change: revision, type, key, key_encoding; of a put also value, value_encoding,
create_revision, mod_revision, version, lease (if the key has one); prev (with --prev-value, if the key
existed; has the keys from value to lease).

--exec runs CMD with `sh -c`, one change at a time. CMD receives the value on stdin, along with the
environment variables KVCTL_WATCH_REVISION, KVCTL_WATCH_TYPE (put or delete) and KVCTL_WATCH_KEY, which is
escaped as in the output. If CMD fails, kvctl exits with the same code; append `|| true` to keep watching
instead.";

/// Arguments of `kvctl watch`.
#[derive(Debug, Args)]
#[command(after_help = EXAMPLES)]
pub struct WatchArgs {
    /// Watch the keys with this prefix; '' selects all keys
    prefix: String,
    /// Treat PREFIX as a single key
    #[arg(long)]
    exact: bool,
    /// Start at this revision [default: the next revision]
    #[arg(overrides_with = "from_revision")]
    #[arg(long, visible_alias = "rev", value_name = "N", value_parser = clap::value_parser!(i64).range(1..))]
    from_revision: Option<i64>,
    /// Also print the value before each change
    #[arg(long, conflicts_with = "exec")]
    prev_value: bool,
    /// Run a shell command for each change, instead of printing it
    #[arg(long, value_name = "CMD")]
    exec: Option<String>,
}

/// An event, with the fields that kvctl shows.
struct ShownEvent {
    is_put: bool,
    kv: KeyValue,
    prev: Option<KeyValue>,
}

#[derive(Serialize)]
struct ChangeJson {
    revision: i64,
    r#type: &'static str,
    #[serde(flatten)]
    key: KeyJson,
    #[serde(flatten)]
    value: Option<ValueJson>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prev: Option<ValueJson>,
}

/// Prints changes, or runs a command for each. Returns only after an error, or with the exit code of a failed
/// command.
pub async fn run(context: &Context, args: WatchArgs) -> Result<ExitCode, CliError> {
    let prefix = context.key(&args.prefix)?;
    let (key, range_end) = if args.exact {
        (prefix.into(), Default::default())
    } else {
        prefix_range(&prefix)
    };
    let mut request = WatchCreateRequest {
        key,
        range_end,
        prev_kv: args.prev_value,
        ..WatchCreateRequest::default()
    };
    // Only this first watch is subject to --timeout. It fails if the endpoints are wrong, and returns the
    // current revision.
    let current = context.client.watch(request.clone()).next().await?.revision;
    request.start_revision = args.from_revision.unwrap_or(current.cast_signed() + 1);
    nezha_support::errln!("watching from revision {}", request.start_revision);

    let mut watch = context.client_without_deadline()?.watch(request);
    loop {
        let events = match watch.next().await {
            Ok(update) => update.events,
            Err(error @ ClientError::Unavailable { .. }) => {
                nezha_support::errln!("watch interrupted, retrying: {error}");
                continue;
            }
            Err(error) => return Err(error.into()),
        };
        for change in events.into_iter().map(ShownEvent::from) {
            let Some(command) = &args.exec else {
                change.print(context, args.prev_value)?;
                end_if_stdout_closed()?;
                continue;
            };
            let status = change.exec(context, command).await?;
            if !status.success() {
                let revision = change.kv.mod_revision;
                nezha_support::errln!("command failed ({status}); to continue: --from-revision {revision}");
                return Ok(exit_code_of(status));
            }
        }
    }
}

impl From<Event> for ShownEvent {
    fn from(event: Event) -> ShownEvent {
        ShownEvent {
            is_put: event.r#type() == EventType::Put,
            kv: event.kv.unwrap_or_default(),
            prev: event.prev_kv,
        }
    }
}

impl ShownEvent {
    fn type_name(&self) -> &'static str {
        if self.is_put { "put" } else { "delete" }
    }

    fn print(&self, context: &Context, with_prev: bool) -> Result<(), CliError> {
        if let format @ (Format::Json | Format::Jsonl) = context.plain_format() {
            let json = ChangeJson {
                revision: self.kv.mod_revision,
                r#type: self.type_name(),
                key: KeyJson::new(context.encoding, &self.kv.key),
                value: self.is_put.then(|| value_json(&self.kv)),
                prev: self.prev.as_ref().map(value_json),
            };
            return print_json(format, &json);
        }
        let value = |kv: &KeyValue| format_value(&kv.value);
        let mut columns = vec![
            self.kv.mod_revision.to_string(),
            self.type_name().to_owned(),
            context.encoding.encode(&self.kv.key),
        ];
        if self.is_put || with_prev {
            columns.push(value(&self.kv));
        }
        columns.extend(self.prev.as_ref().map(value));
        print_line(&columns.join("\t"))
    }

    async fn exec(&self, context: &Context, command: &str) -> Result<ExitStatus, CliError> {
        let mut child = Command::new("sh")
            .args(["-c", command])
            .env("KVCTL_WATCH_REVISION", self.kv.mod_revision.to_string())
            .env("KVCTL_WATCH_TYPE", self.type_name())
            .env("KVCTL_WATCH_KEY", context.encoding.encode(&self.kv.key))
            .env_remove(PASSWORD_VARIABLE)
            .stdin(Stdio::piped())
            .spawn()
            .map_err(CliError::io("run the command"))?;
        if let Some(mut stdin) = child.stdin.take()
            && let Err(error) = stdin.write_all(&self.kv.value).await
            // The command does not have to read the value.
            && error.kind() != ErrorKind::BrokenPipe
        {
            return Err(CliError::io("write the value to the command")(error));
        }
        child.wait().await.map_err(CliError::io("wait for the command"))
    }
}

fn value_json(kv: &KeyValue) -> ValueJson {
    ValueJson::new(Some(&kv.value), metadata(kv))
}
