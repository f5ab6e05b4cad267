//! Trims: deletions of any number of consecutive elements in one change.
//!
//! A [trim row](crate::rows::layout) hides a range of a collection's elements, and ticks reclaim them
//! later. A write into that range splits the trim, so a trim never covers a live element, and a scan
//! can skip it in one step.
//!
//! Pure.

use bytes::Bytes;

use super::Draft;
use crate::kv::command::KeyRange;
use crate::rows::layout::{ELEMENTS, Row, TRIMS, around, element_row, score_part, trim_row};

/// The parts from `start` up to `end`, exclusive, of the collection `id`.
#[derive(Clone, Debug)]
struct TrimmedParts {
    id: u64,
    start: Bytes,
    end: Bytes,
}

impl TrimmedParts {
    fn of(row: &[u8], end: &[u8]) -> Option<Self> {
        let Row::Trim { id, start } = Row::of(row) else { return None };
        Some(Self { id, start: Bytes::copy_from_slice(start), end: Bytes::copy_from_slice(end) })
    }

    fn rows(&self) -> KeyRange {
        KeyRange::between(element_row(self.id, &self.start), element_row(self.id, &self.end))
    }
}

impl<'a> Draft<'a> {
    /// Iterates over the rows in a range. Value bytes are not counted as work.
    pub(crate) fn range(
        &self,
        range: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = (&[u8], &[u8])> + use<'_, 'a> {
        let mut rest = (self.has_trims && range.start.starts_with(ELEMENTS)).then(|| range.clone());
        let mut rows = self.stored_range(range, is_reverse);
        std::iter::from_fn(move || {
            let Some(rest) = &mut rest else { return rows.next() };
            loop {
                let (row, value) = rows.next()?;
                let Some(trim) = self.trim_over(row) else {
                    if self.is_trimmed_member(row, value) {
                        continue;
                    } else {
                        return Some((row, value));
                    }
                };
                if is_reverse {
                    rest.end = trim.rows().start;
                } else {
                    rest.start = trim.rows().end;
                }
                rows = self.stored_range(rest, is_reverse);
            }
        })
    }

    /// The parts of a range within one collection that no trim covers. Some may be empty.
    pub(super) fn untrimmed(
        &self,
        rows: &KeyRange,
        is_reverse: bool,
    ) -> impl Iterator<Item = KeyRange> + use<'_, 'a> {
        let id = if let Row::Element { id, .. } = Row::of(&rows.start) { Some(id) } else { None };
        let trims = id.filter(|_| self.has_trims).map(|id| KeyRange::prefix(trim_row(id, &[])));
        let trims = trims.map(|trims| self.stored_range(&trims, is_reverse));
        let mut trims = trims
            .into_iter()
            .flatten()
            .filter_map(|(row, end)| TrimmedParts::of(row, end))
            .map(|trim| trim.rows());
        let mut rest = Some(rows.clone());
        std::iter::from_fn(move || {
            let rows = rest.take().filter(|rows| !rows.is_empty())?;
            let Some(trim) = trims.next() else { return Some(rows) };
            let [before, after] = around(&rows, trim);
            let (next, later) = if is_reverse { (after, before) } else { (before, after) };
            rest = Some(later);
            Some(next)
        })
    }

    /// Deletes the elements of a collection from the part `start` up to `end`, exclusive.
    pub(crate) fn trim(&mut self, id: u64, start: &[u8], end: &[u8]) {
        if start >= end {
            return;
        }
        self.has_trims = true;
        let start = Bytes::copy_from_slice(start);
        let end = Bytes::copy_from_slice(end);
        let inside = KeyRange::between(trim_row(id, &start), trim_row(id, &end));
        let inside =
            self.stored_range(&inside, false).filter_map(|(row, end)| TrimmedParts::of(row, end));
        let overlapping: Vec<_> = self.trim_at(id, &start).into_iter().chain(inside).collect();
        let mut whole = TrimmedParts { id, start, end };
        for other in overlapping {
            self.remove(&trim_row(id, &other.start));
            whole.start = whole.start.min(other.start);
            whole.end = whole.end.max(other.end);
        }
        self.put_trim(whole);
    }

    /// Deletes up to `max` trimmed elements. Returns false if there is no trim.
    pub(crate) fn reclaim_trim(&mut self, max: usize) -> bool {
        let first = self.stored_range(&KeyRange::prefix(TRIMS), false).next();
        let Some((row, trim)) =
            first.map(|(row, end)| (Bytes::copy_from_slice(row), TrimmedParts::of(row, end)))
        else {
            return false;
        };
        let rows = trim.iter().flat_map(|trim| self.stored_range(&trim.rows(), false)).take(max);
        let rows: Vec<Bytes> = rows.map(|(row, _)| Bytes::copy_from_slice(row)).collect();
        if rows.len() < max {
            self.clear(&row);
        }
        for row in rows {
            if let Some(member) = self.member_of(&row) {
                self.clear(&member);
            }
            self.clear(&row);
        }
        true
    }

    pub(super) fn is_trimmed(&self, row: &[u8], value: &[u8]) -> bool {
        self.has_trims && (self.trim_over(row).is_some() || self.is_trimmed_member(row, value))
    }

    /// Makes way for an element that is about to be written.
    pub(super) fn split_trim(&mut self, row: &[u8]) {
        let Some(trim) = self.trim_over(row) else { return };
        let Row::Element { part, .. } = Row::of(row) else { return };
        self.remove(&trim_row(trim.id, &trim.start));
        self.put_trim(TrimmedParts { end: Bytes::copy_from_slice(part), ..trim.clone() });
        self.put_trim(TrimmedParts { start: [part, &[0]].concat().into(), ..trim });
    }

    /// Writes a trim, which starts at the first element that it covers. Without one it is dropped.
    fn put_trim(&mut self, trim: TrimmedParts) {
        let first = self.stored_range(&trim.rows(), false).next().map(|(row, _)| Row::of(row));
        if let Some(Row::Element { id, part }) = first {
            let row = trim_row(id, part);
            self.put(&row, &trim.end);
        }
    }

    fn trim_over(&self, row: &[u8]) -> Option<TrimmedParts> {
        let Row::Element { id, part } = Row::of(row) else { return None };
        self.trim_at(id, part)
    }

    fn trim_at(&self, id: u64, part: &[u8]) -> Option<TrimmedParts> {
        let before = KeyRange::between(trim_row(id, &[]), trim_row(id, &[part, &[0]].concat()));
        // Trims are transient, so they must not push a command over its work budget.
        let last = self.refunding(|| self.stored_range(&before, true).next());
        let (row, end) = last.filter(|(_, end)| part < *end)?;
        TrimmedParts::of(row, end)
    }

    /// Whether the row is a member of a sorted set whose score entry is trimmed.
    fn is_trimmed_member(&self, row: &[u8], value: &[u8]) -> bool {
        let Row::Element { id, part } = Row::of(row) else { return false };
        score_part(part, value).is_some_and(|score| self.trim_at(id, &score).is_some())
    }

    /// For a score entry, the row of its member, unless the member has another score by now.
    fn member_of(&self, row: &[u8]) -> Option<Bytes> {
        let Row::Element { id, part: [b's', entry @ ..] } = Row::of(row) else { return None };
        let (score, member) = entry.split_at_checked(size_of::<u64>())?;
        let member = element_row(id, &crate::rows::layout::member_part(member));
        (self.stored(&member)? == score).then_some(member)
    }
}
