//! Bursts: consecutive messages to the same subscriptions. The recipients and their capacity are
//! computed once, so each further message costs the same for any number of recipients.
//!
//! Pure. Invariant: nothing else is sent or subscribed between [`Publisher::audience`] and
//! [`Publisher::count`].

use bytes::{Bytes, BytesMut};
use zmesh_base::{NodeId, Time};
use zmesh_protocol::subject::Subject;

use super::{Key, NodeBatch, Publisher, TickContent};
use crate::publish::wire::{BURST, BURST_MESSAGES_MAX, Publication};

/// The subscriptions that get a burst.
#[derive(Debug)]
pub(in crate::publish) struct BurstAudience {
    began: Time,
    from: NodeId,
    subject: Subject,
    /// Whether subjects that match the same patterns can differ in their recipients.
    has_prefixes: bool,
    batches: Vec<NodeBatch>,
    /// The number of their subscriptions whose nodes are linked.
    linked: usize,
    /// The publisher, if it is another node.
    relayed_for: Option<NodeId>,
    /// A copy of the messages, for the outboxes.
    tail: BytesMut,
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
    pub(in crate::publish) fn add(&mut self, content: &Publication) -> usize {
        let bytes = content.payload.len();
        self.tail.reserve(content.bytes_in_burst().unwrap_or(0));
        content.put_in_burst(&mut self.tail);
        self.messages_left = self.messages_left.saturating_sub(1);
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.sizes.push(bytes);
        self.sizes.len()
    }

    /// Takes over the batches for which the audience was computed.
    pub(in crate::publish) fn set_batches(
        &mut self,
        batches: Vec<NodeBatch>,
        relayed_for: Option<NodeId>,
    ) {
        self.batches = batches;
        self.relayed_for = relayed_for;
    }

    /// The number of linked subscriptions.
    pub(in crate::publish) fn len(&self) -> usize {
        self.linked
    }
}

impl Publisher {
    /// Returns the recipients of a burst that starts with this message. Returns `None` unless
    /// `batches` covers all subscribers, no queue group is involved, and
    /// every linked recipient supports bursts.
    pub(in crate::publish) fn audience(
        &self,
        now: Time,
        from: &NodeId,
        subject: &Subject,
        batches: &[NodeBatch],
    ) -> Option<BurstAudience> {
        let mut served = 0;
        let mut linked = 0;
        let mut disconnected = Vec::new();
        let mut messages_left = BURST_MESSAGES_MAX;
        let mut bytes_left = usize::MAX;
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
            let holds =
                |it: &NodeBatch| it.node == key.0 && it.targets.iter().any(|it| it.0 == key.1);
            if peer.disconnected.is_some() && !batches.iter().any(holds) {
                disconnected.push(key.clone());
                continue;
            }
            served += 1;
            linked += usize::from(peer.disconnected.is_none());
            if let Some(credit) = &subscription.credit {
                let capacity = credit.messages_max.saturating_sub(credit.outstanding.len());
                messages_left = messages_left.min(capacity);
                bytes_left = bytes_left.min(credit.bytes_max.saturating_sub(credit.bytes));
            }
        }
        let is_all = batches.iter().map(|batch| batch.targets.len()).sum::<usize>() == served;
        let from = from.clone();
        let subject = subject.clone();
        let sizes = Vec::new();
        is_all.then_some(BurstAudience {
            began: now,
            from,
            subject,
            has_prefixes,
            batches: Vec::new(),
            linked,
            relayed_for: None,
            tail: BytesMut::new(),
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
        let messages = audience.sizes.len() as u64;
        let bytes = audience.sizes.iter().sum::<usize>();
        // The first message was counted when its offer was created.
        self.totals.published += messages - 1;
        self.totals.dropped += (messages - 1) * audience.disconnected.len() as u64;
        for (node, id) in &audience.disconnected {
            if let Some(subscription) = self.subscription_mut(node, *id) {
                subscription.counts.dropped += messages - 1;
            }
        }
        // The copy has no spare capacity, which the pool would not count.
        let from = audience.relayed_for;
        let tail = Bytes::copy_from_slice(&audience.tail);
        let content =
            TickContent { subject: BURST, from, tail, messages, ..TickContent::default() };
        let shared = self.pool.share(content);
        for batch in audience.batches {
            let Some(peer) = self.peers.get_mut(&batch.node) else { continue };
            for (id, _) in &batch.targets {
                let Some(subscription) = peer.subscriptions.get_mut(id) else { continue };
                subscription.counts.sent += messages;
                subscription.held += peer.disconnected.map_or(0, |_| messages);
                if let Some(credit) = &mut subscription.credit {
                    credit.outstanding.extend(&audience.sizes);
                    credit.bytes += bytes;
                }
            }
            self.keep(audience.began, batch, &shared);
        }
        drop(shared);
        self.limit_pool();
    }
}
