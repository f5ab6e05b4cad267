//! The [`Node`] methods on which joining with a token is built.

use std::collections::BTreeSet;

use zmesh_protocol::join::Contact;

use crate::keys::{AllowList, KeyPair, PublicKey};
use crate::node::Node;

impl Node {
    /// Lets the keys of the policy's join tokens connect, and passes their applications on.
    pub(crate) fn accept_applications(&self) {
        self.handle.shared.with(|core, now| core.accept_applications(now));
    }

    /// Trusts these members as peers, unless the policy or the allow-list says otherwise.
    #[doc(hidden)]
    pub fn introduce(&self, members: &[Contact]) {
        self.handle.shared.with(|core, now| core.introduce(now, &Contact::allow_list(members)));
    }

    /// Answers the lookups of tokens that have one of these keys.
    #[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only replicas use it"))]
    pub(crate) fn answer_lookups(&self, cluster_keys: Vec<KeyPair>) {
        self.handle.shared.with(|core, _| core.answer_lookups(cluster_keys));
    }

    /// The keys of the nodes that have dialed this one.
    #[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only replicas use it"))]
    pub(crate) fn inbound_keys(&self) -> BTreeSet<PublicKey> {
        self.handle.shared.read(|core| core.authority().inbound_keys())
    }

    /// The entries of the allow-list that override the policy.
    #[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only replicas use it"))]
    pub(crate) fn overrides(&self) -> AllowList {
        self.handle.shared.read(|core| core.authority().overrides())
    }

    /// Dials every address without a link immediately, even if it has just refused this node.
    pub(crate) fn dial_now(&self) {
        self.handle.shared.with(|core, now| core.hold_dialing(now, false));
    }

    /// Reports `cause` for every [unlinked](Self::unlinked) address.
    pub(crate) fn not_admitted(&self, cause: &str) {
        self.handle.shared.with(|core, now| core.not_admitted(now, cause));
    }
}
