//! Peer addresses as they are written in the configuration.

use std::fmt;
use std::str::FromStr;

use serde::de::{Deserialize, Deserializer};

use crate::keys::{AllowList, Allowed, Role};
use crate::{Address, NodeId};
use zmesh_transport::internals::*;

/// The address of a node to join, optionally with its name: `[NAME@]ADDRESS`.
///
/// If the address includes a key, the name identifies the key's owner and the key is added to the
/// allow-list.
///
/// # Examples
///
/// ```
/// use zmesh::config::PeerAddress;
/// let peer: PeerAddress = "b@tcp://10.0.0.2:7700".parse()?;
/// assert_eq!(peer.node.unwrap().as_str(), "b");
/// # Ok::<(), String>(())
/// ```
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct PeerAddress {
    /// The node name; only verified if the address includes a key.
    pub node: Option<NodeId>,
    /// The node's address.
    pub address: Address,
}

impl PeerAddress {
    /// Returns the keys that these addresses allow without an entry in the allow-list file.
    pub fn allow_list(peers: &[Self]) -> AllowList {
        let mut list = AllowList::default();
        for peer in peers {
            if let (Some(node), Some(key)) = (&peer.node, peer.address.key()) {
                list.imply(key, Allowed { node: node.clone(), role: Role::Peer, until: None });
            }
        }
        list
    }
}

impl FromStr for PeerAddress {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        let (node, address) = match text.split_once("://").and_then(|(s, _)| s.split_once('@')) {
            Some((node, _)) => (Some(node), &text[node.len() + 1..]),
            None => (None, text),
        };
        let node = node.map(NodeId::new).transpose().map_err(|error| error.to_string())?;
        let address = address.parse().map_err(|error: crate::InvalidAddress| error.to_string())?;
        Ok(Self { node, address })
    }
}

impl fmt::Display for PeerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.node {
            Some(node) => write!(f, "{node}@{}", self.address),
            None => self.address.fmt(f),
        }
    }
}

impl serde::Serialize for PeerAddress {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for PeerAddress {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        String::deserialize(deserializer)?.parse().map_err(serde::de::Error::custom)
    }
}
