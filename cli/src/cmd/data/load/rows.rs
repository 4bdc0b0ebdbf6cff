//! Parses the output of `kvctl scan -w jsonl` on a dedicated thread.

use std::io::{BufRead, Read};
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use futures::executor::block_on;
use nezha_api::VALUE_BYTES_CEILING;
use nezha_api::errors::STORE_IN_PIECES;
use nezha_api::v1::PutRequest;
use nezha_client::Expiry;
use nezha_support::time::parse_time;
use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::batch::pair_bytes;
use crate::cmd::data::lease::parse_id;
use crate::cmd::data::ttl::parse_ttl;
use crate::encoding::Encoding;
use crate::error::CliError;
use crate::output::format_bytes;

/// Limits on a page, and on the rows read ahead. A row above the byte limit gets a page to itself.
const PAGE_ROWS_MAX: usize = 4096;
const PAGE_BYTES_MAX: usize = 4 << 20;
/// JSON needs up to six bytes for each byte of a value.
const LINE_BYTES_MAX: u64 = 6 * VALUE_BYTES_CEILING as u64 + (1 << 20);

/// A parsed line of the input.
pub struct InputRow {
    /// The key with its value, and its lease or expiry.
    pub pair: PutRequest,
    /// Number of the line, counted from 1.
    pub line: u64,
}

/// An unknown field, such as `expires`, is an error, because the row would be written without its effect.
#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "an object with a key and a value")]
struct RowJson {
    key: String,
    #[serde(default)]
    key_encoding: Encoding,
    value: Option<String>,
    #[serde(default)]
    value_encoding: Encoding,
    lease: Option<String>,
    deadline: Option<Value>,
    ttl: Option<Value>,
    // The other fields of a scan describe the source, and ask for nothing.
    #[serde(default, rename = "create_revision")]
    _create_revision: IgnoredAny,
    #[serde(default, rename = "mod_revision")]
    _mod_revision: IgnoredAny,
    #[serde(default, rename = "version")]
    _version: IgnoredAny,
    #[serde(default, rename = "value_bytes")]
    _value_bytes: IgnoredAny,
}

/// The rows of the input, up to its end or its first invalid line.
pub struct Rows {
    queue: mpsc::Receiver<(InputRow, Option<OwnedSemaphorePermit>)>,
    thread: JoinHandle<Result<(), CliError>>,
}

impl Rows {
    /// Starts to read `input`. Ignores the lines before `from_line`.
    pub fn spawn(input: impl Read + Send + 'static, from_line: u64) -> Rows {
        let (sender, queue) = mpsc::channel(PAGE_ROWS_MAX);
        let thread = std::thread::spawn(move || {
            let mut input = nezha_client::text::stream(input);
            let mut text = Vec::new();
            let memory = Arc::new(Semaphore::new(PAGE_BYTES_MAX));
            for line in 1.. {
                text.clear();
                let parsed = match input.by_ref().take(LINE_BYTES_MAX).read_until(b'\n', &mut text) {
                    Ok(0) if line < from_line => {
                        Err(format!("the input ends before --from-line {from_line}"))
                    }
                    Ok(0) => break,
                    Ok(bytes) if bytes as u64 == LINE_BYTES_MAX => {
                        Err(format!("line too long: limit {}", format_bytes(LINE_BYTES_MAX)))
                    }
                    Ok(_) if line < from_line || text.trim_ascii().is_empty() => continue,
                    Ok(_) => parse(text.trim_ascii_end()),
                    Err(error) => Err(format!("cannot read the input: {error}")),
                };
                let pair = parsed.map_err(|cause| CliError::Usage(format!("line {line}: {cause}")))?;
                let bytes = pair_bytes(&pair).min(PAGE_BYTES_MAX) as u32;
                let permit = block_on(memory.clone().acquire_many_owned(bytes)).ok();
                if sender.blocking_send((InputRow { pair, line }, permit)).is_err() {
                    break;
                }
            }
            Ok(())
        });
        Rows { queue, thread }
    }

    /// Waits for a row, and returns all rows that were read; none at the end.
    pub async fn next_page(&mut self) -> Vec<InputRow> {
        let mut page = Vec::new();
        self.queue.recv_many(&mut page, PAGE_ROWS_MAX).await;
        page.into_iter().map(|(row, _permit)| row).collect()
    }

    /// Returns the error of the invalid line, if any. Call it after the last page.
    pub fn finish(self) -> Result<(), CliError> {
        self.thread
            .join()
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    }
}

fn parse(line: &[u8]) -> Result<PutRequest, String> {
    let row: RowJson = serde_json::from_slice(line).map_err(|error| {
        let cause = error.to_string().replace(" at line 1 column ", " at column ");
        format!(r#"{cause:.200}; each line must have the form {{"key":"k","value":"v"}}"#)
    })?;
    // The error of the decoder would print the whole value.
    let decode = |name: &str, encoding: Encoding, text: &str| {
        let invalid = |_| format!("the {name} is not valid {}", encoding.name());
        encoding.decode(text).map_err(invalid)
    };
    let expiry = parse_expiry(&row)?.to_proto();
    let value = row
        .value
        .ok_or("the row has no value; run the scan without --keys-only")?;
    let lease = row.lease.as_deref().map_or(Ok(0), parse_id);
    let pair = PutRequest {
        key: decode("key", row.key_encoding, &row.key)?.into(),
        value: decode("value", row.value_encoding, &value)?.into(),
        lease: lease.map_err(|cause| format!("invalid lease: {cause}"))?,
        expiry,
        precondition: None,
    };
    if pair.key.is_empty() {
        return Err("the key is empty".into());
    }
    if pair.key.len().max(pair.value.len()) > VALUE_BYTES_CEILING {
        let ceiling = format_bytes(VALUE_BYTES_CEILING as u64);
        return Err(format!(
            "row too large: more than {ceiling}, and --value-bytes-max may allow less; {STORE_IN_PIECES}"
        ));
    }
    Ok(pair)
}

fn parse_expiry(row: &RowJson) -> Result<Expiry, String> {
    match (&row.lease, &row.deadline, &row.ttl) {
        (_, None, None) => Ok(Expiry::Never),
        (None, Some(deadline), None) => match deadline.as_str().map(parse_time) {
            // The start of 1970 has passed like any other old deadline, whereas 0 means none.
            Some(Ok(deadline_ms)) => Ok(Expiry::AtMs(deadline_ms.max(1))),
            _ => Err(r#"invalid deadline: expected a time such as "2026-12-24T18:30:00Z""#.into()),
        },
        (None, None, Some(ttl)) => {
            let ttl = match ttl {
                Value::String(text) => parse_ttl(text).ok(),
                number => number
                    .as_f64()
                    .and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()),
            };
            let invalid =
                r#"invalid ttl: expected a time above 0, such as 30 (seconds) or "5m"; null means none"#;
            Ok(Expiry::After(ttl.filter(|ttl| !ttl.is_zero()).ok_or(invalid)?))
        }
        _ => Err("the row has more than one of lease, deadline and ttl".into()),
    }
}
