//! What a flush waits for, and which nodes it names.
//!
//! A crashed subscriber cannot be told from one that is cut off, so it is waited for. But if its link
//! has ended while it still responded, that is most likely a crash. The earlier waits for such an
//! absence count against the limit, so that it does not delay every flush.
//!
//! Pure: time enters as `now`.

use std::collections::BTreeSet;
use std::time::Duration;

use zmesh_base::{NodeId, Time, earliest};

use super::Publisher;

/// A publisher that never flushes must not collect names for ever, and one name shows a loss.
const INCOMPLETE_MAX: usize = 1_024;

/// The nodes that have missed messages, or have vanished with unacknowledged ones.
#[derive(Debug, Default)]
pub(super) struct IncompleteNodes(BTreeSet<NodeId>);

impl IncompleteNodes {
    pub(super) fn add(&mut self, node: &NodeId) {
        if self.0.len() < INCOMPLETE_MAX {
            self.0.insert(node.clone());
        }
    }
}

/// The nodes whose acknowledgements are worth waiting for.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::publish) enum FlushOf {
    All,
    /// Each until it has been away, or has acknowledged nothing, for the stall timeout. A node
    /// that resumes after a pause may be away for a moment, while it renews its routes.
    Recent,
}

/// A wait for the acknowledgements of all ticks so far.
#[derive(Debug)]
pub(in crate::publish) struct Flush {
    of: FlushOf,
    began: Time,
    until: Time,
    /// When it was last polled.
    polled: Time,
    limit: Duration,
    /// Each node, the epoch of its record, and the number that it must acknowledge.
    awaited: Vec<(NodeId, u64, u64)>,
    /// The nodes that are no longer waited for, although they have not acknowledged.
    pub(in crate::publish) unconfirmed: Vec<NodeId>,
}

impl Publisher {
    /// Whether a node other than `own` has yet to acknowledge a tick.
    pub(in crate::publish) fn has_unacknowledged(&self, own: &NodeId) -> bool {
        self.peers.iter().any(|(node, peer)| node != own && !peer.outbox.is_settled())
    }

    /// Asks the nodes other than `own` for their acknowledgements.
    pub(in crate::publish) fn begin_flush(
        &mut self,
        now: Time,
        own: &NodeId,
        of: FlushOf,
        limit: Duration,
    ) -> Flush {
        let mut awaited = Vec::new();
        for (node, peer) in self.peers.iter_mut().filter(|(node, _)| *node != own) {
            peer.asking.wanted = peer.outbox.last();
            if peer.outbox.acknowledged() < peer.asking.wanted {
                awaited.push((node.clone(), peer.epoch, peer.asking.wanted));
            }
        }
        if !awaited.is_empty() {
            self.deliver_at(now);
        }
        Flush {
            of,
            began: now,
            until: now + limit,
            polled: now,
            limit,
            awaited,
            unconfirmed: Vec::new(),
        }
    }

    /// Returns until when the flush has to wait at most; `None` if it is over.
    pub(in crate::publish) fn poll_flush(&mut self, now: Time, flush: &mut Flush) -> Option<Time> {
        let polled = std::mem::replace(&mut flush.polled, now);
        let mut next = None;
        flush.awaited.retain(|(node, epoch, number)| {
            let peer = self.peers.get_mut(node).filter(|peer| peer.epoch == *epoch);
            let until = match peer {
                Some(peer) if peer.outbox.acknowledged() >= *number => return false,
                Some(peer) if flush.of == FlushOf::Recent => {
                    let active = peer.progressed.max(flush.began);
                    let active = peer.disconnected.map_or(active, |since| since.min(active));
                    flush.until.min(active + self.stall_timeout)
                }
                Some(peer) => match peer.disconnected {
                    None => flush.until,
                    Some(_) if peer.asking.timeouts > 0 => flush.until,
                    Some(since) => {
                        peer.flush_waited +=
                            now.saturating_since(polled.max(peer.flushed).max(since));
                        peer.flushed = now;
                        flush.until.min(now + flush.limit.saturating_sub(peer.flush_waited))
                    }
                },
                // The node has restarted, or has been away for too long.
                None => now,
            };
            if until > now {
                next = earliest(next, Some(until));
            } else {
                flush.unconfirmed.push(node.clone());
            }
            until > now
        });
        next
    }

    pub(super) fn note_losses(&mut self, node: &NodeId, losses: u64) {
        if let Some(peer) = self.peers.get_mut(node).filter(|it| it.losses < losses) {
            peer.losses = losses;
            self.incomplete.add(node);
        }
    }

    /// The nodes that have missed messages since the last call.
    pub(in crate::publish) fn take_incomplete(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.incomplete.0)
    }
}
