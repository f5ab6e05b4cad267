//! Shell: The large batches that reads have received, but have returned only in part.
//!
//! A replica sends whole batches, so a program that reads a large batch in small pages would receive
//! it again for each page. Stored records never change, and so the client keeps the batch.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_commands::log::{Batch, Page};

use crate::log::bookmark::TopicOrigin;

/// A smaller batch costs little more to receive again than the read itself.
const BATCH_BYTES_MIN: usize = 64 << 10;
/// The memory of all batches. Beyond it, the oldest are dropped.
const BYTES_MAX: usize = 16 << 20;
/// A batch is searched from its start, so it is kept in parts of this many records.
const PART_RECORDS: usize = 128;

/// Shared by the handles that descend from one [`Log`](super::Log).
#[derive(Debug, Default)]
pub(super) struct UnreadBatches(Mutex<VecDeque<Arc<UnreadBatch>>>);

#[derive(Debug)]
pub(super) struct UnreadBatch {
    topic: Bytes,
    origin: TopicOrigin,
    base: u64,
    end: u64,
    parts: Vec<Batch>,
    /// The size of the page, whose buffer the parts share.
    bytes: usize,
}

impl UnreadBatches {
    /// Keeps the last batch of a page, unless the read returns all of it with these `offsets`.
    pub(super) fn keep(&self, topic: Bytes, origin: TopicOrigin, page: &Page, offsets: Range<u64>) {
        // Compaction and purges remove records that only a replica knows of.
        let Some(last) = page.batches.last().filter(|_| !page.gaps) else { return };
        let Some(end) = last.end() else { return };
        if last.records.len() < BATCH_BYTES_MIN || offsets.start <= last.base && end <= offsets.end
        {
            return;
        }
        let Some(parts) = split(last) else { return };
        let bytes = page.batches.iter().map(Batch::encoded_bytes).sum();
        let mut batches = self.0.lock();
        batches.retain(|it| it.topic != topic || it.origin == origin && it.base != last.base);
        batches.push_back(Arc::new(UnreadBatch {
            topic,
            origin,
            base: last.base,
            end,
            parts,
            bytes,
        }));
        while batches.iter().map(|it| it.bytes).sum::<usize>() > BYTES_MAX {
            batches.pop_front();
        }
    }

    /// The batch that has `count` records from the offset `from` on.
    pub(super) fn find(&self, topic: &str, from: u64, count: usize) -> Option<Arc<UnreadBatch>> {
        let end = from.checked_add(count as u64)?;
        let has_all =
            |it: &&Arc<UnreadBatch>| it.topic == topic && it.base <= from && end <= it.end;
        self.0.lock().iter().find(has_all).cloned()
    }

    pub(super) fn forget(&self, topic: &str) {
        self.0.lock().retain(|it| it.topic != topic);
    }
}

impl UnreadBatch {
    /// Fills an empty page that a replica has just sent, if the topic still has these records.
    pub(super) fn fill(
        &self,
        origin: TopicOrigin,
        page: Page,
        from: u64,
        count: usize,
    ) -> Option<Page> {
        if origin != self.origin || page.gaps || from < page.first || page.next < self.end {
            return None;
        }
        let first = self.parts.partition_point(|part| part.end() <= Some(from));
        let parts = self.parts[first..].iter().take(count.div_ceil(PART_RECORDS) + 1);
        Some(Page { batches: parts.cloned().collect(), ..page })
    }
}

/// Returns `None` if the batch is damaged.
fn split(batch: &Batch) -> Option<Vec<Batch>> {
    let mut parts = Vec::new();
    let mut rest = Some(batch.clone());
    while let Some(batch) = rest {
        let part = batch.part(batch.base, PART_RECORDS).ok()??;
        rest = batch.part(part.end()?, usize::MAX).ok()?;
        parts.push(part);
    }
    Some(parts)
}
