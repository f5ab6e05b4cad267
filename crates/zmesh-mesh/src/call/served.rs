//! The servers of a node: what it announces to callers, and how a call addresses one of them.
//!
//! An ordinary request handler is reached by its subject. Offers and stream handlers are addressed
//! by id, because several may have the same pattern, and their replies have another format.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::limit::SERVED_PATTERN_BYTES;
use zmesh_base::{Incarnation, SmallSet};
use zmesh_protocol::codec::{Malformed, Reader, Writer};
use zmesh_protocol::subject::Subject;

use crate::interest::journal::Journal;

/// The servers of a node by id; `H` is the handler of an addressed one.
pub(crate) struct Served<H> {
    servers: BTreeMap<u64, (Entry, Option<H>)>,
    journal: Journal,
    bytes: usize,
}

/// What callers know of one server.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Entry {
    pub(crate) pattern: Box<str>,
    pub(crate) terms: ServerTerms,
    pub(crate) is_addressed: bool,
}

/// Which calls a server gets, of those that match its pattern.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct ServerTerms {
    /// Empty if there is none.
    pub(crate) tag: Box<str>,
    pub(crate) is_fallback: bool,
    /// Whether it may be a subscriber that never replies.
    pub(crate) may_only_listen: bool,
}

/// The changes to a node's servers.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct ServerUpdate {
    pub(crate) origin: Incarnation,
    /// The revision that this delta applies to; 0 for the full list.
    pub(crate) base: u64,
    pub(crate) revision: u64,
    pub(crate) added: Vec<(u64, Entry)>,
    pub(crate) removed: Vec<u64>,
}

impl<H> Served<H> {
    /// Adds a server and returns its id, or returns the limit that it exceeds.
    pub(crate) fn add(&mut self, entry: Entry, handler: Option<H>) -> Result<u64, &'static str> {
        if entry.terms.tag.len() > usize::from(u8::MAX) {
            return Err("a tag has at most 255 bytes");
        }
        if self.bytes + entry.bytes() > SERVED_PATTERN_BYTES {
            return Err("a node announces at most 4 MiB of served patterns");
        }
        self.bytes += entry.bytes();
        let id = self.journal.add();
        self.servers.insert(id, (entry, handler));
        Ok(id)
    }

    /// Removes a server, and returns its handler.
    pub(crate) fn remove(&mut self, id: u64) -> Option<H> {
        let (entry, handler) = self.servers.remove(&id)?;
        self.bytes -= entry.bytes();
        self.journal.remove(id, self.servers.len());
        handler
    }

    pub(crate) fn handler(&self, id: u64) -> Option<&H> {
        self.servers.get(&id)?.1.as_ref()
    }

    /// The patterns of the oldest `limit` servers, sorted and without duplicates.
    pub(crate) fn patterns(&self, limit: usize) -> Vec<String> {
        let patterns = self.servers.values().take(limit).map(|(entry, _)| &*entry.pattern);
        SmallSet::from_iter(patterns).into_iter().map(str::to_owned).collect()
    }

    pub(crate) fn revision(&self) -> u64 {
        self.journal.revision()
    }

    /// The update for a node that has the revision `known`. It is never larger than the limit.
    pub(crate) fn since(&self, origin: Incarnation, known: u64) -> ServerUpdate {
        let (mut base, mut removed) = self.journal.since(known);
        removed.retain(|id| *id <= base);
        if self.bytes + 8 * removed.len() > SERVED_PATTERN_BYTES {
            base = 0;
            removed = Vec::new();
        }
        let added = self.servers.range(base + 1..).map(|(id, (entry, _))| (*id, entry.clone()));
        ServerUpdate { origin, base, revision: self.revision(), added: added.collect(), removed }
    }
}

impl<H> Default for Served<H> {
    fn default() -> Self {
        Self { servers: BTreeMap::new(), journal: Journal::default(), bytes: 0 }
    }
}

impl Entry {
    /// The encoded size: id, flags, and two texts.
    fn bytes(&self) -> usize {
        8 + 1 + 2 + self.pattern.len() + self.terms.tag.len()
    }
}

/// The head of an addressed call.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Addressee {
    /// The incarnation that announced the server.
    pub(crate) incarnation: Incarnation,
    pub(crate) offer: u64,
    /// The caller's id for the stream of replies; 0 if it expects one reply.
    pub(crate) stream: u64,
}

impl Addressee {
    /// What precedes the payload of a call, whose subject has been checked.
    pub(crate) fn encode(self, subject: &str) -> Bytes {
        let mut out = BytesMut::with_capacity(3 * 8 + 1 + subject.len());
        out.put_u64_le(self.incarnation.0);
        out.put_u64_le(self.offer);
        out.put_u64_le(self.stream);
        out.put_name(subject.as_bytes());
        out.freeze()
    }

    /// Unwraps a call, and returns its subject and payload too.
    pub(crate) fn decode(mut input: Bytes) -> Result<(Self, Subject, Bytes), Malformed> {
        let incarnation = Incarnation(input.u64()?);
        let offer = input.u64()?;
        let stream = input.u64()?;
        let name = input.name()?;
        let subject = str::from_utf8(&name).ok().and_then(|name| Subject::new(name).ok());
        let subject = subject.filter(|subject| !subject.is_system()).ok_or(Malformed)?;
        Ok((Self { incarnation, offer, stream }, subject, input))
    }
}
