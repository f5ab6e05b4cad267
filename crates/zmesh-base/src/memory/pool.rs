//! The large buffers that are in use, so that equal ones are kept and charged only once.
//!
//! Buffers are found by their content, so sharing never depends on what they mean or how old they
//! are. Pure.
//!
//! Invariant: a buffer is listed no longer than it is in use.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};

use bytes::Bytes;

/// The number of places at which a fingerprint reads a buffer, and the bytes that it reads at each.
const SAMPLES: usize = 16;
const SAMPLE_BYTES: usize = 64;

/// The shared buffers of a budget.
#[derive(Debug, Default)]
pub(super) struct Pool(Mutex<PooledBuffer>);

#[derive(Debug, Default)]
struct PooledBuffer {
    /// The latest buffer with each fingerprint.
    by_content: BTreeMap<u64, Weak<Buffer>>,
    /// The latest buffer that starts at each address.
    by_address: BTreeMap<usize, Weak<Buffer>>,
}

impl Pool {
    /// Returns a listed buffer that contains or equals `bytes`. Otherwise lists the result of
    /// `charge`, which must be `bytes` without a copy.
    pub(super) fn share<E>(
        self: &Arc<Self>,
        bytes: Bytes,
        charge: impl FnOnce(Bytes) -> Result<Bytes, E>,
    ) -> Result<Bytes, E> {
        let start = bytes.as_ptr().addr();
        // Dropping a buffer takes the lock, so each is dropped, and compared, outside it.
        let before =
            self.lock().by_address.range(..=start).next_back().and_then(|it| it.1.upgrade());
        if let Some(buffer) = before {
            let offset = start - buffer.bytes.as_ptr().addr();
            if offset + bytes.len() <= buffer.bytes.len() {
                return Ok(Bytes::from_owner(User(buffer)).slice(offset..offset + bytes.len()));
            }
        }
        let fingerprint = fingerprint(&bytes);
        let similar = self.lock().by_content.get(&fingerprint).and_then(Weak::upgrade);
        if let Some(equal) = similar.filter(|buffer| buffer.bytes == bytes) {
            return Ok(Bytes::from_owner(User(equal)));
        }
        let pool = Arc::clone(self);
        let buffer = Arc::new(Buffer { bytes: charge(bytes)?, fingerprint, pool });
        let mut listed = self.lock();
        listed.by_content.insert(fingerprint, Arc::downgrade(&buffer));
        listed.by_address.insert(start, Arc::downgrade(&buffer));
        drop(listed);
        Ok(Bytes::from_owner(User(buffer)))
    }

    fn lock(&self) -> MutexGuard<'_, PooledBuffer> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[derive(Debug)]
struct Buffer {
    bytes: Bytes,
    fingerprint: u64,
    pool: Arc<Pool>,
}

impl Drop for Buffer {
    fn drop(&mut self) {
        let mut listed = self.pool.lock();
        listed.by_address.remove(&self.bytes.as_ptr().addr());
        // Another buffer with the same fingerprint may have replaced this one.
        if listed.by_content.get(&self.fingerprint).is_some_and(|it| it.strong_count() == 0) {
            listed.by_content.remove(&self.fingerprint);
        }
    }
}

/// One reference to a buffer.
struct User(Arc<Buffer>);

impl AsRef<[u8]> for User {
    fn as_ref(&self) -> &[u8] {
        &self.0.bytes
    }
}

/// A hash of the length and of a few samples. A collision only prevents sharing.
fn fingerprint(bytes: &[u8]) -> u64 {
    let mut hasher = DefaultHasher::new();
    bytes.len().hash(&mut hasher);
    for part in bytes.chunks(bytes.len() / SAMPLES + 1) {
        part[..part.len().min(SAMPLE_BYTES)].hash(&mut hasher);
    }
    bytes[bytes.len().saturating_sub(SAMPLE_BYTES)..].hash(&mut hasher);
    hasher.finish()
}
