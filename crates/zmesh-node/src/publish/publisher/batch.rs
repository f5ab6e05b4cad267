//! The open batch: the messages that were published since the node's driver last ran, and who gets
//! each.
//!
//! Every message joins it. Its recipients and their capacity are computed once for each *audience*:
//! the messages of a batch that match the same patterns. After that, a message costs one copy and a
//! few bits, whatever its headers, and however many subscriptions and queue groups get it. The
//! batch is then [sealed](super::sealing) into one tick for each node.
//!
//! Pure. Invariants: no subscription changes while a batch is open. A subscription that is served
//! in a batch misses none of its messages, so a tick needs only one count of drops.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_base::{NodeId, Time};
use zmesh_mesh::message::without_behalf;
use zmesh_mesh::wire::entry::Entry;
use zmesh_protocol::internals::*;
use zmesh_protocol::subject::Subject;

use super::{HoldFor, Key, OfferedMessage, OpenRecipient, Publisher};
use crate::publish::selection::{BATCH_MESSAGES_MAX, Selection};
use crate::publish::wire::Publication;

/// The most bytes of several messages, so that a tick fits into one read of a connection.
const BATCH_BYTES_MAX: usize = 60 << 10;
/// A payload of this size is a batch of its own, and is not copied.
const UNCOPIED_BYTES_MIN: usize = 32 << 10;
/// Audiences are searched one by one.
const AUDIENCES_MAX: usize = 64;

/// Who publishes a message, and which subscriptions it is not for.
#[derive(Clone, Copy)]
pub(in crate::publish) struct Origin<'a> {
    pub(in crate::publish) from: &'a NodeId,
    pub(in crate::publish) hold_for: HoldFor,
    /// Gets the id if the subscription is one of `from`, and the queue group.
    pub(in crate::publish) is_skipped: &'a (dyn Fn(Option<u64>, &str) -> bool + Sync),
    /// Equal for origins that skip the same subscriptions; `None` if that is unknown.
    pub(in crate::publish) skips: Option<u64>,
}

/// What has become of a message that has joined the batch.
#[derive(Debug)]
pub(in crate::publish) enum Offered {
    /// It goes to all its recipients, of which this many are linked.
    Sent(usize),
    /// Some recipients have no capacity.
    Waiting(Box<OfferedMessage>),
}

#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) number: u64,
    /// When it began, and who has published its messages.
    began: Time,
    pub(super) from: Option<NodeId>,
    /// The encoded messages, up to a payload that is not copied.
    pub(super) entries: Vec<u8>,
    pub(super) uncopied: Bytes,
    pub(super) messages: Vec<Written>,
    pub(super) audiences: Vec<Audience>,
    pub(super) groups: Vec<Rotation>,
    /// The audience of the last message.
    recent: usize,
    /// That of the message which is being added.
    signature: Vec<usize>,
    /// The least capacity that a recipient has left, if all got every message.
    messages_left: usize,
    bytes_left: usize,
}

/// One message of a batch.
#[derive(Clone, Copy, Debug)]
pub(super) struct Written {
    /// Where its entry ends.
    pub(super) end: usize,
    /// What it counts in the window of a blocking subscription.
    pub(super) bytes: usize,
}

/// The recipients of the messages that match the same patterns.
#[derive(Debug, Default)]
pub(super) struct Audience {
    /// The subject of its first message, and the patterns that this matches.
    subject: Subject,
    signature: Vec<usize>,
    /// Whether subjects that match the same patterns can differ in their recipients.
    has_prefixes: bool,
    /// See [`Origin`].
    origin: Option<(HoldFor, u64)>,
    /// The subscriptions that get all its messages.
    pub(super) subscriptions: Vec<Key>,
    pub(super) messages: Selection,
    /// The positions of its queue groups in the batch.
    groups: Vec<usize>,
    /// How many of those subscriptions and queue groups are linked.
    linked: usize,
    /// The recipients without capacity for a message of this size.
    unserved: Vec<OpenRecipient>,
    unserved_bytes: usize,
}

/// A queue group, whose members take turns.
#[derive(Debug)]
pub(super) struct Rotation {
    candidates: Vec<Key>,
    /// The nearest candidates with capacity, and the messages of each.
    pub(super) members: Vec<(Key, Selection)>,
    next: usize,
}

/// The last batch that has considered a subscription.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) enum Mark {
    #[default]
    Never,
    Served(u64),
    Unserved(u64),
}

impl<'a> Origin<'a> {
    /// A program's message, which skips nobody.
    #[inline]
    pub(in crate::publish) fn of(from: &'a NodeId) -> Self {
        Self { from, hold_for: HoldFor::Subscribers, is_skipped: &|_, _| false, skips: Some(0) }
    }
}

impl Publisher {
    /// Opens a batch for the messages of `from`. The last one must have been sealed.
    pub(in crate::publish) fn begin(&mut self, now: Time, from: &NodeId) {
        self.last_published = Some(now);
        self.overtake_expected();
        self.batch.open(now, from);
    }

    /// Whether the batch has a message.
    pub(in crate::publish) fn has_batch(&self) -> bool {
        !self.batch.messages.is_empty()
    }

    /// Whether the batch may have a message for a subscription of this node.
    pub(in crate::publish) fn has_batch_for(&self, node: &NodeId) -> bool {
        let Batch { audiences, groups, .. } = &self.batch;
        let members = groups.iter().flat_map(|group| &group.members).map(|(key, _)| key);
        audiences.iter().flat_map(|it| &it.subscriptions).chain(members).any(|key| key.0 == *node)
    }

    /// Adds a message to the batch. `None` means that it needs a new one, which takes any message.
    #[inline]
    pub(in crate::publish) fn offer(
        &mut self,
        content: &Publication,
        origin: &Origin<'_>,
    ) -> Option<Offered> {
        let bytes = content.counted_bytes();
        if !self.batch.takes(origin.from, content, bytes) {
            return None;
        }
        let at = self.audience(&content.subject, bytes, origin)?;
        self.totals.published += 1;
        self.batch.write(at, content, bytes);
        let audience = &self.batch.audiences[at];
        if audience.unserved.is_empty() {
            return Some(Offered::Sent(audience.linked));
        }
        let mut offer = OfferedMessage::new(self.batch.began, origin.hold_for, bytes);
        offer.open.clone_from(&audience.unserved);
        offer.sent = audience.linked;
        Some(Offered::Waiting(Box::new(offer)))
    }

    /// Opens a batch with a message that has waited, for those of its recipients that have capacity
    /// now.
    pub(in crate::publish) fn offer_again(
        &mut self,
        now: Time,
        from: &NodeId,
        content: &Publication,
        offer: &mut OfferedMessage,
    ) {
        self.batch.open(now, from);
        let mut audience = self.plan(offer).expect("an empty batch has no conflicts");
        offer.open = std::mem::take(&mut audience.unserved);
        offer.sent += audience.linked;
        self.batch.audiences.push(audience);
        self.batch.write(0, content, offer.bytes);
    }

    /// The position of a message's audience in the batch; `None` if it needs a new batch.
    #[inline]
    fn audience(&mut self, subject: &Subject, bytes: usize, origin: &Origin<'_>) -> Option<usize> {
        let batch = &mut self.batch;
        let key = origin.skips.map(|skips| (origin.hold_for, skips));
        // A smaller message might fit where a larger one did not.
        let applies =
            |it: &Audience| key.is_some() && it.origin == key && bytes >= it.unserved_bytes;
        if batch.audiences.get(batch.recent).is_some_and(|it| it.subject == *subject && applies(it))
        {
            return Some(batch.recent);
        }
        self.index.signature(subject.as_str(), &mut batch.signature);
        let known = batch.audiences.iter().position(|it| {
            it.signature == batch.signature
                && (!it.has_prefixes || it.subject == *subject)
                && applies(it)
        });
        self.batch.recent = match known {
            Some(at) => at,
            None => self.add_audience(subject, bytes, origin)?,
        };
        Some(self.batch.recent)
    }

    #[inline(never)]
    fn add_audience(
        &mut self,
        subject: &Subject,
        bytes: usize,
        origin: &Origin<'_>,
    ) -> Option<usize> {
        if self.batch.audiences.len() == AUDIENCES_MAX {
            return None;
        }
        let mut offer = OfferedMessage::new(self.batch.began, origin.hold_for, bytes);
        let has_prefixes = self.find_recipients(subject.as_str(), origin, &mut offer.open);
        let audience = Audience {
            subject: subject.clone(),
            signature: std::mem::take(&mut self.batch.signature),
            has_prefixes,
            origin: origin.skips.map(|skips| (origin.hold_for, skips)),
            ..self.plan(&mut offer)?
        };
        self.batch.audiences.push(audience);
        Some(self.batch.audiences.len() - 1)
    }

    /// Collects the recipients of a subject. Returns whether a matching subscription has a prefix.
    fn find_recipients(
        &self,
        subject: &str,
        origin: &Origin<'_>,
        open: &mut Vec<OpenRecipient>,
    ) -> bool {
        let mut has_prefixes = false;
        let mut groups: BTreeMap<&str, Vec<Key>> = BTreeMap::new();
        for key in self.index.matching(subject) {
            let Some(subscription) = self.subscription(key) else { continue };
            has_prefixes |= !subscription.prefix.is_empty();
            let own = (key.0 == *origin.from).then_some(key.1);
            let is_echo = own.is_some() && !subscription.echo;
            if is_echo
                || (origin.is_skipped)(own, &subscription.group)
                || !subscription.wants(subject)
            {
                continue;
            }
            if subscription.group.is_empty() {
                open.push(OpenRecipient(vec![key.clone()]));
            } else {
                groups.entry(&subscription.group).or_default().push(key.clone());
            }
        }
        for mut members in groups.into_values() {
            members.sort_unstable_by(|one, other| self.compare_members(one, other));
            open.push(OpenRecipient(members));
        }
        let is_heard = || open.iter().flat_map(|it| &it.0).any(|key| self.is_present(key));
        if origin.hold_for == HoldFor::AllIfHeard && !is_heard() {
            open.clear();
        }
        has_prefixes
    }

    /// Takes the recipients of an offer, and sorts them by whether they have capacity. `None` if
    /// that differs from what the batch has found for an earlier message.
    fn plan(&mut self, offer: &mut OfferedMessage) -> Option<Audience> {
        let number = self.batch.number;
        let mut audience = Audience::default();
        for OpenRecipient(mut candidates) in std::mem::take(&mut offer.open) {
            if let Some(at) = self.batch.groups.iter().position(|it| it.candidates == candidates) {
                audience.linked +=
                    usize::from(self.is_present(&self.batch.groups[at].members[0].0));
                audience.groups.push(at);
                continue;
            }
            let Some((first, is_held)) = self.first_with_capacity(&candidates, offer) else {
                for key in &candidates {
                    self.mark(key, Mark::Unserved(number), Mark::Served(number))?;
                }
                audience.unserved.push(OpenRecipient(candidates));
                audience.unserved_bytes = offer.bytes;
                continue;
            };
            audience.linked += usize::from(self.is_present(&candidates[first]));
            if candidates.len() == 1 {
                self.reserve(&candidates[0])?;
                audience.subscriptions.append(&mut candidates);
                continue;
            }
            let members = self.equal_members(&candidates, first, is_held, offer);
            for member in &members {
                // Its turn would have to count the messages that it already gets.
                self.mark(member, Mark::Served(number), Mark::Served(number))?;
                self.reserve(member)?;
            }
            let members = members.into_iter().map(|key| (key, Selection::default())).collect();
            audience.groups.push(self.batch.groups.len());
            self.batch.groups.push(Rotation { candidates, members, next: 0 });
        }
        Some(audience)
    }

    /// Limits the batch to the capacity of a subscription that it serves.
    fn reserve(&mut self, key: &Key) -> Option<()> {
        let number = self.batch.number;
        self.mark(key, Mark::Served(number), Mark::Unserved(number))?;
        let Some(credit) = &self.subscription(key)?.credit else { return Some(()) };
        let messages = credit.messages_max.saturating_sub(credit.outstanding.len());
        let bytes = credit.bytes_max.saturating_sub(credit.bytes);
        self.batch.messages_left = self.batch.messages_left.min(messages);
        self.batch.bytes_left = self.batch.bytes_left.min(bytes);
        Some(())
    }

    /// Marks a subscription, if it exists; `None` if it has the `conflicting` mark.
    fn mark(&mut self, key: &Key, mark: Mark, conflicting: Mark) -> Option<()> {
        let (node, id) = key;
        match self.subscription_mut(node, *id) {
            Some(subscription) if subscription.mark == conflicting => return None,
            Some(subscription) => subscription.mark = mark,
            None => {}
        }
        Some(())
    }
}

impl Batch {
    fn open(&mut self, now: Time, from: &NodeId) {
        debug_assert!(self.from.is_none(), "the last batch was sealed");
        self.began = now;
        self.from = Some(from.clone());
        self.messages_left = BATCH_MESSAGES_MAX;
        self.bytes_left = usize::MAX;
    }

    /// Empties the batch, but keeps its buffers.
    pub(super) fn clear(&mut self) {
        self.number += 1;
        self.from = None;
        self.entries.clear();
        self.uncopied = Bytes::new();
        self.messages.clear();
        self.audiences.clear();
        self.groups.clear();
    }

    #[inline]
    fn takes(&self, from: &NodeId, content: &Publication, bytes: usize) -> bool {
        let fits = self.messages_left > 0
            && bytes <= self.bytes_left
            && content.payload.len() < UNCOPIED_BYTES_MIN
            && self.entries.len() + bytes <= BATCH_BYTES_MAX;
        (fits || self.messages.is_empty())
            && self.from.as_ref().is_some_and(|it| it.cmp(from).is_eq())
    }

    /// Appends a message for an audience, unless that has nobody with capacity.
    #[inline]
    fn write(&mut self, audience: usize, content: &Publication, bytes: usize) {
        let audience = &mut self.audiences[audience];
        if audience.subscriptions.is_empty() && audience.groups.is_empty() {
            return;
        }
        let position = self.messages.len();
        audience.messages.insert(position);
        for group in &audience.groups {
            let Rotation { members, next, .. } = &mut self.groups[*group];
            members[*next].1.insert(position);
            *next = if *next + 1 == members.len() { 0 } else { *next + 1 };
        }
        let stripped = without_behalf(&content.headers);
        let entry = Entry {
            format: content.format,
            subject: content.subject.as_bytes(),
            headers: stripped.as_ref().unwrap_or(&content.headers).as_bytes(),
            payload: &content.payload,
        };
        if entry.payload.len() < UNCOPIED_BYTES_MIN {
            entry.put(0, &mut self.entries);
            self.messages_left = self.messages_left.saturating_sub(1);
        } else {
            Entry { payload: &[], ..entry }.put(entry.payload.len(), &mut self.entries);
            self.uncopied = content.payload.clone();
            self.messages_left = 0;
        }
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
        self.messages.push(Written { end: self.entries.len(), bytes });
    }
}
