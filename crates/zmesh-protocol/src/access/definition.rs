//! The policy as the store keeps it, and as operators read and write it.
//!
//! The encoding is JSON in the log, in snapshots, in dumps and in files. Unknown fields are
//! rejected, so that a node never applies part of a policy.
//!
//! Pure. Equal definitions have equal encodings.

use std::collections::{BTreeMap, BTreeSet};
use std::time::SystemTime;

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_base::limit::RULE_PREFIX_BYTES;
use zmesh_transport::keys::{PublicKey, Role};

use super::identity::Who;
use super::quota::{Quota, Scope};
use super::rule::Rule;
use super::text::{self, InvalidPolicy};
use super::token::TokenHash;

/// The maximum size of an encoded policy.
pub const POLICY_BYTES_MAX: usize = zmesh_base::limit::POLICY_BYTES;

/// The identities, rules, quotas and join tokens of a cluster. It contains no secret.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct Definition {
    /// Increases with every change, except when programs start and stop; 0 if the cluster has never
    /// had a policy.
    pub revision: u64,
    /// Whether clients are limited to what rules allow. Identities apply in either case.
    pub enforced: bool,
    /// The identities, by name.
    pub identities: BTreeMap<NodeId, Account>,
    /// Keys that may not connect, unless a node's allow-list file has them. For a week, it also has
    /// the keys and hashes of revoked tokens.
    #[serde(deserialize_with = "text::keys")]
    pub revoked_keys: BTreeSet<PublicKey>,
    /// What clients may do.
    pub rules: BTreeSet<Rule>,
    /// At most one quota for each scope.
    pub quotas: Vec<Quota>,
    /// The tokens with which newcomers can add their own identities.
    pub join_tokens: Vec<JoinToken>,
}

/// The role and credentials of an identity.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Account {
    /// The role.
    #[serde(deserialize_with = "text::role")]
    pub role: Role,
    /// The keys with which it connects to the mesh.
    #[serde(default, deserialize_with = "text::keys", skip_serializing_if = "BTreeSet::is_empty")]
    pub keys: BTreeSet<PublicKey>,
    /// Those of the keys that belong to programs which make a new key at each start, oldest first.
    #[serde(default, deserialize_with = "text::keys", skip_serializing_if = "Vec::is_empty")]
    pub temporary_keys: Vec<PublicKey>,
    /// Whether it comes from a join token, so that later tokens for its name may give it keys.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub joined: bool,
    /// The bearer tokens with which it uses ports.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub tokens: BTreeMap<TokenHash, Token>,
    /// When it expires.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "text::time")]
    pub until: Option<SystemTime>,
    /// Whether other nodes dial it and gossip its address, although it is no peer.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discoverable: bool,
    /// The nodes of other sites whose messages it may forward.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub speaks_for: BTreeSet<Who>,
}

/// The properties of a bearer token.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct Token {
    /// When it expires.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "text::time")]
    pub until: Option<SystemTime>,
}

/// What the holder of a join token may become.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
#[non_exhaustive]
pub struct JoinToken {
    /// The public half of the token's secret. Its owner may only present the token.
    #[serde(deserialize_with = "text::key")]
    pub key: PublicKey,
    /// A key with which short-lived commands connect without adding an identity.
    #[serde(default, deserialize_with = "text::some_key", skip_serializing_if = "Option::is_none")]
    pub guest: Option<PublicKey>,
    /// The highest role of the new identity.
    #[serde(deserialize_with = "text::role")]
    pub role: Role,
    /// The name of the new identity. Without one, a peer chooses its own; see also
    /// [`program`](Self::program).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<NodeId>,
    /// Whether the new identity is [discoverable](Account::discoverable).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub discoverable: bool,
    /// When the token expires. Identities that it has added remain.
    #[serde(default, skip_serializing_if = "Option::is_none", with = "text::time")]
    pub until: Option<SystemTime>,
    /// Whether it admits only one key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub single_use: bool,
    /// The key that has used up a single-use token.
    #[serde(default, deserialize_with = "text::some_key", skip_serializing_if = "Option::is_none")]
    pub redeemed_by: Option<PublicKey>,
}

impl Definition {
    /// Encodes the definition as compact JSON.
    #[expect(clippy::missing_panics_doc, reason = "every map has text keys")]
    pub fn encode(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("every map has text keys")
    }

    /// Decodes and validates JSON.
    ///
    /// # Errors
    ///
    /// [`InvalidPolicy`] describes the problem.
    pub fn decode(json: &[u8]) -> Result<Self, InvalidPolicy> {
        let definition: Self =
            serde_json::from_slice(json).map_err(|error| InvalidPolicy(error.to_string()))?;
        definition.validate()?;
        Ok(definition)
    }

    /// Checks that every credential has one owner, and every scope one quota.
    pub(super) fn validate(&self) -> Result<(), InvalidPolicy> {
        let invalid = |reason: String| Err(InvalidPolicy(reason));
        let mut keys = BTreeSet::new();
        let mut tokens = BTreeSet::new();
        let mut scopes = BTreeSet::new();
        for (name, account) in &self.identities {
            if let Some(key) = account.keys.iter().find(|key| self.revoked_keys.contains(*key)) {
                return invalid(format!("the key {key} is revoked; generate a new one for {name}"));
            }
            if let Some(key) = account.keys.iter().find(|key| !keys.insert(**key)) {
                return invalid(format!("the key {key} cannot belong to two identities"));
            }
            if let Some(hash) = account.tokens.keys().find(|hash| !tokens.insert(**hash)) {
                return invalid(format!("the token {} cannot belong to two identities", hash.id()));
            }
        }
        let mut of_tokens =
            self.join_tokens.iter().flat_map(|it| it.guest.into_iter().chain([it.key]));
        if let Some(key) = of_tokens.find(|key| !keys.insert(*key)) {
            return invalid(format!("the key {key} belongs to a join token"));
        }
        for Quota { scope, .. } in &self.quotas {
            if matches!(scope, Scope::Prefix(it) if it.len() > RULE_PREFIX_BYTES || it.contains('*'))
            {
                return invalid(format!(
                    "{scope}: expected at most {RULE_PREFIX_BYTES} bytes, and no `*`"
                ));
            }
            if !scopes.insert(scope) {
                return invalid(format!("{scope} has two quotas"));
            }
        }
        Ok(())
    }
}

impl Account {
    /// An account without credentials that does not expire.
    pub const fn new(role: Role) -> Self {
        Self {
            role,
            keys: BTreeSet::new(),
            temporary_keys: Vec::new(),
            joined: false,
            tokens: BTreeMap::new(),
            until: None,
            discoverable: false,
            speaks_for: BTreeSet::new(),
        }
    }

    /// Whether a join token for its name and `role` may add a key. No token gives access to an
    /// identity whose credentials come from elsewhere, or to a peer that has joined.
    pub(super) fn is_open_to(&self, role: Role, now: SystemTime) -> bool {
        let is_unused = self.keys.is_empty() && self.tokens.is_empty();
        self.role_at(now) == role && (is_unused || self.joined && role != Role::Peer)
    }

    /// The role at a time: [`Role::Revoked`] once the account has expired.
    pub fn role_at(&self, now: SystemTime) -> Role {
        if has_expired(self.until, now) { Role::Revoked } else { self.role }
    }
}

impl Token {
    /// A token that expires at `until`, or never.
    pub const fn new(until: Option<SystemTime>) -> Self {
        Self { until }
    }
}

impl JoinToken {
    /// A token for any number of newcomers, which does not expire.
    pub const fn new(key: PublicKey, role: Role) -> Self {
        Self {
            key,
            guest: None,
            role,
            name: None,
            discoverable: false,
            until: None,
            single_use: false,
            redeemed_by: None,
        }
    }

    /// The first 12 digits of the key, by which operators refer to the token.
    pub fn id(&self) -> String {
        self.key.to_string().chars().take(12).collect()
    }

    /// The name and role of the programs and commands that use the token. They cannot choose the
    /// name, because it selects their rules. With a token for peers, they are clients.
    #[expect(clippy::missing_panics_doc, reason = "the name is short, and its characters valid")]
    pub fn program(&self) -> (NodeId, Role) {
        let unnamed = || NodeId::new(&format!("token-{}", self.id())).expect("a valid name");
        match self.role {
            Role::Peer => (unnamed(), Role::Client),
            role @ (Role::Admin | Role::Client | Role::Revoked) => {
                (self.name.clone().unwrap_or_else(unnamed), role)
            }
        }
    }

    /// Whether it has expired at `now`.
    pub fn has_expired(&self, now: SystemTime) -> bool {
        has_expired(self.until, now)
    }

    /// Whether its holders present it at each start, unlike a peer or the holder of a single-use token.
    pub(crate) fn is_needed_again(&self) -> bool {
        self.role != Role::Peer && !self.single_use
    }

    /// Whether it gives its holder this name.
    pub(super) fn is_for(&self, name: &NodeId) -> bool {
        self.name.as_ref() == Some(name) || self.program().0 == *name
    }
}

pub(super) fn has_expired(until: Option<SystemTime>, now: SystemTime) -> bool {
    until.is_some_and(|until| until <= now)
}
