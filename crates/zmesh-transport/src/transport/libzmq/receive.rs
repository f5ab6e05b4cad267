//! Shell: Receives frames from sockets and assembles them into messages, dropping malformed ones.
//!
//! A DEALER receives one frame per message, and a ROUTER two: the routing id and the body. Any
//! other message is not from a zmesh node. It can still arrive, because libzmq forwards any bytes
//! that parse as frames, including random data and old protocol versions. Such a message is dropped
//! frame by frame, which bounds the time per step and needs no memory.

use std::time::Duration;

use bytes::Bytes;

use super::readiness::{WatchedSocket, retry_on_intr};
use crate::keys::PublicKey;
use crate::transport::refusal_log::{LogLimit, RefusalLog};
use crate::transport::{Counters, RoutingId};

/// Bodies of at least this size are passed on without copying. A smaller one would keep libzmq's
/// whole 8 KiB receive buffer alive, and is cheaper to copy.
const ZERO_COPY_BYTES: usize = 4096;
/// Minimum interval between warnings about dropped messages.
const WARN_INTERVAL: Duration = Duration::from_secs(1);

/// The result of one receive.
#[derive(Debug)]
pub(super) enum ReceiveResult<T> {
    /// A frame of a malformed message.
    Dropped,
    /// A message.
    Message(T),
    /// There is nothing to receive.
    Nothing,
}

/// Receives and counts messages, and logs malformed ones.
pub(super) struct SocketReader {
    /// A reusable buffer for frames that are inspected but not passed on.
    pub(super) frame: ::zmq::Message,
    pub(super) counters: Counters,
    pub(super) refusals: RefusalLog,
    body_bytes_max: usize,
    drops: LogLimit,
}

impl SocketReader {
    /// A receiver that drops bodies of more than `body_bytes_max`.
    pub(super) fn new(body_bytes_max: usize) -> Self {
        Self {
            frame: ::zmq::Message::new(),
            counters: Counters::default(),
            body_bytes_max,
            refusals: RefusalLog::default(),
            drops: LogLimit::default(),
        }
    }

    /// Receives from a DEALER.
    pub(super) fn dealer_message(&mut self, dealer: &mut WatchedSocket) -> ReceiveResult<Bytes> {
        if dealer.skipping {
            return self.skip(dealer);
        }
        let mut body = ::zmq::Message::new();
        if !dealer.receive(&mut body) {
            return ReceiveResult::Nothing;
        }
        self.check(dealer, body, Some(()))
            .map_or(ReceiveResult::Dropped, |(body, ())| ReceiveResult::Message(body))
    }

    /// Receives from a ROUTER. If `keys` is set, also returns the sender's key.
    pub(super) fn router_message(
        &mut self,
        router: &mut WatchedSocket,
        keys: bool,
    ) -> ReceiveResult<(RoutingId, Option<PublicKey>, Bytes)> {
        if router.skipping {
            return self.skip(router);
        }
        if !router.receive(&mut self.frame) {
            return ReceiveResult::Nothing;
        }
        let routing_id = RoutingId::from_wire(&self.frame);
        let mut body = ::zmq::Message::new();
        // libzmq delivers whole messages, so the body is already there.
        let arrived = self.frame.get_more()
            && retry_on_intr(|| router.socket().recv(&mut body, ::zmq::DONTWAIT)).is_ok();
        if !arrived {
            self.record_drop("no body");
            return ReceiveResult::Dropped;
        }
        let key = if keys {
            // The user id that the ZAP handler returned for this connection.
            body.gets("User-Id").and_then(|key| key.parse().ok())
        } else {
            None
        };
        self.check(router, body, routing_id).map_or(ReceiveResult::Dropped, |(body, routing_id)| {
            ReceiveResult::Message((routing_id, key, body))
        })
    }

    fn check<T>(
        &mut self,
        socket: &mut WatchedSocket,
        mut body: ::zmq::Message,
        sender: Option<T>,
    ) -> Option<(Bytes, T)> {
        socket.skipping = body.get_more();
        let reason = match sender {
            Some(sender) if !socket.skipping && body.len() <= self.body_bytes_max => {
                self.counters.received += 1;
                return Some((into_bytes(body), sender));
            }
            Some(_) if socket.skipping => "more than one frame",
            Some(_) => "too large",
            None => {
                self.counters.dropped_malformed += 1;
                self.refusals.of_plain_socket(body.gets("Peer-Address"));
                return None;
            }
        };
        self.record_drop(reason);
        None
    }

    /// Drops one frame.
    fn skip<T>(&mut self, socket: &mut WatchedSocket) -> ReceiveResult<T> {
        if !socket.receive(&mut self.frame) {
            return ReceiveResult::Nothing;
        }
        socket.skipping = self.frame.get_more();
        ReceiveResult::Dropped
    }

    /// Counts a dropped message and logs it, rate-limited.
    fn record_drop(&mut self, reason: &'static str) {
        self.counters.dropped_malformed += 1;
        if let Some(messages) = self.drops.count(WARN_INTERVAL) {
            tracing::warn!(reason, messages, "dropped malformed messages");
        }
    }
}

fn into_bytes(body: ::zmq::Message) -> Bytes {
    if body.len() < ZERO_COPY_BYTES {
        Bytes::copy_from_slice(&body)
    } else {
        Bytes::from_owner(OwnedBody(body))
    }
}

/// Owns a received body for as long as a `Bytes` refers to it.
struct OwnedBody(::zmq::Message);

impl AsRef<[u8]> for OwnedBody {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}
