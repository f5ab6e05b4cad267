//! The keys of copy-on-write maps and sets.
//!
//! Pure.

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
