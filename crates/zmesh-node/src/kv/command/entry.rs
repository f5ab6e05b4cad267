//! Entries of the store, and the pages and events in which they are returned.
//!
//! Pure; the bytes are in the [module of responses](super::response).

use bytes::{BufMut, Bytes, BytesMut};

use super::query::Position;
use crate::codec::{Malformed, Reader, Writer};

/// A key with its value and what the store keeps about it.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// The key.
    pub key: Bytes,
    /// Its value; empty where only keys were asked for.
    pub value: Bytes,
    /// The revision of its last change.
    pub revision: u64,
    /// The revision at which it was created: it has had a value ever since.
    pub created: u64,
    /// Changes since then, the first included.
    pub version: u64,
    /// The lease it goes with.
    pub lease: Option<u64>,
}

/// Keys, as they were at one revision.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Page {
    /// The revision of the store at which it was read.
    pub revision: u64,
    /// The number of keys that matched, including those that a page with only a count leaves out.
    pub matched: u64,
    /// The key with which the next page begins; none if this was the last page. A page may have fewer entries
    /// than its limit without being the last.
    pub next: Option<Bytes>,
    /// The entries, in order.
    pub entries: Vec<Entry>,
}

/// Changes, in their order and without gaps.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Events {
    /// The changes that matched.
    pub events: Vec<Event>,
    /// The position from which to ask next: everything before it was searched.
    pub next: Position,
    /// The revision of the last change of the store.
    pub revision: u64,
}

/// A change of a key.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Event {
    /// The revision of the change. All changes of one transaction have the same.
    pub revision: u64,
    /// The key.
    pub key: Bytes,
    /// What the key has since then; none if it was cleared.
    pub entry: Option<Entry>,
    /// What the key had before, if requested.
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
