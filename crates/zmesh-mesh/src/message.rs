//! Requests and ticks: how a node sends and receives them, and how it chooses their recipients.
//!
//! `send` has the methods of a program. Within the core, a message leaves through `outgoing` and
//! arrives through `incoming`. This file has the messages that enter and leave the core, and the
//! system subjects that it knows.

pub(crate) mod any_peer;
pub mod body;
pub mod distance;
pub(crate) mod failover;
pub(crate) mod flow_control;
pub mod in_flight;
pub(crate) mod incoming;
mod loopback;
mod outgoing;
pub mod peer_choice;
pub mod recipients;
mod reply;
pub(crate) mod request;
pub(crate) mod send;
pub mod sending;
pub mod stalls;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, RequestId, Time};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;
use zmesh_transport::transport::{LinkId, Route};

use crate::rights::permissions::{BEHALF_HEADER, Behalf, Principal};

/// The route of a node's messages to itself; real links are numbered from 1.
pub(crate) const LOOPBACK: Route = Route::Upstream(LinkId(0));

/// The subject of the tick that cancels a request; its payload is the id, as 8 bytes,
/// little-endian.
pub(crate) const CANCEL_SUBJECT: &str = "_cancel";

/// The subject of a request that wraps an addressed call.
pub(crate) const CALL_SUBJECT: &str = "_call";

/// The subject of the ticks that carry the packets of tunnels.
pub(crate) const TUNNEL_SUBJECT: &str = "_site.tunnel";

/// The subject prefix of a flow-controlled tick, which is sent as a request.
pub(crate) const FLOW_CONTROL_PREFIX: &str = "_tick.";

/// The subject of the checks of a silent link.
pub(crate) const CHECK_SUBJECT: &str = "_site.check";
/// The subjects of publications and of streamed replies.
const ORDERED_SUBJECTS: [&str; 4] =
    ["_call.replies", "_publish.burst", "_publish.message", "_publish.notice"];

/// A request or a tick for the handlers.
#[derive(Clone, Debug)]
pub(crate) struct Inbound {
    pub(crate) peer: NodeId,
    pub(crate) sender: Principal,
    pub(crate) route: Route,
    /// [`RequestId::NONE`] for a tick.
    pub(crate) request: RequestId,
    pub(crate) subject: Subject,
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
    pub(crate) headers: Headers,
    /// When the caller stops waiting for the reply.
    pub(crate) deadline: Option<Time>,
}

impl Inbound {
    /// Where to send the answer.
    pub(crate) fn reply_to(&self) -> ReplyTo {
        let system = self.subject.is_system();
        let is_paced = !system || self.subject.as_bytes() == CALL_SUBJECT.as_bytes();
        ReplyTo { route: self.route, request: self.request, system, is_paced }
    }
}

/// Where to send the answer to a request. Ticks are not answered.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReplyTo {
    pub(crate) route: Route,
    pub(crate) request: RequestId,
    /// Whether it was a system request; system messages may be a little larger.
    pub(crate) system: bool,
    /// Whether such requests wait while replies are held for their link.
    pub(crate) is_paced: bool,
}

/// The reply of a handler on another node.
#[derive(Clone, Debug)]
pub(crate) struct Reply {
    pub(crate) peer: NodeId,
    pub(crate) format: Format,
    pub(crate) payload: Bytes,
}

/// An outgoing message: the fields that requests and ticks share.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Message<'a> {
    pub(crate) subject: &'a str,
    pub(crate) format: Format,
    /// The payload is `head` followed by `tail`. A large tail is sent without being copied.
    pub(crate) head: &'a [u8],
    pub(crate) tail: &'a Bytes,
    /// Sent only to peers that support headers.
    pub(crate) headers: &'a Headers,
    /// Whether the caller is system code, which may use subjects that start with `_`.
    pub(crate) system: bool,
    /// The subject of the application's message that this system message carries.
    pub(crate) wraps: Option<&'a str>,
    pub(crate) behalf: Option<&'a Behalf>,
}

impl<'a> Message<'a> {
    /// A system message of raw bytes, without headers.
    #[inline]
    pub(crate) fn of_system(subject: &'a str, payload: &'a [u8]) -> Self {
        static NO_TAIL: Bytes = Bytes::new();
        Self { head: payload, ..Self::of_system_tail(subject, &NO_TAIL) }
    }

    /// Like [`of_system`](Self::of_system), for a payload that may be large.
    #[inline]
    pub(crate) fn of_system_tail(subject: &'a str, tail: &'a Bytes) -> Self {
        let format = Format::Raw;
        let headers = &NO_HEADERS;
        Self { subject, format, head: &[], tail, headers, system: true, wraps: None, behalf: None }
    }

    /// A system message that carries this one, after `head`.
    #[inline]
    pub(crate) fn wrapped(self, subject: &'a str, head: &'a [u8]) -> Self {
        debug_assert!(self.head.is_empty(), "the wrapped payload is a tail");
        Self { subject, head, system: true, wraps: self.application_subject(), ..self }
    }

    #[inline]
    pub(crate) fn payload_bytes(self) -> usize {
        self.head.len() + self.tail.len()
    }

    /// Whether it carries data of the application, whose order is guaranteed.
    pub(crate) fn is_ordered(self) -> bool {
        self.application_subject().is_some() || ORDERED_SUBJECTS.contains(&self.subject)
    }

    /// The subject that the access policy applies to.
    pub(crate) fn application_subject(self) -> Option<&'a str> {
        if self.system { self.wraps } else { Some(self.subject) }
    }
}

static NO_HEADERS: Headers = Headers::new();

/// A reply, or an error whose payload is its message.
#[derive(Clone, Copy)]
pub(crate) struct OutgoingResponse<'a> {
    pub(crate) request: RequestId,
    pub(crate) error: Option<ErrorCode>,
    /// See [`ReplyTo`].
    pub(crate) is_paced: bool,
    pub(crate) format: Format,
    pub(crate) payload: &'a Bytes,
}

/// Returns `headers` without the reserved one, if an application has set it.
#[inline]
pub fn without_behalf(headers: &Headers) -> Option<Headers> {
    let is_set = headers.iter_names().any(|name| name == BEHALF_HEADER.as_bytes());
    is_set.then(|| headers.without(BEHALF_HEADER))
}
