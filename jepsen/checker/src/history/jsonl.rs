//! History format of this harness: one JSON document per line. The first line contains format, version, seed
//! and facts about the run. The other lines are operations, watches and faults in any order.
//!
//! ```text
//! {"format":"nezha-jepsen-history","version":1,"seed":7,"run":{"nodes":3}}
//! {"operation":{"process":0,"invoked":1200,"ended":5300,"call":{"f":"read","key":"r1"},"outcome":{...}}}
//! {"watch":{"invoked":800,"start":"r","end":"s","start_revision":0,"updates":[...],...}}
//! {"fault":{"kind":"kill","members":["n1"],"detail":"SIGKILL","began":900,"ended":null}}
//! ```

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

use super::error::ReadError;
use super::{Fault, History, Operation, Watch};

/// Name of the format in the first line.
pub const FORMAT: &str = "nezha-jepsen-history";
/// Current version of the format.
pub const VERSION: u64 = 1;

/// The first line.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Header {
    format: String,
    version: u64,
    /// The seed from which the run has drawn its faults and operations.
    pub seed: u64,
    /// Other facts about the run.
    #[serde(default)]
    pub run: Map<String, Value>,
}

impl Header {
    /// Header in the current version.
    pub fn new(seed: u64, run: Map<String, Value>) -> Header {
        Header {
            format: FORMAT.to_owned(),
            version: VERSION,
            seed,
            run,
        }
    }
}

#[derive(Serialize)]
#[serde(rename_all = "kebab-case")]
enum LineRef<'a> {
    Operation(&'a Operation),
    Watch(&'a Watch),
    Fault(&'a Fault),
}

#[derive(Deserialize)]
#[serde(rename_all = "kebab-case")]
enum Line {
    Operation(Operation),
    Watch(Watch),
    Fault(Fault),
}

/// Writes a history. Supports several threads.
#[derive(Debug)]
pub struct Writer {
    file: Mutex<BufWriter<File>>,
}

impl Writer {
    /// Creates the file and writes the first line.
    ///
    /// Errors: such as an existing file, which is never overwritten.
    pub fn create(path: &Path, header: &Header) -> io::Result<Writer> {
        let file = File::create_new(path)?;
        let writer = Writer {
            file: Mutex::new(BufWriter::with_capacity(1 << 18, file)),
        };
        writer.line(header)?;
        writer.flush()?;
        Ok(writer)
    }

    /// Appends an operation.
    pub fn operation(&self, operation: &Operation) -> io::Result<()> {
        self.line(&LineRef::Operation(operation))
    }

    /// Appends a watch.
    pub fn watch(&self, watch: &Watch) -> io::Result<()> {
        self.line(&LineRef::Watch(watch))
    }

    /// Appends a fault.
    pub fn fault(&self, fault: &Fault) -> io::Result<()> {
        self.line(&LineRef::Fault(fault))
    }

    /// Flushes the buffer to the file.
    pub fn flush(&self) -> io::Result<()> {
        self.file.lock().flush()
    }

    fn line<T: Serialize>(&self, line: &T) -> io::Result<()> {
        let mut bytes = serde_json::to_vec(line)?;
        bytes.push(b'\n');
        // Each line is written at once, so that threads never mix their lines.
        self.file.lock().write_all(&bytes)
    }
}

/// Reads the history at `path`, with the errors of [`parse`].
pub fn read(path: &Path) -> Result<History, ReadError> {
    let text = std::fs::read_to_string(path).map_err(|source| ReadError::File {
        path: path.to_owned(),
        source,
    })?;
    parse(&text).map(|(_, history)| history)
}

/// Reads a history from the text of its file.
///
/// Errors contain the line. An incomplete last line is an error, because the writer was killed and more lines
/// may be missing.
pub fn parse(text: &str) -> Result<(Header, History), ReadError> {
    let Some((first, _)) = text.split_once('\n') else {
        return Err(ReadError::Incomplete { line: 1 });
    };
    let header = header(first)?;
    let mut history = History::default();
    for (number, line) in text.split_inclusive('\n').enumerate().skip(1) {
        let number = number + 1;
        let Some(line) = line.strip_suffix('\n') else {
            return Err(ReadError::Incomplete { line: number });
        };
        match serde_json::from_str(line).map_err(|error| ReadError::line(number, &error))? {
            Line::Operation(operation) => history.operations.push(operation),
            Line::Watch(watch) => history.watches.push(watch),
            Line::Fault(fault) => history.faults.push(fault),
        }
    }
    history.sort();
    Ok((header, history))
}

fn header(line: &str) -> Result<Header, ReadError> {
    /// Fields that all versions have.
    #[derive(Deserialize)]
    struct Name {
        format: String,
        version: u64,
    }
    let name: Name = serde_json::from_str(line)
        .map_err(|error| ReadError::line(1, &format!("expected the header of a {FORMAT}: {error}")))?;
    if name.format != FORMAT || name.version != VERSION {
        return Err(ReadError::Version {
            format: name.format,
            version: name.version,
            supported: format!("{FORMAT} version {VERSION}"),
        });
    }
    serde_json::from_str(line).map_err(|error| ReadError::line(1, &error))
}

impl History {
    /// Sorts operations and watches by invocation and faults by their start.
    pub fn sort(&mut self) {
        self.operations
            .sort_by_key(|operation| (operation.invoked, operation.ended.unwrap_or(u64::MAX)));
        self.watches.sort_by_key(|watch| watch.invoked);
        self.faults.sort_by_key(|fault| (fault.began, fault.ended));
    }
}
