//! Sends the reply or the error with which a request is answered.

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::HANDLER_ERROR_BYTES;
use zmesh_base::{RequestId, Time};
use zmesh_protocol::payload::Format;
use zmesh_transport::transport::Route;

use super::{LOOPBACK, OutgoingResponse, ReplyTo};
use crate::core::Core;

impl<T> Core<T> {
    /// Answers a request that was delivered.
    pub(crate) fn reply(&mut self, now: Time, to: ReplyTo, format: Format, payload: &Bytes) {
        let max = self.payload_bytes_max(to.system);
        let ReplyTo { route, request, is_paced, .. } = to;
        if payload.len() > max {
            // The handler has run, so `PayloadTooLarge`, which implies no effect, would be wrong.
            let message = format!("reply of {} bytes is over the limit of {max}", payload.len());
            return self.reply_error(now, route, request, ErrorCode::HandlerError, &message);
        }
        self.answer(
            now,
            route,
            OutgoingResponse { request, error: None, is_paced, format, payload },
        );
    }

    /// Refuses a request that was delivered.
    pub(crate) fn reply_error(
        &mut self,
        now: Time,
        route: Route,
        request: RequestId,
        code: ErrorCode,
        message: &str,
    ) {
        let payload = &Bytes::copy_from_slice(truncate(message, HANDLER_ERROR_BYTES).as_bytes());
        let response = OutgoingResponse {
            request,
            error: Some(code),
            is_paced: false,
            format: Format::Raw,
            payload,
        };
        self.answer(now, route, response);
    }

    fn answer(&mut self, now: Time, route: Route, response: OutgoingResponse<'_>) {
        if route == LOOPBACK {
            return self.answer_itself(response);
        }
        if self.links.push_response(now, route, response, &mut self.counters) {
            return;
        }
        self.counters.replies_dropped_full += 1;
        if response.is_paced {
            let message = "the reply was discarded, because too many peers do not read theirs";
            self.reply_error(now, route, response.request, ErrorCode::HandlerError, message);
        }
    }

    /// Whether replies wait for space on any link.
    #[inline]
    pub(crate) fn holds_replies(&self) -> bool {
        !self.links.held().is_empty()
    }

    pub(crate) fn holds_replies_for(&self, route: Route) -> bool {
        self.links.held().contains(route)
    }

    /// Whether a large reply can be queued on `route`, with space left for other traffic.
    pub(crate) fn has_capacity_for_reply(&self, route: Route, bytes: usize) -> bool {
        route == LOOPBACK || self.links.has_capacity_for_reply(route, bytes)
    }
}

/// The longest prefix of `text` that has at most `bytes_max` bytes.
fn truncate(text: &str, bytes_max: usize) -> &str {
    let mut end = bytes_max.min(text.len());
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}
