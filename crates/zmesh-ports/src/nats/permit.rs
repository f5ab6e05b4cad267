//! Shell: What a client may receive and answer, once the mesh has a policy.
//!
//! Replies need no rule, but NATS does not tie them to their requests. So a client receives on an
//! inbox only the replies to its own requests, and publishes to an inbox only to answer a request
//! that it may serve. Any other use of an inbox needs a rule that names `_INBOX`.

use std::collections::HashSet;
use std::hash::{BuildHasher, RandomState};

use zmesh_base::limit::NATS_PERMITTED_REPLIES;

use super::decoder::Message;
use super::inboxes::is_inbox;
use crate::access::{Rights, Verb};
use crate::port::subject::escape;

/// The rights of one client, and its recent reply subjects.
#[derive(Debug)]
pub(super) struct Permit {
    pub(super) rights: Rights,
    /// The hashes of the reply subjects, in two generations. A client cannot predict them.
    recent: [HashSet<u64>; 2],
    hasher: RandomState,
}

/// What a client may do with a reply subject.
#[derive(Clone, Copy, Hash)]
enum Use {
    Answer,
    Receive,
}

impl Permit {
    pub(super) fn new(rights: Rights) -> Self {
        Self { rights, recent: Default::default(), hasher: RandomState::new() }
    }

    /// Records that the client has sent a request.
    pub(super) fn expect(&mut self, reply: &[u8]) {
        self.remember(Use::Receive, reply);
    }

    /// Returns whether the client gets a message that one of its subscriptions matches. A call from
    /// the mesh goes only to servers.
    pub(super) fn accepts(&mut self, message: &Message<'_>, is_call: bool) -> bool {
        let Message { subject, reply, .. } = *message;
        if is_inbox(subject) {
            let accepts =
                self.has(Use::Receive, subject) || self.rights.allows(Verb::Subscribe, subject);
            if accepts && is_inbox(reply) {
                self.remember(Use::Answer, reply);
            }
            return accepts;
        }
        if !is_inbox(reply) {
            return true;
        }
        let serves = self.rights.allows(Verb::Serve, &*escape(subject));
        if serves {
            self.remember(Use::Answer, reply);
        }
        serves || !is_call
    }

    /// Returns whether the client has received a request with this reply subject, and may serve it.
    pub(super) fn may_answer(&self, inbox: &[u8]) -> bool {
        self.has(Use::Answer, inbox)
    }

    fn remember(&mut self, purpose: Use, reply: &[u8]) {
        if self.recent[0].len() >= NATS_PERMITTED_REPLIES {
            self.recent.swap(0, 1);
            self.recent[0].clear();
        }
        self.recent[0].insert(self.hasher.hash_one((purpose, reply)));
    }

    fn has(&self, purpose: Use, reply: &[u8]) -> bool {
        let hash = self.hasher.hash_one((purpose, reply));
        self.recent.iter().any(|generation| generation.contains(&hash))
    }
}
