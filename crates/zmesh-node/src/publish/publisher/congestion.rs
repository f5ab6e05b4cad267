//! When a message waits for acknowledgements, so that the [pool](super::pool) does not overflow.
//!
//! Once three quarters of the pool are used, a message waits for each linked node that holds more
//! than its share of the last quarter. So the nodes that respond never fill the pool, and an absent
//! node that has filled it stops nobody else.
//!
//! A node that has acknowledged nothing for the stall timeout is not waited for until it does. Nor
//! is a blocking subscription, which has a window of its own.
//!
//! Pure: time enters as `now`.

use zmesh_base::Time;

use super::{Key, OfferedMessage, Publisher};

/// One of this many parts of the pool is shared equally between the nodes.
const SHARED_PARTS: usize = 4;

impl Publisher {
    /// Until when a message has to wait for a subscription's node; `None` if it need not.
    #[inline]
    pub(super) fn congested_until(&self, key: &Key, offer: &OfferedMessage) -> Option<Time> {
        let shared = self.pool.bytes_max / SHARED_PARTS;
        if self.pool.used() + offer.bytes <= self.pool.bytes_max - shared {
            return None;
        }
        self.subscription(key).filter(|it| it.is_allowed && it.credit.is_none())?;
        let peer = self.peers.get(&key.0).filter(|it| it.disconnected.is_none())?;
        let held = peer.outbox.bytes();
        let exceeds_share = held > 0 && held + offer.bytes > shared / self.peers.len();
        let until = peer.progressed + self.stall_timeout;
        (exceeds_share && offer.polled < until).then_some(until)
    }

    /// Asks the congested nodes among the candidates for their acknowledgements. Returns when the
    /// first of them stalls.
    pub(super) fn await_acknowledgements(
        &mut self,
        now: Time,
        candidates: &[Key],
        offer: &OfferedMessage,
    ) -> Option<Time> {
        let ends = candidates.iter().filter_map(|key| {
            let until = self.congested_until(key, offer)?;
            let peer = self.peers.get_mut(&key.0)?;
            if peer.asking.wanted < peer.outbox.last() {
                peer.asking.wanted = peer.outbox.last();
                self.deliver_at(now);
            }
            Some(until)
        });
        ends.min()
    }
}
