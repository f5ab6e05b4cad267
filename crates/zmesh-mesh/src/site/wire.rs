//! The wire format of inter-site routing. `docs/internals/sites.md` specifies it for other
//! languages.
//!
//! Pure.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::codec::{Malformed, Reader, Writer};
use zmesh_protocol::labels::Labels;
use zmesh_transport::transport::Address;

use super::table::{RouteOffer, RoutePage, Seen};
use crate::link::identity::labels_within_limits;

/// The subject of a request to use this node as a hub.
pub(super) const JOIN: &str = "_site.join";
/// The subject of a request to stop routing through the sender's uplink.
pub(super) const LEAVE: &str = "_site.leave";
/// The subject of a poll for this node's routes.
pub(super) const NODES: &str = "_site.nodes";
/// The same request, which is answered immediately even if nothing has changed.
pub(super) const NODES_NOW: &str = "_site.nodes_now";
/// Maximum number of alternative hubs in a response.
pub(super) const HUBS_MAX: usize = 16;

/// A request to join a hub.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Join {
    /// The sender's address, if it can act as a hub for others.
    pub(super) address: Option<Address>,
}

/// A hub's response to a [`Join`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct JoinReply {
    /// The reason and a message, if the hub refuses.
    pub(super) refusal: Option<(Reason, String)>,
    /// Alternative hubs, in the order in which to try them if this hub refuses or is lost.
    pub(super) hubs: Vec<Address>,
}

/// Why a hub refuses a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Reason {
    /// A route to the node already exists: a second one would create a loop.
    Loop,
    /// The hub is at its limit of uplinks.
    Full,
    /// The hub's policy does not admit the node.
    Rule,
}

impl Reason {
    const ALL: [Self; 3] = [Self::Loop, Self::Full, Self::Rule];

    const fn number(self) -> u8 {
        match self {
            Self::Loop => 1,
            Self::Full => 2,
            Self::Rule => 3,
        }
    }
}

impl Join {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let address = self.address.as_ref().map(Address::to_string).unwrap_or_default();
        out.put_key(address.as_bytes());
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let text = input.key()?;
        Ok(Self { address: if text.is_empty() { None } else { Some(address(&text)?) } })
    }
}

impl JoinReply {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        let (number, text) = match &self.refusal {
            Some((reason, text)) => (reason.number(), text.as_str()),
            None => (0, ""),
        };
        out.put_u8(number);
        out.put_key(text.as_bytes());
        out.put_list(&self.hubs, |out, hub| out.put_key(hub.to_string().as_bytes()));
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let number = input.u8()?;
        let text = String::from_utf8(input.key()?.into()).map_err(|_| Malformed)?;
        let refusal = match number {
            0 => None,
            // Later builds may have other reasons.
            number => {
                let reason = Reason::ALL.into_iter().find(|reason| reason.number() == number);
                Some((reason.unwrap_or(Reason::Rule), text))
            }
        };
        let hubs = input.list(|input| address(&input.key()?))?;
        Ok(Self { refusal, hubs })
    }
}

impl Seen {
    pub(super) fn encode(self) -> Bytes {
        let mut out = BytesMut::with_capacity(16);
        out.put_u64_le(self.revision);
        out.put_u64_le(self.began);
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        Ok(Self { revision: input.u64()?, began: input.u64()? })
    }
}

impl RoutePage {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(u8::from(self.is_full));
        out.put_u64_le(self.revision);
        out.put_u64_le(self.last);
        out.put_list(&self.nodes, |out, (node, offer)| {
            out.put_name(node.as_str().as_bytes());
            out.put_u8(u8::from(offer.is_some()));
            let Some(offer) = offer else { return };
            out.put_u64_le(offer.incarnation.0);
            out.put_list(&offer.path, |out, relay| {
                out.put_name(relay.as_str().as_bytes());
            });
            let labels: Vec<_> = offer.labels.iter().collect();
            out.put_list(&labels, |out, (name, value)| {
                out.put_key(name.as_bytes());
                out.put_key(value.as_bytes());
            });
        });
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let is_full = input.flag()?;
        let revision = input.u64()?;
        let last = input.u64()?;
        let nodes = input.list(|input| {
            let node = name(input)?;
            Ok((node, if input.flag()? { Some(offer(input)?) } else { None }))
        })?;
        Ok(Self { is_full, revision, last, nodes })
    }
}

fn offer(input: &mut Bytes) -> Result<RouteOffer, Malformed> {
    let incarnation = Incarnation(input.u64()?);
    let path = input.list(name)?;
    let text = |input: &mut Bytes| String::from_utf8(input.key()?.into()).map_err(|_| Malformed);
    let labels = input.list(|input| Ok((text(input)?, text(input)?)))?;
    let labels: Labels = labels.into_iter().collect();
    if labels_within_limits(&labels) {
        Ok(RouteOffer { incarnation, path, labels: Arc::new(labels) })
    } else {
        Err(Malformed)
    }
}

fn name(input: &mut Bytes) -> Result<NodeId, Malformed> {
    NodeId::new(&input.text()?).map_err(|_| Malformed)
}

fn address(text: &[u8]) -> Result<Address, Malformed> {
    std::str::from_utf8(text).ok().and_then(|text| text.parse().ok()).ok_or(Malformed)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> RoutePage {
        let labels: Labels = [("zone".to_owned(), "b".to_owned())].into_iter().collect();
        let path = vec!["hub".parse().unwrap()];
        let offer = RouteOffer { incarnation: Incarnation(0x1122), path, labels: Arc::new(labels) };
        let nodes = vec![("ada".parse().unwrap(), Some(offer)), ("bob".parse().unwrap(), None)];
        RoutePage { is_full: true, revision: 3, last: 4, nodes }
    }

    /// `docs/internals/sites.md` shows these bytes: clients in other languages are tested with
    /// them.
    #[test]
    fn bytes_are_those_of_the_document() {
        let document = include_str!("../../../../docs/internals/sites.md");
        let hub: Address = "tcp://hub:7700".parse().unwrap();
        let join = Join { address: Some(hub.clone()) };
        let joined = JoinReply { refusal: None, hubs: vec![hub.clone()] };
        let refused = JoinReply { refusal: Some((Reason::Full, "full".into())), hubs: vec![hub] };
        let seen = Seen { revision: 3, began: 2 };
        for (name, bytes) in [
            ("join", join.encode()),
            ("joined", joined.encode()),
            ("refused", refused.encode()),
            ("seen", seen.encode()),
            ("nodes", page().encode()),
        ] {
            let hex: String = bytes.iter().map(|byte| format!("{byte:02x}")).collect();
            let row = format!("| `{name}` | `{hex}` |");
            assert!(document.contains(&row), "docs/internals/sites.md lacks {row}");
        }
        assert_eq!(Join::decode(join.encode()), Ok(join));
        assert_eq!(JoinReply::decode(joined.encode()), Ok(joined));
        assert_eq!(JoinReply::decode(refused.encode()), Ok(refused));
        assert_eq!(Seen::decode(seen.encode()), Ok(seen));
        assert_eq!(RoutePage::decode(page().encode()), Ok(page()));
    }

    /// Later builds may append fields; truncated input is rejected.
    #[test]
    fn trailing_bytes_are_ignored_and_truncation_is_rejected() {
        let whole = page().encode();
        for end in 0..whole.len() {
            assert_eq!(RoutePage::decode(whole.slice(..end)), Err(Malformed), "{end} bytes");
        }
        assert_eq!(RoutePage::decode([&whole[..], b"more"].concat().into()), Ok(page()));
        // A bogus list length of four billion allocates no memory.
        let announced = [&[0; 17][..], &[0xff; 4]].concat();
        assert_eq!(RoutePage::decode(announced.into()), Err(Malformed));
    }
}
