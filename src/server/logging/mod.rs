//! A node's log output, which must never block or stop the node. A separate thread writes the lines, lines
//! are dropped if that thread falls behind or fails, and repeated events are only counted.

pub mod audit;
mod repeats;

use std::io::{self, Write, stderr};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;

use nezha_config::{Config, LogFormat};
use nezha_support::console::escape_controls;
use parking_lot::Mutex;
pub use repeats::UNLIMITED;
use repeats::{Repeats, WINDOW};
use tracing_appender::non_blocking::{NonBlocking, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Registry, fmt, reload};

/// Capacity of the queue in lines; a line has some hundred bytes.
const LINES_MAX: usize = 10_000;

/// How long an exiting process waits for queued lines to be written. If stderr is a file on a busy disk, that
/// can take seconds.
const FLUSH_WAIT: Duration = Duration::from_secs(5);

/// The writer of log lines.
static WRITER: Mutex<Option<LineWriter>> = Mutex::new(None);

struct LineWriter {
    lines: NonBlocking,
    /// Dropping the guard stops the thread that writes the lines, after the last line.
    guard: WorkerGuard,
    /// Closed when this thread has ended.
    ended: Receiver<()>,
}

/// Output of the thread that writes the lines.
struct Output<W> {
    to: W,
    /// Dropped when the thread ends, which closes [`LineWriter::ended`].
    _running: Sender<()>,
}

impl<W: Write> Write for Output<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Each call has one whole line.
        let line = nezha_api::errors::translate(String::from_utf8_lossy(bytes).into_owned());
        self.to.write_all(escape_controls(&line).as_bytes())?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.to.flush()
    }
}

impl LineWriter {
    fn start(to: impl Write + Send + 'static, lines_max: usize) -> LineWriter {
        let (_running, ended) = channel();
        let (lines, guard) = NonBlockingBuilder::default()
            .lossy(true)
            .buffered_lines_limit(lines_max)
            .thread_name("log")
            .finish(Output { to, _running });
        LineWriter { lines, guard, ended }
    }

    /// Waits until the queued lines are written, for at most `limit`. Later lines are lost.
    fn finish(self, limit: Duration) {
        // In a thread, because dropping the guard may block forever if the reader of stderr hangs.
        let flushing = std::thread::Builder::new().spawn(move || drop(self.guard));
        if flushing.is_ok() {
            let _ = self.ended.recv_timeout(limit);
        }
    }
}

/// The filter of log lines, and its configured value.
static FILTER: Mutex<Option<(reload::Handle<EnvFilter, Registry>, String)>> = Mutex::new(None);

/// Parses the value of `--log-level`. Regular expressions are not supported, because they could exhaust
/// memory.
fn parse(level: &str) -> Result<EnvFilter, String> {
    let mut level = level.to_owned();
    // The library takes an unknown word for a target, and logs no other target unless a default level is set.
    let words = Vec::from_iter(
        level
            .split(',')
            .filter(|part| !part.is_empty() && !part.contains('=')),
    );
    if let Some(word) = words.iter().find(|word| word.parse::<LevelFilter>().is_err()) {
        return Err(format!(
            "unknown level {word:?}; use error, warn, info, debug, trace, off, or TARGET=LEVEL"
        ));
    }
    if words.is_empty() {
        level += ",warn";
    }
    let filter = EnvFilter::builder().with_regex(false).parse(level);
    filter.map_err(|error| error.to_string())
}

/// Starts logging to stderr. Call it only once.
///
/// Errors: the log level of `config` is invalid.
pub fn start(config: &Config) -> Result<(), String> {
    let filter = parse(&config.log_level)?;
    let writer = LineWriter::start(stderr(), LINES_MAX);
    let repeats = Repeats::default();
    let lines = fmt::layer().with_writer(writer.lines.clone());
    *WRITER.lock() = Some(writer);
    nezha_store::BEFORE_EXIT.get_or_init(|| flush);
    let lines = match config.log_format {
        LogFormat::Text => lines.with_ansi(false).boxed(),
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
    };
    let (filter, handle) = reload::Layer::new(filter);
    *FILTER.lock() = Some((handle, config.log_level.clone()));
    tracing_subscriber::registry()
        .with(filter)
        .with(lines.with_filter(repeats.clone()))
        .init();
    let report = move || {
        loop {
            std::thread::sleep(WINDOW);
            repeats.report();
        }
    };
    // Without this thread, the counts of repeated events are not logged; nothing else depends on it.
    let _ = std::thread::Builder::new()
        .name("log-repeats".to_owned())
        .spawn(report);
    Ok(())
}

/// Changes the filter of log lines, with the syntax of `--log-level`; `default` restores the configured one.
/// Errors: it is invalid.
pub fn set_level(level: &str) -> Result<(), String> {
    match &*FILTER.lock() {
        Some((filter, configured)) => {
            let level = if level == "default" { configured } else { level };
            filter.reload(parse(level)?).map_err(|error| error.to_string())
        }
        None => Err("this process has no log output".to_owned()),
    }
}

/// Disables the log lines of the crate `target`.
pub fn disable(target: &str) {
    let level = level();
    let off = format!("{target}=off");
    // Directives for modules of the crate would take precedence.
    let others = level
        .split(',')
        .filter(|directive| !directive.starts_with(target));
    // Fails only if this process has no log output.
    let _ = set_level(&others.chain([&*off]).collect::<Vec<_>>().join(","));
}

/// Returns the filter of log lines.
pub fn level() -> String {
    let filter = FILTER.lock();
    let current = filter
        .as_ref()
        .and_then(|(filter, _)| filter.with_current(EnvFilter::to_string).ok());
    current.unwrap_or_default()
}

/// Writes a line without time and level.
pub fn print(text: &str) {
    let mut writer = WRITER.lock();
    if let Some(writer) = &mut *writer {
        // This only queues the line, and cannot fail.
        let _ = writer.lines.write_all(format!("{text}\n").as_bytes());
    }
}

/// Writes the queued lines, for at most `FLUSH_WAIT`. Later lines are lost.
pub fn flush() {
    // Other callers wait, too, because they may end the process.
    let mut writer = WRITER.lock();
    if let Some(writer) = writer.take() {
        writer.finish(FLUSH_WAIT);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};

    use super::*;

    /// Regression: the level `warning` silenced the log.
    #[test]
    fn a_misspelled_level_is_refused_and_a_misspelled_target_keeps_the_warnings() {
        for level in ["warning", "info,nezha", "nezha=loud"] {
            assert!(parse(level).is_err(), "{level}");
        }
        assert_eq!(parse("nehza=debug").unwrap().to_string(), "nehza=debug,warn");
        assert_eq!(parse("error").unwrap().to_string(), "error");
    }

    #[test]
    fn a_line_has_no_control_characters() {
        let mut output = Output {
            to: Vec::new(),
            _running: channel().0,
        };
        output.write_all(b"dir=a\x1b[2J\n").unwrap();
        assert_eq!(output.to, b"dir=a\\u001b[2J\n");
    }

    /// Blocks until the test ends, as a full pipe without a reader does.
    struct Stuck(Receiver<()>);

    impl Write for Stuck {
        fn write(&mut self, _: &[u8]) -> io::Result<usize> {
            let _ = self.0.recv_timeout(Duration::from_secs(60));
            Err(io::ErrorKind::BrokenPipe.into())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Regression: a log line that could not be written ended the process.
    #[test]
    fn a_writer_that_blocks_or_fails_does_not_block_logging() {
        let (release, stuck) = channel();
        let mut writer = LineWriter::start(Stuck(stuck), 10);
        for _ in 0..1_000 {
            writer.lines.write_all(b"a line\n").unwrap();
        }
        assert!(writer.lines.error_counter().dropped_lines() > 900);
        writer.finish(Duration::from_millis(10));
        drop(release);
    }

    /// Needs seconds for a line, as a busy disk does.
    struct Slow(Arc<AtomicUsize>);

    impl Write for Slow {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            std::thread::sleep(Duration::from_secs(2));
            self.0.fetch_add(1, Ordering::Relaxed);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Regression: a process ended without the log line that says why.
    #[test]
    fn the_last_line_is_written_although_the_disk_is_slow() {
        let written = Arc::<AtomicUsize>::default();
        let mut writer = LineWriter::start(Slow(written.clone()), 10);
        writer.lines.write_all(b"the reason\n").unwrap();
        writer.finish(Duration::from_secs(60));
        assert_eq!(written.load(Ordering::Relaxed), 1);
    }
}
