//! Entries of the store, and the pages and events in which they are returned.
//!
//! Pure.

use bytes::Bytes;
use serde::de::DeserializeOwned;
use zmesh_protocol::payload::PayloadError;
use zmesh_protocol::stored;

use super::encodings::RowName;
use super::query::Position;
use crate::codec::{NonDefault, Value, Wire};

/// A key with its value and metadata.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(order(key, revision, created, version, lease, value))]
pub struct Entry {
    /// The key.
    #[wire(with = RowName)]
    pub key: Bytes,
    /// The value; empty in a keys-only listing.
    #[wire(with = Value)]
    pub value: Bytes,
    /// The revision of the last modification.
    pub revision: u64,
    /// The revision at which the key was created. Deleting and recreating the key resets it.
    pub created: u64,
    /// The number of writes since creation, starting at 1.
    pub version: u64,
    /// The lease that the key is attached to.
    #[wire(with = NonDefault)]
    pub lease: Option<u64>,
}

/// Keys that were read at one revision.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub struct Page {
    /// The store revision at which they were read.
    pub revision: u64,
    /// The number of keys in this result. A count reports it without any entries.
    pub matched: u64,
    /// The first key that a limit has left out, or `None` at the end of the range.
    #[wire(with = NonDefault<RowName>)]
    pub next: Option<Bytes>,
    /// The entries, in order.
    pub entries: Vec<Entry>,
}

/// A page of changes, in order and without gaps.
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(order(next, revision, events))]
pub struct Events {
    /// The changes that matched.
    pub events: Vec<Event>,
    /// The position for the next query. Everything before it has been scanned.
    pub next: Position,
    /// The store's latest revision.
    pub revision: u64,
}

/// A change to one key.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct Event {
    /// The revision of the change, shared by all changes of one transaction.
    pub revision: u64,
    /// The key.
    #[wire(with = RowName)]
    pub key: Bytes,
    /// The new entry, or `None` if the key was deleted.
    pub entry: Option<Entry>,
    /// The previous entry, if requested.
    pub previous: Option<Entry>,
}

impl Entry {
    /// Decodes the value as JSON.
    ///
    /// # Errors
    ///
    /// [`PayloadError`]: the value is not JSON, or not a `T`.
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        stored::decode(&self.value)
    }
}

impl Event {
    /// Decodes the new value as JSON. Returns `None` if the key was deleted.
    ///
    /// # Errors
    ///
    /// As [`Entry::decode`].
    pub fn decode<T: DeserializeOwned>(&self) -> Result<Option<T>, PayloadError> {
        self.entry.as_ref().map(Entry::decode).transpose()
    }
}
