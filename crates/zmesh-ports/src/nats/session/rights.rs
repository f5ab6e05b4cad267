//! Shell: Who a NATS client is, and what it may publish and subscribe to.
//!
//! The port routes between its clients and acts as the node in the mesh, so it checks them itself.
//! A subscription needs `subscribe`, and `serve` as well to answer requests. A request needs
//! `call`. With `publish` as well it reaches every subscriber; without, it reaches one server.

use std::borrow::Cow;

use zmesh_mesh::internals::*;
use zmesh_node::internals::*;

use super::super::decoder::Message;
use super::super::inboxes::{is_inbox, is_owner};
use super::super::permit::Permit;
use super::super::subscriptions::InterestId;
use super::super::{calls, frame};
use super::{CloseReason, NO_SLOT, Session};
use crate::access::Verb;
use crate::port::caller::Rejection;
use crate::port::credentials::Credential;
use crate::port::problem::Problem;
use crate::port::subject::{escape, escape_pattern};

const UNAUTHORIZED: &str = "Authorization Violation";

/// Whom a client's message may reach.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum AllowedTargets {
    OneServer,
    Subscribers,
}

impl Session<'_> {
    /// Authenticates with a token, or with a token as the password of its identity.
    pub(super) fn authenticate(
        &mut self,
        user: Option<&str>,
        secret: &str,
    ) -> Result<(), CloseReason> {
        let proof = if secret.is_empty() {
            Credential::Nothing
        } else {
            Credential::Token(secret.as_bytes())
        };
        let credentials = self.caller.identify(proof).and_then(|credentials| {
            // A second `CONNECT` must not pass subscriptions on to another identity.
            let is_other =
                self.credentials.is_some() && self.node.behalf() != Some(credentials.identity());
            if is_other || user.zip(credentials.user()).is_some_and(|(it, own)| it != own) {
                Err(Rejection::Invalid)
            } else {
                self.caller.admit(credentials)
            }
        });
        let credentials = credentials.map_err(|rejection| match rejection {
            Rejection::Full(_) => CloseReason::with(NO_SLOT),
            Rejection::Invalid => CloseReason::with(UNAUTHORIZED),
            Rejection::Pending(problem) => CloseReason::with(problem),
        })?;
        self.node = self.port.router.node.on_behalf_of(credentials.identity().clone());
        self.credentials = Some(credentials);
        self.refresh_rights()
    }

    /// Applies the current policy: ends the subscriptions that it denies, and adjusts the offers.
    pub(super) fn refresh_rights(&mut self) -> Result<(), CloseReason> {
        let Some(credentials) = &self.credentials else { return Ok(()) };
        if !credentials.is_valid() {
            return Err(CloseReason::with("User Authentication Revoked"));
        }
        self.rights = credentials.rights();
        self.stream_user = None;
        self.port.router.resubscribed.notify_one();
        let router = &self.port.router;
        let client = self.client;
        let rights = &self.rights;
        let interests: Vec<(InterestId, Box<[u8]>, _)> = router.with(|hub| {
            if let Some(outbox) = hub.outboxes.get(client) {
                outbox.identity = Some(credentials.identity().clone());
                // It exists before the policy is enforced, so that pending requests then succeed.
                outbox.permit = rights.identity().map(|_| match outbox.permit.take() {
                    Some(mut permit) => {
                        permit.rights = rights.clone();
                        permit
                    }
                    None => Box::new(Permit::new(rights.clone())),
                });
            }
            let pattern =
                |id| hub.table.interest(id).map(|it| (id, it.pattern.clone(), it.group.clone()));
            hub.table.interests_of(client).filter_map(pattern).collect()
        });
        for (id, pattern, group) in interests {
            if let Err(problem) = self.check_subscription(&pattern) {
                router.with(|hub| hub.table.unsubscribe_all(client, |it| it.pattern == pattern));
                self.send(&frame::denied_subscription(&pattern, group.as_deref(), problem));
            } else if let Err(problem) = self.offer(id, &pattern) {
                tracing::warn!(%problem, "NATS: a subscription gets no calls");
            }
        }
        Ok(())
    }

    pub(super) fn check_subscription(&self, pattern: &[u8]) -> Result<(), Problem> {
        match pattern {
            // The client's permit decides on each message.
            _ if is_owner(pattern) => Ok(()),
            _ if is_inbox(pattern) => self.require(Verb::Subscribe, pattern),
            _ => self.require(Verb::Subscribe, escape_pattern(pattern).as_bytes()),
        }
    }

    /// Offers an interest to callers if this subscriber may serve it.
    pub(super) fn offer(&self, id: InterestId, pattern: &[u8]) -> Result<(), Problem> {
        let router = &self.port.router;
        let pattern = escape_pattern(pattern);
        if !self.rights.allows(Verb::Serve, &pattern) {
            router.withdraw_member(id);
            return Ok(());
        }
        router.offer(id, |is_member| calls::offer(router, id, &pattern, is_member))
    }

    /// Checks a message with a valid subject, and charges the client's rate quota.
    #[inline]
    pub(super) fn admit(&self, message: &Message<'_>) -> Result<AllowedTargets, Problem> {
        match self.rights.identity() {
            None => Ok(AllowedTargets::Subscribers),
            Some(_) => self.admit_under_policy(message),
        }
    }

    fn admit_under_policy(&self, message: &Message<'_>) -> Result<AllowedTargets, Problem> {
        let Message { subject, reply, .. } = *message;
        let may_answer = self.port.router.with(|hub| {
            let permit = hub.outboxes.get(self.client).and_then(|it| it.permit.as_mut());
            permit.is_some_and(|permit| {
                if is_inbox(reply) {
                    permit.expect(reply);
                }
                is_inbox(subject) && permit.may_answer(subject)
            })
        });
        // The server, or the port itself, publishes the reply.
        if !reply.is_empty() && !is_inbox(reply) {
            self.require(Verb::Publish, &name_of(reply))?;
        }
        if may_answer {
            return Ok(AllowedTargets::Subscribers);
        }
        let name = name_of(subject);
        if !reply.is_empty() && !is_inbox(subject) {
            self.require(Verb::Call, &name)?;
            if !self.rights.allows(Verb::Publish, &name) {
                return Ok(AllowedTargets::OneServer);
            }
        }
        self.port.access.admit(&self.rights, Verb::Publish, &name)?;
        Ok(AllowedTargets::Subscribers)
    }

    fn require(&self, verb: Verb, name: &[u8]) -> Result<(), Problem> {
        Ok(self.rights.check(verb, name).inspect_err(|denied| self.port.access.denied(denied))?)
    }
}

/// Returns the name of a subject in rules. No wildcard matches that of an inbox.
pub(super) fn name_of(subject: &[u8]) -> Cow<'_, [u8]> {
    if is_inbox(subject) {
        return subject.into();
    }
    match escape(subject) {
        Cow::Borrowed(name) => name.as_bytes().into(),
        Cow::Owned(name) => name.into_bytes().into(),
    }
}
