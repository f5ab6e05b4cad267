//! The trust policy: which addresses a node dials, and what other nodes may do.
//!
//! Pure.

use std::sync::Arc;

use zmesh_base::NodeId;
use zmesh_transport::internals::*;
use zmesh_transport::keys::{AllowList, PublicKey, Role};
use zmesh_transport::transport::Address;

/// How a node decides which other nodes to trust.
#[derive(Clone, Debug)]
pub enum Trust {
    /// No authentication: the node has no keys and accepts the name that a peer claims.
    Open {
        /// Whether the node may dial other machines without encryption.
        insecure: bool,
    },
    /// The node trusts the keys on its allow-list.
    Listed(Arc<AllowList>),
    /// The node trusts its configured addresses, and the addresses that those nodes gossip. It has
    /// keys but no allow-list, and accepts no connections.
    Told,
}

impl Trust {
    /// Checks whether the node may dial this address.
    ///
    /// # Errors
    ///
    /// [`NotDialed`] gives the reason why not.
    pub fn may_dial(&self, address: &Address) -> Result<(), NotDialed> {
        let error = |reason| Err(NotDialed { address: address.clone(), reason });
        match (self, address.key()) {
            (Self::Open { .. }, Some(_)) => error(NotDialedReason::NoKeys),
            (Self::Open { insecure }, None) if !insecure && !address.is_local() => {
                error(NotDialedReason::Clear)
            }
            (Self::Open { .. }, None) | (Self::Told, Some(_)) => Ok(()),
            (Self::Listed(_) | Self::Told, None) => error(NotDialedReason::Keyless),
            (Self::Listed(list), Some(key)) if list.is_dialed(&key) => Ok(()),
            (Self::Listed(_), Some(_)) => error(NotDialedReason::NotAPeer),
        }
    }

    /// Checks whether the node may dial this address as its hub. A node of another site need not
    /// have the peer role.
    ///
    /// # Errors
    ///
    /// The same as for [`may_dial`](Self::may_dial).
    pub fn may_dial_outside(&self, address: &Address) -> Result<(), NotDialed> {
        match (self, address.key()) {
            (Self::Listed(list), Some(key)) if list.role(&key) > Role::Revoked => Ok(()),
            _ => self.may_dial(address),
        }
    }

    /// Whether the node `linked` may relay messages from and to `node`.
    pub fn may_speak_for(&self, linked: &NodeId, node: &NodeId) -> bool {
        match self {
            Self::Open { .. } | Self::Told => true,
            Self::Listed(list) => list.speaks_for(linked, node),
        }
    }

    /// The role of the owner of `key`.
    pub fn role(&self, key: Option<&PublicKey>) -> Role {
        match self {
            Self::Open { .. } | Self::Told => Role::Peer,
            Self::Listed(list) => key.map_or(Role::Revoked, |key| list.role(key)),
        }
    }

    /// Whether the owner of `key` may use the name `node`.
    pub fn may_be(&self, key: Option<&PublicKey>, node: &NodeId) -> bool {
        match self {
            Self::Open { .. } | Self::Told => true,
            Self::Listed(list) => key.is_some_and(|key| list.may_be(key, node)),
        }
    }
}

/// An address that the trust policy forbids dialing.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("{address} is not dialed: {reason}")]
pub struct NotDialed {
    /// The address.
    pub address: Address,
    /// Why it is not dialed.
    pub reason: NotDialedReason,
}

/// Why an address is not dialed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum NotDialedReason {
    /// The address is on another machine and has no key, and clear text is not allowed.
    #[error(
        "it is on another machine and has no key (HOST:PORT#KEY), so traffic would be clear text"
    )]
    Clear,
    /// The address has no key, and a node with keys only dials addresses with one.
    #[error("it has no key (HOST:PORT#KEY), and this node has keys")]
    Keyless,
    /// The address has a key, but this node has no key to authenticate with.
    #[error("it requires a key, and this node has none")]
    NoKeys,
    /// The key of the address does not have the peer role.
    #[error("its key does not have the peer role in the allow-list")]
    NotAPeer,
}
