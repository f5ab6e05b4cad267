//! Responses that wait for space in a send queue.
//!
//! A handler has run, so its reply must not be discarded. While a link has any here, the node starts
//! no application request from it. That bounds them by the handlers that were running.
//!
//! Pure.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use zmesh_base::RequestId;
use zmesh_base::error::ErrorCode;
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::Route;

use crate::memory::HEADROOM_BYTES;
use crate::message::OutgoingResponse;

#[derive(Debug, Default)]
pub(crate) struct HeldReplies {
    links: BTreeMap<Route, HeldOnLink>,
    bytes: usize,
}

#[derive(Debug, Default)]
struct HeldOnLink {
    replies: VecDeque<HeldReply>,
    bytes: usize,
    /// The part that no backpressure bounds: errors, and the replies of system handlers.
    unpaced_bytes: usize,
}

#[derive(Debug)]
pub(crate) struct HeldReply {
    request: RequestId,
    error: Option<ErrorCode>,
    format: Format,
    is_paced: bool,
    payload: Bytes,
}

impl HeldReply {
    pub(crate) fn response(&self) -> OutgoingResponse<'_> {
        let Self { request, error, format, is_paced, ref payload } = *self;
        OutgoingResponse { request, error, format, is_paced, payload }
    }
}

impl HeldReplies {
    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.links.is_empty()
    }

    #[inline]
    pub(crate) fn contains(&self, route: Route) -> bool {
        !self.is_empty() && self.links.contains_key(&route)
    }

    pub(crate) fn len(&self) -> usize {
        self.links.values().map(|link| link.replies.len()).sum()
    }

    /// Holds a response, and returns whether it did. So that peers which do not read cannot exhaust
    /// the memory, a reply is refused if other links hold more than `bytes_max`.
    pub(crate) fn push(
        &mut self,
        route: Route,
        response: OutgoingResponse<'_>,
        bytes_max: usize,
    ) -> bool {
        let OutgoingResponse { request, error, format, is_paced, payload } = response;
        let (own, unpaced) = match self.links.get(&route) {
            Some(link) => (link.bytes, link.unpaced_bytes),
            None => (0, 0),
        };
        let bytes = weight(payload);
        if !is_paced && unpaced + bytes > HEADROOM_BYTES {
            return false;
        }
        // An error is small, and tells the caller of a refused reply what has happened.
        if error.is_none() && self.bytes - own > bytes_max {
            return false;
        }
        let link = self.links.entry(route).or_default();
        // The payload may be a slice of a much larger buffer.
        let payload = Bytes::copy_from_slice(payload);
        link.replies.push_back(HeldReply { request, error, format, is_paced, payload });
        link.unpaced_bytes += if is_paced { 0 } else { bytes };
        link.bytes += bytes;
        self.bytes += bytes;
        true
    }

    /// Takes the oldest response of a link whose queue `fits` its size.
    pub(crate) fn pop(
        &mut self,
        fits: impl Fn(Route, usize) -> bool,
    ) -> Option<(Route, HeldReply)> {
        let mut links = self.links.iter_mut();
        let (&route, link) =
            links.find(|(route, link)| fits(**route, link.replies[0].payload.len()))?;
        let reply = link.replies.pop_front()?;
        let bytes = weight(&reply.payload);
        link.unpaced_bytes -= if reply.is_paced { 0 } else { bytes };
        link.bytes -= bytes;
        self.bytes -= bytes;
        if link.replies.is_empty() {
            debug_assert_eq!(link.bytes, 0, "only held replies are counted");
            self.links.remove(&route);
        }
        Some((route, reply))
    }

    /// Takes the responses of a link that has ended.
    pub(crate) fn remove(&mut self, route: Route) -> VecDeque<HeldReply> {
        let link = self.links.remove(&route).unwrap_or_default();
        self.bytes -= link.bytes;
        link.replies
    }
}

fn weight(payload: &[u8]) -> usize {
    payload.len() + size_of::<HeldReply>()
}
