//! `kvd dump`: prints a stopped node's files in on-disk order.

use std::fmt;
use std::io::{self, Write};
use std::ops::ControlFlow;
use std::path::Path;

use bytes::Bytes;
use nezha_vlog::format::{FrameHeader, FrameKind, segment_path};
use nezha_vlog::inspect::{self, Item};
use nezha_vlog::{Record, ValueRef};
use serde::Serialize;

use super::{OfflineError, StoppedNode};
use nezha_store::command::decode_request;
use nezha_store::history::HistoryReader;
use nezha_store::index::{IndexError, IndexView, SYSTEM_END, ScanItem, ScanRange, ValueLocation};
use nezha_store::system::{self, RowText};

/// How [`dump`] prints each item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DumpFormat {
    /// One line of text per item.
    Text,
    /// One JSON object per line.
    JsonLines,
}

/// Writes all frames and records of the log, all records of the value segments, all index entries,
/// the system table and the history to `out`.
///
/// Keys are escaped. Values are printed as length and CRC-32. Corruption is printed where it occurs.
/// Blocking: locks the directory and reads all files. Memory: constant.
pub fn dump(dir: &Path, format: DumpFormat, out: &mut dyn Write) -> Result<(), OfflineError> {
    let stopped = StoppedNode::open(dir)?;
    let mut printer = Printer {
        format,
        out,
        failed: None,
    };
    printer.line(&Line::Node {
        cluster_id: format!("{:016x}", stopped.identity.cluster_id),
        node_id: stopped.identity.node_id,
        name: stopped.identity.name.clone(),
        store: stopped.store,
    });
    let log_dir = stopped.data.log_dir();
    inspect::walk(stopped.data.fs().as_ref(), &log_dir, &mut |item| {
        printer.line(&log_line(&log_dir, item))
    })?;
    for error in &stopped.unreadable {
        printer.line(&Line::Corruption {
            location: stopped.values.dir().display().to_string(),
            reason: error.to_string(),
        });
    }
    for segment in stopped.values.segments() {
        let summary = segment.summary();
        printer.line(&Line::Segment {
            file: segment.path().display().to_string(),
            bytes: summary.file_bytes,
        });
        let walked = segment.walk(&mut |at, record| printer.line(&record_line(at, &record)));
        if let Err(error) = walked {
            printer.line(&Line::Corruption {
                location: segment.path().display().to_string(),
                reason: error.to_string(),
            });
        }
    }
    stopped.index.scan(&ScanRange::all(), &mut |item| {
        printer.line(&index_line(item));
        printer.control_flow()
    })?;
    stopped.index.with_view(|view| {
        print_system(view, &mut printer)?;
        print_history(view, &mut printer)
    })??;
    match printer.failed {
        Some(error) => Err(error.into()),
        None => Ok(out.flush()?),
    }
}

fn print_system(view: &dyn IndexView, printer: &mut Printer<'_>) -> Result<(), IndexError> {
    view.scan_system(b"", SYSTEM_END, &mut |key, value| {
        printer.line(&match system::describe(key, value) {
            Ok(row) => Line::Row(row),
            Err(error) => Line::Corruption {
                location: view.dir().display().to_string(),
                reason: error.to_string(),
            },
        });
        printer.control_flow()
    })
}

fn print_history(view: &dyn IndexView, printer: &mut Printer<'_>) -> Result<(), IndexError> {
    let history = &view.state().history;
    if history.is_on() {
        printer.line(&Line::History {
            oldest_revision: history.compacted.max(1),
            bytes: history.bytes(),
            bytes_max: history.limit_bytes(),
        });
    }
    for change in HistoryReader::new(view).changes(0..u64::MAX) {
        let change = change?;
        printer.line(&Line::Change {
            revision: change.revision,
            time_ms: change.time_ms,
            op: if change.is_delete { "delete" } else { "put" },
            key: change.key.escape_ascii().to_string(),
            old: change.old.map(|entry| {
                Box::new(index_line(ScanItem::Row {
                    key: change.key,
                    entry,
                }))
            }),
        });
        if printer.failed.is_some() {
            break;
        }
    }
    Ok(())
}

/// One line of the output.
#[derive(Debug, Serialize)]
#[serde(tag = "item", rename_all = "snake_case")]
enum Line {
    Node {
        cluster_id: String,
        node_id: u64,
        name: String,
        store: u64,
    },
    Segment {
        file: String,
        bytes: u64,
    },
    Group {
        offset: u64,
        bytes: u64,
        frames: u32,
        durable_before: u64,
    },
    Frame {
        offset: u64,
        kind: &'static str,
        log_id: String,
        flag: bool,
        body_bytes: u32,
        /// Header and request of a command that has them.
        request: Option<String>,
    },
    Record {
        offset: u64,
        op: &'static str,

        key: String,
        log_index: u64,
        /// Original length.
        value_bytes: usize,
        stored_bytes: u32,
        /// Checksum of the stored bytes.
        value_crc32: String,
    },
    Footer {
        offset: u64,
        bytes: u64,
        entries: u32,
    },
    Torn {
        offset: u64,
        bytes: u64,
        case: String,
    },
    Corruption {
        location: String,
        reason: String,
    },
    Index {
        applied: Option<String>,
        revision: u64,
        keys: u64,
        live_bytes: u64,
        installed_at: Option<String>,
    },
    Entry {
        key: String,
        location: String,
        value_bytes: usize,
        create_revision: u64,
        mod_revision: u64,
        version: u64,
        lease: i64,
        deadline_ms: u64,
    },
    Row(RowText),
    History {
        oldest_revision: u64,
        bytes: u64,
        bytes_max: u64,
    },
    Change {
        revision: u64,
        time_ms: u64,
        op: &'static str,
        key: String,
        old: Option<Box<Line>>,
    },
}

impl fmt::Display for Line {
    #[expect(
        clippy::too_many_lines,
        reason = "one flat match with the format of each line"
    )]
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let none = || "none".to_owned();
        match self {
            Line::Node {
                cluster_id,
                node_id,
                name,
                store,
            } => {
                write!(
                    f,
                    "node {name} (id {node_id}) of cluster {cluster_id}, store-{store}"
                )
            }
            Line::Segment { file, bytes } => write!(f, "segment {file}: {bytes} bytes"),
            Line::Group {
                offset,
                bytes,
                frames,
                durable_before,
            } => {
                write!(
                    f,
                    "{offset:>12} group of {bytes} bytes, {frames} frames, durable before {durable_before}"
                )
            }
            Line::Frame {
                offset,
                kind,
                log_id,
                flag,
                body_bytes,
                request,
            } => {
                let flag = if *flag { " (flag set)" } else { "" };
                write!(f, "{offset:>12}   {kind} {log_id}{flag}, {body_bytes} bytes")?;
                request.iter().try_for_each(|request| write!(f, ": {request}"))
            }
            Line::Record {
                offset,
                op,
                key,
                log_index,
                value_bytes,
                stored_bytes,
                value_crc32,
            } => {
                let mut size = format!("{value_bytes} bytes");
                if *stored_bytes as usize != *value_bytes {
                    size += &format!(" compressed to {stored_bytes}");
                }
                write!(
                    f,
                    "{offset:>12}     {op} \"{key}\" at {log_index}: {size}, crc32 {value_crc32}"
                )
            }
            Line::Footer {
                offset,
                bytes,
                entries,
            } => {
                write!(f, "{offset:>12} footer of {bytes} bytes, {entries} entries")
            }
            Line::Torn { offset, bytes, case } => {
                write!(f, "{offset:>12} torn tail of {bytes} bytes ({case})")
            }
            Line::Corruption { location, reason } => write!(f, "CORRUPTION {location}: {reason}"),
            Line::Index {
                applied,
                revision,
                keys,
                live_bytes,
                installed_at,
            } => {
                let applied = applied.clone().unwrap_or_else(none);
                let installed = installed_at.clone().unwrap_or_else(none);
                write!(
                    f,
                    "index: applied {applied}, revision {revision}, {keys} keys, {live_bytes} live bytes, \
                     installed at {installed}"
                )
            }
            Line::Row(row) => write!(f, "system: {row}"),
            Line::History {
                oldest_revision,
                bytes,
                bytes_max,
            } => write!(
                f,
                "history: from revision {oldest_revision}, {bytes} bytes, limit {bytes_max}"
            ),
            Line::Change {
                revision,
                time_ms,
                op,
                key,
                old,
            } => {
                let old = old.as_ref().map_or_else(none, ToString::to_string);
                write!(
                    f,
                    "{revision:>12} {op} \"{key}\" at {time_ms} ms, before: {}",
                    old.trim_start()
                )
            }
            Line::Entry {
                key,
                location,
                value_bytes,
                create_revision,
                mod_revision,
                version,
                lease,
                deadline_ms,
            } => {
                write!(
                    f,
                    "             \"{key}\" {value_bytes} bytes {location}, created {create_revision}, \
                     modified {mod_revision}, version {version}, lease {lease:x}"
                )?;
                match deadline_ms {
                    0 => Ok(()),
                    _ => write!(f, ", deadline {deadline_ms} ms"),
                }
            }
        }
    }
}

struct Printer<'a> {
    format: DumpFormat,
    out: &'a mut dyn Write,
    /// The first error; nothing is written after it.
    failed: Option<io::Error>,
}

impl Printer<'_> {
    /// Ends a scan after an error.
    fn control_flow(&self) -> ControlFlow<()> {
        match self.failed {
            Some(_) => ControlFlow::Break(()),
            None => ControlFlow::Continue(()),
        }
    }

    fn line(&mut self, line: &Line) {
        if self.failed.is_some() {
            return;
        }
        let written = match self.format {
            DumpFormat::Text => writeln!(self.out, "{line}"),
            DumpFormat::JsonLines => serde_json::to_writer(&mut *self.out, line)
                .map_err(io::Error::from)
                .and_then(|()| self.out.write_all(b"\n")),
        };
        self.failed = written.err();
    }
}

fn log_line(log_dir: &Path, item: Item) -> Line {
    match item {
        Item::Segment { segment, bytes, .. } => Line::Segment {
            file: segment_path(log_dir, segment).display().to_string(),
            bytes,
        },
        Item::Group(group) => Line::Group {
            offset: group.offset,
            bytes: group.len,
            frames: group.frames,
            durable_before: group.durable_before,
        },
        Item::Frame {
            offset,
            header,
            request,
            ..
        } => frame_line(offset, &header, &request),
        Item::Record {
            value_ref, record, ..
        } => record_line(value_ref, &record),
        Item::Footer {
            offset,
            bytes,
            entries,
            ..
        } => Line::Footer {
            offset,
            bytes,
            entries,
        },
        Item::Torn {
            offset, bytes, case, ..
        } => Line::Torn {
            offset,
            bytes,
            case: case.to_string(),
        },
        Item::Corruption {
            segment,
            offset,
            reason,
        } => Line::Corruption {
            location: format!("{} offset {offset}", segment_path(log_dir, segment).display()),
            reason: reason.to_string(),
        },
    }
}

fn frame_line(offset: u64, header: &FrameHeader, request: &Bytes) -> Line {
    let kind = match header.kind {
        FrameKind::Blank => "blank",
        FrameKind::Membership => "membership",
        FrameKind::Command => "command",
        FrameKind::Vote => "vote",
        FrameKind::Committed => "committed",
        FrameKind::TruncateAfter => "truncate-after",
        FrameKind::Purged => "purged",
    };
    Line::Frame {
        offset,
        kind,
        log_id: header.log_id.to_string(),
        flag: header.flag,
        body_bytes: header.body_len,
        request: (!request.is_empty()).then(|| match decode_request(request, header.log_id.index) {
            Ok((header, request)) => format!("{header:?}, {request:?}"),
            Err(error) => error.to_string(),
        }),
    }
}

fn record_line(at: ValueRef, record: &Record) -> Line {
    Line::Record {
        offset: at.offset,
        op: if record.is_delete { "delete" } else { "put" },
        key: record.key.escape_ascii().to_string(),
        log_index: record.log_index,
        value_bytes: record.value.original_len(),
        stored_bytes: at.stored_len,
        value_crc32: format!("{:08x}", crc32fast::hash(record.value.stored_bytes())),
    }
}

fn index_line(item: ScanItem) -> Line {
    match item {
        ScanItem::Applied(state) => Line::Index {
            applied: state.applied.map(|id| id.to_string()),
            revision: state.revision,
            keys: state.keys,
            live_bytes: state.live_bytes,
            installed_at: state.installed_at.map(|id| id.to_string()),
        },
        ScanItem::Row { key, entry } => Line::Entry {
            key: key.escape_ascii().to_string(),
            value_bytes: entry.original_len(),
            create_revision: entry.create_revision,
            mod_revision: entry.mod_revision,
            version: entry.version,
            lease: entry.lease,
            deadline_ms: entry.deadline_ms,
            location: match &entry.location {
                ValueLocation::At(at) => format!("in {} at {}", at.segment, at.offset),
                ValueLocation::Inline(value) => format!("inline, crc32 {:08x}", crc32fast::hash(value)),
            },
        },
    }
}
