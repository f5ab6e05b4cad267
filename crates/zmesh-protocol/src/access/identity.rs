//! Identities, and the patterns that select them by name.
//!
//! Pure.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_transport::keys::{Allowed, Role};

use super::text::{InvalidPolicy, parse_role};

/// The authenticated owner of a key or token. Cheap to clone.
///
/// The name is that of the entry in the policy or the allow-list, never the node id that a peer
/// claims. The role is part of the identity, because the two may give one name different roles.
/// The text form is `NAME:ROLE`.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
pub struct Identity {
    name: NodeId,
    #[serde(deserialize_with = "super::text::role")]
    role: Role,
}

impl Identity {
    /// The identity with this name and role.
    pub const fn new(name: NodeId, role: Role) -> Self {
        Self { name, role }
    }

    /// The client `anonymous`: whoever has no named credentials.
    #[expect(clippy::missing_panics_doc, reason = "the literal is a valid name")]
    pub fn anonymous() -> Self {
        Self::new(NodeId::new("anonymous").expect("a valid name"), Role::Client)
    }

    /// The name that rules refer to.
    pub const fn name(&self) -> &NodeId {
        &self.name
    }

    /// The role.
    pub const fn role(&self) -> Role {
        self.role
    }

    /// Whether the role is `admin` or `peer`, to which no rule or quota applies.
    pub const fn is_admin(&self) -> bool {
        matches!(self.role, Role::Admin | Role::Peer)
    }
}

impl std::hash::Hash for Identity {
    fn hash<H: std::hash::Hasher>(&self, state: &mut H) {
        self.name.hash(state);
    }
}

impl From<&Allowed> for Identity {
    fn from(allowed: &Allowed) -> Self {
        Self::new(allowed.node.clone(), allowed.role)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.name, self.role)
    }
}

impl FromStr for Identity {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidPolicy> {
        let parts = text.split_once(':');
        let (name, role) = parts.ok_or_else(|| InvalidPolicy("expected NAME:ROLE".to_owned()))?;
        Ok(Self::new(parse_name(name)?, parse_role(role)?))
    }
}

/// The name of an identity, or a prefix of names followed by `*`.
#[derive(Clone, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(try_from = "String")]
pub struct Who(String);

impl Who {
    /// Every name: `*`.
    pub fn anyone() -> Self {
        Self("*".to_owned())
    }

    /// The pattern as it was written.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether `name` matches. A pattern matches the text of every pattern that it includes.
    pub fn matches(&self, name: &str) -> bool {
        self.prefix().map_or_else(|| self.0 == name, |prefix| name.starts_with(prefix))
    }

    /// The text before the `*`, if there is one.
    pub(super) fn prefix(&self) -> Option<&str> {
        self.0.strip_suffix('*')
    }
}

impl From<&NodeId> for Who {
    fn from(name: &NodeId) -> Self {
        Self(name.as_str().to_owned())
    }
}

impl FromStr for Who {
    type Err = InvalidPolicy;

    fn from_str(text: &str) -> Result<Self, InvalidPolicy> {
        if text != "*" {
            parse_name(text.strip_suffix('*').unwrap_or(text))?;
        }
        Ok(Self(text.to_owned()))
    }
}

impl TryFrom<String> for Who {
    type Error = InvalidPolicy;

    fn try_from(text: String) -> Result<Self, InvalidPolicy> {
        text.parse()
    }
}

impl fmt::Display for Who {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.0)
    }
}

fn parse_name(text: &str) -> Result<NodeId, InvalidPolicy> {
    NodeId::new(text).map_err(|error| InvalidPolicy(format!("name {text:?}: {error}")))
}
