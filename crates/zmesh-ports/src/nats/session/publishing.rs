//! Shell: Sends a client's message to its subscribers, to a server, and to JetStream.
//!
//! JetStream needs no rule for subjects: the log checks the rights on the topic. Subscribers get
//! the same message only as far as the rules for its subject allow.

use super::super::decoder::Message;
use super::super::hub::{HubOutcome, QueueChooser};
use super::super::jetstream::{StreamDestination, StreamRequester};
use super::super::outboxes::Pause;
use super::super::router::Destinations;
use super::super::subscriptions::Audience;
use super::super::trie::is_subject;
use super::super::{calls, frame, headers};
use super::Session;
use super::rights::{AllowedTargets, name_of};
use crate::access::Verb;
use crate::memory::Priority;
use crate::port::charge;

impl Session<'_> {
    pub(super) async fn publish(&mut self, message: &Message<'_>) -> Option<Pause> {
        let router = &self.port.router;
        let Message { subject, reply, .. } = *message;
        self.acknowledge();
        let destination = self.port.jetstream.destination(subject);
        // A stopping port does not wait for a pull request, but ends it.
        let is_pull = destination.as_ref().is_some_and(StreamDestination::is_pull);
        let counted = if is_pull { &Message::default() } else { message };
        self.has_pulled |= is_pull;
        router.with(|hub| hub.outboxes.count_received(self.client, counted));
        let mut delivered = HubOutcome::default();
        if let Some(reach) = self.reach(subject) {
            if let Some(destination) = destination {
                return self.publish_to_stream(destination, message, reach).await.pause;
            }
            delivered =
                self.publish_to_subscribers(message, reach, self.options.no_responders).await?;
            if delivered.count == 0 && !reply.is_empty() && reach != Destinations::Inbox {
                delivered.count += usize::from(self.offer_to_new_streams(message).await);
            }
        }
        if delivered.count == 0 && self.options.no_responders && is_subject(reply) {
            let headers = headers::no_responders(subject);
            let status = Message { subject: reply, headers: &headers, ..Message::default() };
            router.with(|hub| hub.publish(&status, Audience::Only(self.client), QueueChooser::Hub));
        }
        delivered.pause
    }

    /// Publishes a message, and calls a server if it is a request. Returns `None` after a refusal.
    async fn publish_to_subscribers(
        &mut self,
        message: &Message<'_>,
        reach: Destinations,
        wants_status: bool,
    ) -> Option<HubOutcome> {
        let router = &self.port.router;
        let Message { subject, reply, .. } = *message;
        let audience =
            if self.options.echo { Audience::All } else { Audience::Except(self.client) };
        let recipients = self.admit(message);
        let is_published = matches!(recipients, Ok(AllowedTargets::Subscribers));
        let published = match recipients {
            Ok(AllowedTargets::OneServer) => Ok(HubOutcome::default()),
            Ok(AllowedTargets::Subscribers) if wants_status => {
                router.request(message, audience, reach).await
            }
            Ok(AllowedTargets::Subscribers) => router.publish(message, audience, reach).await,
            Err(problem) => Err(problem),
        };
        let mut delivered = published
            .map_err(|problem| self.send(&frame::refusal("Publish", subject, problem)))
            .ok()?;
        self.has_queued |= delivered.has_members;
        if reach != Destinations::Inbox && is_subject(reply) {
            let wants_status = delivered.count == 0 && wants_status;
            let terms = calls::CallTerms { node: &self.node, is_published, wants_status };
            let is_called = calls::request(router, self.caller, &self.calls, message, terms);
            delivered.count += usize::from(is_called);
        }
        Some(delivered)
    }

    /// Sends a message to its subscribers, and to JetStream.
    async fn publish_to_stream(
        &mut self,
        destination: StreamDestination<'_>,
        message: &Message<'_>,
        reach: Destinations,
    ) -> HubOutcome {
        let allows = |verb| {
            self.rights.is_unrestricted() || self.rights.allows(verb, name_of(message.subject))
        };
        let is_request = !message.reply.is_empty();
        let may_append = destination.topic().is_none_or(|it| self.rights.allows(Verb::Append, it));
        // A client that may do nothing with a message gets the usual refusal.
        let delivered = if is_request && allows(Verb::Call) {
            self.publish_to_subscribers(message, reach, false).await
        } else if allows(Verb::Publish) || !(may_append || is_request) {
            self.publish_to_subscribers(&Message { reply: b"", ..*message }, reach, false).await
        } else {
            None
        };
        let delivered = delivered.unwrap_or_default();
        self.pass_on(destination, message, delivered.count == 0).await;
        delivered
    }

    /// Offers a request that nobody has taken to the streams that this port had not heard of yet.
    /// Returns whether one has captured it.
    async fn offer_to_new_streams(&mut self, message: &Message<'_>) -> bool {
        let jetstream = &self.port.jetstream;
        if !jetstream.is_enabled() {
            return false;
        }
        if !std::mem::replace(&mut self.knows_streams, true) {
            jetstream.refresh().await;
        }
        let Some(destination) = jetstream.destination(message.subject) else { return false };
        self.pass_on(destination, message, true).await;
        true
    }

    async fn pass_on(
        &mut self,
        destination: StreamDestination<'_>,
        message: &Message<'_>,
        is_only_recipient: bool,
    ) {
        let jetstream = &self.port.jetstream;
        let bytes = destination.memory_of(message);
        let mut reserved = self.caller.budget().try_reserve(bytes, Priority::Request);
        // Publishers that waited for memory with their input buffers could block each other. The charge
        // of that buffer covers one copy, so the session keeps it until the message is stored.
        let borrows = reserved.is_err() && destination.topic().is_some();
        if borrows {
            reserved = self.caller.budget().try_reserve(0, Priority::Request);
        }
        let memory = match reserved {
            Ok(memory) => memory,
            Err(_) => match Box::pin(charge::wait(self.caller, Priority::Request, bytes)).await {
                Ok(memory) => memory,
                Err(problem) => {
                    return self.send(&frame::refusal("Publish", message.subject, problem));
                }
            },
        };
        if self.stream_user.is_none()
            && let Some(credentials) = &self.credentials
        {
            self.stream_user =
                jetstream.user(self.client, credentials.identity().clone(), self.rights.clone());
        }
        let Some(user) = self.stream_user.clone() else { return };
        let reply = if is_subject(message.reply) { message.reply.to_vec() } else { Vec::new() };
        let wants_status = is_only_recipient && self.options.no_responders;
        jetstream.take(
            destination,
            message,
            StreamRequester { user, reply, wants_status, memory },
            &mut self.workload,
        );
        if borrows {
            self.workload.barrier().await;
        }
        self.is_ahead = self.workload.is_full(self.caller.budget());
    }
}
