//! The elements of a small hash, list, set or sorted set, in one row.
//!
//! ```text
//! pack     kind u8 | entry...
//! entry    name bytes u8 | value bytes u16 | name | value
//! ```
//!
//! The name is the member or field, or the number of a list's element. Entries are sorted by it.
//! Only the state machine knows packs: dumps and mirrors of every release read and write the
//! [elements](Pack::elements) that a pack stands for.
//!
//! Pure. Invariant: a collection has a pack or element rows, and never goes from rows to a pack.

use bytes::Bytes;
use zmesh_base::limit::{PACK_BYTES, PACK_ELEMENTS};
use zmesh_commands::internals::*;

use super::{Row, element_row, member_part, score_part};
use crate::kv::command::Kind;

/// The size of an entry without its name and value.
const ENTRY_BYTES: usize = 3;

#[derive(Clone, Copy, Debug)]
pub struct Pack<'a> {
    kind: Kind,
    entries: &'a [u8],
}

impl<'a> Pack<'a> {
    pub(crate) const fn empty(kind: Kind) -> Self {
        Self { kind, entries: &[] }
    }

    pub(crate) fn row(id: u64) -> Bytes {
        element_row(id, &[])
    }

    pub(crate) fn decode(value: &'a [u8]) -> Option<Self> {
        let (kind, entries) = value.split_first()?;
        Some(Self { kind: Kind::from_number(*kind).ok()?, entries })
    }

    /// The id of the collection whose pack has this row.
    pub(crate) fn id_of(row: &[u8]) -> Option<u64> {
        if let Row::Element { id, part: [] } = Row::of(row) { Some(id) } else { None }
    }

    /// Whether a collection may have a pack.
    pub(crate) fn may_hold(kind: Kind, length: usize) -> bool {
        length <= PACK_ELEMENTS && !matches!(kind, Kind::Stream | Kind::String)
    }

    /// Encodes the pack that stands for these elements, unless they do not fit into one.
    pub fn of_elements<'e>(
        kind: Kind,
        elements: impl Iterator<Item = (&'e [u8], &'e [u8])>,
    ) -> Option<Bytes> {
        let mut entries = Vec::new();
        let mut bytes = 1;
        for (part, value) in elements {
            match (kind, part) {
                (Kind::SortedSet, [b's', ..]) => continue,
                (Kind::List, [b'l', name @ ..])
                | (Kind::Hash | Kind::Set | Kind::SortedSet, [b'm', _, _, _, _, name @ ..]) => {
                    bytes += ENTRY_BYTES + name.len() + value.len();
                    entries.push((name, value));
                }
                _ => return None,
            }
            if bytes > PACK_BYTES || entries.len() > PACK_ELEMENTS {
                return None;
            }
        }
        entries.sort_unstable();
        let mut out = vec![kind as u8];
        entries.iter().try_for_each(|(name, value)| write_entry(&mut out, name, value))?;
        (!entries.is_empty()).then(|| out.into())
    }

    /// The names with their values.
    pub(crate) fn iter(self) -> impl Iterator<Item = (&'a [u8], &'a [u8])> {
        let mut rest = self.entries;
        std::iter::from_fn(move || read_entry(&mut rest))
    }

    pub(crate) fn get(self, name: &[u8]) -> Option<&'a [u8]> {
        self.iter().find(|(other, _)| *other == name).map(|(_, value)| value)
    }

    /// Encodes the pack with an entry set or removed, unless that is too large.
    pub(crate) fn with(self, name: &[u8], value: Option<&[u8]>) -> Option<Bytes> {
        let mut from = self.entries;
        let mut after = self.entries;
        while let Some((other, _)) = read_entry(&mut after).filter(|it| it.0 <= name) {
            if other == name {
                return self.spliced(from, after, name, value);
            }
            from = after;
        }
        let has_space = value.is_none() || self.iter().count() < PACK_ELEMENTS;
        has_space.then(|| self.spliced(from, from, name, value))?
    }

    /// Replaces what lies between two suffixes of the entries.
    fn spliced(
        self,
        from: &[u8],
        after: &[u8],
        name: &[u8],
        value: Option<&[u8]>,
    ) -> Option<Bytes> {
        let before = &self.entries[..self.entries.len() - from.len()];
        let entry = value.map_or(0, |value| ENTRY_BYTES + name.len() + value.len());
        let bytes = Some(1 + before.len() + entry + after.len()).filter(|it| *it <= PACK_BYTES)?;
        let mut out = Vec::with_capacity(bytes);
        out.push(self.kind as u8);
        out.extend_from_slice(before);
        value.into_iter().try_for_each(|value| write_entry(&mut out, name, value))?;
        out.extend_from_slice(after);
        Some(out.into())
    }

    /// The element rows that it stands for in the collection `id`, in order.
    pub(crate) fn elements(self, id: u64) -> Vec<(Bytes, &'a [u8])> {
        let mut rows = Vec::new();
        for (name, value) in self.iter() {
            let part =
                if self.kind == Kind::List { [b"l", name].concat() } else { member_part(name) };
            let index = score_part(&part, value).filter(|_| self.kind == Kind::SortedSet);
            rows.extend(index.map(|index| (element_row(id, &index), &[][..])));
            rows.push((element_row(id, &part), value));
        }
        rows.sort_unstable();
        rows
    }
}

fn read_entry<'a>(input: &mut &'a [u8]) -> Option<(&'a [u8], &'a [u8])> {
    let (&[name, low, high], rest) = input.split_first_chunk()?;
    let (name, rest) = rest.split_at_checked(name.into())?;
    let (value, rest) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
    *input = rest;
    Some((name, value))
}

fn write_entry(out: &mut Vec<u8>, name: &[u8], value: &[u8]) -> Option<()> {
    out.push(name.len().try_into().ok()?);
    out.extend_from_slice(&u16::try_from(value.len()).ok()?.to_le_bytes());
    out.extend_from_slice(name);
    out.extend_from_slice(value);
    Some(())
}
