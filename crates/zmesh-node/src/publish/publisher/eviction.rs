//! Which ticks a publisher gives up when its [pool](super::pool) is full.
//!
//! Pure.

use std::collections::BinaryHeap;

use super::Publisher;
use super::outbox::EvictedCounts;

/// An eviction visits all nodes, so it frees one of this many parts of the pool at a time.
const EVICTED_PARTS: usize = 16;

impl Publisher {
    /// Evicts the oldest ticks of the nodes that have the most, if the pool is full.
    #[inline]
    pub(in crate::publish) fn limit_pool(&mut self) {
        if self.pool.used() > self.pool.bytes_max {
            self.evict();
        }
    }

    #[cold]
    fn evict(&mut self) {
        let bytes_max = self.pool.bytes_max - self.pool.bytes_max / EVICTED_PARTS;
        let outboxes = self.peers.values_mut().map(|peer| (&mut peer.outbox, EvictedCounts::new()));
        let mut outboxes = Vec::from_iter(outboxes);
        let sizes = outboxes.iter().map(|(outbox, _)| outbox.bytes()).zip(0..);
        let mut largest = BinaryHeap::from_iter(sizes);
        while self.pool.used() > bytes_max
            && let Some((1.., at)) = largest.pop()
        {
            let (outbox, counts) = &mut outboxes[at];
            self.totals.dropped += outbox.evict(counts);
            largest.push((outbox.bytes(), at));
        }
        for (outbox, counts) in outboxes {
            outbox.leave_notices(&mut self.pool, counts);
        }
    }
}
