//! Entries of the store, and the pages and events in which they are returned.
//!
//! Pure. The encoding is documented in the [response module](super::response).

use bytes::{BufMut, Bytes, BytesMut};

use super::query::Position;
use crate::codec::{Malformed, Reader, Writer};

/// A key with its value and metadata.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// The value; empty in a keys-only listing.
    pub value: Bytes,
    /// The revision of the last modification.
    pub revision: u64,
    /// The revision at which the key was created. Deleting and recreating the key resets it.
    pub created: u64,
    /// The number of writes since creation, starting at 1.
    pub version: u64,
    /// The lease that the key is attached to.
    pub lease: Option<u64>,
}

/// A page of keys, read at one revision.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Page {
    /// The store revision at which the page was read.
    pub revision: u64,
    /// The number of matching keys. A count-only page reports it without any entries.
    pub matched: u64,
    /// The first key of the next page, or `None` on the last page. A page may be shorter than its
    /// limit without being the last.
    pub next: Option<Bytes>,
    /// The entries, in order.
    pub entries: Vec<Entry>,
}

/// A page of changes, in order and without gaps.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Events {
    /// The changes that matched.
    pub events: Vec<Event>,
    /// The position for the next query. Everything before it has been scanned.
    pub next: Position,
    /// The store's latest revision.
    pub revision: u64,
}

/// A change to one key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Event {
    /// The revision of the change, shared by all changes of one transaction.
    pub revision: u64,
    /// The key.
    pub key: Bytes,
    /// The new entry, or `None` if the key was deleted.
    pub entry: Option<Entry>,
    /// The previous entry, if requested.
    pub previous: Option<Entry>,
}

impl Entry {
    pub(super) fn encoded_len(&self) -> usize {
        2 + self.key.len() + 4 * 8 + 4 + self.value.len()
    }

    pub(super) fn write(&self, out: &mut BytesMut) {
        out.put_key(&self.key);
        for number in [self.revision, self.created, self.version, self.lease.unwrap_or(0)] {
            out.put_u64_le(number);
        }
        out.put_value(&self.value);
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            key: input.key()?,
            revision: input.u64()?,
            created: input.u64()?,
            version: input.u64()?,
            lease: Some(input.u64()?).filter(|lease| *lease != 0),
            value: input.value()?,
        })
    }
}

impl Page {
    pub(super) fn write(&self, out: &mut BytesMut) {
        out.put_u64_le(self.revision);
        out.put_u64_le(self.matched);
        out.put_key(self.next.as_deref().unwrap_or_default());
        out.put_list(&self.entries, |out, one| one.write(out));
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            revision: input.u64()?,
            matched: input.u64()?,
            next: Some(input.key()?).filter(|next| !next.is_empty()),
            entries: input.list(Entry::read)?,
        })
    }
}

impl Events {
    pub(super) fn write(&self, out: &mut BytesMut) {
        self.next.write(out);
        out.put_u64_le(self.revision);
        out.put_list(&self.events, |out, one| one.write(out));
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            next: Position::read(input)?,
            revision: input.u64()?,
            events: input.list(Event::read)?,
        })
    }
}

impl Event {
    pub(super) fn write(&self, out: &mut BytesMut) {
        out.put_u64_le(self.revision);
        out.put_key(&self.key);
        write_optional(out, self.entry.as_ref());
        write_optional(out, self.previous.as_ref());
    }

    pub(super) fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            revision: input.u64()?,
            key: input.key()?,
            entry: read_optional(input)?,
            previous: read_optional(input)?,
        })
    }
}

pub(super) fn write_optional(out: &mut BytesMut, entry: Option<&Entry>) {
    out.put_u8(u8::from(entry.is_some()));
    if let Some(entry) = entry {
        entry.write(out);
    }
}

pub(super) fn read_optional(input: &mut Bytes) -> Result<Option<Entry>, Malformed> {
    Ok(if input.flag()? { Some(Entry::read(input)?) } else { None })
}
