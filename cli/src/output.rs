//! Tables and JSON on stdout, and progress bars on stderr.

use std::io::{self, IsTerminal};

use indicatif::{ProgressBar, ProgressFinish, ProgressStyle};
use nezha_api::etcd;
use nezha_api::v1::{KeyMetadata, ResponseHeader, Row};
use serde::Serialize;

pub use nezha_status::{cluster_id, format_bytes};

use crate::args::Format;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::error::CliError;
pub use crate::stdout::{end_if_stdout_closed, print};
pub use crate::table::format_table;
use crate::terminal;

/// Asks `question` on stderr, and blocks until the user answers.
///
/// Errors: with the text `canceled` unless the answer is yes; with `advice` if stdin is not a terminal.
pub fn confirm(question: &str, advice: &str, canceled: &str) -> Result<(), CliError> {
    if !io::stdin().is_terminal() {
        let text = format!("cannot ask for confirmation: stdin is not a terminal; {advice}");
        return Err(CliError::Usage(text));
    }
    nezha_support::errln!("{question} [y/N]");
    let mut answer = String::new();
    io::stdin()
        .read_line(&mut answer)
        .map_err(CliError::io("read the answer"))?;
    match answer.trim().to_lowercase().as_str() {
        "y" | "yes" => Ok(()),
        _ => Err(CliError::ConditionNotMet(canceled.into())),
    }
}

/// Writes one line to stdout.
pub fn print_line(text: &str) -> Result<(), CliError> {
    print(format!("{text}\n").as_bytes())
}

/// Writes one JSON document: indented, or on one line for `jsonl`.
pub fn print_json<T: Serialize>(format: Format, value: &T) -> Result<(), CliError> {
    let text = match format {
        Format::Jsonl => serde_json::to_string(value),
        _ => serde_json::to_string_pretty(value),
    };
    print_line(&text.map_err(|error| CliError::io("write JSON")(error.into()))?)
}

/// Writes a list: one document for `json`, one per item for `jsonl`.
pub fn print_json_list<T: Serialize>(format: Format, items: &[T]) -> Result<(), CliError> {
    match format {
        Format::Jsonl => items.iter().try_for_each(|item| print_json(format, item)),
        _ => print_json(format, &items),
    }
}

/// Prints `json` in the JSON formats, and `text` in the others.
pub fn show(context: &Context, json: &impl Serialize, text: &str) -> Result<(), CliError> {
    match context.plain_format() {
        format @ (Format::Json | Format::Jsonl) => print_json(format, json),
        Format::Simple | Format::Table => print_line(text),
    }
}

/// Prints a list with one column, which has `title` in a table and `key` in JSON.
pub fn show_list(
    context: &Context,
    title: &str,
    key: &str,
    items: impl IntoIterator<Item = String>,
) -> Result<(), CliError> {
    let format = context.table_format();
    let items = items.into_iter();
    let printable = |item: String| Encoding::Auto.encode(item.as_bytes());
    match format {
        Format::Json | Format::Jsonl => {
            let objects = items.map(|item| serde_json::json!({ key: item }));
            print_json_list(format, &Vec::from_iter(objects))
        }
        Format::Table => {
            let rows = items.map(|item| vec![printable(item)]).collect();
            print(format_table(format, &[title], rows).as_bytes())
        }
        // Without a header, for scripts.
        Format::Simple => print(String::from_iter(items.map(|item| printable(item) + "\n")).as_bytes()),
    }
}

/// Returns a bar that is visible only on a terminal, and disappears when it is dropped.
pub fn progress_bar(context: &Context, template: &str, length: u64) -> ProgressBar {
    if !context.stderr_is_terminal {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::new(length).with_finish(ProgressFinish::AndClear);
    if let Ok(style) = ProgressStyle::with_template(template) {
        bar.set_style(style);
    }
    bar
}

/// The response header in JSON output.
#[derive(Debug, Serialize)]
pub struct HeaderJson {
    cluster_id: String,
    node_id: u64,
    /// `None` in responses of the etcd API.
    #[serde(skip_serializing_if = "Option::is_none")]
    leader_id: Option<u64>,
    term: u64,
    revision: u64,
}

impl From<&ResponseHeader> for HeaderJson {
    fn from(header: &ResponseHeader) -> HeaderJson {
        HeaderJson {
            cluster_id: cluster_id(header.cluster_id),
            node_id: header.node_id,
            leader_id: Some(header.leader_id),
            term: header.term,
            revision: header.revision,
        }
    }
}

impl From<Option<etcd::ResponseHeader>> for HeaderJson {
    fn from(header: Option<etcd::ResponseHeader>) -> HeaderJson {
        let header = header.unwrap_or_default();
        HeaderJson {
            cluster_id: cluster_id(header.cluster_id),
            node_id: header.member_id,
            leader_id: None,
            term: header.raft_term,
            revision: header.revision.cast_unsigned(),
        }
    }
}

/// A key in JSON output.
#[derive(Debug, Serialize)]
pub struct KeyJson {
    key: String,
    key_encoding: &'static str,
}

impl KeyJson {
    pub fn new(encoding: Encoding, key: &[u8]) -> KeyJson {
        let key = encoding.json(key);
        KeyJson {
            key: key.text,
            key_encoding: key.encoding,
        }
    }
}

/// A value with its metadata in JSON output.
#[derive(Debug, Serialize)]
pub struct ValueJson {
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_encoding: Option<&'static str>,
    /// Replaces a value that is too long for the terminal. A program could mistake a part for the value.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_omitted: Option<String>,
    /// The size of a value that was not read.
    #[serde(skip_serializing_if = "Option::is_none")]
    value_bytes: Option<u64>,
    create_revision: u64,
    mod_revision: u64,
    version: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    lease: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    deadline: Option<String>,
}

impl ValueJson {
    /// `value` is `None` if only the metadata was read.
    pub fn new(mut value: Option<&[u8]>, metadata: KeyMetadata) -> ValueJson {
        let value_omitted = value.take_if(|value| terminal::is_too_long(value)).map(|value| {
            format!(
                "{} is too long for a terminal: use a pipe",
                format_bytes(value.len() as u64)
            )
        });
        let value = value.map(|value| Encoding::Auto.json(value));
        ValueJson {
            value_bytes: metadata.value_bytes.filter(|_| value.is_none()),
            value_encoding: value.as_ref().map(|value| value.encoding),
            value: value.map(|value| value.text),
            value_omitted,
            create_revision: metadata.create_revision,
            mod_revision: metadata.mod_revision,
            version: metadata.version,
            lease: (metadata.lease != 0).then(|| lease_id(metadata.lease)),
            deadline: deadline(&metadata),
        }
    }
}

/// A key with its value and metadata in JSON output.
#[derive(Debug, Serialize)]
pub struct RowJson {
    #[serde(flatten)]
    key: KeyJson,
    #[serde(flatten)]
    value: ValueJson,
}

impl RowJson {
    pub fn new(encoding: Encoding, row: &Row, keys_only: bool) -> RowJson {
        let value = (!keys_only).then_some(&row.value[..]);
        RowJson {
            key: KeyJson::new(encoding, &row.key),
            value: ValueJson::new(value, row.metadata.unwrap_or_default()),
        }
    }
}

/// Returns the metadata of a key of the etcd API.
pub fn metadata(pair: &etcd::KeyValue) -> KeyMetadata {
    KeyMetadata {
        create_revision: pair.create_revision.cast_unsigned(),
        mod_revision: pair.mod_revision.cast_unsigned(),
        version: pair.version.cast_unsigned(),
        lease: pair.lease,
        ..KeyMetadata::default()
    }
}

/// Formats the deadline of a key, if it has one.
pub fn deadline(metadata: &KeyMetadata) -> Option<String> {
    (metadata.deadline_ms != 0).then(|| nezha_support::time::format_time(metadata.deadline_ms))
}

/// Formats a lease id as hexadecimal digits.
pub fn lease_id(id: i64) -> String {
    format!("{id:016x}")
}
