//! Join tokens: one string with which a node joins a secure cluster.
//!
//! The page of `zmesh::join` describes it for users.

// Shell: talks to the store.

use std::time::{Duration, SystemTime};

use zmesh_base::NodeId;
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_protocol::access::ledger::{ClusterKey, StoredPolicy, key_holders};
use zmesh_protocol::access::{Change, JoinToken, Rule};
use zmesh_protocol::internals::*;
pub use zmesh_protocol::join::{Admission, Contact, InvalidToken, Token};
use zmesh_transport::keys::{InvalidKey, KeyPair, Role, Secret};

use crate::access::contacts::linked_members;
use crate::{Node, access};

mod applicant;
mod program;
pub(crate) mod renewal;
pub(crate) mod replacements;
mod rotation;
mod service;

pub use applicant::{Applicant, ApplyError};
pub use rotation::{Rotated, Rotation, rotate};
pub use service::serve;

/// What a new token allows.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Terms {
    /// The role of those who join.
    pub role: Role,
    /// Their identity [default: a peer's node name; otherwise one that is named after the token].
    pub name: Option<NodeId>,
    /// How long the token is valid; `None` for no limit.
    pub ttl: Option<Duration>,
    /// Whether it admits only one key [default: no].
    pub single_use: bool,
    /// Whether other nodes dial those who join, although they are no peers [default: no].
    pub discoverable: bool,
    /// The rules that are added together with the token [default: none]. They outlast it.
    pub grants: Vec<Rule>,
}

impl Terms {
    /// The terms of a token for any number of newcomers.
    pub const fn new(role: Role, ttl: Option<Duration>) -> Self {
        Self { role, name: None, ttl, single_use: false, discoverable: false, grants: Vec::new() }
    }
}

/// Creates a join token that names the members to which `node` is linked, and returns it with the
/// cluster's record of it. The node needs keys, and the role `admin` or `peer`.
///
/// Members that only allow-list files know become identities of the policy, so that newcomers
/// recognize them. The token also has a [key of the cluster](Token::cluster_key), so it works for as
/// long as any member listens at one of its addresses.
///
/// # Errors
///
/// As [`Access::change`](access::Access::change). It is `Rejected` if the node has no encrypted link
/// to a member, or if the name belongs to an identity that a token cannot join.
///
/// # Cancel safety
///
/// Dropping the future may leave a token in the policy that nobody has.
pub async fn issue(
    node: &Node,
    terms: &Terms,
    timeout: Duration,
) -> Result<(Token, JoinToken), access::Error> {
    // A node without keys need not ask the store to learn that.
    node.keys().ok_or_else(no_keys)?;
    let access = node.access().with_timeout(timeout);
    let stored = access.read_stored().await?;
    let now = access.read_clock().await;
    let TokenDraft { issued, steps, changes } = TokenDraft::new(node, terms, &stored, now)?;
    access.amend(steps, changes).await?;
    Ok(issued)
}

fn no_keys() -> access::Error {
    let reason = "a join token needs members with keys, such as those of `zmesh init`";
    access::Rejected::Invalid(reason.to_owned()).into()
}

/// Generates a key of the cluster, sealed for the members.
fn new_cluster_key(stored: &StoredPolicy, members: &[Contact]) -> Result<ClusterKey, InvalidKey> {
    let definition = &stored.definition;
    // The amendment that adds the key also enrolls the members that the policy lacks.
    let enrolled =
        members.iter().filter(|member| !definition.identities.contains_key(&member.node));
    let enrolled_keys = enrolled.filter_map(|member| member.address.key());
    let holders = key_holders(definition).into_iter().chain(enrolled_keys);
    ClusterKey::sealed_for(&KeyPair::generate()?, holders)
}

/// A new token, and the amendment that adds it.
struct TokenDraft {
    issued: (Token, JoinToken),
    steps: Vec<LedgerStep>,
    changes: Vec<Change>,
}

impl TokenDraft {
    fn new(
        node: &Node,
        terms: &Terms,
        stored: &StoredPolicy,
        now: SystemTime,
    ) -> Result<Self, access::Error> {
        let members = members(node);
        let keys = node.keys().filter(|_| !members.is_empty()).ok_or_else(no_keys)?;
        let no_randomness = |error: InvalidKey| access::Error::NoRandomness(error.to_string());
        let mut record = JoinToken::new(keys.public(), terms.role);
        record.name.clone_from(&terms.name);
        record.until = terms.ttl.and_then(|ttl| now.checked_add(ttl));
        record.single_use = terms.single_use;
        record.discoverable = terms.discoverable;
        let secret = Secret::generate().map_err(no_randomness)?;
        let (token, record) = Token::issue(secret, &node.status().cluster, record);
        let current = stored.ledger.current_key();
        let mut key = match current {
            Some(current) => ClusterKey::new(current.public),
            None => new_cluster_key(stored, &members).map_err(no_randomness)?,
        };
        key.tokens.insert((&record.key).into());
        let token = token.with_cluster_key(Some(key.public));
        let steps = match current {
            Some(_) => vec![LedgerStep::ExtendClusterKey(key)],
            None => vec![LedgerStep::AddClusterKey(key)],
        };
        let enrolled = members.iter().filter_map(|Contact { node, address }| {
            Some(Change::Enroll { name: node.clone(), role: Role::Peer, key: address.key()? })
        });
        let grants = terms.grants.iter().cloned().map(Change::Grant);
        let changes =
            enrolled.chain([Change::AddJoinToken(record.clone())]).chain(grants).collect();
        Ok(Self { issued: (token.with_members(&members), record), steps, changes })
    }
}

/// The members with keys among `node` and the nodes that it is linked to, sorted by name.
pub fn members(node: &Node) -> Vec<Contact> {
    access::contacts::members(node)
}
