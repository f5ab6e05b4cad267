//! Shell: Reuses the buffers of large messages within a process.
//!
//! The system's allocator returns large blocks to the kernel, so each new one costs a page fault
//! per 4 KiB. That is dearer than everything else that happens to a large message.

use std::collections::BTreeMap;

use bytes::Bytes;
use parking_lot::Mutex;

/// The allocator reuses smaller blocks well enough.
pub const REUSED_BYTES_MIN: usize = 16 << 10;
/// The most memory that is kept.
const SPARE_BYTES_MAX: usize = 32 << 20;
/// New buffers grow in these steps, so that they fit later messages of about the same size.
const STEP_BYTES: usize = 4 << 10;

static SPARE: Mutex<Spare> = Mutex::new(Spare::new());

/// The buffers that are not in use.
#[derive(Debug)]
struct Spare {
    by_capacity: BTreeMap<usize, Vec<Vec<u8>>>,
    bytes: usize,
}

/// Returns its buffer when it is dropped, unless that is still shared.
struct Lent(Bytes);

/// An empty buffer with at least this capacity.
#[inline]
pub fn with_capacity(bytes: usize) -> Vec<u8> {
    if bytes < REUSED_BYTES_MIN {
        return Vec::with_capacity(bytes);
    }
    spare(bytes).unwrap_or_else(|| Vec::with_capacity((bytes + 1).next_multiple_of(STEP_BYTES)))
}

/// Like [`with_capacity`], but never allocates.
pub fn spare(bytes: usize) -> Option<Vec<u8>> {
    SPARE.lock().take(bytes)
}

/// The same bytes, whose buffer is reused after their last clone has been dropped.
#[inline]
pub fn lend(bytes: Bytes) -> Bytes {
    if bytes.len() < REUSED_BYTES_MIN { bytes } else { Bytes::from_owner(Lent(bytes)) }
}

/// Two pieces as one. They are copied unless `tail` is empty.
pub fn joined(head: &Bytes, tail: &[u8]) -> Bytes {
    if tail.is_empty() {
        return head.clone();
    }
    let mut whole = with_capacity(head.len() + tail.len());
    whole.extend_from_slice(head);
    whole.extend_from_slice(tail);
    lend(whole.into())
}

/// Frees the spare buffers. Nodes call this every few seconds, so an idle process keeps none.
pub fn free_spare() {
    let freed = std::mem::replace(&mut *SPARE.lock(), Spare::new());
    drop(freed);
}

impl Spare {
    const fn new() -> Self {
        Self { by_capacity: BTreeMap::new(), bytes: 0 }
    }

    /// Queues count only the length of a message, so its buffer is at most twice as large.
    fn take(&mut self, bytes: usize) -> Option<Vec<u8>> {
        let mut fitting = self.by_capacity.range_mut(bytes..=bytes.saturating_mul(2));
        let (&capacity, buffers) = fitting.next()?;
        // The last one is the most likely to be in the cache.
        let buffer = buffers.pop();
        if buffers.is_empty() {
            self.by_capacity.remove(&capacity);
        }
        self.bytes -= capacity;
        buffer
    }

    fn keep(&mut self, buffer: Vec<u8>) {
        let capacity = buffer.capacity();
        if capacity >= REUSED_BYTES_MIN && self.bytes + capacity <= SPARE_BYTES_MAX {
            self.bytes += capacity;
            self.by_capacity.entry(capacity).or_default().push(buffer);
        }
    }
}

impl AsRef<[u8]> for Lent {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

impl Drop for Lent {
    fn drop(&mut self) {
        if let Ok(mut unshared) = std::mem::take(&mut self.0).try_into_mut() {
            // The conversion moves the contents to the start of the buffer.
            unshared.clear();
            SPARE.lock().keep(unshared.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buffer_returns_after_its_last_slice() {
        let size = 3 * REUSED_BYTES_MIN + 1;
        let mut buffer = with_capacity(size);
        buffer.resize(size, 7);
        let address = buffer.as_ptr();
        let slice = lend(buffer.into()).slice(5..9);
        assert!(spare(size).is_none());
        drop(slice);
        assert!(spare(size / 3).is_none(), "it is too large for this message");
        let reused = spare(size).unwrap();
        assert_eq!((reused.as_ptr(), reused.len()), (address, 0));
    }

    #[test]
    fn spare_memory_is_bounded() {
        let mut spare = Spare::new();
        (0..5).for_each(|_| spare.keep(Vec::with_capacity(SPARE_BYTES_MAX / 4)));
        assert_eq!(std::iter::from_fn(|| spare.take(SPARE_BYTES_MAX / 4)).count(), 4);
        assert_eq!(spare.bytes, 0);
    }
}
