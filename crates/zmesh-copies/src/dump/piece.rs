//! The content of a dump, in the form in which it is restored.
//!
//! Pure.

use bytes::Bytes;

use super::line::TopicPlace;
use super::subjects::DumpedIndex;
use super::{Item, outbox};
use crate::kv::Kind;
use crate::kv::command::ValueWriter;
use crate::kv::command::edit::CollectionShape;
use crate::kv::layout::{EXPIRIES, Header, element_row, header_row};
use crate::kv::whole::StoredElement;
use crate::log::subjects::details::IndexDetail;
use crate::log::{Batch, Record, Stored, TopicOptions};

/// Like an [`Item`], with types and expiry times. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Piece {
    /// Completes the collection whose elements precede it.
    Collection {
        key: Bytes,
        shape: CollectionShape,
        expires_at: Option<u64>,
    },
    /// Precedes the records of a topic with a subject index.
    Detail(IndexDetail),
    Element(StoredElement),
    /// The expiry of an earlier string.
    Expiry {
        key: Bytes,
        expires_at: u64,
    },
    /// A record of a topic with a subject index or a place.
    Indexed(Stored),
    /// Follows the topics.
    Outbox(outbox::OutboxPart),
    Record(Record),
    /// A pending scheduled record, as an item of the log's commands.
    Scheduled(Batch),
    String {
        key: Bytes,
        value: Bytes,
        writer: ValueWriter,
        expires_at: Option<u64>,
    },
    Topic {
        name: String,
        options: TopicOptions,
        index: Option<Box<DumpedIndex>>,
        place: Option<TopicPlace>,
    },
}

impl Piece {
    /// The key that this piece replaces.
    pub(super) fn key(&self) -> Option<&Bytes> {
        match self {
            Self::Collection { key, .. } | Self::String { key, .. } => Some(key),
            Self::Detail(_)
            | Self::Element(_)
            | Self::Outbox(_)
            | Self::Expiry { .. }
            | Self::Indexed(_)
            | Self::Record(_)
            | Self::Scheduled(_)
            | Self::Topic { .. } => None,
        }
    }

    /// Converts a part of a key to the rows that store it, as in version 1. `id` identifies the
    /// current collection.
    pub(super) fn into_items(self, id: u64) -> Vec<Item> {
        match self {
            Self::Collection { key, shape: CollectionShape { kind, length, head }, expires_at } => {
                let length = usize::try_from(length).unwrap_or(usize::MAX);
                let header = Header { kind, expiry: expires_at, id, length, head, gaps: 0 };
                if length == 0 && kind != Kind::Stream { Vec::new() } else { rows(&key, header) }
            }
            Self::Element((part, value)) => vec![Item::Key { key: element_row(id, &part), value }],
            Self::Expiry { key, expires_at } => {
                rows(&key, Header { expiry: Some(expires_at), ..Header::default() })
            }
            Self::Detail(_) | Self::Outbox(_) | Self::Scheduled(_) => Vec::new(),
            Self::Indexed(Stored { record: Record { key, value }, .. })
            | Self::Record(Record { key, value }) => vec![Item::Record { key, value }],
            Self::String { key, value, expires_at, .. } => {
                let expiry =
                    expires_at.map(|expires_at| Self::Expiry { key: key.clone(), expires_at });
                let expiry = expiry.into_iter().flat_map(|it| it.into_items(id));
                [Item::Key { key, value }].into_iter().chain(expiry).collect()
            }
            Self::Topic { name, options, .. } => vec![Item::Topic { name, options }],
        }
    }
}

/// A key's header row, and its row in the index by which earlier releases expire it.
fn rows(key: &[u8], header: Header) -> Vec<Item> {
    // A stored expiry of 0 means that there is none.
    let header = Header { expiry: header.expiry.map(|expiry| expiry.max(1)), ..header };
    let index = header.expiry.map(|expiry| [EXPIRIES, &expiry.to_be_bytes(), key].concat());
    let index = index.map(|name| Item::Key { key: name.into(), value: Bytes::new() });
    [Item::Key { key: header_row(key), value: header.encode() }].into_iter().chain(index).collect()
}
