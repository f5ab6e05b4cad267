//! The ZMTP 3.1 wire format for any socket type, unencrypted (NULL) or encrypted (CURVE). The
//! native transport and the ZeroMQ port are built on it.
//!
//! All peer input is untrusted: lengths are checked against their limits before any body is
//! buffered. The protocol is specified in <https://rfc.zeromq.org/spec/37/>.
//!
//! Pure: decodes items from a byte buffer. Invariant: no frame is returned before the handshake
//! completes.

use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};

pub(super) mod curve;

pub use curve::Broken;
use curve::{CurveSession, MESSAGE_OVERHEAD, REFUSAL};

use crate::keys::{KeyPair, PublicKey};

/// The size of a ZMTP greeting.
pub(super) const GREETING_BYTES: usize = 64;
/// Maximum size of a command. zmesh and libzmq send commands of under 100 bytes, but applications
/// may add handshake properties.
pub(super) const COMMAND_BYTES_MAX: usize = 64 * 1024;
/// Maximum size of a ping's context, per the specification.
const CONTEXT_BYTES_MAX: usize = 16;
/// Received bodies of at least this size are not copied. A smaller one would keep a whole buffer
/// alive.
const ZERO_COPY_BYTES: usize = 4096;

pub(super) const MORE: u8 = 1;
pub(super) const LONG: u8 = 2;
pub(super) const COMMAND: u8 = 4;
/// Inside a CURVE box, commands use a different flag.
const BOXED_COMMAND: u8 = 2;

/// An item decoded from a peer's bytes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Item {
    /// A command other than a ping, with its name and its data.
    Command(Bytes, Bytes),
    /// A frame of a message, and whether more follow.
    Frame(Bytes, bool),
    /// Handshake bytes to send to the peer.
    Handshake(Bytes),
    /// The peer has completed its part of the handshake. A server must now
    /// [admit](Codec::admit) it, or close the connection.
    Metadata(Metadata),
    /// A ping, with the idle timeout that its sender requests (zero if unspecified) and the context
    /// to echo in the pong.
    Ping(Duration, Bytes),
}

/// What the handshake says about a peer. A property that the peer omitted is empty.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Metadata {
    /// The socket type, such as `DEALER`.
    pub socket_type: Vec<u8>,
    /// The routing id. Only REQ, DEALER and ROUTER sockets send one.
    pub routing_id: Vec<u8>,
    /// The key that a CURVE client has proved.
    pub key: Option<PublicKey>,
    /// The key with which a node offers to continue in TLS.
    pub tls_key: Vec<u8>,
}

impl Metadata {
    fn parse(mut properties: &[u8], key: Option<PublicKey>) -> Result<Self, WireError> {
        let mut metadata = Self { key, ..Self::default() };
        while !properties.is_empty() {
            let name = usize::from(properties.get_u8());
            let name = take(&mut properties, name)?;
            let value = properties.try_get_u32().map_err(|_| WireError::Command)?;
            let value = take(&mut properties, usize::try_from(value).unwrap_or(usize::MAX))?;
            match name.to_ascii_lowercase().as_slice() {
                b"socket-type" => metadata.socket_type = value.to_vec(),
                b"identity" => metadata.routing_id = value.to_vec(),
                b"x-tls-key" => metadata.tls_key = value.to_vec(),
                _ => {}
            }
        }
        Ok(metadata)
    }
}

/// Why a connection must be closed.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// The first bytes are not a ZMTP signature.
    #[error("the peer does not speak ZMTP")]
    Signature,
    /// The peer has this older major version.
    #[error("the peer speaks ZMTP {0}, but version 3 is required")]
    Version(u8),
    /// The ends have different security mechanisms.
    #[error("one end requires a key and the other has none")]
    Mechanism,
    /// Authentication or decryption failed.
    #[error(transparent)]
    Curve(#[from] Broken),
    /// A frame has these invalid flags.
    #[error("a frame has the unknown flags {0:#04x}")]
    Flags(u8),
    /// A frame is too large.
    #[error("a frame of {bytes} bytes is over the limit of {max}")]
    TooLarge {
        /// Its size.
        bytes: u64,
        /// The limit.
        max: usize,
    },
    /// A command cannot be parsed.
    #[error("a command is malformed")]
    Command,
    /// The peer skipped a step of the handshake.
    #[error("a message or command arrived before the handshake completed")]
    Early,
    /// The socket types do not match.
    #[error("the peer's socket type is incompatible")]
    SocketType,
    /// The routing id is not acceptable.
    #[error("the peer's routing id is not a zmesh routing id")]
    RoutingId,
    /// The peer sent an ERROR command.
    #[error("the peer rejected the handshake")]
    Refused,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Greeting,
    Ready,
    Traffic,
}

/// Decodes the bytes from one peer, and encodes the bytes sent to it.
#[derive(Debug)]
pub struct Codec {
    /// The properties that a client sends; `None` for a server.
    client: Option<Bytes>,
    /// The CURVE state; `None` if unencrypted.
    curve: Option<Box<CurveSession>>,
    state: State,
    frame_bytes_max: usize,
    /// Whether the peer speaks ZMTP 3.1 or later.
    has_commands: bool,
    /// The minimum size of the next item, so that the reader can reserve space.
    wanted: usize,
}

impl Codec {
    /// Creates the codec for an accepted connection, which is encrypted if there are `keys`.
    ///
    /// # Errors
    ///
    /// [`WireError::Curve`]: the system's random number generator failed.
    pub fn server(keys: Option<KeyPair>, frame_bytes_max: usize) -> Result<Self, WireError> {
        Ok(Self::new(None, keys.map(CurveSession::server).transpose()?, frame_bytes_max))
    }

    /// Creates the codec of a socket of this type that has dialed. It is encrypted if there are
    /// `keys`: its own, and that of the server.
    ///
    /// # Errors
    ///
    /// As [`server`](Self::server).
    pub fn client(
        socket_type: &str,
        keys: Option<(KeyPair, PublicKey)>,
        frame_bytes_max: usize,
    ) -> Result<Self, WireError> {
        let curve = keys.map(|(ours, server)| CurveSession::client(ours, server)).transpose()?;
        Ok(Self::new(Some(properties(socket_type, b"")), curve, frame_bytes_max))
    }

    /// Creates the codec of a client with these [`properties`], or else of a server.
    pub(super) fn new(
        client: Option<Bytes>,
        curve: Option<CurveSession>,
        frame_bytes_max: usize,
    ) -> Self {
        let state = State::Greeting;
        let curve = curve.map(Box::new);
        let wanted = GREETING_BYTES;
        Self { client, curve, state, frame_bytes_max, has_commands: false, wanted }
    }

    /// Whether the connection is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.curve.is_some()
    }

    pub(super) fn is_lookup(&self) -> bool {
        self.curve.as_ref().is_some_and(|curve| curve.is_lookup)
    }

    /// Leaves encryption to another layer after the handshake: further frames are unencrypted.
    pub(super) fn end_curve(&mut self) {
        self.curve = None;
    }

    /// The number of bytes that the input buffer must hold before the next item can be decoded.
    pub fn wanted(&self) -> usize {
        self.wanted
    }

    /// Decodes the next item from `input`; `None` if more bytes are needed.
    ///
    /// # Errors
    ///
    /// [`WireError`]: the stream cannot be decoded any further.
    pub fn decode(&mut self, input: &mut BytesMut) -> Result<Option<Item>, WireError> {
        if self.state == State::Greeting {
            if !self.greeting(input)? {
                return Ok(None);
            }
            self.state = State::Ready;
        }
        let Some((flags, body)) = self.frame(input)? else { return Ok(None) };
        let (flags, body) = match (&mut self.curve, self.state) {
            // The flags are in the box. Some peers repeat MORE outside, which libzmq ignores.
            (Some(curve), State::Traffic) => match (flags & COMMAND, curve.open(body)?) {
                (0, (flags, body)) if flags & BOXED_COMMAND != 0 => (COMMAND, body),
                (0, (flags, body)) => (flags & MORE, body),
                (flags, _) => return Err(WireError::Flags(flags)),
            },
            (_, _) => (flags, body.freeze()),
        };
        if flags & COMMAND != 0 {
            return self.command(&body).map(Some);
        }
        Ok(Some(Item::Frame(body, flags & MORE != 0)))
    }

    fn greeting(&mut self, input: &mut BytesMut) -> Result<bool, WireError> {
        // Reject garbage at its first wrong byte, without waiting for a full greeting.
        let wrong =
            |at: usize, is_wrong: fn(u8) -> bool| input.get(at).is_some_and(|b| is_wrong(*b));
        if wrong(0, |byte| byte != 0xff) || wrong(9, |byte| byte & 1 == 0) {
            return Err(WireError::Signature);
        }
        if let Some(major) = input.get(10).filter(|major| **major < 3) {
            return Err(WireError::Version(*major));
        }
        if input.len() < GREETING_BYTES {
            return Ok(false);
        }
        if input[12..32] != self.mechanism() {
            return Err(WireError::Mechanism);
        }
        self.has_commands = (input[10], input[11]) >= (3, 1);
        input.advance(GREETING_BYTES);
        Ok(true)
    }

    /// Consumes one complete frame.
    fn frame(&mut self, input: &mut BytesMut) -> Result<Option<(u8, BytesMut)>, WireError> {
        self.wanted = 2;
        let Some(&flags) = input.first() else { return Ok(None) };
        if flags & !(MORE | LONG | COMMAND) != 0 || flags & (MORE | COMMAND) == MORE | COMMAND {
            return Err(WireError::Flags(flags));
        }
        let is_command = flags & COMMAND != 0;
        if !is_command && self.state == State::Ready {
            return Err(WireError::Early);
        }
        let head = if flags & LONG != 0 { 9 } else { 2 };
        self.wanted = head;
        if input.len() < head {
            return Ok(None);
        }
        let mut length = &input[1..head];
        let bytes = if head == 9 { length.get_u64() } else { u64::from(length.get_u8()) };
        let extra = if self.curve.is_some() { MESSAGE_OVERHEAD } else { 0 };
        let frame_max = self.frame_bytes_max.saturating_add(extra);
        let max = if is_command { COMMAND_BYTES_MAX } else { frame_max };
        let Some(body) = usize::try_from(bytes).ok().filter(|body| *body <= max) else {
            return Err(WireError::TooLarge { bytes, max });
        };
        self.wanted = head.saturating_add(body);
        if input.len() < self.wanted {
            return Ok(None);
        }
        input.advance(head);
        self.wanted = 2;
        if body < ZERO_COPY_BYTES {
            let copy = BytesMut::from(&input[..body]);
            input.advance(body);
            return Ok(Some((flags, copy)));
        }
        Ok(Some((flags, input.split_to(body))))
    }

    fn command(&mut self, body: &Bytes) -> Result<Item, WireError> {
        let name_end = 1 + usize::from(*body.first().ok_or(WireError::Command)?);
        let name = body.get(1..name_end).ok_or(WireError::Command)?;
        let rest = body.slice(name_end..);
        if self.state == State::Ready && name != b"ERROR" && self.curve.is_some() {
            return self.curve_command(name, body);
        }
        match (self.state, name) {
            (State::Greeting | State::Ready, b"READY") => {
                self.state = State::Traffic;
                Metadata::parse(&rest, None).map(Item::Metadata)
            }
            (_, b"ERROR") => Err(WireError::Refused),
            (State::Greeting | State::Ready, _) => Err(WireError::Early),
            (State::Traffic, b"PING") => match rest.split_first_chunk() {
                Some((tenths, context)) if context.len() <= CONTEXT_BYTES_MAX => {
                    let ttl = Duration::from_millis(u64::from(u16::from_be_bytes(*tenths)) * 100);
                    Ok(Item::Ping(ttl, rest.slice(2..)))
                }
                _ => Err(WireError::Command),
            },
            (State::Traffic, _) => Ok(Item::Command(body.slice(1..name_end), rest)),
        }
    }

    /// Handles a CURVE handshake command.
    fn curve_command(&mut self, name: &[u8], body: &Bytes) -> Result<Item, WireError> {
        let curve = self.curve.as_mut().ok_or(WireError::Early)?;
        let mut output = BytesMut::new();
        match (&self.client, name) {
            (Some(_), b"WELCOME") if curve.is_lookup => {
                return Ok(Item::Command(body.slice_ref(name), curve.open_welcome(body)?.into()));
            }
            (Some(properties), b"WELCOME") => curve.initiate(body, properties, &mut output)?,
            (Some(_), b"READY") => {
                let properties = curve.finish(body)?;
                self.state = State::Traffic;
                return Metadata::parse(&properties, None).map(Item::Metadata);
            }
            (None, b"HELLO") => curve.welcome(body, &mut output)?,
            (None, b"INITIATE") => {
                let (key, properties) = curve.prove(body)?;
                return Metadata::parse(&properties, Some(key)).map(Item::Metadata);
            }
            (_, _) => return Err(WireError::Early),
        }
        Ok(Item::Handshake(command(&output)))
    }

    // ---- encoding --------------------------------------------------------------------------

    /// Writes the start of a connection: the ZMTP greeting and the first command, if any.
    ///
    /// # Errors
    ///
    /// [`WireError::Curve`]: encryption failed.
    pub fn put_hello(&mut self, output: &mut BytesMut) -> Result<(), WireError> {
        output.put_slice(&[0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 3, 1]);
        output.put_slice(&self.mechanism());
        output.put_u8(u8::from(self.curve.is_some() && self.client.is_none()));
        output.put_bytes(0, 31);
        match (&mut self.curve, &self.client) {
            (None, Some(properties)) => put_command(b"READY", properties, output),
            (Some(curve), Some(_)) => {
                let mut hello = BytesMut::new();
                curve.hello(&mut hello)?;
                output.put_slice(&command(&hello));
            }
            // Send READY only after checking the client's metadata. A libzmq client treats a
            // rejection as permanent only if it arrives before READY.
            (_, None) => {}
        }
        Ok(())
    }

    /// Admits a client whose [metadata](Item::Metadata) has arrived: writes the server's READY with
    /// its [`properties`].
    ///
    /// # Errors
    ///
    /// [`WireError::Curve`]: the client has not proved a key.
    pub fn admit(&mut self, properties: &[u8], output: &mut BytesMut) -> Result<(), WireError> {
        let Some(curve) = &mut self.curve else {
            put_command(b"READY", properties, output);
            return Ok(());
        };
        let mut ready = BytesMut::new();
        curve.ready(properties, &mut ready)?;
        output.put_slice(&command(&ready));
        self.state = State::Traffic;
        Ok(())
    }

    /// Writes a frame of a message. To send an unencrypted body without copying it, use
    /// [`put_frame_head`].
    ///
    /// # Errors
    ///
    /// [`WireError::Curve`]: the handshake is not complete.
    pub fn put_frame(
        &mut self,
        body: &[u8],
        more: bool,
        output: &mut BytesMut,
    ) -> Result<(), WireError> {
        if let Some(curve) = &mut self.curve {
            return put_box(curve, if more { MORE } else { 0 }, &[body], output);
        }
        put_frame_head(body.len(), more, output);
        output.put_slice(body);
        Ok(())
    }

    /// Writes a ping. The peer may close the connection if it then receives nothing for `ttl`
    /// tenths of a second.
    pub(super) fn put_ping(&mut self, ttl: u16, output: &mut BytesMut) -> Result<(), WireError> {
        self.put_control(b"PING", &ttl.to_be_bytes(), output)
    }

    /// Writes the reply to a ping.
    ///
    /// # Errors
    ///
    /// [`WireError::Curve`]: the handshake is not complete.
    pub fn put_pong(&mut self, context: &[u8], output: &mut BytesMut) -> Result<(), WireError> {
        self.put_control(b"PONG", context, output)
    }

    /// Writes a pong that answers no ping, unless the peer's version has no heartbeats.
    ///
    /// # Errors
    ///
    /// As [`put_pong`](Self::put_pong).
    pub fn put_sign_of_life(&mut self, output: &mut BytesMut) -> Result<(), WireError> {
        if self.has_commands { self.put_pong(b"", output) } else { Ok(()) }
    }

    /// Writes a subscription to all messages: a command since ZMTP 3.1, and a message before.
    ///
    /// # Errors
    ///
    /// [`WireError::Curve`]: the handshake is not complete.
    pub fn put_subscription(&mut self, output: &mut BytesMut) -> Result<(), WireError> {
        if self.has_commands {
            self.put_control(b"SUBSCRIBE", b"", output)
        } else {
            self.put_frame(&[1], false, output)
        }
    }

    fn put_control(
        &mut self,
        name: &[u8],
        rest: &[u8],
        output: &mut BytesMut,
    ) -> Result<(), WireError> {
        let Some(curve) = &mut self.curve else {
            put_command(name, rest, output);
            return Ok(());
        };
        let length = [u8::try_from(name.len()).expect("names are short")];
        put_box(curve, BOXED_COMMAND, &[&length, name, rest], output)
    }

    fn mechanism(&self) -> [u8; 20] {
        let name: &[u8] = if self.curve.is_some() { b"CURVE" } else { b"NULL" };
        let mut padded = [0; 20];
        padded[..name.len()].copy_from_slice(name);
        padded
    }
}

/// Encodes the properties of the local socket for its handshake.
pub fn properties(socket_type: &str, routing_id: &[u8]) -> Bytes {
    properties_with(socket_type, routing_id, None)
}

/// Like [`properties`], with the [key](Metadata::tls_key) of an offer of TLS.
pub(super) fn properties_with(
    socket_type: &str,
    routing_id: &[u8],
    tls_key: Option<&[u8]>,
) -> Bytes {
    let mut properties = BytesMut::with_capacity(128);
    let standard = [("Socket-Type", socket_type.as_bytes()), ("Identity", routing_id)];
    for (name, value) in standard.into_iter().chain(tls_key.map(|key| ("X-Tls-Key", key))) {
        put_short(name.as_bytes(), &mut properties);
        properties.put_u32(u32::try_from(value.len()).expect("a few bytes"));
        properties.put_slice(value);
    }
    properties.freeze()
}

/// The ERROR command for a client whose key is not allowed.
pub fn refusal() -> Bytes {
    command(REFUSAL)
}

/// An ERROR command, which makes the peer stop reconnecting.
pub fn error(reason: &str) -> Bytes {
    let mut rest = BytesMut::new();
    put_short(reason.as_bytes(), &mut rest);
    let mut output = BytesMut::new();
    put_command(b"ERROR", &rest, &mut output);
    output.freeze()
}

/// Wraps a complete command in a frame.
fn command(content: &[u8]) -> Bytes {
    let mut output = BytesMut::with_capacity(content.len() + 9);
    put_head(COMMAND, content.len(), &mut output);
    output.put_slice(content);
    output.freeze()
}

fn take<'a>(from: &mut &'a [u8], bytes: usize) -> Result<&'a [u8], WireError> {
    let (taken, rest) = from.split_at_checked(bytes).ok_or(WireError::Command)?;
    *from = rest;
    Ok(taken)
}

pub(super) fn put_command(name: &[u8], rest: &[u8], output: &mut BytesMut) {
    put_head(COMMAND, 1 + name.len() + rest.len(), output);
    put_short(name, output);
    output.put_slice(rest);
}

fn put_box(
    curve: &mut CurveSession,
    flags: u8,
    parts: &[&[u8]],
    output: &mut BytesMut,
) -> Result<(), WireError> {
    let bytes = parts.iter().map(|part| part.len()).sum();
    put_head(0, CurveSession::sealed_bytes(bytes), output);
    Ok(curve.seal(flags, parts, output)?)
}

/// Writes the header of an unencrypted frame, which has at most 9 bytes.
pub fn put_frame_head(bytes: usize, more: bool, output: &mut impl BufMut) {
    put_head(if more { MORE } else { 0 }, bytes, output);
}

fn put_head(flags: u8, bytes: usize, output: &mut impl BufMut) {
    if let Ok(bytes) = u8::try_from(bytes) {
        output.put_slice(&[flags, bytes]);
    } else {
        output.put_u8(flags | LONG);
        output.put_u64(bytes as u64);
    }
}

pub(super) fn put_short(name: &[u8], output: &mut BytesMut) {
    output.put_u8(u8::try_from(name.len()).expect("names are short"));
    output.put_slice(name);
}
