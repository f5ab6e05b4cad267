//! The packets of a tunnel. `docs/internals/routes.md` has the layout.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes};
use zmesh_base::limit::HOPS;
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::codec::{Malformed, Reader};

/// The size of a packet without its path and its data.
const FIXED_BYTES: usize = 72;
const TO_DIALER: u8 = 1;
const LOCAL: u8 = 2;
const ASKS: u8 = 4;

/// The nodes that a packet passes, always from the dialer to the acceptor.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Path(Bytes);

/// A path as one of its nodes sees it, in the direction of a packet.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct PathPosition<'a> {
    pub(crate) from: &'a str,
    pub(crate) previous: Option<&'a str>,
    pub(crate) next: Option<&'a str>,
    pub(crate) to: &'a str,
}

impl Path {
    pub(crate) fn new(dialer: &NodeId, relays: &[NodeId], acceptor: &NodeId) -> Self {
        let names = [dialer].into_iter().chain(relays).chain([acceptor]).map(NodeId::as_str);
        Self(Vec::from_iter(names).join(" ").into())
    }

    /// A copy that does not keep the frame of a packet alive.
    pub(crate) fn detached(&self) -> Self {
        Self(Bytes::copy_from_slice(&self.0))
    }

    pub(crate) fn relays(&self) -> usize {
        self.0.split(|byte| *byte == b' ').count().saturating_sub(2)
    }

    /// `None` unless `node` is on the path exactly once, so no packet can circle.
    pub(crate) fn position(&self, node: &NodeId, is_to_dialer: bool) -> Option<PathPosition<'_>> {
        let text = str::from_utf8(&self.0).ok()?;
        let mut names = [""; HOPS as usize + 2];
        let mut count = 0;
        let mut start = 0;
        for name in self.0.split(|byte| *byte == b' ') {
            *names.get_mut(count)? = &text[start..start + name.len()];
            count += 1;
            start = start + name.len() + 1;
        }
        let names = &mut names[..count];
        if is_to_dialer {
            names.reverse();
        }
        let at = names.iter().position(|name| *name == node.as_str())?;
        (!names[at + 1..].contains(&node.as_str())).then(|| PathPosition {
            from: names[0],
            previous: names[..at].last().copied(),
            next: names.get(at + 1).copied(),
            to: names[count - 1],
        })
    }
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum PacketKind {
    /// A segment, or only an acknowledgement if there is no data.
    Data = 0,
    /// The sender has closed the tunnel, and its acknowledgement is final.
    Close = 1,
    /// The sender does not know the tunnel.
    Reset = 2,
    /// A relay has no link to the next relay.
    Broken = 3,
    /// The last relay has no link to the other end.
    Gone = 4,
    /// A node does not permit the packet.
    Refused = 5,
}

/// One end of a tunnel.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Endpoint {
    pub(crate) incarnation: Incarnation,
    /// The number that this end has given the tunnel; 0 until the acceptor has answered.
    pub(crate) id: u64,
}

/// How far one end has got in both directions. See [`Window`](super::window::Window).
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct WindowCounts {
    /// The number of this segment, or else of the next.
    pub(crate) number: u64,
    /// One more than the number of times that the sender has gone back.
    pub(crate) round: u32,
    /// The number of segments that the sender has received.
    pub(crate) received: u64,
    /// The last round of the other end in which the sender has seen a gap.
    pub(crate) missed: u32,
    /// Whether the sender wants an immediate answer.
    pub(crate) asks: bool,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Packet {
    pub(crate) kind: PacketKind,
    pub(crate) is_to_dialer: bool,
    /// Whether the path stays in one site, where relays vouch for an identity instead of a name.
    pub(crate) is_local: bool,
    pub(crate) from: Endpoint,
    pub(crate) to: Endpoint,
    /// Counts the paths that the dialer has chosen; 0 if it only tries this one.
    pub(crate) epoch: u32,
    pub(crate) sent_ms: u32,
    pub(crate) progress: WindowCounts,
    pub(crate) path: Path,
    pub(crate) data: Bytes,
}

impl Packet {
    /// A report to the sender of this packet.
    pub(crate) fn returned(&self, kind: PacketKind, data: Bytes) -> Self {
        let from = self.to;
        let to = self.from;
        let path = self.path.clone();
        Self { kind, is_to_dialer: !self.is_to_dialer, from, to, path, data, ..*self }
    }

    pub(crate) fn bytes(&self) -> usize {
        FIXED_BYTES + self.path.0.len() + self.data.len()
    }

    /// The payload of a tick with these packets. `tail` continues the data of each.
    pub(crate) fn encode(packets: &[Self], tail: &[u8]) -> Vec<u8> {
        let bytes: usize = packets.iter().map(Self::bytes).sum();
        let mut out = Vec::with_capacity(4 + bytes + tail.len());
        out.put_uint_le(packets.len() as u64, 4);
        for packet in packets {
            packet.write(&mut out);
        }
        out.extend_from_slice(tail);
        out
    }

    /// Returns the packets of a tick, and their tail.
    pub(crate) fn decode(mut input: Bytes) -> Result<(Vec<Self>, Bytes), Malformed> {
        Ok((input.list(Self::read)?, input))
    }

    fn write(&self, out: &mut Vec<u8>) {
        let WindowCounts { number, round, received, missed, asks } = self.progress;
        let flags = [(self.is_to_dialer, TO_DIALER), (self.is_local, LOCAL), (asks, ASKS)];
        let mut fixed = [0; FIXED_BYTES];
        let mut fields = &mut fixed[..];
        fields.put_u8(self.kind as u8);
        fields.put_u8(flags.iter().map(|(is_set, bit)| u8::from(*is_set) * bit).sum());
        for end in [self.from, self.to] {
            fields.put_u64_le(end.incarnation.0);
            fields.put_u64_le(end.id);
        }
        fields.put_u64_le(number);
        fields.put_u64_le(received);
        fields.put_u32_le(round);
        fields.put_u32_le(missed);
        fields.put_u32_le(self.epoch);
        fields.put_u32_le(self.sent_ms);
        fields.put_uint_le(self.path.0.len() as u64, 2);
        fields.put_uint_le(self.data.len() as u64, 4);
        out.extend_from_slice(&fixed);
        out.extend_from_slice(&self.path.0);
        out.extend_from_slice(&self.data);
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        use PacketKind::{Broken, Close, Data, Gone, Refused, Reset};
        let fixed: [u8; FIXED_BYTES] = *input.first_chunk().ok_or(Malformed)?;
        input.advance(FIXED_BYTES);
        let mut fields = &fixed[..];
        let kinds = [Data, Close, Reset, Broken, Gone, Refused];
        let kind = *kinds.get(usize::from(fields.get_u8())).ok_or(Malformed)?;
        let flags = fields.get_u8();
        let [from, to] = [(); 2].map(|()| Endpoint {
            incarnation: Incarnation(fields.get_u64_le()),
            id: fields.get_u64_le(),
        });
        let number = fields.get_u64_le();
        let received = fields.get_u64_le();
        let round = fields.get_u32_le();
        let missed = fields.get_u32_le();
        let epoch = fields.get_u32_le();
        let sent_ms = fields.get_u32_le();
        Ok(Self {
            kind,
            is_to_dialer: flags & TO_DIALER != 0,
            is_local: flags & LOCAL != 0,
            from,
            to,
            epoch,
            sent_ms,
            progress: WindowCounts { number, round, received, missed, asks: flags & ASKS != 0 },
            path: Path(input.front(fields.get_u16_le().into())?),
            data: input.front(fields.get_u32_le() as usize)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_those_of_the_document() {
        let packets = vec![Packet {
            kind: PacketKind::Data,
            is_to_dialer: false,
            is_local: true,
            from: Endpoint { incarnation: Incarnation(1), id: 2 },
            to: Endpoint { incarnation: Incarnation(3), id: 4 },
            progress: WindowCounts { number: 5, received: 6, round: 7, missed: 8, asks: true },
            epoch: 9,
            sent_ms: 10,
            path: Path("ada n1 bob".into()),
            data: "hi".into(),
        }];
        let whole = Bytes::from(Packet::encode(&packets, b"!"));
        let document = include_str!("../../../../../docs/internals/routes.md");
        assert!(document.replace([' ', '\n'], "").contains(&format!("{whole:x}")), "{whole:x}");
        assert_eq!(Packet::decode(whole.clone()), Ok((packets, "!".into())));
        for end in 0..whole.len() - 1 {
            assert_eq!(Packet::decode(whole.slice(..end)), Err(Malformed), "{end} bytes");
        }
    }

    #[test]
    fn node_has_no_position_on_a_circle_or_an_overlong_path() {
        let node = NodeId::new("b").unwrap();
        let back = PathPosition { from: "d", previous: Some("c"), next: Some("a"), to: "a" };
        assert_eq!(Path("a b c d".into()).position(&node, true), Some(back));
        for path in ["", "a c", "a b c b d", "a b 1 2 3 4 5 6 7 8 c"] {
            assert_eq!(Path(path.into()).position(&node, false), None, "{path}");
        }
    }
}
