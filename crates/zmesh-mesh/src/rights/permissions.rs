//! Who a message is from: the identities that it is sent under, and what they may do together.
//!
//! Pure. Invariant: naming an identity on whose behalf a message is sent never adds a right.

pub(crate) mod cache;

use std::sync::Arc;

use zmesh_base::NodeId;
use zmesh_protocol::access::{Identity, Policy, Rights};
use zmesh_protocol::headers::{Headers, InvalidHeader};
use zmesh_transport::keys::Role;
use zmesh_transport::transport::Route;

/// The header that names the identities on whose behalf a message is sent. Only the core sets it,
/// and it removes the header from what it delivers.
pub(crate) const BEHALF_HEADER: &str = "zmesh-on-behalf-of";
/// The maximum number of identities in that header.
const BEHALF_MAX: usize = 4;

/// The authenticated sender of a message, under one policy. Cheap to clone. The default is a sender
/// without a name that may do everything: any peer of a node without keys, or the node itself.
#[derive(Clone, Debug, Default)]
pub struct Principal(Option<Arc<KnownIdentities>>);

#[derive(Debug)]
struct KnownIdentities {
    origin: MessageOrigin,
    /// The identities that must all have a right. The first is the one that handlers see.
    identities: Option<Behalf>,
    role: Role,
    rights: Rights,
}

/// How a message arrived, from which its sender is resolved again after a change of the policy.
#[derive(Clone, Debug)]
pub(super) struct MessageOrigin {
    pub(super) route: Route,
    /// The node that the neighbour on `route` forwarded the message for.
    pub(super) remote: Option<NodeId>,
    pub(super) behalf: Option<Behalf>,
    /// The number of changes of the policy and the allow-list when the sender was resolved.
    pub(super) epoch: u64,
}

impl PartialEq for Principal {
    fn eq(&self, other: &Self) -> bool {
        self.identity().map(Identity::name) == other.identity().map(Identity::name)
    }
}

impl Eq for Principal {}

impl Principal {
    /// Identifies this value and its clones, which have the same rights, for as long as one exists.
    #[inline]
    pub(crate) fn address(&self) -> usize {
        self.0.as_ref().map_or(0, |shared| Arc::as_ptr(shared).addr())
    }

    /// The sender of a message from `identities`, which is empty for a trusted node without a name.
    pub(super) fn new(origin: MessageOrigin, identities: Vec<Identity>, policy: &Policy) -> Self {
        let mut role = Role::Peer;
        let mut all = Vec::new();
        for identity in identities {
            role = role.min(identity.role());
            // An administrator could do anything that it says that somebody else asked for.
            all.extend((origin.behalf.is_none() || !identity.is_admin()).then_some(identity));
        }
        for named in origin.behalf.iter().flat_map(|behalf| &behalf.0.identities) {
            let named = current(named, policy);
            all.push(Identity::new(named.name().clone(), named.role().min(role)));
        }
        let role = all.iter().map(Identity::role).fold(role, Role::min);
        let identities = (!all.is_empty()).then(|| Behalf::new(all));
        let rights =
            identities.as_ref().map_or(Rights::UNRESTRICTED, |behalf| behalf.rights(policy));
        Self(Some(Arc::new(KnownIdentities { origin, identities, role, rights })))
    }

    /// The identity that handlers see as the sender.
    pub fn identity(&self) -> Option<&Identity> {
        self.identities()?.0.identities.first()
    }

    /// What the sender may do.
    #[inline]
    pub fn rights(&self) -> &Rights {
        static UNRESTRICTED: Rights = Rights::UNRESTRICTED;
        self.0.as_ref().map_or(&UNRESTRICTED, |known| &known.rights)
    }

    /// The lowest role among the identities.
    #[inline]
    pub fn role(&self) -> Role {
        self.0.as_ref().map_or(Role::Peer, |known| known.role)
    }

    /// Whether two senders are known to have the same rights.
    pub fn is_same(&self, other: &Self) -> bool {
        let epoch = |sender: &Self| sender.origin().map(|origin| origin.epoch);
        epoch(self) == epoch(other) && self.identities() == other.identities()
    }

    pub(crate) fn identities(&self) -> Option<&Behalf> {
        self.0.as_ref()?.identities.as_ref()
    }

    pub(super) fn origin(&self) -> Option<&MessageOrigin> {
        self.0.as_ref().map(|known| &known.origin)
    }
}

/// The identities on whose behalf messages are sent. Cheap to clone.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Behalf(Arc<NamedIdentities>);

#[derive(Debug, Eq, PartialEq)]
struct NamedIdentities {
    identities: Vec<Identity>,
    /// The value of [`BEHALF_HEADER`].
    text: String,
    /// Headers with only that one.
    headers: Result<Headers, InvalidHeader>,
}

impl Behalf {
    pub(super) fn new(identities: Vec<Identity>) -> Self {
        let text = identities.iter().map(Identity::to_string).collect::<Vec<_>>().join(" ");
        let headers = Headers::from_pairs([(BEHALF_HEADER, &text)]);
        Self(Arc::new(NamedIdentities { identities, text, headers }))
    }

    /// Reads the value of [`BEHALF_HEADER`]. A malformed one names an identity without any right.
    pub(super) fn parse(text: &str) -> Self {
        let words = text.split(' ').take(BEHALF_MAX + 1).map(|word| word.parse().ok());
        let identities = words.collect::<Option<Vec<Identity>>>();
        let identities = identities.filter(|identities| identities.len() <= BEHALF_MAX);
        Self::new(identities.unwrap_or_else(|| vec![unknown(Role::Revoked)]))
    }

    pub(super) fn first(&self) -> Option<&Identity> {
        self.0.identities.first()
    }

    pub(super) fn all(&self) -> &[Identity] {
        &self.0.identities
    }

    pub(crate) fn as_str(&self) -> &str {
        &self.0.text
    }

    /// What all the identities may do.
    pub(crate) fn rights(&self, policy: &Policy) -> Rights {
        let each =
            self.0.identities.iter().map(|identity| policy.rights(&current(identity, policy)));
        each.reduce(|all, next| all.and(&next)).unwrap_or(Rights::UNRESTRICTED)
    }

    /// Returns `headers` with [`BEHALF_HEADER`] set.
    pub(crate) fn add_to(&self, headers: &Headers) -> Result<Headers, InvalidHeader> {
        if headers.is_empty() {
            return self.0.headers.clone();
        }
        let mut all = headers.clone();
        all.insert(BEHALF_HEADER, self.as_str()).map(|()| all)
    }
}

/// What a node may do according to its own copy of the policy. Cheap to clone.
#[derive(Clone, Debug)]
pub struct OwnRights {
    pub(super) policy: Arc<Policy>,
    /// Unrestricted if the node does not know its identity. The other nodes still check it.
    pub(super) rights: Rights,
}

impl OwnRights {
    /// The rights for an operation of this node, possibly on behalf of others.
    #[inline]
    pub fn of(&self, behalf: Option<&Behalf>) -> Rights {
        match behalf {
            None => self.rights.clone(),
            Some(behalf) => behalf.rights(&self.policy).and(&self.rights),
        }
    }

    /// Whether any operation of the node itself can be denied.
    pub(crate) fn is_restricted(&self) -> bool {
        !self.rights.is_unrestricted() || self.rights.has_rate_quota()
    }

    /// Whether the node is still waiting for its first copy of the policy.
    pub fn is_pending(&self) -> bool {
        self.policy.is_pending()
    }
}

impl Default for OwnRights {
    fn default() -> Self {
        Self { policy: Arc::default(), rights: Rights::UNRESTRICTED }
    }
}

/// A client that another node vouches for, unless the policy has revoked it since.
pub(super) fn current(identity: &Identity, policy: &Policy) -> Identity {
    let is_revoked = |stored: &Identity| !identity.is_admin() && stored.role() == Role::Revoked;
    let revoked = policy.identity(identity.name().as_str()).filter(is_revoked);
    revoked.unwrap_or_else(|| identity.clone())
}

/// Stands for an identity whose name this node does not know.
pub(super) fn unknown(role: Role) -> Identity {
    Identity::new(NodeId::new("unknown").expect("a valid name"), role)
}
