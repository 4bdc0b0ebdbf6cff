//! Writes to stdout, and decides what it means for the command if that fails.

use std::io::{self, Write};
use std::sync::atomic::{AtomicBool, Ordering};

use nezha_support::console::escape_controls;

use crate::error::CliError;

/// Whether stdout has no reader.
static IS_CLOSED: AtomicBool = AtomicBool::new(false);
/// Whether [`keep_exit_code`] was called.
static KEEPS_EXIT_CODE: AtomicBool = AtomicBool::new(false);
/// Whether a write has failed since then.
static HAS_FAILED: AtomicBool = AtomicBool::new(false);

/// Turns later errors of stdout into a warning. A command that changes something calls this, because a script
/// would take the error to mean that nothing has changed.
pub fn keep_exit_code() {
    KEEPS_EXIT_CODE.store(true, Ordering::Relaxed);
}

/// Writes text with its control characters escaped.
pub fn print(text: &[u8]) -> Result<(), CliError> {
    print_raw(escape_controls(&String::from_utf8_lossy(text)).as_bytes())
}

/// Writes bytes as they are, and flushes. Drops them if stdout is closed, so that the command still returns
/// its exit code.
pub fn print_raw(bytes: &[u8]) -> Result<(), CliError> {
    if HAS_FAILED.load(Ordering::Relaxed) {
        return Ok(());
    }
    let mut stdout = io::stdout().lock();
    match stdout.write_all(bytes).and_then(|()| stdout.flush()) {
        Ok(()) => {}
        Err(error) if error.kind() == io::ErrorKind::BrokenPipe => IS_CLOSED.store(true, Ordering::Relaxed),
        Err(error) if KEEPS_EXIT_CODE.load(Ordering::Relaxed) => {
            HAS_FAILED.store(true, Ordering::Relaxed);
            nezha_support::errln!("warning: cannot write to stdout: {error}; only the output is lost");
        }
        Err(error) => return Err(CliError::io("write to stdout")(error)),
    }
    Ok(())
}

/// Ends a command that prints continuously, if stdout is closed. Its exit code is then 0.
pub fn end_if_stdout_closed() -> Result<(), CliError> {
    if IS_CLOSED.load(Ordering::Relaxed) {
        return Err(CliError::io("write to stdout")(io::ErrorKind::BrokenPipe.into()));
    }
    Ok(())
}
