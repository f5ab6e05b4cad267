//! The ids of recent records, by which a repeated one is recognized even after its removal.
//!
//! Pure.

use zmesh_replica::digest::digest_of;

use crate::codec::Wire;
use crate::cow;

const ID_BYTES: u64 = 88;

/// 128 bits of a cryptographic hash, so that a long id takes no more memory than a short one.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd, Wire)]
pub(crate) struct IdHash(pub(crate) [u64; 2]);

#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(crate) struct SeenId {
    pub(crate) hash: IdHash,
    pub(crate) offset: u64,
    pub(crate) time: u64,
}

#[derive(Clone, Debug, Default)]
pub(crate) struct RecentIds {
    /// By offset, and so by time.
    queue: cow::Queue<SeenId>,
    offsets: cow::Map<IdHash, u64>,
}

impl IdHash {
    #[expect(clippy::cast_possible_truncation, reason = "it takes both halves")]
    pub(crate) fn of(id: &str) -> Self {
        let digest = digest_of(&[id.as_bytes()]);
        Self([(digest >> 64) as u64, digest as u64])
    }

    pub(crate) fn seen(self, offset: u64, time: u64) -> SeenId {
        SeenId { hash: self, offset, time }
    }
}

impl cow::SortKey for IdHash {
    fn sort_bytes(&self) -> impl AsRef<[u8]> {
        self.0[0].to_be_bytes()
    }
}

impl RecentIds {
    pub(crate) fn get(&self, hash: IdHash) -> Option<&SeenId> {
        self.since(*self.offsets.get(&hash)?).next()
    }

    pub(crate) fn oldest(&self) -> Option<&SeenId> {
        self.queue.get(0)
    }

    /// Adds an id, unless its offset is not after all others.
    pub(crate) fn push(&mut self, id: SeenId) {
        if id.offset >= self.end() {
            self.offsets.insert(id.hash, id.offset);
            self.queue.push_back(id);
        }
    }

    /// Forgets the oldest ids while they satisfy a condition.
    pub(crate) fn forget(&mut self, mut is_over: impl FnMut(&SeenId) -> bool) {
        while let Some(id) = self.oldest().copied().filter(&mut is_over) {
            self.queue.pop_front();
            if self.offsets.get(&id.hash) == Some(&id.offset) {
                self.offsets.remove(&id.hash);
            }
        }
    }

    pub(super) fn end(&self) -> u64 {
        let last = self.queue.get(self.queue.len().saturating_sub(1));
        last.map_or(0, |id| id.offset.saturating_add(1))
    }

    pub(crate) fn since(&self, offset: u64) -> impl Iterator<Item = &SeenId> {
        self.queue.range(self.queue.partition_point(|id| id.offset < offset)..self.queue.len())
    }

    pub(super) fn memory(&self) -> u64 {
        self.queue.len() as u64 * ID_BYTES
    }
}
