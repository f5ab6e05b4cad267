//! Reads and edits the strings that are in [chunks](crate::rows::layout::CHUNK_BYTES).
//!
//! Pure. Invariant: every chunk up to the length exists, so a string never counts less than its copy
//! in a restore, which has one row.

use std::borrow::Cow;
use std::ops::Range;

use bytes::Bytes;

use super::keyspace::{Keyspace, Object};
use crate::kv::command::is_internal;
use crate::mvcc::KeyStore;
use crate::rows::layout::{CHUNK_BYTES, Header, chunk_row, header_row, read_chunks};
use crate::rows::version::Version;

impl KeyStore {
    /// The value that a row has for readers at a revision.
    pub(crate) fn value_at<'a>(&'a self, row: &'a Version, revision: u64) -> Cow<'a, [u8]> {
        let read = |name: &[u8]| self.get_at(name, revision).map(Version::value);
        match self.chunks_at(row, revision) {
            Some(header) => read_chunks(&header, 0..usize::MAX, read).into(),
            None => row.value().into(),
        }
    }

    /// The length of that value.
    pub(crate) fn length_at(&self, row: &Version, revision: u64) -> usize {
        self.chunks_at(row, revision).map_or_else(|| row.value().len(), |header| header.length)
    }

    fn chunks_at(&self, row: &Version, revision: u64) -> Option<Header> {
        let key = Some(row.key()).filter(|key| row.value().is_empty() && !is_internal(key))?;
        Header::decode(self.get_at(&header_row(key), revision)?.value())
            .ok()
            .filter(Header::has_chunks)
    }
}

impl Keyspace<'_> {
    /// The string with this name, if it has chunks and has not expired. This counts no work.
    pub(crate) fn chunked(&self, key: &Bytes) -> Option<Object> {
        self.draft.peek(key).filter(|value| value.is_empty())?;
        let header = Header::decode(self.draft.peek(&header_row(key))?).ok()?;
        let is_chunked = header.has_chunks() && !self.reading.is_past(header.expiry);
        is_chunked.then(|| Object::new(key.clone(), header))
    }

    pub(crate) fn read_chunks(&self, string: &Object, range: Range<usize>) -> Vec<u8> {
        read_chunks(string, range, |row| self.draft.get(row))
    }

    /// The value of a string that exists.
    pub(crate) fn value_of(&self, key: &Bytes) -> Cow<'_, [u8]> {
        match self.chunked(key) {
            Some(string) => self.read_chunks(&string, 0..usize::MAX).into(),
            None => self.draft.get(key).unwrap_or_default().into(),
        }
    }

    /// Overwrites the bytes at a position, after zeros if that is beyond the end.
    pub(crate) fn write_chunks(&mut self, mut string: Object, at: usize, bytes: &[u8]) {
        let old_length = string.length;
        let end = at + bytes.len();
        string.length = old_length.max(end);
        for number in at.min(old_length) / CHUNK_BYTES..end.div_ceil(CHUNK_BYTES) {
            let row = chunk_row(string.id, number);
            let start = number * CHUNK_BYTES;
            let old = self.draft.get(&row).unwrap_or_default();
            let mut chunk = old.to_vec();
            chunk.resize(CHUNK_BYTES.min(string.length - start), 0);
            let from = at.max(start);
            let to = end.min(start + chunk.len());
            if from < to {
                chunk[from - start..to - start].copy_from_slice(&bytes[from - at..to - at]);
            }
            if chunk != old {
                self.draft.put(&row, &chunk);
            }
        }
        self.draft.put(&string.key, &[]);
        if string.length > old_length {
            self.save(&string);
        }
    }
}
