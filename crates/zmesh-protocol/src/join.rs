//! Joining a cluster with a token: the token's text, and the messages of the exchange.
//!
//! A token's secret derives a CURVE key pair, whose public half is in the access policy. The
//! handshake therefore checks the token, and the secret is never sent. On that connection the
//! newcomer sends one [`Application`] for its own key, without joining the mesh, and gets an
//! [`Admission`]. It then connects with its own key.
//!
//! Pure.

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_transport::internals::*;
use zmesh_transport::keys::{AllowList, Allowed, Proof, PublicKey, Role};
use zmesh_transport::transport::Address;

pub mod addresses;
#[cfg(test)]
mod tests;
pub(crate) mod token;

pub use token::{InvalidToken, Token};

/// The subject of an [`Application`].
pub const SUBJECT: &str = "_join";
/// The maximum size of an encoded [`Application`].
pub const APPLICATION_BYTES_MAX: usize = 1_024;

/// A newcomer's request to be admitted.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Application {
    /// The newcomer's own key.
    pub key: PublicKey,
    /// The proof that the newcomer owns that key.
    pub proof: Proof,
    /// The name under which it wants to be a peer; `None` for a program.
    pub peer: Option<NodeId>,
    /// Whether the key is lost when the process ends.
    pub temporary: bool,
}

/// The reply to an [`Application`] that has succeeded.
#[derive(Clone, Debug, Deserialize, Serialize)]
pub struct Admission {
    /// The identity that has the key.
    pub name: NodeId,
    /// Its role.
    pub role: Role,
    /// The number of Raft groups of the cluster's log.
    pub log_groups: u16,
    /// The members to which the replying one is linked, and itself.
    pub members: Vec<Contact>,
}

/// A member, and the address and key with which it is dialed.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Contact {
    /// The member's name.
    pub node: NodeId,
    /// Its address, with its key.
    pub address: Address,
}

impl Contact {
    /// The keys of these members, as peers.
    pub fn allow_list(all: &[Self]) -> AllowList {
        let mut list = AllowList::default();
        for Self { node, address } in all {
            let allowed = Allowed { node: node.clone(), role: Role::Peer, until: None };
            address.key().into_iter().for_each(|key| list.imply(key, allowed.clone()));
        }
        list
    }
}
