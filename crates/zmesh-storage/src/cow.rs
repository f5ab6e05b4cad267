//! Copy-on-write collections: clones share memory, and a change copies only the part that it
//! touches.
//!
//! A snapshot is written from such clones while the state continues to change.

mod map;
mod queue;
mod set;

pub use map::{Map, MapPath, Range};
pub use queue::Queue;
pub use set::SortedSet;

/// A key whose order can be approximated by comparing bytes.
pub trait SortKey: Ord {
    /// Bytes that never decrease as the key increases. Different keys may have the same bytes,
    /// which only makes a search slower. A key and its borrowed form must have the same.
    fn sort_bytes(&self) -> impl AsRef<[u8]>;
}

impl SortKey for [u8] {
    #[inline]
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        self
    }
}

impl SortKey for u64 {
    #[inline]
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        self.to_be_bytes()
    }
}

impl<A: SortKey, B: Ord> SortKey for (A, B) {
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        self.0.sort_bytes()
    }
}
