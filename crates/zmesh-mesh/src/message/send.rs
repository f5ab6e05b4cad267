//! Shell: The methods with which a node sends requests and ticks.

use std::sync::Arc;

use bytes::Bytes;
use serde::Serialize;
use serde::de::DeserializeOwned;
use zmesh_base::{NodeId, internals};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::pattern::Verb;

use super::any_peer::Any;
use super::body::{Encoded, MessageBody};
use super::peer_choice::{Choice, Filter};
use super::request::{Request, RequestAll, RequestTarget};
use super::{Message, Reply};
use crate::error::{RequestError, TickError};
use crate::mesh::Mesh;
use crate::peers::RequiredLabel;

#[internals]
impl Mesh {
    /// Sends a request to one peer; await the result to get the reply.
    ///
    /// A request is sent at most once and never retried: only the caller knows whether the handler
    /// is idempotent. The deadline is the node's request timeout (5 s by default) unless
    /// [`Request::timeout`] is called.
    ///
    /// # Errors
    ///
    /// [`RequestError`] describes the failure; [`RequestError::effect`] reports whether the handler
    /// may have run. The request fails immediately if the peer has not joined, the queue is full or
    /// the payload is invalid.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future drops the reply. The handler [is notified](crate::handler::Peer::cancelled)
    /// but not stopped.
    pub fn request<P, R>(&self, to: impl AsRef<str>, subject: &str, payload: &P) -> Request<R>
    where
        P: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        let target = RequestTarget::Node(to.as_ref().into());
        self.new_request(target, subject, self.message_pack(payload), super::request::typed)
    }

    /// Like [`request`](Self::request), with a payload of raw bytes.
    pub fn request_raw(
        &self,
        to: impl AsRef<str>,
        subject: &str,
        payload: impl Into<Bytes>,
    ) -> Request<Bytes> {
        let target = RequestTarget::Node(to.as_ref().into());
        self.new_request(target, subject, self.raw(payload), super::request::bytes)
    }

    /// Returns a handle that sends each request or tick to one matching peer. [`Any::choose`] sets
    /// how the peer is picked.
    pub fn any(&self, filter: Filter) -> Any {
        Any::new(self.clone(), filter)
    }

    /// Sends a request to one matching peer. [`Request::choose`] sets how the peer is picked.
    ///
    /// The request fails over to the next matching peer, until the deadline, whenever it had no
    /// effect: the peer is busy, has no handler, is draining, or left before the request was sent.
    /// This node is a candidate if the filter [includes it](Filter::with_self), or if the choice is
    /// [sticky](Choice::Sticky).
    ///
    /// # Errors
    ///
    /// The error from the last peer that was tried, as for [`request`](Self::request), or
    /// [`RequestError::NoNodesMatchFilter`].
    pub fn request_any<P, R>(&self, filter: &Filter, subject: &str, payload: &P) -> Request<R>
    where
        P: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        let target = RequestTarget::Any(filter.clone(), Choice::default());
        self.new_request(target, subject, self.message_pack(payload), super::request::typed)
    }

    /// Sends a request to every matching peer, and waits for all of them. This node is excluded,
    /// unless the filter [includes it](Filter::with_self).
    ///
    /// # Errors
    ///
    /// [`RequestError::NoNodesMatchFilter`] if no peer matches. Otherwise there is one result for
    /// each peer, in the order of their ids.
    pub fn request_all<P, R>(&self, filter: &Filter, subject: &str, payload: &P) -> RequestAll<R>
    where
        P: Serialize + ?Sized,
        R: DeserializeOwned,
    {
        let nodes = self.all(filter, Verb::Request, subject);
        let to_request = |node: NodeId| {
            let request = self.request(node.as_str(), subject, payload);
            (node, request)
        };
        RequestAll { requests: nodes.into_iter().map(to_request).collect() }
    }

    /// Sends a request to a system subject, which application handlers never see.
    #[internal]
    pub(crate) fn system_request(
        &self,
        to: impl AsRef<str>,
        subject: &str,
        payload: Bytes,
    ) -> Request<Bytes> {
        self.system_request_with(to, subject, payload, Headers::new())
    }

    /// Like [`system_request`](Self::system_request), with headers.
    #[internal]
    pub(crate) fn system_request_with(
        &self,
        to: impl AsRef<str>,
        subject: &str,
        payload: Bytes,
        headers: Headers,
    ) -> Request<Bytes> {
        let target = RequestTarget::Node(to.as_ref().into());
        let body = Ok(MessageBody::raw(payload, headers, self.behalf.clone()));
        Request { system: true, ..self.new_request(target, subject, body, super::request::bytes) }
    }

    /// Encodes a payload as MessagePack and adds this handle's headers.
    #[internal]
    pub(crate) fn message_pack<P: Serialize + ?Sized>(&self, payload: &P) -> Encoded {
        MessageBody::message_pack(payload, self.headers.clone(), self.behalf.clone())
    }

    /// Builds a body from raw bytes and this handle's headers.
    #[internal]
    pub(crate) fn raw(&self, payload: impl Into<Bytes>) -> Encoded {
        Ok(MessageBody::raw(payload.into(), self.headers.clone(), self.behalf.clone()))
    }

    pub(super) fn new_request<R>(
        &self,
        target: RequestTarget,
        subject: &str,
        body: Encoded,
        decode: fn(Reply) -> Result<R, RequestError>,
    ) -> Request<R> {
        Request {
            shared: Arc::clone(&self.handle.shared),
            target,
            subject: subject.into(),
            body,
            timeout: self.handle.request_timeout,
            system: false,
            provided: None,
            mark: None,
            decode,
        }
    }

    // ---- ticks -----------------------------------------------------------------------------

    /// Sends a one-way message to one peer: at most once, in order with other messages to it.
    ///
    /// # Errors
    ///
    /// [`TickError`]: nothing was sent. `Ok` means that the message is in the queue of a live
    /// link, not that it arrived.
    pub fn tick<P>(&self, to: impl AsRef<str>, subject: &str, payload: &P) -> Result<(), TickError>
    where
        P: Serialize + ?Sized,
    {
        self.send_tick(to.as_ref(), subject, &self.message_pack(payload), false)
    }

    /// Like [`tick`](Self::tick), with a payload of raw bytes.
    ///
    /// # Errors
    ///
    /// The same as for [`tick`](Self::tick).
    pub fn tick_raw(
        &self,
        to: impl AsRef<str>,
        subject: &str,
        payload: impl Into<Bytes>,
    ) -> Result<(), TickError> {
        self.send_tick(to.as_ref(), subject, &self.raw(payload), false)
    }

    /// Sends a one-way message to one matching peer, and returns its id. If a peer's queue is full,
    /// the next peer is tried.
    ///
    /// # Errors
    ///
    /// The same as for [`tick`](Self::tick), and [`TickError::NoNodesMatchFilter`].
    pub fn tick_any<P>(
        &self,
        filter: &Filter,
        choice: &Choice,
        subject: &str,
        payload: &P,
    ) -> Result<NodeId, TickError>
    where
        P: Serialize + ?Sized,
    {
        self.send_tick_any(filter, choice, subject, &self.message_pack(payload))
    }

    pub(super) fn send_tick_any(
        &self,
        filter: &Filter,
        choice: &Choice,
        subject: &str,
        payload: &Encoded,
    ) -> Result<NodeId, TickError> {
        let shared = &self.handle.shared;
        let with_self = shared.counts(filter, Some(choice), Verb::Tick, subject);
        let mut tried = Vec::new();
        let mut refused = TickError::NoNodesMatchFilter;
        let choose = |tried: &[NodeId]| {
            shared.with(|core, now| core.choose(now, filter, subject, choice, tried, with_self))
        };
        while let Some(node) = choose(&tried) {
            match self.send_tick(node.as_str(), subject, payload, false) {
                Ok(()) => return Ok(node),
                Err(error @ (TickError::Full { .. } | TickError::NoPeer { .. })) => refused = error,
                Err(error) => return Err(error),
            }
            tried.push(node);
        }
        Err(refused)
    }

    /// Sends a one-way message to every matching peer, and returns the number of peers for which it
    /// was queued.
    ///
    /// # Errors
    ///
    /// [`TickError::NoNodesMatchFilter`] if no peer matches. If the message could not be queued for
    /// any peer, the first peer's error. If only some queues are full, the call succeeds with a
    /// lower count.
    pub fn tick_all<P>(
        &self,
        filter: &Filter,
        subject: &str,
        payload: &P,
    ) -> Result<usize, TickError>
    where
        P: Serialize + ?Sized,
    {
        self.send_tick_all(filter, subject, &self.message_pack(payload))
    }

    /// Like [`tick_all`](Self::tick_all), with a payload of raw bytes.
    ///
    /// # Errors
    ///
    /// The same as for [`tick_all`](Self::tick_all).
    pub fn tick_all_raw(
        &self,
        filter: &Filter,
        subject: &str,
        payload: impl Into<Bytes>,
    ) -> Result<usize, TickError> {
        self.send_tick_all(filter, subject, &self.raw(payload))
    }

    fn send_tick_all(
        &self,
        filter: &Filter,
        subject: &str,
        payload: &Encoded,
    ) -> Result<usize, TickError> {
        let nodes = self.all(filter, Verb::Tick, subject);
        let mut first_error = TickError::NoNodesMatchFilter;
        let mut taken = 0;
        for (position, node) in nodes.iter().enumerate() {
            match self.send_tick(node.as_str(), subject, payload, false) {
                Ok(()) => taken += 1,
                Err(error) if position == 0 => first_error = error,
                Err(_counted) => {}
            }
        }
        if taken == 0 { Err(first_error) } else { Ok(taken) }
    }

    #[internal]
    pub(crate) fn all(&self, filter: &Filter, verb: Verb, subject: &str) -> Vec<NodeId> {
        let with_self = self.handle.shared.counts(filter, None, verb, subject);
        self.handle.shared.with(|core, now| core.choose_all(now, filter, subject, with_self))
    }

    /// Sends a tick to a system subject, but only if the peer currently has this label;
    /// otherwise the error is [`TickError::NoNodesMatchFilter`].
    #[internal]
    pub(crate) fn system_tick_if_announced(
        &self,
        to: &NodeId,
        subject: &str,
        payload: &Bytes,
        announced: Option<&RequiredLabel>,
    ) -> Result<(), TickError> {
        let message =
            Message { behalf: self.acts_for(), ..Message::of_system_tail(subject, payload) };
        self.handle.shared.send_tick(|core, now| {
            let announces = |announced| core.peers().announces(to.as_str(), announced);
            match announced.and_then(announces) {
                Some(false) => Err(TickError::NoNodesMatchFilter),
                Some(true) | None => core.tick(now, to.as_str(), message),
            }
        })
    }

    /// Notifies the node that a participant is collecting messages. The driver asks for them with
    /// [`send_batch`](crate::lifecycle::Participant::send_batch) in its next turn, and so does
    /// whoever sends another message before that. So a batch adds no delay, and nothing overtakes
    /// it.
    #[internal]
    pub(crate) fn begin_batch(&self) {
        self.handle.shared.begin_batch();
    }

    /// Notifies the node that those messages are queued.
    #[internal]
    pub(crate) fn end_batch(&self) {
        self.handle.shared.end_batch();
    }

    pub(crate) fn send_tick(
        &self,
        to: &str,
        subject: &str,
        body: &Encoded,
        system: bool,
    ) -> Result<(), TickError> {
        let body = body.as_ref().map_err(|invalid| TickError::Invalid(invalid.clone()))?;
        let message = body.message(subject, system);
        self.handle.shared.send_tick(|core, now| core.tick(now, to, message))
    }
}
