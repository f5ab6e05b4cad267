//! Scans and fills long runs of zeros, such as the preallocated part of a segment.
//!
//! The functions work a block at a time, with `memcmp` and `memcpy`. Loops over single bytes would
//! dominate the startup time of an unoptimized build.

static BLOCK: [u8; 4_096] = [0; 4_096];

/// Whether all bytes are zero.
pub(super) fn is_zero(bytes: &[u8]) -> bool {
    bytes.chunks(BLOCK.len()).all(|chunk| *chunk == BLOCK[..chunk.len()])
}

/// Equivalent to `bytes.resize(length, 0)`.
pub(super) fn resize(bytes: &mut Vec<u8>, length: usize) {
    bytes.truncate(length);
    bytes.reserve(length - bytes.len());
    while bytes.len() < length {
        bytes.extend_from_slice(&BLOCK[..BLOCK.len().min(length - bytes.len())]);
    }
}
