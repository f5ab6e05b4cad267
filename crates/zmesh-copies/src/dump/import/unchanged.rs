//! Shell: Compares the keys of a dump with those of the store.
//!
//! A restore that keeps existing keys looks up all of them. A merge compares only those that a feed
//! covers, so that the feed reports no change. A dump is sorted, so the store is read alongside it.

use std::hash::{DefaultHasher, Hash, Hasher};

use bytes::Bytes;

use crate::dump::elements::{CollectionBuilder, line_of};
use crate::dump::piece::Piece;
use crate::kv::command::edit::CollectionShape;
use crate::kv::whole::{Key, KeyContent, Keys, Pin, PinnedView, StoredElement};
use crate::kv::{self, KeyRange, Kv};

/// How many keys of the store are passed over before reading starts again at the wanted one.
const PASSED_MAX: usize = 256;

/// What the store has under the name of a key of the dump.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum KeyPresence {
    /// Nothing, or the key is not compared.
    Missing,
    Same,
    Different,
}

/// The compared keys of the store, as they were when the import began.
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
    pub(super) async fn read(kv: &Kv, compares_all: bool) -> Result<Self, kv::Error> {
        let mut prefixes = Vec::from_iter(kv.feeds().await?.into_iter().map(|feed| feed.prefix));
        prefixes.extend(compares_all.then(Bytes::new));
        let view = if prefixes.is_empty() { None } else { Some(PinnedView::pinned(kv).await?) };
        Ok(Self { prefixes, view, ..Self::default() })
    }

    /// Notes an element of the dump's next collection.
    pub(super) fn add_element(&mut self, element: &StoredElement) {
        if self.view.is_some() {
            self.elements = self.elements.wrapping_add(hash(element));
        }
    }

    pub(super) async fn has(&mut self, name: &Bytes) -> Result<bool, kv::Error> {
        Ok(self.find(name).await?.is_some())
    }

    pub(super) async fn string(
        &mut self,
        name: &Bytes,
        value: &Bytes,
        expires_at: Option<u64>,
    ) -> Result<KeyPresence, kv::Error> {
        let Some(key) = self.find(name).await? else { return Ok(KeyPresence::Missing) };
        Ok(presence(&key, expires_at, matches!(&key.value, KeyContent::String(it) if it == value)))
    }

    /// Compares the collection with the elements that were noted.
    pub(super) async fn collection(
        &mut self,
        name: &Bytes,
        shape: CollectionShape,
        expires_at: Option<u64>,
    ) -> Result<KeyPresence, kv::Error> {
        let wanted = std::mem::take(&mut self.elements);
        let key = self.find(name).await?;
        let (Some(key), Some((view, _))) = (&key, &self.view) else {
            return Ok(KeyPresence::Missing);
        };
        let KeyContent::Collection { header, .. } = &key.value else {
            return Ok(KeyPresence::Different);
        };
        if (header.kind, header.length as u64) != (shape.kind, shape.length) {
            return Ok(KeyPresence::Different);
        }
        // A restore renumbers a list, so the elements are compared as it would write them.
        let mut builder = CollectionBuilder::new(name.clone(), header.kind, None);
        let mut elements = view.elements(key);
        let mut sum = 0;
        while let Some(element) = elements.next().await? {
            let Some(line) = line_of(header, &element).transpose() else { continue };
            let Ok(pieces) = line.and_then(|line| builder.add(line)) else {
                return Ok(KeyPresence::Different);
            };
            sum = pieces.into_iter().fold(sum, add);
        }
        Ok(presence(key, expires_at, builder.finish().into_iter().fold(sum, add) == wanted))
    }

    pub(super) async fn release(self) {
        if let Some((_, pin)) = self.view {
            pin.release().await;
        }
    }

    /// The store's key with this name, if it is compared.
    async fn find(&mut self, name: &Bytes) -> Result<Option<Key>, kv::Error> {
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
        let found = next.as_ref().filter(|key| key.name == *name).cloned();
        self.cursor = Some((name.clone(), next, keys));
        Ok(found)
    }
}

/// A lease could end the key earlier.
fn presence(key: &Key, expires_at: Option<u64>, is_equal: bool) -> KeyPresence {
    let is_same = is_equal && key.expires_at == expires_at && key.lease.is_none();
    if is_same { KeyPresence::Same } else { KeyPresence::Different }
}

fn add(sum: u64, piece: Piece) -> u64 {
    if let Piece::Element(element) = piece { sum.wrapping_add(hash(&element)) } else { sum }
}

fn hash(element: &StoredElement) -> u64 {
    let mut hasher = DefaultHasher::new();
    element.hash(&mut hasher);
    hasher.finish()
}
