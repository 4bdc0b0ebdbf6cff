//! Prints rows and keys as they arrive, for listings of any length.

use nezha_api::v1::Row;
use serde::Serialize;

use crate::args::Format;
use crate::context::Context;
use crate::encoding::Encoding;
use crate::error::CliError;
use crate::output::{RowJson, format_bytes, print};
use crate::terminal::{self, format_value, wrap};

/// Columns for the key in a table, unless the terminal is narrow.
const KEY_WIDTH: usize = 32;
const BUFFER_BYTES: usize = 64 << 10;

/// Writes rows in one format, through a buffer.
pub struct Printer {
    buffer: Vec<u8>,
    format: Format,
    encoding: Encoding,
    keys_only: bool,
    key_width: usize,
    rows: u64,
}

impl Printer {
    pub fn new(context: &Context, keys_only: bool) -> Printer {
        Printer {
            buffer: Vec::new(),
            format: context.plain_format(),
            encoding: context.encoding,
            keys_only,
            key_width: terminal::width().map_or(KEY_WIDTH, |width| KEY_WIDTH.min(width / 5)),
            rows: 0,
        }
    }

    pub fn row(&mut self, row: &Row) -> Result<(), CliError> {
        match self.format {
            Format::Simple if self.keys_only => self.write_line(&self.encoding.encode(&row.key)),
            Format::Simple => {
                let key = self.encoding.encode(&row.key);
                self.write_line(&format!("{key}\t{}", format_value(&row.value)));
            }
            Format::Table => self.write_table_row(row),
            Format::Json | Format::Jsonl => {
                self.write_json(&RowJson::new(self.encoding, row, self.keys_only))?;
            }
        }
        self.end_row()
    }

    /// Writes a key on its own line, or `json` in the JSON formats.
    pub fn key<T: Serialize>(&mut self, key: &[u8], json: impl FnOnce() -> T) -> Result<(), CliError> {
        self.line(&self.encoding.encode(key), json)
    }

    /// Writes a line of text, or `json` in the JSON formats.
    pub fn line<T: Serialize>(&mut self, text: &str, json: impl FnOnce() -> T) -> Result<(), CliError> {
        match self.format {
            Format::Simple | Format::Table => self.write_line(text),
            Format::Json | Format::Jsonl => self.write_json(&json())?,
        }
        self.end_row()
    }

    pub fn flush(&mut self) -> Result<(), CliError> {
        print(&self.buffer)?;
        self.buffer.clear();
        Ok(())
    }

    /// Ends the JSON document.
    pub fn finish(&mut self) -> Result<(), CliError> {
        if self.format == Format::Json {
            self.write_line(if self.rows == 0 { "[]" } else { "\n]" });
        }
        self.flush()
    }

    fn end_row(&mut self) -> Result<(), CliError> {
        self.rows += 1;
        if self.buffer.len() >= BUFFER_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn write_line(&mut self, line: &str) {
        self.buffer.extend(line.as_bytes());
        self.buffer.push(b'\n');
    }

    fn write_table_row(&mut self, row: &Row) {
        if self.rows == 0 {
            self.write_cells(["KEY", "REVISION", "VERSION", "SIZE", "VALUE"]);
        }
        let metadata = row.metadata.unwrap_or_default();
        let size = if self.keys_only {
            metadata.value_bytes
        } else {
            Some(row.value.len() as u64)
        };
        self.write_cells([
            &self.encoding.encode(&row.key),
            &metadata.mod_revision.to_string(),
            &metadata.version.to_string(),
            &size.map_or("-".into(), format_bytes),
            &format_value(&row.value),
        ]);
    }

    /// Writes a row of the table. The widths are fixed, because rows are printed before all are known.
    fn write_cells(&mut self, [key, revision, version, size, value]: [&str; 5]) {
        let mut line = format!("{key:<0$} {revision:>12} {version:>8} {size:>9}", self.key_width);
        if !self.keys_only {
            line += &format!("  {value}");
        }
        self.write_line(&wrap(line.trim_end()));
    }

    fn write_json(&mut self, json: &impl Serialize) -> Result<(), CliError> {
        let (before, after) = match (self.format, self.rows) {
            (Format::Json, 0) => ("[\n", ""),
            (Format::Json, _) => (",\n", ""),
            _ => ("", "\n"),
        };
        self.buffer.extend(before.as_bytes());
        let written = serde_json::to_writer(&mut self.buffer, json);
        self.buffer.extend(after.as_bytes());
        written.map_err(|error| CliError::io("write JSON")(error.into()))
    }
}
