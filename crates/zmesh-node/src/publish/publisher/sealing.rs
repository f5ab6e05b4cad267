//! Turns the open [batch](super::batch) into ticks in the outboxes of its recipients.
//!
//! A node gets one tick with the messages of all its subscriptions, in their order. Nodes that get
//! the same messages share their content. A node that does not read batches gets a tick for each
//! message.
//!
//! Pure: time enters as `now`.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use zmesh_base::{NodeId, Time, buffers};
use zmesh_mesh::wire::entry::{Entry, Validator};

use super::batch::Batch;
use super::pool::{SharedContent, TickContent};
use super::{Key, Publisher, REDELIVERY_DELAY};
use crate::publish::selection::Selection;
use crate::publish::wire::{BURST, MESSAGE, Publication, SentCounts, TARGETS_MAX};

/// The contents that were made of a batch, by their messages and by whether they are a batch too.
type Contents = BTreeMap<(Selection, bool), Arc<SharedContent>>;

impl Publisher {
    /// Ends the batch of the node `own`. Returns the nodes whose new ticks can be
    /// [sent](Self::send_ticks) now.
    pub(in crate::publish) fn seal(&mut self, now: Time, own: &NodeId) -> Vec<NodeId> {
        let mut ready = Vec::new();
        let mut contents = Contents::new();
        let recipients = self.batch.take_recipients();
        // A tick names its publisher only if that is another node.
        self.batch.from.take_if(|from| from == own);
        for targets in recipients.chunk_by(|one, other| one.0.0 == other.0.0) {
            let node = &targets[0].0.0;
            let Some(peer) = self.peers.get_mut(node) else { continue };
            if peer.outbox.is_settled() {
                peer.progressed = now;
            }
            let is_holding = peer.is_holding();
            let takes_batches = peer.takes_batches;
            let mut messages = Selection::default();
            targets.iter().for_each(|(_, selection)| messages.add(selection));
            if takes_batches && targets.len() <= TARGETS_MAX {
                let shared = self.content(&mut contents, messages, true);
                self.keep(targets, &messages, shared);
            } else {
                self.keep_singly(targets, &messages, takes_batches, &mut contents);
            }
            if is_holding {
                self.deliver_at(now + REDELIVERY_DELAY);
            } else {
                ready.push(node.clone());
            }
        }
        if self.has_batch() {
            self.turns += self.batch.messages.len() as u64;
            self.last_published = Some(now);
            self.expect_acknowledgements(now);
        }
        self.batch.clear();
        ready
    }

    /// Keeps a tick for each message, and several if it has too many targets. That keeps the order
    /// of the messages across all subscriptions of the node.
    fn keep_singly(
        &mut self,
        targets: &[(Key, Selection)],
        messages: &Selection,
        is_batch: bool,
        contents: &mut Contents,
    ) {
        for position in messages.iter() {
            let only = Selection::only(position);
            let targets = targets.iter().filter(|(_, selection)| selection.contains(position));
            let targets = Vec::from_iter(targets.map(|(key, _)| (key.clone(), only)));
            for targets in targets.chunks(TARGETS_MAX) {
                let shared = self.content(contents, only, is_batch);
                self.keep(targets, &only, shared);
            }
        }
    }

    /// Counts the messages of one node's subscriptions, and puts their tick into its outbox.
    fn keep(
        &mut self,
        targets: &[(Key, Selection)],
        messages: &Selection,
        shared: Arc<SharedContent>,
    ) {
        let Some(peer) = self.peers.get_mut(&targets[0].0.0) else { return };
        let mut counted = Vec::with_capacity(targets.len());
        for ((_, id), selection) in targets {
            let subscription = peer.subscriptions.get_mut(id).expect("none ends during a batch");
            let SentCounts { sent, dropped } = subscription.counts;
            counted.push((*id, SentCounts { sent: sent + 1, dropped }));
            let count = selection.len() as u64;
            subscription.counts.sent += count;
            if peer.disconnected.is_some() {
                subscription.held += count;
            } else {
                subscription.turn = self.turns + selection.end() as u64;
            }
            if let Some(credit) = &mut subscription.credit {
                for position in selection.iter() {
                    let bytes = self.batch.messages[position].bytes;
                    credit.outstanding.push_back(bytes);
                    credit.bytes += bytes;
                }
            }
        }
        let mut selections = Vec::new();
        if targets.iter().any(|(_, selection)| selection != messages) {
            selections.extend(targets.iter().map(|(_, selection)| selection.within(messages)));
        }
        peer.outbox.push(&mut self.pool, counted, selections, Some(shared));
        self.numbered += 1;
    }

    /// The content with these messages, which is made when it is first needed.
    fn content(
        &mut self,
        contents: &mut Contents,
        messages: Selection,
        is_batch: bool,
    ) -> Arc<SharedContent> {
        let shared = contents.entry((messages, is_batch)).or_insert_with(|| {
            let content = if is_batch {
                self.batch.part(&messages)
            } else {
                self.batch.single(messages.end() - 1)
            };
            self.pool.share(content)
        });
        Arc::clone(shared)
    }
}

impl Batch {
    /// Takes the subscriptions that get a message, in the order of their keys, each with its
    /// messages.
    fn take_recipients(&mut self) -> Vec<(Key, Selection)> {
        let mut recipients = Vec::new();
        for audience in self.audiences.drain(..) {
            let messages = audience.messages;
            recipients.extend(audience.subscriptions.into_iter().map(|key| (key, messages)));
        }
        recipients.extend(self.groups.drain(..).flat_map(|group| group.members));
        recipients.retain(|(_, messages)| messages.end() > 0);
        recipients.sort_unstable_by(|one, other| one.0.cmp(&other.0));
        recipients.dedup_by(|(key, messages), (kept, all)| {
            let is_same = key == kept;
            if is_same {
                all.add(messages);
            }
            is_same
        });
        recipients
    }

    fn entry(&self, position: usize) -> &[u8] {
        let start = position.checked_sub(1).map_or(0, |before| self.messages[before].end);
        &self.entries[start..self.messages[position].end]
    }

    /// A batch with some of the messages.
    fn part(&self, messages: &Selection) -> TickContent {
        let count = messages.len();
        let content = TickContent {
            subject: BURST,
            from: self.from.clone(),
            messages: count as u64,
            ..TickContent::default()
        };
        if !self.uncopied.is_empty() {
            return TickContent {
                start: self.entries.clone(),
                tail: self.uncopied.clone(),
                ..content
            };
        }
        // The copy has no spare capacity, which the pool would not count.
        let tail = if count == self.messages.len() {
            let mut all = buffers::with_capacity(self.entries.len());
            all.extend_from_slice(&self.entries);
            all
        } else {
            let bytes = messages.iter().map(|position| self.entry(position).len()).sum();
            let mut some = buffers::with_capacity(bytes);
            messages.iter().for_each(|position| some.extend_from_slice(self.entry(position)));
            some
        };
        TickContent { tail: buffers::lend(tail.into()), ..content }
    }

    /// One message, for a node that does not read batches.
    fn single(&self, position: usize) -> TickContent {
        let whole = [self.entry(position), &self.uncopied].concat();
        let entry = Entry::read(&mut &whole[..]).expect("this node has written it");
        let message = Publication::of_entry(&entry, Bytes::new(), &mut Validator::default());
        let message = message.expect("its subject and headers were valid");
        TickContent {
            subject: MESSAGE,
            from: self.from.clone(),
            start: message.encode().into(),
            tail: Bytes::copy_from_slice(entry.payload),
            headers: message.headers,
            messages: 1,
        }
    }
}
