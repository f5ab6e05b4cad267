//! Converts between the stored elements of a collection and their lines in a dump.
//!
//! ```text
//! type     part                          value
//! hash     m | hash (4) | field          value
//! set      m | hash (4) | member
//! zset     m | hash (4) | member         score (8)
//!          s | score (8) | member
//! list     l | number (8)                value
//! stream   x | id (16)                   count u32 | (length u32 | field or value)...
//!          i                             last id | highest deleted id | entries added (8)
//!          g | name                      last delivered id | entries read or -1 (8), if counted
//!          c | group | consumer          seen time (8) | active time (8)
//!          p | group | id (16)           delivery time (8) | deliveries (8) | consumer
//! group    length (8) | name
//! ```
//!
//! Pure. Invariant: a built collection is consistent, because its length, numbering and score index
//! are derived from its lines.

use std::collections::BTreeSet;

use bytes::{Bytes, BytesMut};
use zmesh_commands::internals::*;

use super::line::{Blob, Line, StreamId};
use super::piece::Piece;
use crate::codec::{Reader, Writer};
use crate::kv::command::edit::CollectionShape;
use crate::kv::layout::{Header, LIST_HEAD, member_part, score_part};
use crate::kv::whole::StoredElement;
use crate::kv::{KEY_BYTES_MAX, Kind, VALUE_BYTES_MAX};

const SIGN: u64 = 1 << 63;

/// Builds a collection from its lines.
#[derive(Debug)]
pub(super) struct CollectionBuilder {
    key: Bytes,
    expires_at: Option<u64>,
    shape: CollectionShape,
    /// The parts so far, except those of a list.
    seen: BTreeSet<Bytes>,
    /// A stream's last id, its highest deleted id, and the number of entries ever added.
    last: StreamId,
    max_deleted: StreamId,
    added: u64,
}

impl CollectionBuilder {
    pub(super) fn new(key: Bytes, kind: Kind, expires_at: Option<u64>) -> Self {
        let shape = CollectionShape { kind, length: 0, head: LIST_HEAD };
        let (seen, last, max_deleted) = Default::default();
        Self { key, expires_at, shape, seen, last, max_deleted, added: 0 }
    }

    /// Returns the elements that store a line, or why the line is invalid.
    pub(super) fn add(&mut self, line: Line) -> Result<Vec<Piece>, String> {
        let kind = self.shape.kind;
        if let (Kind::Stream, Line::Ids { last, max_deleted, added }) = (kind, &line) {
            self.last = self.last.max(*last);
            self.max_deleted = *max_deleted;
            self.added = *added;
            return Ok(Vec::new());
        }
        let (part, value) = self.element(line)?;
        let index = score_part(&part, &value).filter(|_| kind == Kind::SortedSet);
        let longest = index.as_ref().map_or(0, Vec::len).max(part.len() + value.len());
        if longest > KEY_BYTES_MAX + VALUE_BYTES_MAX || value.len() > VALUE_BYTES_MAX {
            return Err("the element is too large".to_owned());
        }
        let part = Bytes::from(part);
        if kind != Kind::List && !self.seen.insert(part.clone()) {
            return Err("the collection already has this element".to_owned());
        }
        self.shape.length += u64::from(matches!(part[0], b'l' | b'm' | b'x'));
        let index = index.map(|index| (index.into(), Bytes::new()));
        Ok([(part, value)].into_iter().chain(index).map(Piece::Element).collect())
    }

    /// Returns the last pieces of the collection.
    pub(super) fn finish(self) -> Vec<Piece> {
        let Self { key, expires_at, shape, last, max_deleted, added, .. } = self;
        let [last, max_deleted] = [last, max_deleted].map(|id| id.0.to_be_bytes());
        let ids = [&last[..], &max_deleted, &added.max(shape.length).to_be_bytes()].concat();
        // A stream that never had an entry has no such row, and must not grow in a restore.
        let has_ids = shape.kind == Kind::Stream && ids.iter().any(|byte| *byte != 0);
        let ids = has_ids.then(|| Piece::Element(("i".into(), ids.into())));
        ids.into_iter().chain([Piece::Collection { key, shape, expires_at }]).collect()
    }

    fn element(&mut self, line: Line) -> Result<(Vec<u8>, Bytes), String> {
        let joined = |parts: &[&[u8]]| Bytes::from(parts.concat());
        let of_group = |tag: &[u8], group: Bytes, rest: &[u8]| {
            [tag, &(group.len() as u64).to_be_bytes(), &group, rest].concat()
        };
        Ok(match (self.shape.kind, line) {
            (Kind::Hash, Line::Field { name, value }) => {
                (member_part(&name.bytes()?), value.bytes()?)
            }
            (Kind::List, Line::Item { value }) => {
                let number = LIST_HEAD + self.shape.length;
                ([&b"l"[..], &number.to_be_bytes()].concat(), value.bytes()?)
            }
            (Kind::Set, Line::Member { name, score: None }) => {
                (member_part(&name.bytes()?), Bytes::new())
            }
            (Kind::SortedSet, Line::Member { name, score: Some(score) }) => {
                (member_part(&name.bytes()?), joined(&[&sortable(score.into()).to_be_bytes()]))
            }
            (Kind::Stream, Line::Consumer { group, name, seen_at, active_at }) => (
                of_group(b"c", group.bytes()?, &name.bytes()?),
                joined(&[&seen_at.to_be_bytes(), &active_at.to_be_bytes()]),
            ),
            (Kind::Stream, Line::Entry { id, fields }) => {
                if fields.is_empty() || !fields.len().is_multiple_of(2) {
                    return Err("an entry needs pairs of a field and a value".to_owned());
                }
                let fields = fields.into_iter().map(Blob::bytes).collect::<Result<Vec<_>, _>>()?;
                let mut value = BytesMut::new();
                value.put_list(&fields, |out, field| out.put_value(field));
                self.last = self.last.max(id);
                ([&b"x"[..], &id.0.to_be_bytes()].concat(), value.freeze())
            }
            (Kind::Stream, Line::Group { name, last_delivered, entries_read }) => {
                let read = Vec::from_iter(entries_read.into_iter().flat_map(i64::to_be_bytes));
                (
                    [&b"g"[..], &name.bytes()?].concat(),
                    joined(&[&last_delivered.0.to_be_bytes(), &read]),
                )
            }
            (Kind::Stream, Line::Pending { group, id, consumer, delivered_at, deliveries }) => (
                of_group(b"p", group.bytes()?, &id.0.to_be_bytes()),
                joined(&[
                    &delivered_at.to_be_bytes(),
                    &deliveries.to_be_bytes(),
                    &consumer.bytes()?,
                ]),
            ),
            (kind, _) => return Err(format!("a {kind} has no such element")),
        })
    }
}

/// The type of collection with this name.
pub(super) fn kind_named(name: &str) -> Result<Kind, String> {
    let mut kinds = (1..).map_while(|number| Kind::from_number(number).ok());
    kinds.find(|kind| kind.name() == name).ok_or_else(|| format!("{name} is not a collection type"))
}

/// Returns the line for a stored element, or `None` if it is an index entry or no reader sees it.
/// Fails if the element is malformed.
pub(super) fn line_of(header: &Header, element: &StoredElement) -> Result<Option<Line>, String> {
    let (part, value) = element;
    let Some((tag, rest)) = part.split_first() else { return Ok(None) };
    let member = rest.get(4..).map(Blob::of);
    let line = match (header.kind, tag) {
        (Kind::Hash, b'm') => member.map(|name| Line::Field { name, value: Blob::of(value) }),
        (Kind::List, b'l') => match <[u8; 8]>::try_from(rest).map(u64::from_be_bytes) {
            Ok(number) if number.wrapping_sub(header.head) >= header.span() as u64 => {
                return Ok(None);
            }
            Ok(_) => Some(Line::Item { value: Blob::of(value) }),
            Err(_) => None,
        },
        (Kind::Set, b'm') => member.map(|name| Line::Member { name, score: None }),
        (Kind::SortedSet, b'm') => member
            .zip(number(value, 0).and_then(score))
            .map(|(name, score)| Line::Member { name, score: Some(score.into()) }),
        (Kind::Stream, b'c' | b'g' | b'i' | b'p' | b'x') => stream_line(*tag, rest, value),
        _ => return Ok(None),
    };
    line.map(Some).ok_or_else(|| format!("an element of a {} is malformed", header.kind))
}

fn stream_line(tag: u8, part: &[u8], value: &Bytes) -> Option<Line> {
    let id = |bytes: &[u8]| bytes.first_chunk().map(|id| StreamId(u128::from_be_bytes(*id)));
    let of_group = || {
        let (group, rest) = part.get(8..)?.split_at_checked(number(part, 0)?.try_into().ok()?)?;
        Some((Blob::of(group), rest))
    };
    Some(match tag {
        b'c' => {
            let (group, name) = of_group()?;
            let seen_at = number(value, 0)?;
            Line::Consumer { group, name: Blob::of(name), seen_at, active_at: number(value, 1)? }
        }
        b'g' => Line::Group {
            name: Blob::of(part),
            last_delivered: id(value)?,
            entries_read: number(value, 2).map(u64::cast_signed),
        },
        b'i' => {
            let last = id(value)?;
            let max_deleted = id(value.get(16..)?)?;
            Line::Ids { last, max_deleted, added: number(value, 4)? }
        }
        b'p' => {
            let (group, rest) = of_group()?;
            let consumer = Blob::of(value.get(16..)?);
            let delivered_at = number(value, 0)?;
            let deliveries = number(value, 1)?;
            Line::Pending { group, id: id(rest)?, consumer, delivered_at, deliveries }
        }
        b'x' => {
            let fields = value.clone().list(|input| input.value().map(|it| Blob::of(&it))).ok()?;
            Line::Entry { id: id(part)?, fields }
        }
        _ => return None,
    })
}

/// The big-endian number at a position, counted in numbers.
fn number(bytes: &[u8], at: usize) -> Option<u64> {
    bytes.as_chunks().0.get(at).map(|bytes| u64::from_be_bytes(*bytes))
}

/// Maps a score to an integer with the same ordering.
fn sortable(score: f64) -> u64 {
    // Adding zero normalizes negative zero.
    let bits = (score + 0.0).to_bits();
    if bits & SIGN == 0 { bits | SIGN } else { !bits }
}

fn score(sortable: u64) -> Option<f64> {
    let bits = if sortable & SIGN == 0 { !sortable } else { sortable ^ SIGN };
    Some(f64::from_bits(bits)).filter(|score| !score.is_nan())
}
