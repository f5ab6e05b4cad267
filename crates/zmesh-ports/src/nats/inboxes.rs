//! Shell: Inboxes: the reply subjects under `_INBOX.`, which are not announced to the mesh.
//!
//! A port remembers from which node each request came, so that the reply goes there directly. That
//! memory is a cache of fixed size: without an entry, the reply goes to all ports.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, DefaultHasher, Hasher, RandomState};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::decoder::Message;
use super::subscriptions::ClientId;
use super::trie::{is_wildcard, words};
use crate::id::NodeId;

const PREFIX: &str = "_INBOX.";
/// The number of reply subjects that are remembered at most.
const SLOTS: usize = 1 << 16;

/// Whether a subject or a pattern is that of an inbox.
pub(super) fn is_inbox(subject: &[u8]) -> bool {
    subject.starts_with(PREFIX.as_bytes())
}

/// Whether a pattern is that of an inbox's owner, and not of a monitor such as `_INBOX.>`.
pub(super) fn is_owner(pattern: &[u8]) -> bool {
    is_inbox(pattern) && words(pattern).nth(1).is_some_and(|word| !is_wildcard(word))
}

/// The nodes of recent reply subjects, each with the subject's hash.
#[derive(Debug, Default)]
pub(super) struct ReplyOrigins(Vec<Option<(u64, NodeId)>>);

impl ReplyOrigins {
    pub(super) fn remember(&mut self, reply: &[u8], node: &NodeId) {
        if is_inbox(reply) {
            self.0.resize(SLOTS, None);
            let (slot, hash) = place(reply);
            self.0[slot] = Some((hash, node.clone()));
        }
    }

    pub(super) fn get(&self, reply: &[u8]) -> Option<&NodeId> {
        let (slot, hash) = place(reply);
        self.0.get(slot)?.as_ref().filter(|(known, _)| *known == hash).map(|(_, node)| node)
    }
}

fn place(reply: &[u8]) -> (usize, u64) {
    let mut hasher = DefaultHasher::new();
    hasher.write(reply);
    let hash = hasher.finish();
    (usize::try_from(hash % SLOTS as u64).unwrap_or(0), hash)
}

/// The header block and the payload of a reply.
pub(super) type Reply = (Vec<u8>, Bytes);

/// The port's own inboxes: one for each call that waits for a NATS client.
#[derive(Debug)]
pub(super) struct Awaited {
    /// What all these inboxes start with.
    prefix: String,
    /// By inbox: the queue group member that got the request, if any, and the call.
    calls: BTreeMap<Vec<u8>, (Option<ClientId>, oneshot::Sender<Reply>)>,
    last: u64,
    /// Makes the inboxes unpredictable, so that no other client can ask for their replies.
    hasher: RandomState,
}

impl Awaited {
    pub(super) fn new(port_id: u64) -> Self {
        let prefix = format!("{PREFIX}{port_id:016X}.");
        Self { prefix, calls: BTreeMap::new(), last: 0, hasher: RandomState::new() }
    }

    /// Opens an inbox for one reply. The receiver fails if `member` disconnects.
    pub(super) fn open(&mut self, member: Option<ClientId>) -> (Vec<u8>, oneshot::Receiver<Reply>) {
        self.last += 1;
        let secret = self.hasher.hash_one(self.last);
        let inbox = format!("{}{}-{secret:X}", self.prefix, self.last).into_bytes();
        let (sender, receiver) = oneshot::channel();
        self.calls.insert(inbox.clone(), (member, sender));
        (inbox, receiver)
    }

    pub(super) fn close(&mut self, inbox: &[u8]) {
        self.calls.remove(inbox);
    }

    /// Closes the inboxes that wait for a member, or else those that wait for any subscriber.
    pub(super) fn abandon(&mut self, client: Option<ClientId>) {
        self.calls.retain(|_, (member, _)| *member != client);
    }

    /// Passes a reply to its call, and returns whether that was still waiting.
    pub(super) fn complete(&mut self, reply: &Message<'_>) -> bool {
        self.calls.remove(reply.subject).is_some_and(|(_, call)| {
            call.send((reply.headers.to_vec(), Bytes::copy_from_slice(reply.payload))).is_ok()
        })
    }

    pub(super) fn is_open(&self, inbox: &[u8]) -> bool {
        self.calls.contains_key(inbox)
    }

    /// Whether a subject is one of these inboxes, open or not.
    pub(super) fn owns(&self, subject: &[u8]) -> bool {
        subject.starts_with(self.prefix.as_bytes())
    }
}
