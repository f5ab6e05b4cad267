//! Shell: Throttles snapshot writing so that the replica's foreground work has priority.
//!
//! Writing a million keys occupies a CPU and the disk for a second, which on a small machine would
//! stall all other writes. The writer therefore sleeps after each chunk for twice as long as the
//! chunk took. A snapshot takes three times as long, and leaves the CPU and disk free for two
//! thirds of that time.

use std::io::{self, Write};
use std::time::{Duration, Instant};

use crate::machine::Image;

/// The chunk size: small enough that no other write waits long.
const CHUNK_BYTES: usize = 64 * 1024;
/// How long the writer sleeps, as a multiple of the time the chunk took.
const SLEEP_FACTOR: u32 = 2;
/// The maximum sleep, so that a disk stall does not pause a snapshot indefinitely.
const SLEEP_MAX: Duration = Duration::from_millis(100);

/// Wraps an image so that it sleeps between chunks.
pub(super) fn throttled(image: Image) -> Image {
    Box::new(move |out| {
        let mut throttled = Throttled { out, left: CHUNK_BYTES, began: now() };
        image(&mut throttled)
    })
}

struct Throttled<'a> {
    out: &'a mut dyn Write,
    /// Bytes left before the next sleep.
    left: usize,
    /// When the current chunk started.
    began: Instant,
}

impl Write for Throttled<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let written = self.out.write(&bytes[..bytes.len().min(self.left)])?;
        self.left -= written;
        if self.left == 0 {
            sleep((self.began.elapsed() * SLEEP_FACTOR).min(SLEEP_MAX));
            self.left = CHUNK_BYTES;
            self.began = now();
        }
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[expect(clippy::disallowed_methods, reason = "a shell reads the clock")]
fn now() -> Instant {
    Instant::now()
}

#[expect(clippy::disallowed_methods, reason = "runs on a dedicated background thread")]
fn sleep(period: Duration) {
    std::thread::sleep(period);
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Throttling does not change the snapshot's content.
    #[test]
    fn bytes_are_the_same() {
        let all: Vec<u8> = (0..=u8::MAX).cycle().take(3 * CHUNK_BYTES + 7).collect();
        let written = all.clone();
        let image: Image = Box::new(move |out| {
            written.chunks(CHUNK_BYTES + 13).try_for_each(|chunk| out.write_all(chunk))
        });
        let mut found = Vec::new();
        throttled(image)(&mut found).unwrap();
        assert!(found == all);
    }

    /// Write errors are propagated.
    #[test]
    fn write_error_is_propagated() {
        struct Full;
        impl Write for Full {
            fn write(&mut self, _: &[u8]) -> io::Result<usize> {
                Err(io::Error::from(io::ErrorKind::StorageFull))
            }
            fn flush(&mut self) -> io::Result<()> {
                Ok(())
            }
        }
        let image: Image = Box::new(|out| out.write_all(&[1; 9]));
        let error = throttled(image)(&mut Full).unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
    }
}
