//! CurveZMQ: mutual authentication by key, and encryption of all traffic.
//!
//! ```text
//! dialer                                                              listener
//!   HELLO     its transient key, and a box for the listener         ---->
//!   <---- WELCOME   the listener's transient key, and a cookie
//!   INITIATE  the cookie, its permanent key, its metadata       -------->
//!   <---- READY     the listener's metadata; or ERROR, if the key is not allowed
//!   MESSAGE   both ways: an increasing nonce, and a box
//! ```
//!
//! The protocol is specified in <https://rfc.zeromq.org/spec/26/>; it uses NaCl boxes (Curve25519,
//! XSalsa20, Poly1305). In its terms, the `client` dials and the `server` listens.
//!
//! The specification uses the cookie to keep the listener stateless. This listener keeps state for
//! each incomplete handshake instead, so its cookie is just random bytes. Its users limit the
//! number of incomplete handshakes.
//!
//! Pure, except for generating random keys and nonces. Invariant: each nonce is used once per
//! direction, and a nonce that is not greater than the last is rejected.

use std::sync::Arc;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use crypto_box::aead::AeadInPlace;
use crypto_box::aead::generic_array::GenericArray;
use crypto_box::{SalsaBox, SecretKey};
use zeroize::Zeroizing;

use crate::id::NodeId;
use crate::keys::{KEY_BYTES, KeyPair, PublicKey};

/// Bytes added to each message: command name, nonce, authentication tag and flags.
pub(super) const MESSAGE_OVERHEAD: usize = MESSAGE.len() + NUMBER_BYTES + TAG_BYTES + 1;

const HELLO: &[u8] = b"\x05HELLO";
const WELCOME: &[u8] = b"\x07WELCOME";
const INITIATE: &[u8] = b"\x08INITIATE";
const READY: &[u8] = b"\x05READY";
const MESSAGE: &[u8] = b"\x07MESSAGE";
/// The ERROR command for a key that is not allowed, with the ZAP status code.
pub(super) const REFUSAL: &[u8] = b"\x05ERROR\x03400";

const TAG_BYTES: usize = 16;
const NUMBER_BYTES: usize = 8;
const LONG_NONCE_BYTES: usize = 16;
const COOKIE_BYTES: usize = 96;
/// Padding in a HELLO, so that the response is not larger than the request.
const PADDING_BYTES: usize = 72;
/// In a lookup, the padding starts with this much of the cluster's key.
const HINT_BYTES: usize = 8;
const HELLO_BYTES: usize =
    HELLO.len() + 2 + PADDING_BYTES + KEY_BYTES + NUMBER_BYTES + TAG_BYTES + 64;
const VOUCH_BYTES: usize = TAG_BYTES + 2 * KEY_BYTES;

/// A CURVE failure, after which nothing from the peer can be trusted.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("CURVE protocol violation, or unexpected key")]
pub struct Broken;

type Result<T> = std::result::Result<T, Broken>;

/// The local end of a connection.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum CurveSide {
    /// The dialer, with the server's expected key.
    Client(PublicKey),
    Server,
}

/// What a listener needs to answer [lookups](crate::transport::native::lookup).
#[derive(Debug)]
pub(crate) struct LookupAnswers {
    pub(crate) name: NodeId,
    pub(crate) cluster_keys: Vec<KeyPair>,
}

/// The CURVE handshake and session state of one end of a connection.
pub(crate) struct CurveSession {
    side: CurveSide,
    ours: KeyPair,
    /// The local transient key for this connection.
    transient: SecretKey,
    /// The peer's transient key, once received.
    peer_transient: Option<crypto_box::PublicKey>,
    cookie: Zeroizing<[u8; COOKIE_BYTES]>,
    /// The session box derived from both transient keys.
    session: Option<SalsaBox>,
    sent: u64,
    seen: u64,
    lookups: Option<Arc<LookupAnswers>>,
    /// Whether the handshake ends with the WELCOME.
    pub(super) is_lookup: bool,
}

impl std::fmt::Debug for CurveSession {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CurveSession").field("side", &self.side).finish_non_exhaustive()
    }
}

impl CurveSession {
    /// The dialing end, which expects the listener to own `server`.
    pub(crate) fn client(ours: KeyPair, server: PublicKey) -> Result<Self> {
        Self::new(CurveSide::Client(server), ours)
    }

    /// The listening end.
    pub(crate) fn server(ours: KeyPair) -> Result<Self> {
        Self::new(CurveSide::Server, ours)
    }

    /// The dialing end of a lookup.
    pub(crate) fn lookup(cluster_key: PublicKey) -> Result<Self> {
        let unused = KeyPair::generate().map_err(|_| Broken)?;
        Ok(Self { is_lookup: true, ..Self::client(unused, cluster_key)? })
    }

    /// Lets the listening end answer a lookup instead.
    pub(crate) fn answering(self, lookups: Option<Arc<LookupAnswers>>) -> Self {
        Self { lookups, ..self }
    }

    fn new(side: CurveSide, ours: KeyPair) -> Result<Self> {
        let transient = Zeroizing::new(random::<KEY_BYTES>()?);
        Ok(Self {
            side,
            ours,
            transient: SecretKey::from(*transient),
            peer_transient: None,
            cookie: Zeroizing::new(random()?),
            session: None,
            sent: 0,
            seen: 0,
            lookups: None,
            is_lookup: false,
        })
    }

    // ---- the client's steps ----------------------------------------------------------------

    /// Writes the HELLO command.
    pub(super) fn hello(&mut self, output: &mut BytesMut) -> Result<()> {
        let CurveSide::Client(server) = self.side else { return Err(Broken) };
        let number = self.next_number();
        output.put_slice(HELLO);
        output.put_slice(&[1, 0]);
        let hint = &server.as_bytes()[..if self.is_lookup { HINT_BYTES } else { 0 }];
        output.put_slice(hint);
        output.put_bytes(0, PADDING_BYTES - hint.len());
        output.put_slice(self.transient.public_key().as_bytes());
        output.put_u64(number);
        let to_server = SalsaBox::new(&boxed(&server), &self.transient);
        seal(&to_server, &short(b"CurveZMQHELLO---", number), &[0; 64], output)
    }

    /// Returns the content of the WELCOME.
    pub(super) fn open_welcome(&self, welcome: &[u8]) -> Result<Vec<u8>> {
        let CurveSide::Client(server) = self.side else { return Err(Broken) };
        let mut input = welcome.strip_prefix(WELCOME).ok_or(Broken)?;
        let nonce: [u8; LONG_NONCE_BYTES] = take(&mut input)?;
        let from_server = SalsaBox::new(&boxed(&server), &self.transient);
        open(&from_server, &long(b"WELCOME-", &nonce), input)
    }

    /// Handles the WELCOME and writes the INITIATE; `metadata` contains the local routing id.
    pub(super) fn initiate(
        &mut self,
        welcome: &[u8],
        metadata: &[u8],
        output: &mut BytesMut,
    ) -> Result<()> {
        let CurveSide::Client(server) = self.side else { return Err(Broken) };
        let opened = self.open_welcome(welcome)?;
        let mut opened = &opened[..];
        let peer_transient = take_key(&mut opened)?;
        let cookie: [u8; COOKIE_BYTES] = take(&mut opened)?;
        if !opened.is_empty() {
            return Err(Broken);
        }
        let vouch_nonce = random()?;
        let mut inside = BytesMut::new();
        inside.put_slice(self.ours.public().as_bytes());
        inside.put_slice(&vouch_nonce);
        let vouched = [&self.transient.public_key().as_bytes()[..], server.as_bytes()].concat();
        let vouch = SalsaBox::new(&peer_transient, self.ours.secret());
        seal(&vouch, &long(b"VOUCH---", &vouch_nonce), &vouched, &mut inside)?;
        inside.put_slice(metadata);
        let session = SalsaBox::new(&peer_transient, &self.transient);
        let number = self.next_number();
        output.put_slice(INITIATE);
        output.put_slice(&cookie);
        output.put_u64(number);
        seal(&session, &short(b"CurveZMQINITIATE", number), &inside, output)?;
        self.session = Some(session);
        Ok(())
    }

    /// Handles the READY; returns the server's metadata.
    pub(super) fn finish(&mut self, ready: &[u8]) -> Result<Vec<u8>> {
        let mut input = ready.strip_prefix(READY).ok_or(Broken)?;
        let number = self.take_number(&mut input)?;
        let session = self.session.as_ref().ok_or(Broken)?;
        open(session, &short(b"CurveZMQREADY---", number), input)
    }

    // ---- the server's steps ----------------------------------------------------------------

    /// Handles the HELLO and writes the WELCOME.
    pub(super) fn welcome(&mut self, hello: &[u8], output: &mut BytesMut) -> Result<()> {
        if hello.len() != HELLO_BYTES
            || self.side != CurveSide::Server
            || self.peer_transient.is_some()
            || self.is_lookup
        {
            return Err(Broken);
        }
        let input = hello.strip_prefix(HELLO).ok_or(Broken)?;
        let mut input = input.strip_prefix(&[1, 0]).ok_or(Broken)?;
        let padding: [u8; PADDING_BYTES] = take(&mut input)?;
        let lookups = self.lookups.take();
        let lookup = lookups.as_deref().and_then(|answers| {
            let is_asked =
                |keys: &&KeyPair| keys.public().as_bytes().starts_with(&padding[..HINT_BYTES]);
            Some((answers.cluster_keys.iter().find(is_asked)?, &answers.name))
        });
        let peer_transient = take_key(&mut input)?;
        let number = self.take_number(&mut input)?;
        let with_client =
            SalsaBox::new(&peer_transient, lookup.map_or(&self.ours, |it| it.0).secret());
        let opened = open(&with_client, &short(b"CurveZMQHELLO---", number), input)?;
        if opened != [0; 64] {
            return Err(Broken);
        }
        let nonce = random()?;
        output.put_slice(WELCOME);
        output.put_slice(&nonce);
        let content = match lookup {
            Some((_, name)) => [self.ours.public().as_bytes(), name.as_str().as_bytes()].concat(),
            None => [&self.transient.public_key().as_bytes()[..], &self.cookie[..]].concat(),
        };
        self.is_lookup = lookup.is_some();
        self.peer_transient = lookup.is_none().then_some(peer_transient);
        seal(&with_client, &long(b"WELCOME-", &nonce), &content, output)
    }

    /// Handles the INITIATE; returns the key that the client has proved, and its metadata.
    pub(super) fn prove(&mut self, initiate: &[u8]) -> Result<(PublicKey, Vec<u8>)> {
        let peer_transient = self.peer_transient.clone().ok_or(Broken)?;
        let input = initiate.strip_prefix(INITIATE).ok_or(Broken)?;
        let mut input = input.strip_prefix(&self.cookie[..]).ok_or(Broken)?;
        let number = self.take_number(&mut input)?;
        let session = SalsaBox::new(&peer_transient, &self.transient);
        let inside = open(&session, &short(b"CurveZMQINITIATE", number), input)?;
        let mut inside = &inside[..];
        let client = PublicKey::from_bytes(&take::<KEY_BYTES>(&mut inside)?).map_err(|_| Broken)?;
        let vouch_nonce: [u8; LONG_NONCE_BYTES] = take(&mut inside)?;
        let vouch: [u8; VOUCH_BYTES] = take(&mut inside)?;
        let with_client = SalsaBox::new(&boxed(&client), &self.transient);
        let vouched = open(&with_client, &long(b"VOUCH---", &vouch_nonce), &vouch)?;
        let expected = [&peer_transient.as_bytes()[..], self.ours.public().as_bytes()].concat();
        if vouched != expected {
            return Err(Broken);
        }
        self.session = Some(session);
        Ok((client, inside.to_vec()))
    }

    /// Writes the READY, the last command of the handshake, with the local `metadata`.
    pub(super) fn ready(&mut self, metadata: &[u8], output: &mut BytesMut) -> Result<()> {
        let number = self.next_number();
        let session = self.session.as_ref().ok_or(Broken)?;
        output.put_slice(READY);
        output.put_u64(number);
        seal(session, &short(b"CurveZMQREADY---", number), metadata, output)
    }

    // ---- both ------------------------------------------------------------------------------

    /// The encrypted size of a message of this size.
    pub(super) const fn sealed_bytes(bytes: usize) -> usize {
        bytes + MESSAGE_OVERHEAD
    }

    /// Encrypts a message and its flags.
    pub(super) fn seal(&mut self, flags: u8, parts: &[&[u8]], output: &mut BytesMut) -> Result<()> {
        let number = self.next_number();
        let prefix = match self.side {
            CurveSide::Client(_) => b"CurveZMQMESSAGEC",
            CurveSide::Server => b"CurveZMQMESSAGES",
        };
        let session = self.session.as_ref().ok_or(Broken)?;
        output.put_slice(MESSAGE);
        output.put_u64(number);
        let tag_at = output.len();
        output.put_bytes(0, TAG_BYTES);
        output.put_u8(flags);
        parts.iter().for_each(|part| output.put_slice(part));
        seal_in_place(session, &short(prefix, number), tag_at, output)
    }

    /// Decrypts a message and its flags.
    pub(super) fn open(&mut self, mut frame: BytesMut) -> Result<(u8, Bytes)> {
        if frame.len() < MESSAGE_OVERHEAD || !frame.starts_with(MESSAGE) {
            return Err(Broken);
        }
        frame.advance(MESSAGE.len());
        let number = self.check_number(frame.get_u64())?;
        let prefix = match self.side {
            CurveSide::Client(_) => b"CurveZMQMESSAGES",
            CurveSide::Server => b"CurveZMQMESSAGEC",
        };
        let session = self.session.as_ref().ok_or(Broken)?;
        let tag = frame.split_to(TAG_BYTES);
        let nonce = short(prefix, number);
        let tag = GenericArray::from_slice(&tag);
        let opened = session.decrypt_in_place_detached(&nonce.into(), b"", &mut frame, tag);
        opened.map_err(|_| Broken)?;
        let flags = frame.get_u8();
        Ok((flags, frame.freeze()))
    }

    fn next_number(&mut self) -> u64 {
        self.sent += 1;
        self.sent
    }

    fn take_number(&mut self, input: &mut &[u8]) -> Result<u64> {
        let number = input.try_get_u64().map_err(|_| Broken)?;
        self.check_number(number)
    }

    fn check_number(&mut self, number: u64) -> Result<u64> {
        if number <= self.seen {
            return Err(Broken);
        }
        self.seen = number;
        Ok(number)
    }
}

type Nonce = [u8; 24];

fn short(prefix: &[u8; 16], number: u64) -> Nonce {
    let mut nonce = [0; 24];
    nonce[..16].copy_from_slice(prefix);
    nonce[16..].copy_from_slice(&number.to_be_bytes());
    nonce
}

fn long(prefix: &[u8; 8], rest: &[u8; LONG_NONCE_BYTES]) -> Nonce {
    let mut nonce = [0; 24];
    nonce[..8].copy_from_slice(prefix);
    nonce[8..].copy_from_slice(rest);
    nonce
}

fn seal(with: &SalsaBox, nonce: &Nonce, content: &[u8], output: &mut BytesMut) -> Result<()> {
    let tag_at = output.len();
    output.put_bytes(0, TAG_BYTES);
    output.put_slice(content);
    seal_in_place(with, nonce, tag_at, output)
}

/// Encrypts the bytes after the tag's position in place, and writes the tag there.
fn seal_in_place(
    with: &SalsaBox,
    nonce: &Nonce,
    tag_at: usize,
    output: &mut BytesMut,
) -> Result<()> {
    let (before, content) = output.split_at_mut(tag_at + TAG_BYTES);
    let tag = with.encrypt_in_place_detached(&(*nonce).into(), b"", content);
    before[tag_at..].copy_from_slice(&tag.map_err(|_| Broken)?);
    Ok(())
}

fn open(with: &SalsaBox, nonce: &Nonce, content: &[u8]) -> Result<Vec<u8>> {
    let (tag, content) = content.split_at_checked(TAG_BYTES).ok_or(Broken)?;
    let tag = GenericArray::from_slice(tag);
    let mut content = content.to_vec();
    let opened = with.decrypt_in_place_detached(&(*nonce).into(), b"", &mut content, tag);
    opened.map(|()| content).map_err(|_| Broken)
}

fn take<const N: usize>(from: &mut &[u8]) -> Result<[u8; N]> {
    let (taken, rest) = from.split_first_chunk().ok_or(Broken)?;
    *from = rest;
    Ok(*taken)
}

/// Reads a public key, rejecting weak (low-order) keys, with which anyone could open the boxes.
fn take_key(from: &mut &[u8]) -> Result<crypto_box::PublicKey> {
    let key = PublicKey::from_bytes(&take::<KEY_BYTES>(from)?).map_err(|_| Broken)?;
    Ok(boxed(&key))
}

fn boxed(key: &PublicKey) -> crypto_box::PublicKey {
    crypto_box::PublicKey::from(*key.as_bytes())
}

fn random<const N: usize>() -> Result<[u8; N]> {
    let mut bytes = [0; N];
    getrandom::fill(&mut bytes).map_err(|_| Broken)?;
    Ok(bytes)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pair(seed: u8) -> KeyPair {
        KeyPair::from_secret(&[seed; KEY_BYTES]).unwrap()
    }

    /// A client and a server that have completed the handshake.
    fn connected_pair() -> (CurveSession, CurveSession) {
        let mut client = CurveSession::client(pair(1), pair(2).public()).unwrap();
        let mut server = CurveSession::server(pair(2)).unwrap();
        let [mut hello, mut welcome, mut initiate, mut ready] = [(); 4].map(|()| BytesMut::new());
        client.hello(&mut hello).unwrap();
        server.welcome(&hello, &mut welcome).unwrap();
        client.initiate(&welcome, b"client", &mut initiate).unwrap();
        let (key, metadata) = server.prove(&initiate).unwrap();
        assert_eq!((key, &metadata[..]), (pair(1).public(), &b"client"[..]));
        server.ready(b"server", &mut ready).unwrap();
        assert_eq!(client.finish(&ready).unwrap(), b"server");
        (client, server)
    }

    #[test]
    fn messages_round_trip() {
        let (mut client, mut server) = connected_pair();
        for size in [0, 1, 255, 5_000] {
            let content = vec![7; size];
            let mut frame = BytesMut::new();
            client.seal(1, &[&content], &mut frame).unwrap();
            assert_eq!(frame.len(), CurveSession::sealed_bytes(size));
            assert_eq!(server.open(frame).unwrap(), (1, Bytes::from(content.clone())));
            let mut frame = BytesMut::new();
            server.seal(0, &[&content[..size / 2], &content[size / 2..]], &mut frame).unwrap();
            assert_eq!(client.open(frame).unwrap(), (0, Bytes::from(content)));
        }
    }

    #[test]
    fn tampered_replayed_and_reflected_messages_are_rejected() {
        let (mut client, mut server) = connected_pair();
        let mut frame = BytesMut::new();
        client.seal(0, &[b"hello"], &mut frame).unwrap();
        for at in 0..frame.len() {
            let mut changed = frame.clone();
            changed[at] ^= 1;
            let seen = server.seen;
            assert_eq!(server.open(changed), Err(Broken), "byte {at}");
            server.seen = seen;
        }
        assert_eq!(client.open(frame.clone()), Err(Broken), "reflected");
        assert!(server.open(frame.clone()).is_ok());
        assert_eq!(server.open(frame), Err(Broken), "replayed");
    }

    /// The HELLO proves knowledge of the listener's public key. With a weak key anyone could forge
    /// it.
    #[test]
    fn weak_keys_are_refused() {
        let mut weak = [0; KEY_BYTES];
        weak[0] = 1;
        let mut hello = BytesMut::new();
        hello.put_slice(HELLO);
        hello.put_slice(&[1, 0]);
        hello.put_bytes(0, PADDING_BYTES);
        hello.put_slice(&weak);
        hello.put_u64(1);
        let known_to_all = SalsaBox::new(&weak.into(), pair(9).secret());
        seal(&known_to_all, &short(b"CurveZMQHELLO---", 1), &[0; 64], &mut hello).unwrap();
        let mut server = CurveSession::server(pair(2)).unwrap();
        assert_eq!(server.welcome(&hello, &mut BytesMut::new()), Err(Broken));
    }

    /// Corrupting any byte of a handshake makes it fail.
    #[test]
    fn tampered_handshakes_fail() {
        let mut client = CurveSession::client(pair(1), pair(2).public()).unwrap();
        let mut hello = BytesMut::new();
        client.hello(&mut hello).unwrap();
        let padding = 8..8 + PADDING_BYTES;
        for at in (0..hello.len()).filter(|at| !padding.contains(at)) {
            let mut changed = hello.clone();
            changed[at] ^= 1;
            let mut server = CurveSession::server(pair(2)).unwrap();
            assert_eq!(server.welcome(&changed, &mut BytesMut::new()), Err(Broken), "byte {at}");
        }
        let mut wrong_server = CurveSession::server(pair(3)).unwrap();
        assert_eq!(wrong_server.welcome(&hello, &mut BytesMut::new()), Err(Broken), "wrong key");
        let mut server = CurveSession::server(pair(2)).unwrap();
        let mut welcome = BytesMut::new();
        server.welcome(&hello, &mut welcome).unwrap();
        for at in 0..welcome.len() {
            let mut changed = welcome.clone();
            changed[at] ^= 1;
            let outcome = client.initiate(&changed, b"", &mut BytesMut::new());
            assert_eq!(outcome, Err(Broken), "byte {at}");
        }
        let mut initiate = BytesMut::new();
        client.initiate(&welcome, b"client", &mut initiate).unwrap();
        for at in 0..initiate.len() {
            let mut changed = initiate.clone();
            changed[at] ^= 1;
            server.seen = 1;
            assert_eq!(server.prove(&changed), Err(Broken), "byte {at}");
        }
        server.seen = 1;
        assert!(server.prove(&initiate).is_ok());
    }
}
