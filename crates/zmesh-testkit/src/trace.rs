//! The trace of a run: readable lines, a checksum of everything sent for comparing runs, and a
//! logical clock that totally orders client events.

use std::collections::VecDeque;
use std::fmt::Display;
use std::sync::Arc;

use parking_lot::Mutex;
use zmesh_base::Time;

/// The number of lines kept. Older lines are only counted.
const LINES_MAX: usize = 200_000;

/// The trace of one run. Clones share state.
#[derive(Clone, Default)]
pub struct Trace(Arc<Mutex<Inner>>);

#[derive(Default)]
struct Inner {
    now: Time,
    lines: VecDeque<String>,
    dropped: usize,
    sum: u64,
    stamp: u64,
}

impl Trace {
    /// Sets the timestamp of the following lines.
    pub fn set_now(&self, now: Time) {
        self.0.lock().now = now;
    }

    /// Records an event.
    pub fn line(&self, text: impl Display) {
        let mut inner = self.0.lock();
        let line = format!("{} {text}", inner.now);
        inner.add(line.as_bytes());
        inner.lines.push_back(line);
        if inner.lines.len() > LINES_MAX {
            inner.lines.pop_front();
            inner.dropped += 1;
        }
    }

    /// Adds a sent message to the checksum. The message is also traced as a line if
    /// `ZMESH_MESSAGES` is set.
    pub fn message(&self, from: &str, bytes: &[u8]) {
        if std::env::var_os("ZMESH_MESSAGES").is_some() {
            self.line(format_args!("{from} sends {}", bytes.escape_ascii()));
        }
        let mut inner = self.0.lock();
        inner.add(from.as_bytes());
        inner.add(bytes);
    }

    /// The next logical timestamp, for the start or end of an operation.
    pub fn stamp(&self) -> u64 {
        let mut inner = self.0.lock();
        inner.stamp += 1;
        inner.stamp
    }

    /// The checksum of everything recorded so far.
    pub fn sum(&self) -> u64 {
        self.0.lock().sum
    }

    /// All retained lines.
    pub fn text(&self) -> String {
        let inner = self.0.lock();
        let dropped = format!("({} earlier lines dropped)\n", inner.dropped);
        let lines = inner.lines.iter().map(|line| format!("{line}\n"));
        std::iter::once(dropped).chain(lines).collect()
    }
}

/// A sink for log output. Each write becomes a line.
impl std::io::Write for Trace {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.line(String::from_utf8_lossy(bytes).trim_end());
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Inner {
    fn add(&mut self, bytes: &[u8]) {
        // Include the time, so that the checksum also detects timing differences.
        let when = u64::try_from(self.now.since_start().as_nanos()).unwrap_or(u64::MAX);
        let sum = u64::from(crc32c::crc32c(bytes)) ^ when;
        // Multiplication by an odd number is invertible, so no earlier input is lost.
        self.sum = (self.sum.rotate_left(7) ^ sum).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}
