//! The wire format of messages that are forwarded to remote nodes.
//!
//! Forwarded messages use a system subject. A header before the payload holds the sender, the
//! destination and the original subject. `docs/internals/sites.md` has the layout.
//!
//! Pure.

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::codec::{Malformed, Reader, Writer};
use zmesh_protocol::subject::Subject;

/// The subject of forwarded messages.
pub(crate) const FORWARD_SUBJECT: &str = "_site.forward";
/// The subject of a message that a relay forwards on behalf of its sender's identity.
pub(crate) const RELAYED_SUBJECT: &str = "_site.relayed";
/// The subject of a tick for several nodes, which crosses each inter-site link once.
pub(crate) const SPREAD_SUBJECT: &str = "_site.spread";

/// A forwarded message.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Forward {
    /// How many more nodes may forward it.
    pub(crate) hops: u8,
    /// The incarnation of the destination.
    pub(crate) incarnation: Incarnation,
    pub(crate) from: NodeId,
    pub(crate) to: NodeId,
    pub(crate) subject: Subject,
    pub(crate) payload: Bytes,
}

/// The borrowed header of a forwarded message.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Header<'a> {
    pub(crate) hops: u8,
    pub(crate) incarnation: Incarnation,
    pub(crate) from: &'a NodeId,
    pub(crate) to: &'a NodeId,
    pub(crate) subject: &'a str,
}

impl Header<'_> {
    /// Encodes the header followed by the payload.
    pub(crate) fn encode(&self, payload: &[u8]) -> Bytes {
        let texts = [self.from.as_str(), self.to.as_str(), self.subject];
        let bytes: usize = texts.iter().map(|text| 1 + text.len()).sum();
        let mut out = BytesMut::with_capacity(FIXED_BYTES + bytes + payload.len());
        out.put_u8(self.hops);
        out.put_u64_le(self.incarnation.0);
        for text in texts {
            out.put_name(text.as_bytes());
        }
        out.put_slice(payload);
        out.freeze()
    }
}

impl Forward {
    pub(crate) fn header(&self) -> Header<'_> {
        let Self { hops, incarnation, from, to, subject, payload: _ } = self;
        Header { hops: *hops, incarnation: *incarnation, from, to, subject: subject.as_str() }
    }

    pub(crate) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let hops = input.u8()?;
        let incarnation = Incarnation(input.u64()?);
        let mut node = || NodeId::new(&input.text()?).map_err(|_| Malformed);
        let from = node()?;
        let to = node()?;
        let subject = Subject::new(&input.text()?).map_err(|_| Malformed)?;
        Ok(Self { hops, incarnation, from, to, subject, payload: input })
    }
}

/// Size of the fixed fields before the names.
const FIXED_BYTES: usize = 1 + 8;

/// A forwarded tick for several nodes. Each receiver's payload is its own head followed by the
/// shared tail.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct Spread {
    /// How many more nodes may forward it.
    pub(crate) hops: u8,
    pub(crate) from: NodeId,
    pub(crate) subject: Subject,
    pub(crate) to: Vec<SpreadTarget>,
    /// The end of the payload, shared by all receivers.
    pub(crate) tail: Bytes,
}

/// One receiver of a [`Spread`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub(crate) struct SpreadTarget {
    pub(crate) node: NodeId,
    /// The incarnation of the receiver.
    pub(crate) incarnation: Incarnation,
    /// The start of this receiver's payload.
    pub(crate) head: Bytes,
}

impl Spread {
    pub(crate) fn encode(&self) -> Bytes {
        let bytes = |to: &SpreadTarget| RECEIVER_BYTES + to.node.as_str().len() + to.head.len();
        let heads: usize = self.to.iter().map(bytes).sum();
        let mut out = BytesMut::with_capacity(SPREAD_BYTES + heads + self.tail.len());
        out.put_u8(self.hops);
        out.put_name(self.from.as_str().as_bytes());
        out.put_name(self.subject.as_str().as_bytes());
        out.put_list(&self.to, |out, to| {
            out.put_name(to.node.as_str().as_bytes());
            out.put_u64_le(to.incarnation.0);
            out.put_value(&to.head);
        });
        out.put_slice(&self.tail);
        out.freeze()
    }

    pub(crate) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let node = |input: &mut Bytes| NodeId::new(&input.text()?).map_err(|_| Malformed);
        let hops = input.u8()?;
        let from = node(&mut input)?;
        let subject = Subject::new(&input.text()?).map_err(|_| Malformed)?;
        let to = input.list(|input| {
            Ok(SpreadTarget {
                node: node(input)?,
                incarnation: Incarnation(input.u64()?),
                head: input.value()?,
            })
        })?;
        Ok(Self { hops, from, subject, to, tail: input })
    }

    /// The complete payload for one receiver.
    pub(crate) fn payload(&self, to: &SpreadTarget) -> Bytes {
        [&to.head[..], &self.tail].concat().into()
    }
}

/// The encoded size of a receiver without its name and head, and the maximum size of the shared
/// fields.
const RECEIVER_BYTES: usize = 1 + 8 + 4;
const SPREAD_BYTES: usize = 1 + 65 + 256 + 4;

#[cfg(test)]
mod tests {
    use super::*;

    fn forward() -> Forward {
        Forward {
            hops: 7,
            incarnation: Incarnation(0x1122),
            from: "ada".parse().unwrap(),
            to: "bob".parse().unwrap(),
            subject: Subject::new("a.b").unwrap(),
            payload: Bytes::from_static(b"\xa2hi"),
        }
    }

    /// `docs/internals/sites.md` shows these bytes: clients in other languages are tested with
    /// them.
    #[test]
    fn bytes_are_those_of_the_document() {
        let whole = forward().header().encode(&forward().payload);
        let hex: String = whole.iter().map(|byte| format!("{byte:02x}")).collect();
        let row = format!("| `forward` | `{hex}` |");
        let document = include_str!("../../../../../docs/internals/sites.md");
        assert!(document.contains(&row), "docs/internals/sites.md lacks {row}");
        assert_eq!(Forward::decode(whole.clone()), Ok(forward()));
        // The payload is the remainder, so only the header can be truncated.
        for end in 0..whole.len() - forward().payload.len() {
            assert_eq!(Forward::decode(whole.slice(..end)), Err(Malformed), "{end} bytes");
        }
    }

    #[test]
    fn tick_for_several_is_that_of_the_document() {
        let to = |node: &str, head: &'static [u8]| SpreadTarget {
            node: node.parse().unwrap(),
            incarnation: Incarnation(0x1122),
            head: Bytes::from_static(head),
        };
        let Forward { hops, from, subject, payload, .. } = forward();
        let to = vec![to("bob", b"\x01"), to("cy", b"\x02")];
        let spread = Spread { hops, from, subject, to, tail: payload };
        let whole = spread.encode();
        let hex: String = whole.iter().map(|byte| format!("{byte:02x}")).collect();
        let row = format!("| `spread` | `{hex}` |");
        let document = include_str!("../../../../../docs/internals/sites.md");
        assert!(document.contains(&row), "docs/internals/sites.md lacks {row}");
        assert_eq!(Spread::decode(whole.clone()), Ok(spread.clone()));
        for end in 0..whole.len() - spread.tail.len() {
            assert_eq!(Spread::decode(whole.slice(..end)), Err(Malformed), "{end} bytes");
        }
        assert_eq!(spread.payload(&spread.to[1])[..], b"\x02\xa2hi"[..]);
    }
}
