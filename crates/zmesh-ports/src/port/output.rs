//! The unsent replies of a connection, which are reserved before they are encoded.
//!
//! Small fields are copied into buffers. Large values are not: all their readers share one buffer.
//!
//! Pure.

use std::collections::VecDeque;
use std::io::IoSlice;

use bytes::{Buf, Bytes, BytesMut};

use super::caller::Caller;
use super::charge::FREE_BYTES;
use crate::codec::Sink;
use crate::memory::{Exhausted, Priority, Reservation, SMALL_BYTES_MAX};

/// The least size of each buffer after the first.
const CHUNK_BYTES: usize = 32 << 10;

/// Encoded replies, in order.
#[derive(Debug, Default)]
pub(crate) struct Output {
    parts: VecDeque<Bytes>,
    /// The buffer that is being filled. Its contents follow `parts`.
    tail: BytesMut,
    len: usize,
    /// The memory of all buffers but the first.
    held: Vec<Reservation>,
}

impl Output {
    /// Appends a reply, or nothing at all. `encode` runs twice: to measure, and to write.
    pub(crate) fn put(
        &mut self,
        caller: &Caller,
        encode: impl Fn(&mut dyn Sink),
    ) -> Result<(), Exhausted> {
        let mut plan = ReplyPlan::default();
        encode(&mut plan);
        for value in &mut plan.shared {
            *value = caller.budget().share(value.clone(), caller.priority(Priority::Reply))?;
        }
        if self.tail.capacity() - self.tail.len() < plan.copied {
            self.add_buffer(caller, plan.copied)?;
        }
        self.len += plan.copied + plan.shared.iter().map(Bytes::len).sum::<usize>();
        encode(&mut Writer { output: self, shared: plan.shared.into_iter() });
        Ok(())
    }

    /// Appends a small reply that is already encoded, if the buffer has space for it.
    pub(crate) fn put_if_fitting(&mut self, reply: &[u8]) -> bool {
        let fits = reply.len() <= SMALL_BYTES_MAX.min(self.tail.capacity() - self.tail.len());
        if fits {
            self.tail.extend_from_slice(reply);
            self.len += reply.len();
        }
        fits
    }

    /// Removes bytes that were sent.
    pub(super) fn advance(&mut self, mut sent: usize) {
        self.len -= sent;
        while let Some(part) = self.parts.front_mut() {
            if sent < part.len() {
                return part.advance(sent);
            }
            sent -= part.len();
            self.parts.pop_front();
        }
        self.tail.advance(sent);
        if self.len == 0 && !(self.held.is_empty() && self.tail.try_reclaim(FREE_BYTES)) {
            *self = Self::default();
        }
    }

    /// Returns the number of unsent bytes.
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    /// Returns the unsent bytes, if they are contiguous.
    pub(super) fn contiguous(&self) -> Option<&[u8]> {
        self.parts.is_empty().then_some(&self.tail)
    }

    /// Returns the first unsent parts, padded with empty ones.
    pub(super) fn slices(&self) -> [IoSlice<'_>; 16] {
        let mut parts = self.parts.iter().map(|part| &part[..]).chain([&self.tail[..]]);
        std::array::from_fn(|_| IoSlice::new(parts.next().unwrap_or_default()))
    }

    fn add_buffer(&mut self, caller: &Caller, bytes: usize) -> Result<(), Exhausted> {
        let is_free = self.len == 0 && bytes <= FREE_BYTES;
        let size = if is_free { FREE_BYTES } else { bytes.max(CHUNK_BYTES) };
        if !is_free {
            self.held.push(caller.budget().try_reserve(size, caller.priority(Priority::Reply))?);
        }
        self.seal();
        self.tail = BytesMut::with_capacity(size);
        Ok(())
    }

    fn seal(&mut self) {
        if !self.tail.is_empty() {
            self.parts.push_back(self.tail.split().freeze());
        }
    }
}

/// The memory that a reply needs.
#[derive(Default)]
struct ReplyPlan {
    copied: usize,
    shared: Vec<Bytes>,
}

impl Sink for ReplyPlan {
    fn copy(&mut self, bytes: &[u8]) {
        self.copied += bytes.len();
    }

    fn share(&mut self, bytes: &Bytes) {
        if bytes.len() <= SMALL_BYTES_MAX {
            self.copy(bytes)
        } else {
            self.shared.push(bytes.clone())
        }
    }
}

/// Writes a reply according to its [`ReplyPlan`].
struct Writer<'a> {
    output: &'a mut Output,
    shared: std::vec::IntoIter<Bytes>,
}

impl Sink for Writer<'_> {
    fn copy(&mut self, bytes: &[u8]) {
        self.output.tail.extend_from_slice(bytes);
    }

    fn share(&mut self, bytes: &Bytes) {
        if bytes.len() <= SMALL_BYTES_MAX {
            return self.copy(bytes);
        }
        self.output.seal();
        self.output.parts.extend(self.shared.next());
    }
}
