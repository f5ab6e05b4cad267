//! Shell: Reports to an event loop which of its operations can make progress.
//!
//! Tokens collect in a list, and only the first of a batch writes to the pipe that the loop
//! watches. The runtime therefore never needs the GIL, and a busy loop is woken once for many.

use std::io::{PipeReader, PipeWriter, Read, Write};
use std::sync::Arc;
use std::task::{Wake, Waker};

use parking_lot::Mutex;
use pyo3::prelude::*;

/// The wake-ups of one event loop.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Wakeups(Arc<Queue>);

/// Invariant: one byte is written for each batch of `tokens`.
struct Queue {
    tokens: Mutex<Vec<u64>>,
    reader: PipeReader,
    writer: PipeWriter,
}

impl Wakeups {
    pub(crate) fn waker(&self, token: u64) -> Waker {
        Arc::new(Token { queue: Arc::clone(&self.0), token }).into()
    }
}

#[pymethods]
impl Wakeups {
    #[new]
    fn new() -> PyResult<Self> {
        let (reader, writer) = std::io::pipe()?;
        Ok(Self(Arc::new(Queue { tokens: Mutex::default(), reader, writer })))
    }

    /// The descriptor that is readable when `take` would not block.
    #[cfg(unix)]
    fn fileno(&self) -> i32 {
        std::os::fd::AsRawFd::as_raw_fd(&self.0.reader)
    }

    /// Waits for the next batch of tokens.
    fn take(&self, py: Python<'_>) -> PyResult<Vec<u64>> {
        let read = || (&self.0.reader).read_exact(&mut [0]);
        let is_empty = self.0.tokens.lock().is_empty();
        if is_empty { crate::callback::detach(py, read) } else { read() }?;
        Ok(std::mem::take(&mut self.0.tokens.lock()))
    }

    /// Reports `token`, as an operation would.
    fn wake(&self, token: u64) {
        self.0.push(token);
    }
}

impl Queue {
    fn push(&self, token: u64) {
        let mut tokens = self.tokens.lock();
        tokens.push(token);
        let is_first = tokens.len() == 1;
        drop(tokens);
        if is_first {
            // It cannot fail: the pipe is empty, and its other end is open.
            drop((&self.writer).write_all(&[0]));
        }
    }
}

struct Token {
    queue: Arc<Queue>,
    token: u64,
}

impl Wake for Token {
    fn wake(self: Arc<Self>) {
        self.queue.push(self.token);
    }
}
