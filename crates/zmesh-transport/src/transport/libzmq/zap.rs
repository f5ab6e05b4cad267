//! Shell: The ZAP handler, which decides for libzmq whether a peer may connect (ZeroMQ RFC 27/ZAP).
//!
//! libzmq sends one request per connection, after the dialer has proved its key, to a socket with a
//! well-known name in the listener's context. Without that socket it would accept every peer, so
//! the socket is bound before the listener and closed after it. The reply contains the key, which
//! libzmq attaches to every message on the connection.

use std::sync::Arc;
use std::task::Waker;

use super::readiness::{WatchedSocket, retry_on_intr};
use crate::keys::{AllowList, PublicKey};
use crate::transport::refusal_log::RefusalLog;

/// The well-known ZAP endpoint.
const ENDPOINT: &str = "inproc://zeromq.zap.01";
const VERSION: &[u8] = b"1.0";

/// Replies to ZAP requests according to the allow-list.
pub(super) struct Zap {
    socket: WatchedSocket,
    allowed: Arc<AllowList>,
    refusals: RefusalLog,
}

impl Zap {
    /// Binds the handler for the listeners in `context`.
    pub(super) fn bind(context: &::zmq::Context, allowed: Arc<AllowList>) -> Result<Self, String> {
        let socket = context.socket(::zmq::REP).map_err(|error| error.to_string())?;
        socket.set_linger(0).map_err(|error| error.to_string())?;
        socket.bind(ENDPOINT).map_err(|error| error.to_string())?;
        let socket = WatchedSocket::new(socket).map_err(|error| error.to_string())?;
        Ok(Self { socket, allowed, refusals: RefusalLog::default() })
    }

    /// Replaces the allow-list. Existing connections are not closed.
    pub(super) fn allow(&mut self, allowed: Arc<AllowList>) {
        self.allowed = allowed;
    }

    /// Registers `waker` for the next request.
    pub(super) fn arm(&mut self, waker: &Waker) {
        self.socket.arm(waker);
    }

    /// Handles one request; returns whether there was one.
    pub(super) fn answer(&mut self) -> bool {
        if !self.socket.dirty {
            return false;
        }
        let socket = self.socket.socket();
        let Ok(request) = retry_on_intr(|| socket.recv_multipart(::zmq::DONTWAIT)) else {
            self.socket.dirty = false;
            return false;
        };
        let (code, text, user) = match self.admit(&request) {
            Ok(key) => ("200", "OK", key.to_string()),
            Err(text) => ("400", text, String::new()),
        };
        let id = request.get(1).map_or(&[][..], Vec::as_slice);
        let answer = [VERSION, id, code.as_bytes(), text.as_bytes(), user.as_bytes(), b""];
        if let Err(error) = self.socket.socket().send_multipart(answer, ::zmq::DONTWAIT) {
            tracing::error!(%error, "cannot send a ZAP reply; the handshake will time out");
        }
        true
    }

    /// Checks a request, whose frames are version, request id, domain, address, routing id,
    /// mechanism and key.
    fn admit(&mut self, request: &[Vec<u8>]) -> Result<PublicKey, &'static str> {
        let [version, _, _, address, _, mechanism, key] = request else {
            return Err("malformed request");
        };
        if version != VERSION || mechanism != b"CURVE" {
            return Err("CURVE only");
        }
        let key = PublicKey::from_bytes(key).map_err(|_| "not a key")?;
        if self.allowed.admits(&key) {
            Ok(key)
        } else {
            let address = String::from_utf8_lossy(address);
            self.refusals.of_key(&address, key, &self.allowed);
            Err("the key is not allowed")
        }
    }
}
