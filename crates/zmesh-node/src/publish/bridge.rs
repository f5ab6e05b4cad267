//! Shell: Pub/sub for a port that routes messages between its own clients itself.
//!
//! A bridge registers the patterns of the port's clients, all with one queue, so each publisher's
//! order holds across patterns and queue groups. What it publishes goes to everybody else, and to
//! those of its own queue group members whose turn it is.
//!
//! The bridges of one protocol also reach each other through *mailboxes*: subjects that no wildcard
//! matches. Each has one for its node, and one that all share.
//!
//! A bridge has the rights of its node. The port checks those of its clients.
//!
//! Lock order: publisher, `patterns`, subscriber.

use std::collections::BTreeMap;
use std::fmt;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_base::NodeId;
use zmesh_mesh::interest::index::MAILBOX_PREFIX;
use zmesh_mesh::internals::*;
use zmesh_mesh::message::peer_choice::sticky_weight;
use zmesh_mesh::message::sending::poll_budget;
use zmesh_mesh::{InvalidMessage, Mesh};
use zmesh_protocol::access::Verb;
use zmesh_protocol::headers::Headers;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;

use super::error::{PublishError, SubscribeError};
use super::inbox::OnSlow;
use super::message::{Loss, Message, PatternId};
use super::publisher::{HoldFor, Origin};
use super::sending::publish_as;
use super::service::Service;
use super::subscriber::Options;
use super::subscription::{GROUP_BYTES_MAX, check};
use super::wire::Publication;

/// The flow control window of each publisher and pattern. Once a hung node has filled it, its
/// publishers wait, and with them all other subscribers. So it takes most of a default send queue.
const WINDOW_BYTES: usize = 48 << 20;

/// A port's subscriptions and publications. Dropping it ends the subscriptions.
pub struct Bridge {
    node: Mesh,
    service: Arc<Service>,
    protocol: &'static str,
    /// The id of the subscription.
    id: u64,
    /// The pattern of this node's mailbox, until that is closed.
    mailbox: Mutex<Option<PatternId>>,
    /// The ids of all patterns, and whether each is a queue group member that has not left.
    patterns: Mutex<BTreeMap<u64, bool>>,
}

/// A state of a node's subscriptions. The default precedes all others.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub struct Revision(u64);

impl Bridge {
    /// Opens the mailboxes of `protocol`, which is one word.
    ///
    /// # Errors
    ///
    /// [`SubscribeError::TooMany`]: the node is at its subscription limit.
    pub fn open(node: &Mesh, protocol: &'static str) -> Result<Self, SubscribeError> {
        let options = Options {
            pattern: mailbox(protocol, None).into(),
            prefix: "".into(),
            group: "".into(),
            echo: true,
            // A port empties its queue regardless of its clients, so only a pause fills it.
            on_slow: OnSlow::Block(node.ghost_timeout()),
            messages_max: usize::MAX,
            bytes_max: WINDOW_BYTES,
        };
        let service = Service::of(node);
        let id = service.subscribe(node, options)?;
        // A port looks at the subscriptions of others before it publishes.
        service.announce(node);
        let patterns = Mutex::new(BTreeMap::from([(id, false)]));
        let bridge =
            Self { node: node.clone(), service, protocol, id, mailbox: Mutex::default(), patterns };
        *bridge.mailbox.lock() = Some(bridge.add(&mailbox(protocol, Some(node.id())), None)?.0);
        Ok(bridge)
    }

    /// Withdraws this node's mailbox, so that senders fall back to the shared one.
    pub fn close_mailbox(&self) {
        let mailbox = self.mailbox.lock().take();
        mailbox.map(|pattern| self.withdraw(pattern));
    }

    /// Adds a pattern, or one member of a queue group. It is in effect once the returned revision
    /// is [confirmed](Self::confirmed).
    ///
    /// # Errors
    ///
    /// [`SubscribeError`]: nothing was added.
    pub fn add(
        &self,
        pattern: &str,
        group: Option<&str>,
    ) -> Result<(PatternId, Revision), SubscribeError> {
        check(pattern)?;
        if !Self::is_mailbox(pattern) {
            self.node.check_own(Verb::Subscribe, pattern)?;
        }
        if let Some(bytes) = group.map(str::len).filter(|it| !(1..=GROUP_BYTES_MAX).contains(it)) {
            return Err(SubscribeError::Group { bytes });
        }
        let mut patterns = self.patterns.lock();
        let id = self.service.add_in_group(self.id, pattern, group)?;
        patterns.insert(id, group.is_some());
        Ok((PatternId::new(id - self.id), Revision(id)))
    }

    /// Asks the publishers to stop sending for a pattern. Its messages in transit still arrive,
    /// until the returned revision is [confirmed](Self::confirmed).
    pub fn withdraw(&self, pattern: PatternId) -> Revision {
        let id = self.id + pattern.number();
        self.patterns.lock().entry(id).and_modify(|is_member| *is_member = false);
        Revision(self.service.withdraw(id))
    }

    /// Forgets a pattern whose withdrawal is confirmed.
    pub fn remove(&self, pattern: PatternId) {
        self.remove_all([pattern]);
    }

    /// Like [`remove`](Self::remove), in one pass over the remaining patterns.
    pub fn remove_all(&self, removed: impl IntoIterator<Item = PatternId>) {
        let mut ids = Vec::from_iter(removed.into_iter().map(|it| self.id + it.number()));
        ids.sort_unstable();
        let mut patterns = self.patterns.lock();
        ids.iter().for_each(|id| _ = patterns.remove(id));
        drop(patterns);
        self.service.remove(self.id, &ids);
    }

    /// Takes the patterns that the [losses](Loss) since the last call concern.
    pub fn take_missed(&self) -> Vec<PatternId> {
        let ids = self.service.take_missed(self.id);
        ids.into_iter().map(|id| PatternId::new(id - self.id)).collect()
    }

    /// Returns whether another node has a member of a queue group with this pattern.
    pub fn has_member_elsewhere(&self, pattern: &str, group: &str) -> bool {
        self.service.inspect(&self.node, |it| it.has_member(self.node.id(), pattern, group))
    }

    /// Returns whether nobody but this queue group is subscribed to a subject.
    pub fn is_alone(&self, subject: &str, group: &str) -> bool {
        self.service.inspect(&self.node, |it| it.is_alone(subject, group))
    }

    /// Waits until the responsive publishers have applied a revision, and until what they sent for
    /// withdrawn patterns is in the queue.
    pub async fn confirmed(&self, revision: Revision) {
        self.service.settled(&self.node, self.id, revision.0).await;
    }

    /// Returns whether anybody but this bridge may be subscribed to a subject.
    pub fn has_others(&self, subject: &str) -> bool {
        self.service
            .has_recipients(&self.node, subject, |id| self.patterns.lock().contains_key(&id))
    }

    /// Publishes raw bytes, and returns the number of recipients. Of this bridge's patterns, only
    /// queue group members that are not `excluded` can be among them.
    ///
    /// # Errors
    ///
    /// [`PublishError`]: the message is invalid, or the node has stopped.
    pub async fn publish(
        &self,
        subject: &str,
        payload: Bytes,
        headers: Headers,
        excluded: &[PatternId],
    ) -> Result<usize, PublishError> {
        let content = raw(subject, payload, headers)?;
        self.node.admit_publication(&content.subject, content.payload.len())?;
        self.emit(&content, excluded, HoldFor::All).await
    }

    /// Like [`publish`](Self::publish), for a sender that learns if nobody gets the message. In that
    /// case, it is not kept for absent subscribers.
    ///
    /// # Errors
    ///
    /// [`PublishError`]: the message is invalid, or the node has stopped.
    pub async fn request(
        &self,
        subject: &str,
        payload: Bytes,
        headers: Headers,
        excluded: &[PatternId],
    ) -> Result<usize, PublishError> {
        let content = raw(subject, payload, headers)?;
        self.node.admit_publication(&content.subject, content.payload.len())?;
        self.emit(&content, excluded, HoldFor::AllIfHeard).await
    }

    /// Gives a message to another member of the queue group for which this bridge has received it.
    /// Returns whether there is one.
    pub async fn pass_on(&self, message: Message, group: &str) -> bool {
        let Message { format, subject, payload, headers, .. } = message;
        let content = Publication { format, subject, payload, headers };
        let is_skipped = |own: Option<u64>, other: &str| own.is_some() || other != group;
        let origin = Origin {
            from: self.node.id(),
            hold_for: HoldFor::Nobody,
            is_skipped: &is_skipped,
            skips: None,
        };
        let _pending = self.service.pending();
        let sent = publish_as(&self.node, &content, &origin).await;
        sent.is_ok_and(|sent| sent > 0)
    }

    /// Sends a message to the mailbox of the bridge on `node`, or of all other bridges. Returns the
    /// number of recipients.
    ///
    /// # Errors
    ///
    /// [`PublishError`]: the message is too large, or the node has stopped.
    pub async fn send(&self, node: Option<&NodeId>, payload: Bytes) -> Result<usize, PublishError> {
        self.send_to(&mailbox(self.protocol, node), payload).await
    }

    /// Like [`send`](Self::send), for a further mailbox that bridges have [added](Self::add).
    ///
    /// # Errors
    ///
    /// [`PublishError`]: the message is too large, or the node has stopped.
    pub async fn send_to(&self, mailbox: &str, payload: Bytes) -> Result<usize, PublishError> {
        self.emit(&raw(mailbox, payload, Headers::new())?, &[], HoldFor::Nobody).await
    }

    /// Takes the next message or loss, or wakes the task of `cx` when there is one. `None` means
    /// that the node has stopped.
    pub fn poll(&self, cx: &Context<'_>) -> Poll<Option<Result<Message, Loss>>> {
        self.service.poll(cx, self.id)
    }

    /// Like [`poll`](Self::poll), but leaves the task that is waiting in place.
    pub fn take(&self) -> Option<Result<Message, Loss>> {
        self.service.take(self.id)
    }

    /// Returns whether a subject is that of a mailbox.
    pub fn is_mailbox(subject: &str) -> bool {
        subject.starts_with(MAILBOX_PREFIX)
    }

    async fn emit(
        &self,
        content: &Publication,
        excluded: &[PatternId],
        hold_for: HoldFor,
    ) -> Result<usize, PublishError> {
        let is_skipped = |own: Option<u64>, _: &str| {
            let Some(id) = own else { return false };
            let is_member = self.patterns.lock().get(&id).copied();
            is_member.is_some_and(|it| !it || excluded.contains(&PatternId::new(id - self.id)))
        };
        poll_fn(|cx| poll_budget(cx, content.payload.len())).await;
        let skips = excluded.is_empty().then_some(self.id);
        let origin = Origin { from: self.node.id(), hold_for, is_skipped: &is_skipped, skips };
        let _pending = self.service.pending();
        publish_as(&self.node, content, &origin).await
    }
}

impl Drop for Bridge {
    fn drop(&mut self) {
        self.service.unsubscribe(self.id);
    }
}

impl fmt::Debug for Bridge {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Bridge").field("protocol", &self.protocol).finish_non_exhaustive()
    }
}

fn raw(subject: &str, payload: Bytes, headers: Headers) -> Result<Publication, InvalidMessage> {
    let subject = Subject::new(subject).map_err(|_| InvalidMessage::Subject(subject.to_owned()))?;
    Ok(Publication { format: Format::Raw, subject, payload, headers })
}

/// The subject of a node's mailbox, or of the shared one. A node's name may not fit into a subject.
fn mailbox(protocol: &str, node: Option<&NodeId>) -> String {
    match node {
        Some(node) => format!("{MAILBOX_PREFIX}{protocol}.{:016x}", sticky_weight(&[], node)),
        None => format!("{MAILBOX_PREFIX}{protocol}"),
    }
}
