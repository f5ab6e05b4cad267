//! Shell: The rest of the last batch that a read has received in part.
//!
//! A replica sends whole batches, so a program that reads a large batch in small pages would receive
//! it again for each page. Stored records never change, and so the client keeps the rest. It keeps
//! only one, which bounds its memory by the size of a page.

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_commands::log::{Batch, Page};

use crate::log::bookmark::TopicOrigin;

/// Shared by the handles that descend from one [`Log`](super::Log).
#[derive(Debug, Default)]
pub(super) struct UnreadBatch(Mutex<Option<BatchRest>>);

/// Records that a read has received, and has not returned.
#[derive(Debug)]
pub(super) struct BatchRest {
    topic: Bytes,
    origin: TopicOrigin,
    batch: Batch,
}

impl UnreadBatch {
    /// Keeps the records of a page from the offset `from` on, as far as its last batch has them.
    pub(super) fn keep(&self, topic: Bytes, origin: TopicOrigin, page: &Page, from: u64) {
        // Compaction and purges remove records that only a replica knows of.
        let last = page.batches.last().filter(|last| !page.gaps && last.end() > Some(from));
        if let Some(batch) = last.and_then(|last| last.part(from, usize::MAX).ok()?) {
            *self.0.lock() = Some(BatchRest { topic, origin, batch });
        }
    }

    /// Takes the rest if it starts at the offset `from`. Returns it if it has `count` records.
    pub(super) fn take(&self, topic: &str, from: u64, count: usize) -> Option<BatchRest> {
        let rest = self.0.lock().take_if(|it| it.topic == topic && it.batch.base == from)?;
        (rest.batch.count as usize >= count).then_some(rest)
    }
}

impl BatchRest {
    /// Fills an empty page that a replica has just sent, if the topic still has these records.
    pub(super) fn fill(self, origin: TopicOrigin, page: Page) -> Option<Page> {
        let is_retained = page.first <= self.batch.base && self.batch.end() <= Some(page.next);
        (origin == self.origin && is_retained && !page.gaps)
            .then(|| Page { batches: vec![self.batch], ..page })
    }
}
