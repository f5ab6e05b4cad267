//! Shell: Who a client is: maps the tokens and keys of all ports to identities.
//!
//! | The client presents | Its identity |
//! |---|---|
//! | A token of an identity in the store | That identity |
//! | A key on the node's allow-list | The key's entry |
//! | A token of the port's file | The client `token-file-PORT` |
//! | Nothing, where that is enough | The client `anonymous-PORT` |
//!
//! Invariant: credentials never change their identity. If the proof comes to mean another identity
//! or none, they are revoked for good.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use zeroize::Zeroizing;
use zmesh_mesh::internals::*;
use zmesh_node::Node;
use zmesh_node::internals::*;

use super::problem::Problem;
use super::tokens::Tokens;
use crate::access::{Access, Identity, Policy, Rights, TokenHash, Verb};
use crate::id::NodeId;
use crate::keys::{PublicKey, Role};

/// What a client presents.
#[derive(Clone, Copy)]
pub(crate) enum Credential<'a> {
    /// A key that the client has proved to own.
    Key(PublicKey),
    Nothing,
    Token(&'a [u8]),
}

/// A client's identity, for as long as its proof is valid. The default may do nothing.
#[derive(Clone)]
pub(crate) struct Credentials {
    identity: Identity,
    grant: Option<Arc<Grant>>,
}

/// What all clients with the same proof share.
struct Grant {
    source: ListedIn,
    /// The token, or nothing.
    token: Zeroizing<Vec<u8>>,
    is_valid: AtomicBool,
    access: Access,
}

/// Where a proof is listed.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum ListedIn {
    AllowList(PublicKey),
    File(TokenHash),
    Nowhere,
    Store(TokenHash),
}

impl Credentials {
    /// Names the identity of a client that has proved nothing.
    pub(crate) fn unproven(identity: Identity) -> Self {
        Self { identity, grant: None }
    }

    pub(crate) fn identity(&self) -> &Identity {
        &self.identity
    }

    /// Returns the name of the identity if the client has proved it with a token of the store.
    pub(crate) fn user(&self) -> Option<&str> {
        let grant = self.grant.as_ref().filter(|it| matches!(it.source, ListedIn::Store(_)));
        grant.map(|_| self.identity.name().as_str())
    }

    /// Returns the token, which is empty if the client needs none.
    pub(crate) fn token(&self) -> &[u8] {
        self.grant.as_ref().map_or(&[], |grant| &grant.token)
    }

    /// Returns whether the proof is still valid.
    pub(crate) fn is_valid(&self) -> bool {
        self.grant.as_ref().is_some_and(|grant| grant.is_valid.load(Ordering::Relaxed))
    }

    /// Returns what the client may do now.
    pub(crate) fn rights(&self) -> Rights {
        match self.grant.as_ref().filter(|_| self.is_valid()) {
            Some(grant) => grant.access.policy().rights(&self.identity),
            None => Policy::default()
                .rights(&Identity::new(self.identity.name().clone(), Role::Revoked)),
        }
    }

    /// Checks a right for something that the port answers itself, and records a denial.
    pub(crate) fn require(&self, verb: Verb, name: &[u8]) -> Result<(), Problem> {
        self.rights().check(verb, name).map_err(|denied| {
            self.grant.iter().for_each(|grant| grant.access.denied(&denied));
            denied.into()
        })
    }
}

impl Default for Credentials {
    fn default() -> Self {
        Self::unproven(Identity::anonymous())
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("identity", &self.identity).finish_non_exhaustive()
    }
}

/// Issues and revokes the credentials of one port.
pub(super) struct Issuer {
    node: Node,
    access: Access,
    tokens: Option<Tokens>,
    pub(super) needs_token: bool,
    anonymous: Identity,
    of_file: Identity,
    issued: Mutex<BTreeMap<(ListedIn, Identity), Weak<Grant>>>,
}

impl Issuer {
    pub(super) fn new(node: &Node, port: &str, tokens: Option<Tokens>, needs_token: bool) -> Self {
        let anonymous = anonymous(port);
        let of_file = client(&format!("token-file-{port}"));
        let access = node.access();
        let node = node.clone();
        let issued = Mutex::default();
        Self { node, access, tokens, needs_token, anonymous, of_file, issued }
    }

    /// Returns the credentials for a proof, if it is valid.
    pub(super) fn issue(&self, proof: Credential<'_>) -> Option<Credentials> {
        let (source, identity) = self.identify(proof)?;
        let mut issued = self.issued.lock();
        let key = (source, identity);
        let grant = issued.get(&key).and_then(Weak::upgrade).unwrap_or_else(|| {
            let token = match proof {
                Credential::Token(token) if source != ListedIn::Nowhere => token.to_vec(),
                Credential::Key(_) | Credential::Nothing | Credential::Token(_) => Vec::new(),
            };
            let token = Zeroizing::new(token);
            let access = self.access.clone();
            let grant = Arc::new(Grant { source, token, is_valid: AtomicBool::new(true), access });
            issued.insert(key.clone(), Arc::downgrade(&grant));
            grant
        });
        Some(Credentials { identity: key.1, grant: Some(grant) })
    }

    /// Revokes the credentials whose proof has lost its meaning. Returns whether there were any.
    pub(super) fn revoke_outdated(&self) -> bool {
        let mut has_revoked = false;
        self.issued.lock().retain(|(source, identity), grant| {
            let Some(grant) = grant.upgrade() else { return false };
            let proof = match source {
                ListedIn::AllowList(key) => Credential::Key(*key),
                ListedIn::File(_) | ListedIn::Store(_) => Credential::Token(&grant.token),
                ListedIn::Nowhere => Credential::Nothing,
            };
            let is_valid = self.identify(proof).is_some_and(|(_, now)| now == *identity);
            grant.is_valid.store(is_valid, Ordering::Relaxed);
            has_revoked |= !is_valid;
            is_valid
        });
        has_revoked
    }

    pub(super) fn access(&self) -> &Access {
        &self.access
    }

    /// Returns whether a proof can lose its meaning without a change of the policy.
    pub(super) fn has_files(&self) -> bool {
        self.tokens.is_some() || self.node.keys().is_some()
    }

    fn identify(&self, proof: Credential<'_>) -> Option<(ListedIn, Identity)> {
        let anonymous = || (!self.needs_token).then(|| (ListedIn::Nowhere, self.anonymous.clone()));
        let found = match proof {
            Credential::Key(key) => {
                let identity = self.node.allow_list().get(&key).map(Identity::from);
                identity.map(|identity| (ListedIn::AllowList(key), identity))
            }
            Credential::Nothing => anonymous(),
            Credential::Token(token) => {
                let policy = self.access.policy();
                let hash = TokenHash::of(token);
                let is_in_file = || self.tokens.as_ref().is_some_and(|it| it.has(token));
                match policy.identify_hash(&hash) {
                    Some(identity) => Some((ListedIn::Store(hash), identity)),
                    None if is_in_file() => Some((ListedIn::File(hash), self.of_file.clone())),
                    // Under a policy, a mistyped or revoked token must not pass for no token.
                    None => anonymous().filter(|_| !policy.is_enforced()),
                }
            }
        };
        found.filter(|(_, identity)| identity.role() != Role::Revoked)
    }
}

impl fmt::Debug for Issuer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Issuer").field("needs_token", &self.needs_token).finish_non_exhaustive()
    }
}

/// Returns the identity of the clients of a port that present nothing.
pub(crate) fn anonymous(port: &str) -> Identity {
    client(&format!("anonymous-{port}"))
}

/// Returns the current rights of the identity on whose behalf `node` acts.
pub(crate) fn rights_of(node: &Node) -> Rights {
    node.behalf().map_or(Rights::UNRESTRICTED, |identity| node.access().policy().rights(identity))
}

/// Returns whether a client may learn of a topic: it has some right on it.
pub(crate) fn is_visible(rights: &Rights, topic: &str) -> bool {
    [Verb::Append, Verb::Consume, Verb::Manage].into_iter().any(|verb| rights.allows(verb, topic))
}

fn client(name: &str) -> Identity {
    Identity::new(NodeId::new(name).expect("the names of ports are valid"), Role::Client)
}
