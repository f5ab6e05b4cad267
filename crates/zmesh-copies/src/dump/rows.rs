//! Assembles whole keys from a dump that has the rows in which they were stored, as version 1 does.
//!
//! Those rows may be sorted by name, so that all elements precede all headers. They are held in
//! memory until the keys end. Each collection is then rebuilt from its elements. That drops garbage,
//! and repairs the lengths and score indexes that merges by earlier releases corrupted.
//!
//! Pure.

use std::collections::{BTreeMap, VecDeque};
use std::io::BufRead;

use bytes::Bytes;

use super::elements::{CollectionBuilder, line_of};
use super::piece::Piece;
use super::{DumpError, Reader};
use crate::kv::KEY_BYTES_MAX;
use crate::kv::command::ValueWriter;
use crate::kv::layout::{Header, Row};
use crate::kv::whole::{StoredElement, Trims};

/// Reads a dump of any version as pieces that name no reserved row.
#[derive(Debug)]
pub(super) struct WholeKeys<R> {
    reader: Reader<R>,
    headers: BTreeMap<Bytes, Header>,
    /// By id. After a corrupting merge, two headers may have the same one.
    elements: BTreeMap<u64, Vec<StoredElement>>,
    trims: Trims,
    /// The topic, or the end of the dump, that follows the keys in `headers`.
    after_keys: Option<Option<Piece>>,
    ready: VecDeque<Piece>,
}

impl<R: BufRead> WholeKeys<R> {
    pub(super) fn new(reader: Reader<R>) -> Self {
        let (headers, elements, trims, ready) = Default::default();
        Self { reader, headers, elements, trims, after_keys: None, ready }
    }

    pub(super) fn reader(&self) -> &Reader<R> {
        &self.reader
    }

    pub(super) fn next(&mut self) -> Result<Option<Piece>, DumpError> {
        loop {
            if let Some(piece) = self.ready.pop_front() {
                return Ok(Some(piece));
            }
            if self.after_keys.is_none() {
                match self.reader.piece()? {
                    Some(Piece::String { key, value, writer, expires_at }) => {
                        self.accept(key, value, writer, expires_at)?;
                    }
                    next @ (Some(Piece::Topic { .. }) | None) => self.after_keys = Some(next),
                    piece @ Some(_) => return Ok(piece),
                }
            } else if let Some((key, header)) = self.headers.pop_first() {
                self.reader.selected(key)?.into_iter().for_each(|key| self.assemble(key, &header));
            } else {
                self.elements.clear();
                return Ok(self.after_keys.take().flatten());
            }
        }
    }

    fn accept(
        &mut self,
        name: Bytes,
        value: Bytes,
        writer: ValueWriter,
        expires_at: Option<u64>,
    ) -> Result<(), DumpError> {
        match Row::of(&name) {
            Row::Element { id, part } => {
                self.elements.entry(id).or_default().push((name.slice_ref(part), value));
            }
            Row::Header { key } if (1..=KEY_BYTES_MAX).contains(&key.len()) => {
                self.headers.extend(Header::decode(&value).map(|it| (name.slice_ref(key), it)));
            }
            Row::Header { .. } | Row::Other => {}
            Row::String { .. } => {
                let key = self.reader.selected(name.clone())?;
                self.ready.extend(key.map(|key| Piece::String { key, value, writer, expires_at }));
            }
            Row::Trim { id, start } => self.trims.insert(id, start, &value),
        }
        Ok(())
    }

    fn assemble(&mut self, key: Bytes, header: &Header) {
        if !header.is_collection() {
            return self
                .ready
                .extend(header.expiry.map(|at| Piece::Expiry { key, expires_at: at }));
        }
        let mut builder = CollectionBuilder::new(key, header.kind, header.expiry);
        let elements = self.elements.get(&header.id).into_iter().flatten();
        let elements = elements.filter(|element| !self.trims.hide(header, element));
        for line in elements.filter_map(|element| line_of(header, element).transpose()) {
            match line.and_then(|line| builder.add(line)) {
                Ok(pieces) => self.ready.extend(pieces),
                // No Redis command has written it, and the rest of an old dump must still restore.
                Err(reason) => tracing::warn!(reason, "a row of the dump is not restored"),
            }
        }
        self.ready.extend(builder.finish());
    }
}
