//! Bursts: consecutive messages to the same subscriptions. The recipients and their capacity are
//! computed once, so each further message costs the same for any number of recipients.
//!
//! Pure. Invariant: nothing else is sent or subscribed between [`Publisher::audience`] and
//! [`Publisher::count`].

use super::{Key, NodeBatch, Publisher};
use crate::id::NodeId;
use crate::protocol::envelope::Subject;
use crate::publish::wire::BURST_MESSAGES_MAX;

/// The subscriptions that get a burst.
#[derive(Debug)]
pub(in crate::publish) struct BurstAudience {
    from: NodeId,
    subject: Subject,
    /// Whether subjects that match the same patterns can differ in their recipients.
    has_prefixes: bool,
    keys: Vec<Key>,
    /// Subscriptions that miss the burst because their node is disconnected.
    disconnected: Vec<Key>,
    /// The minimum remaining capacity of all recipients.
    messages_left: usize,
    bytes_left: usize,
    /// The bytes of each message so far.
    sizes: Vec<usize>,
}

impl BurstAudience {
    /// Adds a message to the burst, and returns the number of messages in it.
    pub(in crate::publish) fn add(&mut self, bytes: usize) -> usize {
        self.messages_left = self.messages_left.saturating_sub(1);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.sizes.push(bytes);
        self.sizes.len()
    }

    /// The number of subscriptions.
    pub(in crate::publish) fn len(&self) -> usize {
        self.keys.len()
    }
}

impl Publisher {
    /// Returns the recipients of a burst that starts with this message. Returns `None` unless
    /// `batches` covers all subscribers with one batch per node, no queue group is involved, and
    /// every linked recipient supports bursts.
    pub(in crate::publish) fn audience(
        &self,
        from: &NodeId,
        subject: &Subject,
        batches: &[NodeBatch],
    ) -> Option<BurstAudience> {
        let (mut keys, mut disconnected) = (Vec::new(), Vec::new());
        let (mut messages_left, mut bytes_left) = (BURST_MESSAGES_MAX, usize::MAX);
        let mut has_prefixes = false;
        for key in self.index.matching(subject.as_str()) {
            let peer = self.peers.get(&key.0)?;
            let subscription = peer.subscriptions.get(&key.1)?;
            has_prefixes |= !subscription.prefix.is_empty();
            if (key.0 == *from && !subscription.echo) || !subscription.wants(subject.as_str()) {
                continue;
            }
            if !subscription.group.is_empty()
                || peer.disconnected.is_none() && !peer.supports_bursts
            {
                return None;
            }
            if let Some(credit) =
                subscription.credit.as_ref().filter(|_| peer.disconnected.is_none())
            {
                let capacity = credit.messages_max.saturating_sub(credit.outstanding.len());
                messages_left = messages_left.min(capacity);
                bytes_left = bytes_left.min(credit.bytes_max.saturating_sub(credit.bytes));
            }
            if peer.disconnected.is_some() {
                disconnected.push(key.clone())
            } else {
                keys.push(key.clone())
            }
        }
        let is_all = batches.iter().map(|batch| batch.targets.len()).sum::<usize>() == keys.len();
        let is_apart = batches.windows(2).all(|pair| pair[0].node != pair[1].node);
        let (from, subject, sizes) = (from.clone(), subject.clone(), Vec::new());
        (is_all && is_apart).then_some(BurstAudience {
            from,
            subject,
            has_prefixes,
            keys,
            disconnected,
            messages_left,
            bytes_left,
            sizes,
        })
    }

    /// Whether another message is for the same subscriptions, and all have capacity for it.
    pub(in crate::publish) fn continues(
        &self,
        audience: &BurstAudience,
        from: &NodeId,
        subject: &Subject,
        bytes: usize,
    ) -> bool {
        let first = &audience.subject;
        audience.messages_left > 0
            && bytes <= audience.bytes_left
            && *from == audience.from
            && (subject == first
                || !(subject.is_system() || audience.has_prefixes)
                    && self.index.match_alike(first.as_str(), subject.as_str()))
    }

    /// Counts the messages of a burst that has ended.
    pub(in crate::publish) fn count(&mut self, audience: BurstAudience) {
        let (messages, bytes) = (audience.sizes.len() as u64, audience.sizes.iter().sum::<usize>());
        // The first message was counted when its offer was created.
        self.totals.published += messages - 1;
        self.totals.dropped += (messages - 1) * audience.disconnected.len() as u64;
        self.totals.sent += messages * audience.keys.len() as u64;
        for (node, id) in audience.keys.iter().chain(&audience.disconnected) {
            let Some(peer) = self.peers.get_mut(node) else { continue };
            let Some(subscription) = peer.subscriptions.get_mut(id) else { continue };
            if peer.disconnected.is_some() {
                // The first message was already counted as dropped when its offer was created.
                subscription.counts.dropped += messages - 1;
                continue;
            }
            subscription.counts.sent += messages;
            if let Some(credit) = &mut subscription.credit {
                credit.outstanding.extend(&audience.sizes);
                credit.bytes += bytes;
            }
        }
    }
}
