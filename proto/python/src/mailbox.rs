//! Tells an event loop which calls have finished, without taking the GIL.

use std::io::{self, Read, Write};
use std::os::fd::{AsRawFd, RawFd};
use std::os::unix::net::UnixStream;
use std::sync::Arc;

use parking_lot::Mutex;
use pyo3::prelude::*;

/// The numbers of finished calls, with a socket that is readable while there are any.
#[pyclass(frozen)]
pub(crate) struct Mailbox(Arc<Shared>);

struct Shared {
    finished: Mutex<Vec<u64>>,
    reader: UnixStream,
    writer: UnixStream,
}

#[pymethods]
impl Mailbox {
    #[new]
    fn new() -> io::Result<Mailbox> {
        let (reader, writer) = UnixStream::pair()?;
        reader.set_nonblocking(true)?;
        let finished = Mutex::default();
        Ok(Mailbox(Arc::new(Shared {
            finished,
            reader,
            writer,
        })))
    }

    fn fileno(&self) -> RawFd {
        self.0.reader.as_raw_fd()
    }

    fn take(&self) -> Vec<u64> {
        // The byte goes first, so that a number that arrives in between makes the socket readable again.
        let _ = (&self.0.reader).read(&mut [0; 8]);
        std::mem::take(&mut self.0.finished.lock())
    }
}

impl Mailbox {
    pub(crate) fn notice(&self, number: u64) -> Notice {
        let mailbox = self.0.clone();
        Notice { mailbox, number }
    }
}

/// Reports its number when it is dropped, so also if the runtime ends.
pub(crate) struct Notice {
    mailbox: Arc<Shared>,
    number: u64,
}

impl Drop for Notice {
    fn drop(&mut self) {
        let is_first = {
            let mut finished = self.mailbox.finished.lock();
            finished.push(self.number);
            finished.len() == 1
        };
        if is_first {
            // This can neither block nor fail: the socket is almost empty, and both ends are open.
            let _ = (&self.mailbox.writer).write_all(&[0]);
        }
    }
}
