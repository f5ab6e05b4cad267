//! Pages of keys. Both the size of each response and the work to produce it are bounded.
//!
//! Pure.

use bytes::Bytes;

use super::super::command::{
    Annotation, KeyRange, PAGE_BYTES_MAX, PAGE_LIMIT_MAX, Page, Selection,
};
use super::merge::directed;
use super::view::{FoundKey, KeyView};

/// Maximum keys scanned for a page at a past revision.
const SCANNED_MAX: usize = 4_096;
/// Maximum keys counted per page, and maximum expired keys skipped.
const COUNTED_MAX: usize = 65_536;
/// The response size of an entry, excluding its key and value.
pub(super) const ENTRY_BYTES: usize = 40;

impl KeyView<'_> {
    /// Reads a page of keys, and the attributes of its entries.
    pub(super) fn page(self, selection: &Selection) -> (Page, Vec<Annotation>) {
        self.page_of(selection, std::slice::from_ref(&selection.range))
    }

    /// Like [`page`](Self::page), for some parts of the selection's range, which are sorted.
    pub(super) fn page_of(
        self,
        selection: &Selection,
        parts: &[KeyRange],
    ) -> (Page, Vec<Annotation>) {
        let (limit, bytes_max) = limits(selection.limit, selection.bytes_max);
        let page = Page { revision: self.revision, ..Page::default() };
        let mut builder =
            PageBuilder { selection, limit, bytes_max, bytes: 0, page, annotations: Vec::new() };
        let (is_past, mut skipped) = (self.revision < self.store.revision, 0);
        let parts = directed(parts.iter(), selection.is_reverse);
        let keys = parts.flat_map(|part| self.range(part, selection.is_reverse));
        for (scanned, (key, found)) in keys.enumerate() {
            let is_enough = (is_past && scanned == SCANNED_MAX) || skipped == COUNTED_MAX;
            if is_enough || found.is_some_and(|found| !builder.take(found)) {
                builder.page.next = Some(Bytes::copy_from_slice(key));
                break;
            }
            skipped += usize::from(found.is_none());
        }
        (builder.page, builder.annotations)
    }
}

/// A page that is being filled.
struct PageBuilder<'a> {
    selection: &'a Selection,
    limit: usize,
    bytes_max: usize,
    bytes: usize,
    page: Page,
    annotations: Vec<Annotation>,
}

impl PageBuilder<'_> {
    /// Adds the next key, or returns false if the page is full.
    fn take(&mut self, found: FoundKey<'_>) -> bool {
        let page = &mut self.page;
        let size = if self.selection.keys_only {
            found.key.len() + ENTRY_BYTES
        } else {
            found.key.len() + found.row.value().len() + ENTRY_BYTES
        };
        let is_full = if self.selection.count_only {
            page.matched >= COUNTED_MAX as u64
        } else {
            let is_over = page.entries.len() >= self.limit || self.bytes + size > self.bytes_max;
            is_over && !page.entries.is_empty()
        };
        if is_full {
            return false;
        }
        page.matched += 1;
        if !self.selection.count_only {
            self.bytes += size;
            self.annotations.extend(found.annotation(page.entries.len()));
            page.entries.push(if self.selection.keys_only {
                found.entry_without_value()
            } else {
                found.entry()
            });
        }
        true
    }
}

/// The requested number of entries and bytes, within the limits of a page.
pub(super) fn limits(limit: u32, bytes_max: u32) -> (usize, usize) {
    let limit = limit.clamp(1, PAGE_LIMIT_MAX) as usize;
    (limit, bytes_max.min(PAGE_BYTES_MAX) as usize)
}
