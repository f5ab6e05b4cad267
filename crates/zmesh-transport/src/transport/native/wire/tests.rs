//! Tests of valid and invalid peer input.

use bytes::BufMut;
use proptest::prelude::*;

use super::*;
use crate::id::Incarnation;
use crate::keys::KeyPair;
use crate::transport::zmtp::{
    Broken, COMMAND, COMMAND_BYTES_MAX, GREETING_BYTES, LONG, MORE, put_command, put_frame_head,
    put_short,
};

const MAX: usize = 10_000;
/// The largest buffer that a peer can require: a command with its header. In these tests, that
/// exceeds the message size limit.
const WANTED_MAX: usize = COMMAND_BYTES_MAX + 9;

fn name() -> RoutingId {
    RoutingId::new(Incarnation(5), 6)
}

/// The bytes that a dialer sends: its greeting and READY, then these messages.
fn stream(messages: &[Vec<u8>]) -> BytesMut {
    let mut bytes = BytesMut::new();
    PeerCodec::new(LocalEnd::Dialer(name()), None, MAX).zmtp.put_hello(&mut bytes).unwrap();
    for message in messages {
        put_frame_head(message.len(), false, &mut bytes);
        bytes.put_slice(message);
    }
    bytes
}

fn all(decoder: &mut PeerCodec, input: &mut BytesMut) -> Result<Vec<Item>, WireError> {
    std::iter::from_fn(|| decoder.decode(input).transpose()).collect()
}

fn refused(bytes: &[u8]) -> WireError {
    all(&mut PeerCodec::new(LocalEnd::Listener, None, MAX), &mut bytes.into()).unwrap_err()
}

/// A dialer's greeting and READY, followed by `bytes`.
fn after_hello(bytes: &[u8]) -> Vec<u8> {
    [&stream(&[])[..], bytes].concat()
}

/// Both ends of a CURVE connection, each with its initial output.
fn keyed() -> [(PeerCodec, BytesMut); 2] {
    let pair = |seed| KeyPair::from_secret(&[seed; 32]).unwrap();
    let client = CurveSession::client(pair(1), pair(2).public()).unwrap();
    let server = CurveSession::server(pair(2)).unwrap();
    [(LocalEnd::Dialer(name()), client), (LocalEnd::Listener, server)].map(|(role, curve)| {
        let mut codec = PeerCodec::new(role, Some((curve, None)), MAX);
        let mut output = BytesMut::new();
        codec.zmtp.put_hello(&mut output).unwrap();
        (codec, output)
    })
}

/// Runs the handshake to completion, and returns the items decoded at each end.
fn shake_hands(ends: &mut [(PeerCodec, BytesMut); 2]) -> [Vec<Item>; 2] {
    let mut items = [Vec::new(), Vec::new()];
    while ends.iter().any(|(_, output)| !output.is_empty()) {
        for at in [0, 1] {
            let mut input = ends[1 - at].1.split();
            let (codec, output) = &mut ends[at];
            for item in all(codec, &mut input).unwrap() {
                if let Item::Handshake(step) = &item {
                    output.extend_from_slice(step);
                } else if let Item::Proved(..) = item {
                    codec.put_ready(output).unwrap();
                }
                items[at].push(item);
            }
        }
    }
    items
}

#[test]
fn curve_handshake_authenticates_both_ends() {
    let mut ends = keyed();
    let [dialer, listener] = shake_hands(&mut ends);
    let key = KeyPair::from_secret(&[1; 32]).unwrap().public();
    assert!(listener.contains(&Item::Proved(key, name())));
    assert_eq!(dialer.last(), Some(&Item::Established(None)));
    let mut output = BytesMut::new();
    ends[0].0.zmtp.put_frame(b"hello", false, &mut output).unwrap();
    ends[0].0.zmtp.put_ping(30, &mut output).unwrap();
    let expected = [
        Item::Message(Bytes::from_static(b"hello")),
        Item::Ping(Duration::from_secs(3), Bytes::new()),
    ];
    assert_eq!(all(&mut ends[1].0, &mut output).unwrap(), expected);
    // An unencrypted frame is not authentic, and must be rejected.
    assert_eq!(all(&mut ends[1].0, &mut b"\x00\x05hello"[..].into()), Err(Broken.into()));
}

proptest! {
    /// Decoding does not depend on how the network splits the stream.
    #[test]
    fn messages_survive_any_split(
        messages in prop::collection::vec(prop::collection::vec(any::<u8>(), 0..6_000), 0..5),
        cut in 1_usize..700,
    ) {
        let mut decoder = PeerCodec::new(LocalEnd::Listener, None, MAX);
        let mut input = BytesMut::new();
        let mut items = Vec::new();
        for part in stream(&messages).chunks(cut) {
            input.extend_from_slice(part);
            items.extend(all(&mut decoder, &mut input).unwrap());
        }
        let mut expected = vec![Item::Established(Some(name()))];
        expected.extend(messages.into_iter().map(|message| Item::Message(message.into())));
        prop_assert_eq!(items, expected);
        prop_assert!(input.is_empty());
    }

    /// Garbage in place of any CURVE handshake step is harmless.
    #[test]
    fn garbage_in_the_place_of_a_step_is_harmless(
        step in 0_usize..4,
        at in any::<prop::sample::Index>(),
        bytes in prop::collection::vec(any::<u8>(), 0..300),
    ) {
        let mut ends = keyed();
        for turn in 0..4 {
            let listens = turn % 2 == 0;
            let mut input = ends[usize::from(!listens)].1.split();
            if turn == step {
                let at = at.index(input.len().max(1)).min(input.len());
                input.truncate(at);
                input.extend_from_slice(&bytes);
            }
            let (codec, output) = &mut ends[usize::from(listens)];
            let Ok(items) = all(codec, &mut input) else { break };
            for item in items {
                if let Item::Handshake(step) = item {
                    output.extend_from_slice(&step);
                }
            }
            prop_assert!(codec.zmtp.wanted() <= WANTED_MAX);
        }
    }

    /// Garbage causes an error or a wait for more input. It never panics or requires a buffer above
    /// the limit.
    #[test]
    fn garbage_is_harmless(bytes in prop::collection::vec(any::<u8>(), 0..300), with_hello: bool) {
        let bytes = if with_hello { after_hello(&bytes) } else { bytes };
        for role in [LocalEnd::Listener, LocalEnd::Dialer(name())] {
            let mut decoder = PeerCodec::new(role, None, MAX);
            let _ = all(&mut decoder, &mut bytes.as_slice().into());
            prop_assert!(decoder.zmtp.wanted() <= WANTED_MAX);
        }
    }

    /// One corrupt handshake byte is rejected, ignored or waited on, but never yields a message.
    #[test]
    fn corrupt_handshakes_yield_no_message(at in 0_usize..100, byte: u8) {
        let mut bytes = stream(&[]);
        let at = at % bytes.len();
        bytes[at] = byte;
        let mut codec = PeerCodec::new(LocalEnd::Listener, None, MAX);
        let items = all(&mut codec, &mut bytes).unwrap_or_default();
        prop_assert!(items.iter().all(|item| matches!(item, Item::Established(_))), "{items:?}");
    }
}

/// A wrong greeting is rejected immediately. Waiting for the rest would keep open a connection that
/// can never become a peer.
#[test]
fn wrong_greetings_are_refused_at_their_first_wrong_byte() {
    let mut greeting = stream(&[]).to_vec();
    assert_eq!(refused(b"GET / HTTP/1.1"), WireError::Signature);
    assert_eq!(refused(&[0xff, 0, 0, 0, 0, 0, 0, 0, 0, 0x7f, 1]), WireError::Version(1));
    greeting[12..17].copy_from_slice(b"CURVE");
    assert_eq!(refused(&greeting), WireError::Mechanism);
}

/// A declared length is untrusted, and must be checked before anything is allocated for it.
#[test]
fn oversized_frames_are_refused_by_their_head() {
    let message = [&[LONG][..], &10_001_u64.to_be_bytes()].concat();
    assert_eq!(refused(&after_hello(&message)), WireError::TooLarge { bytes: 10_001, max: MAX });
    let command = [&[LONG | COMMAND][..], &u64::MAX.to_be_bytes()].concat();
    let error = WireError::TooLarge { bytes: u64::MAX, max: COMMAND_BYTES_MAX };
    assert_eq!(refused(&after_hello(&command)), error);
}

#[test]
fn incompatible_peers_are_rejected() {
    assert_eq!(refused(&after_hello(&[8, 0])), WireError::Flags(8));
    assert_eq!(refused(&after_hello(&[COMMAND, 0])), WireError::Command);
    assert_eq!(refused(&[&stream(&[])[..64], &[0, 0][..]].concat()), WireError::Early);
    let mut router = BytesMut::new();
    let mut listener = PeerCodec::new(LocalEnd::Listener, None, MAX);
    listener.zmtp.put_hello(&mut router).unwrap();
    listener.put_ready(&mut router).unwrap();
    assert_eq!(refused(&router), WireError::SocketType);
    let mut foreign = stream(&[]);
    let last = foreign.len() - RoutingId::BYTES;
    foreign[last] = 0;
    assert_eq!(refused(&foreign), WireError::RoutingId);
}

/// As with libzmq: a message has one frame, and others are counted and dropped.
#[test]
fn messages_of_several_frames_are_dropped_whole() {
    let bytes = after_hello(&[MORE, 1, b'a', MORE, 0, 0, 1, b'b', 0, 1, b'c']);
    let items =
        all(&mut PeerCodec::new(LocalEnd::Listener, None, MAX), &mut bytes.as_slice().into())
            .unwrap();
    let message = Item::Message(Bytes::from_static(b"c"));
    assert_eq!(items[1..], [Item::Other, Item::Other, Item::Malformed, message]);
}

/// Applications may add arbitrary properties besides the socket type and routing id.
#[test]
fn handshake_may_have_unknown_properties() {
    let mut metadata = BytesMut::from(zmtp::properties("DEALER", &name().0));
    put_short(b"X-Remark", &mut metadata);
    metadata.put_u32(60_000);
    metadata.put_bytes(b'x', 60_000);
    let mut bytes = BytesMut::from(&stream(&[])[..GREETING_BYTES]);
    put_command(b"READY", &metadata, &mut bytes);
    let items = all(&mut PeerCodec::new(LocalEnd::Listener, None, MAX), &mut bytes).unwrap();
    assert_eq!(items, [Item::Established(Some(name()))]);
}

/// A peer closes the connection if its ping is not echoed correctly.
#[test]
fn pings_carry_their_context() {
    let mut bytes = stream(&[]);
    put_command(b"PING", b"\x00\x1econtext", &mut bytes);
    put_command(b"PING", &[0; 19], &mut bytes);
    let mut decoder = PeerCodec::new(LocalEnd::Listener, None, MAX);
    decoder.decode(&mut bytes).unwrap();
    let ping = decoder.decode(&mut bytes).unwrap();
    let ttl = Duration::from_secs(3);
    assert_eq!(ping, Some(Item::Ping(ttl, Bytes::from_static(b"context"))));
    assert_eq!(decoder.decode(&mut bytes), Err(WireError::Command));
}
