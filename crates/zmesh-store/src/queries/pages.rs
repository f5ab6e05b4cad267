//! Pages of keys. Both the size of each response and the work to produce it are bounded.
//!
//! Pure.

use std::ops::ControlFlow;

use bytes::Bytes;

use crate::keys::view::{FoundKey, KeyView};
use crate::kv::command::{Annotation, KeyRange, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Page, Selection};
use crate::outbox::processed;
use crate::rows::layout::{Pack, ROW_BYTES_MAX, Row};
use crate::rows::merge::directed;
use crate::rows::version::Version;

/// Maximum keys scanned for a page at a past revision.
const SCANNED_MAX: usize = 4_096;
/// Maximum keys counted per page, and maximum expired keys skipped.
const COUNTED_MAX: usize = 65_536;
/// The response size of an entry, excluding its key and value.
pub(crate) const ENTRY_BYTES: usize = 40;

impl KeyView<'_> {
    /// Reads a page of keys, and the attributes of its entries.
    pub(crate) fn page(self, selection: &Selection) -> (Page, Vec<Annotation>) {
        self.page_of(selection, std::slice::from_ref(&selection.range))
    }

    /// Like [`page`](Self::page), for some parts of the selection's range, which are sorted.
    pub(crate) fn page_of(
        self,
        selection: &Selection,
        parts: &[KeyRange],
    ) -> (Page, Vec<Annotation>) {
        let (limit, bytes_max) = limits(selection.limit, selection.bytes_max);
        let page = Page { revision: self.revision, ..Page::default() };
        let (bytes, annotations) = Default::default();
        let count = 1 + if selection.count_only { COUNTED_MAX } else { limit };
        let of_rows = if self.reading.is_none() { parts } else { &[] };
        let store = self.store.with_score_rows(of_rows, selection.is_reverse, count, self.revision);
        let view = KeyView { store: store.as_ref().unwrap_or(self.store), ..self };
        let mut builder =
            PageBuilder { view, selection, limit, bytes_max, bytes, page, annotations };
        let next = builder.fill(parts).break_value();
        // A bound has the size of a key. The reader skips the rows that it has.
        let bytes_max = if selection.is_reverse { usize::MAX } else { ROW_BYTES_MAX };
        builder.page.next = next.map(|next| next.slice(..next.len().min(bytes_max)));
        (builder.page, builder.annotations)
    }
}

/// A page that is being filled.
struct PageBuilder<'a> {
    view: KeyView<'a>,
    selection: &'a Selection,
    limit: usize,
    bytes_max: usize,
    bytes: usize,
    page: Page,
    annotations: Vec<Annotation>,
}

impl PageBuilder<'_> {
    /// Adds the keys of these ranges. Breaks with the first one that the page lacks.
    fn fill(&mut self, parts: &[KeyRange]) -> ControlFlow<Bytes> {
        let view = self.view;
        let is_reverse = self.selection.is_reverse;
        let is_past = view.revision < view.store.revision;
        let mut scanned = 0;
        let mut skipped = 0;
        for part in directed(parts.iter(), is_reverse) {
            // A range may start among the elements that a pack stands for.
            let pack = if let Row::Element { id, part: [_, ..] } = Row::of(&part.start) {
                view.get(&Pack::row(id)).map(|pack| (pack.key, Some(pack)))
            } else {
                None
            };
            let (first, last) = if is_reverse { (None, pack) } else { (pack, None) };
            for (key, found) in first.into_iter().chain(view.range(part, is_reverse)).chain(last) {
                let is_enough = (is_past && scanned >= SCANNED_MAX) || skipped == COUNTED_MAX;
                if let Some((id, pack)) = Pack::id_of(key).zip(found) {
                    self.take_pack(id, pack.row, part)?;
                } else if is_enough || found.is_some_and(|found| !self.take_row(found)) {
                    return ControlFlow::Break(Bytes::copy_from_slice(key));
                }
                scanned += 1;
                skipped += usize::from(found.is_none());
            }
        }
        ControlFlow::Continue(())
    }

    fn take_pack(&mut self, id: u64, pack: &Version, range: &KeyRange) -> ControlFlow<Bytes> {
        let rows = pack.unpacked(id).into_iter().filter(|row| range.contains(row.key()));
        match directed(rows, self.selection.is_reverse).find(|row| !self.take(FoundKey::plain(row)))
        {
            Some(next) => ControlFlow::Break(Bytes::copy_from_slice(next.key())),
            None => ControlFlow::Continue(()),
        }
    }

    /// Like [`take`](Self::take). The runs in a row of processed offsets are added all or not at all.
    fn take_row(&mut self, found: FoundKey<'_>) -> bool {
        if !processed::is_packed(found.row) {
            return self.take(found);
        }
        let runs = processed::unpacked(found.row);
        let mut runs = directed(runs.iter(), self.selection.is_reverse).map(FoundKey::plain);
        let has_space = runs.next().is_none_or(|first| self.take(first));
        runs.filter(|_| has_space).for_each(|run| self.add(run, self.size(run)));
        has_space
    }

    /// Adds the next key, or returns false if the page is full.
    fn take(&mut self, found: FoundKey<'_>) -> bool {
        let page = &self.page;
        let size = self.size(found);
        let is_full = if self.selection.count_only {
            page.matched >= COUNTED_MAX as u64
        } else {
            let is_over = page.entries.len() >= self.limit || self.bytes + size > self.bytes_max;
            is_over && !page.entries.is_empty()
        };
        if !is_full {
            self.add(found, size);
        }
        !is_full
    }

    fn size(&self, found: FoundKey<'_>) -> usize {
        ENTRY_BYTES + if self.selection.keys_only { found.key.len() } else { self.view.size(found) }
    }

    fn add(&mut self, found: FoundKey<'_>, size: usize) {
        let page = &mut self.page;
        page.matched += 1;
        if !self.selection.count_only {
            self.bytes += size;
            self.annotations.extend(found.annotation(page.entries.len()));
            let mut entry = if self.selection.keys_only {
                found.entry_without_value()
            } else {
                self.view.entry(found)
            };
            if self.view.shows_writers {
                entry.version = found.row.marked_version;
            }
            page.entries.push(entry);
        }
    }
}

/// The requested number of entries and bytes, within the limits of a page.
pub(crate) fn limits(limit: u32, bytes_max: u32) -> (usize, usize) {
    let limit = limit.clamp(1, PAGE_LIMIT_MAX) as usize;
    (limit, bytes_max.min(PAGE_BYTES_MAX) as usize)
}
