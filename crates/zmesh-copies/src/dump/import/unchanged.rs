//! Shell: Recognizes the keys that a merge would not change, so that feeds report no change.
//!
//! Only keys that a feed covers are compared. A dump is sorted, so the store is read alongside it.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use crate::dump::elements::{CollectionBuilder, line_of};
use crate::dump::piece::Piece;
use crate::kv::command::edit::CollectionShape;
use crate::kv::whole::{Key, KeyContent, Keys, Pin, PinnedView, StoredElement};
use crate::kv::{self, KeyRange, Kv};

/// How many keys of the store are passed over before reading starts again at the wanted one.
const PASSED_MAX: usize = 256;

/// The fed keys of the store, as they were when the import began.
#[derive(Debug, Default)]
pub(super) struct Present {
    prefixes: Vec<Bytes>,
    view: Option<(PinnedView, Pin)>,
    /// The last name that was looked up, the first key from there on, and the keys after that.
    cursor: Option<(Bytes, Option<Key>, Keys)>,
    /// The sum of the hashes of the dump's elements since its last key.
    elements: u64,
}

impl Present {
    pub(super) async fn read(kv: &Kv) -> Result<Self, kv::Error> {
        let prefixes = Vec::from_iter(kv.feeds().await?.into_iter().map(|feed| feed.prefix));
        let view = if prefixes.is_empty() { None } else { Some(PinnedView::pinned(kv).await?) };
        Ok(Self { prefixes, view, ..Self::default() })
    }

    /// Notes an element of the dump's next collection.
    pub(super) fn add_element(&mut self, element: &StoredElement) {
        if self.view.is_some() {
            self.elements = self.elements.wrapping_add(hash(element));
        }
    }

    pub(super) async fn has_string(
        &mut self,
        name: &Bytes,
        value: &Bytes,
        expires_at: Option<u64>,
    ) -> Result<bool, kv::Error> {
        let key = self.find(name, expires_at).await?;
        Ok(key.is_some_and(
            |key| matches!(&key.value, KeyContent::String(present) if present == value),
        ))
    }

    /// Whether the store has the collection with the elements that were noted.
    pub(super) async fn has_collection(
        &mut self,
        name: &Bytes,
        shape: CollectionShape,
        expires_at: Option<u64>,
    ) -> Result<bool, kv::Error> {
        let wanted = std::mem::take(&mut self.elements);
        let key = self.find(name, expires_at).await?;
        let (Some(key), Some((view, _))) = (&key, &self.view) else { return Ok(false) };
        let KeyContent::Collection { header, .. } = &key.value else { return Ok(false) };
        if (header.kind, header.length as u64) != (shape.kind, shape.length) {
            return Ok(false);
        }
        // A restore renumbers a list, so the elements are compared as it would write them.
        let mut builder = CollectionBuilder::new(name.clone(), header.kind, None);
        let mut elements = view.elements(key);
        let mut sum = 0;
        while let Some(element) = elements.next().await? {
            let pieces = line_of(header, &element).and_then(|line| builder.add(line).ok());
            sum = pieces.into_iter().flatten().fold(sum, add);
        }
        Ok(builder.finish().into_iter().fold(sum, add) == wanted)
    }

    pub(super) async fn release(self) {
        if let Some((_, pin)) = self.view {
            pin.release().await;
        }
    }

    /// The store's key with this name, if a feed covers it, it has this expiry time, and it has no
    /// lease that could end it earlier.
    async fn find(
        &mut self,
        name: &Bytes,
        expires_at: Option<u64>,
    ) -> Result<Option<Key>, kv::Error> {
        let is_fed = self.prefixes.iter().any(|prefix| name.starts_with(prefix));
        let Some((view, _)) = self.view.as_ref().filter(|_| is_fed) else { return Ok(None) };
        let is_behind = |next: &Option<Key>| next.as_ref().is_some_and(|key| key.name < *name);
        let mut cursor = self.cursor.take().filter(|(last, ..)| last <= name);
        for _ in 0..PASSED_MAX {
            let Some((_, next, keys)) = cursor.as_mut().filter(|it| is_behind(&it.1)) else {
                break;
            };
            *next = keys.next().await?;
        }
        let (next, keys) = match cursor.filter(|it| !is_behind(&it.1)) {
            Some((_, next, keys)) => (next, keys),
            None => {
                let mut keys = view.keys(&KeyRange::between(name.clone(), ""));
                (keys.next().await?, keys)
            }
        };
        let is_alike =
            |key: &&Key| key.name == *name && key.expires_at == expires_at && key.lease.is_none();
        let found = next.as_ref().filter(is_alike).cloned();
        self.cursor = Some((name.clone(), next, keys));
        Ok(found)
    }
}

fn add(sum: u64, piece: Piece) -> u64 {
    if let Piece::Element(element) = piece { sum.wrapping_add(hash(&element)) } else { sum }
}

fn hash(element: &StoredElement) -> u64 {
    let mut hasher = DefaultHasher::new();
    element.hash(&mut hasher);
    hasher.finish()
}
