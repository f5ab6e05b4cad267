//! The mesh's use of [ZMTP](zmtp): a DEALER with a zmesh routing id sends messages of one frame to
//! a ROUTER, and receives them. Messages of several frames are dropped as they arrive.
//!
//! Pure: decodes items from a byte buffer.

use std::time::Duration;

use bytes::{Bytes, BytesMut};

use super::tls::{self, Session, TlsEnd, TlsKeys};
use crate::keys::PublicKey;
use crate::transport::RoutingId;
use crate::transport::zmtp::curve::CurveSession;
use crate::transport::zmtp::{self, Metadata, WireError};

/// The local end of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum LocalEnd {
    /// A DEALER with this routing id.
    Dialer(RoutingId),
    /// A ROUTER.
    Listener,
}

/// An item decoded from a peer's bytes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Item {
    /// The handshake is complete. Includes the peer's routing id if it is a dialer.
    Established(Option<RoutingId>),
    /// A message of more than one frame, which was dropped.
    Malformed,
    /// A message.
    Message(Bytes),
    /// A ping, with the idle timeout that its sender requests (zero if unspecified) and the context
    /// to echo in the pong.
    Ping(Duration, Bytes),
    /// A dialer with this routing id has proved this key, and is waiting to be
    /// [admitted](PeerCodec::put_ready).
    Proved(PublicKey, RoutingId),
    /// Handshake bytes to send to the peer.
    Handshake(Bytes),
    /// A command or frame that needs no action.
    Other,
}

impl WireError {
    /// The reason to send to a permanently incompatible peer; `None` if a retry might succeed.
    pub(super) fn rejection_reason(&self) -> Option<&'static str> {
        match self {
            Self::RoutingId => Some("not a zmesh routing id"),
            Self::SocketType => Some("only DEALER to ROUTER is supported"),
            Self::Signature
            | Self::Version(_)
            | Self::Mechanism
            | Self::Curve(_)
            | Self::Flags(_)
            | Self::TooLarge { .. }
            | Self::Command
            | Self::Early
            | Self::Refused => None,
        }
    }
}

/// Decodes the bytes from one peer of the mesh.
#[derive(Debug)]
pub(super) struct PeerCodec {
    role: LocalEnd,
    pub(super) zmtp: zmtp::Codec,
    /// Whether a multi-frame message is being skipped.
    skipping: bool,
    /// This end's offer of TLS, until the handshake is complete.
    offer: Option<TlsKeys>,
    /// The key of the peer's offer; empty if it has made none.
    peer_tls_key: Vec<u8>,
}

impl PeerCodec {
    /// Creates the codec for a new connection. TLS is offered only inside CURVE, which
    /// authenticates the offer.
    pub(super) fn new(
        role: LocalEnd,
        encryption: Option<(CurveSession, Option<TlsKeys>)>,
        message_bytes_max: usize,
    ) -> Self {
        let (curve, offer) = encryption.map_or((None, None), |(curve, offer)| (Some(curve), offer));
        let client = match role {
            LocalEnd::Dialer(id) => {
                Some(zmtp::properties_with("DEALER", &id.0, offer.as_ref().map(TlsKeys::key)))
            }
            LocalEnd::Listener => None,
        };
        let zmtp = zmtp::Codec::new(client, curve, message_bytes_max);
        Self { role, zmtp, skipping: false, offer, peer_tls_key: Vec::new() }
    }

    /// Decodes the next item from `input`; `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// [`WireError`]: the stream cannot be decoded any further.
    pub(super) fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Item>, WireError> {
        let Some(item) = self.zmtp.decode(input)? else { return Ok(None) };
        Ok(Some(match item {
            zmtp::Item::Command(..) => Item::Other,
            zmtp::Item::Frame(body, more) => {
                match (std::mem::replace(&mut self.skipping, more), more) {
                    (false, false) => Item::Message(body),
                    (_, true) => Item::Other,
                    (true, false) => Item::Malformed,
                }
            }
            zmtp::Item::Handshake(step) => Item::Handshake(step),
            zmtp::Item::Metadata(metadata) => {
                let item = self.check(&metadata)?;
                self.offer.take_if(|_| metadata.tls_key.is_empty());
                self.peer_tls_key = metadata.tls_key;
                item
            }
            zmtp::Item::Ping(ttl, context) => Item::Ping(ttl, context),
        }))
    }

    /// Writes a listener's READY, which completes the handshake. A dialer has sent its own.
    pub(super) fn put_ready(&mut self, output: &mut BytesMut) -> Result<(), WireError> {
        match self.role {
            LocalEnd::Dialer(_) => Ok(()),
            LocalEnd::Listener => {
                let tls_key = self.offer.as_ref().map(TlsKeys::key);
                self.zmtp.admit(&zmtp::properties_with("ROUTER", b"", tls_key), output)
            }
        }
    }

    /// Switches from CURVE to TLS if both ends have offered it. Call it after the READY.
    pub(super) fn start_tls(&mut self) -> Result<Option<Session>, tls::Failure> {
        let Some(offer) = self.offer.take() else { return Ok(None) };
        self.zmtp.end_curve();
        let end = if self.role == LocalEnd::Listener { TlsEnd::Server } else { TlsEnd::Client };
        offer.accept(end, &std::mem::take(&mut self.peer_tls_key)).map(Some)
    }

    /// Checks that the peer is the other end of a link.
    fn check(&self, peer: &Metadata) -> Result<Item, WireError> {
        match (self.role, &peer.socket_type[..]) {
            (LocalEnd::Dialer(_), b"ROUTER") => Ok(Item::Established(None)),
            (LocalEnd::Listener, b"DEALER") => {
                let name = RoutingId::from_wire(&peer.routing_id).ok_or(WireError::RoutingId)?;
                Ok(peer.key.map_or(Item::Established(Some(name)), |key| Item::Proved(key, name)))
            }
            (LocalEnd::Dialer(_) | LocalEnd::Listener, _) => Err(WireError::SocketType),
        }
    }
}

#[cfg(test)]
mod tests;
