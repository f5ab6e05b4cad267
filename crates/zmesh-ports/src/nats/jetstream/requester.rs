//! Shell: Who has sent a message to JetStream, and how it gets its replies.
//!
//! A client that the policy restricts gets its replies on its own connection only. So its reply
//! subject needs no rule: it neither publishes anything, nor shows another client what was read.
//! A pull request can move to another connection of the same identity, to survive a reconnect.

use std::sync::Arc;

use zmesh_node::internals::*;

use super::backend::StreamLog;
use super::error::ApiResult;
use crate::access::{Identity, Rights, Verb};
use crate::memory::Reservation;
use crate::nats::decoder::Message;
use crate::nats::headers;
use crate::nats::hub::StreamRecipients;
use crate::nats::router::Router;
use crate::nats::subscriptions::{Audience, ClientId};
use crate::port::problem::Problem;

/// A connection, until its rights change.
#[derive(Clone)]
pub(in crate::nats) struct StreamUser {
    pub(super) router: Arc<Router>,
    pub(super) client: ClientId,
    pub(super) identity: Identity,
    pub(super) rights: Rights,
    /// The log on its behalf.
    pub(super) log: StreamLog,
}

/// The sender of one message.
pub(in crate::nats) struct StreamRequester {
    pub(in crate::nats) user: Arc<StreamUser>,
    /// It may be empty.
    pub(in crate::nats) reply: Vec<u8>,
    /// Whether to report "no responders" if the stream or the consumer does not exist.
    pub(in crate::nats) wants_status: bool,
    /// The memory of the message.
    pub(in crate::nats) memory: Reservation,
}

impl StreamUser {
    /// Checks a right that the log does not, and records a denial.
    pub(super) fn require(&self, verb: Verb, name: impl AsRef<[u8]>) -> ApiResult<()> {
        let checked =
            self.rights.check(verb, name).inspect_err(|it| self.router.node.access().denied(it));
        Ok(checked.map_err(Problem::from)?)
    }
}

impl StreamRequester {
    /// Those who get the messages of a topic for this request or, without one, its statuses.
    pub(super) fn recipients<'a>(&'a self, topic: Option<&'a [u8]>) -> StreamRecipients<'a> {
        let StreamUser { client, rights, .. } = &*self.user;
        let audience =
            if rights.is_unrestricted() { Audience::All } else { Audience::Only(*client) };
        StreamRecipients { subject: &self.reply, audience, topic }
    }

    /// Moves to the connection of the same identity that now has the inbox, if there is one.
    pub(super) fn follow_inbox(&mut self) -> bool {
        let owner = self.user.router.with(|hub| hub.inbox_owner(&self.reply, &self.user.identity));
        let Some(client) = owner else { return false };
        Arc::make_mut(&mut self.user).client = client;
        true
    }

    pub(super) async fn respond(&self, headers: &[u8], payload: &[u8]) {
        if self.reply.is_empty() {
            return;
        }
        let router = &self.user.router;
        let message = Message { subject: &self.reply, reply: b"", headers, payload };
        if self.user.rights.is_unrestricted() {
            let _undeliverable =
                router.publish(&message, Audience::All, router.reach(&self.reply)).await;
        } else {
            router.with(|hub| hub.deliver_stored(self.recipients(None), &message));
        }
    }

    /// Sends a status to the subscribers at this port.
    pub(super) fn send_status(&self, headers: &[u8]) {
        if !self.reply.is_empty() {
            let message = Message { subject: &self.reply, headers, ..Message::default() };
            self.user.router.with(|hub| hub.deliver_stored(self.recipients(None), &message));
        }
    }

    pub(super) fn no_responders(&self, subject: &[u8]) {
        if self.wants_status {
            self.send_status(&headers::no_responders(subject));
        }
    }
}
