//! The [`Mesh`] methods on which joining with a token is built.

use std::collections::BTreeSet;

use zmesh_protocol::join::Contact;
use zmesh_transport::keys::{AllowList, KeyPair, PublicKey};

use crate::mesh::Mesh;

impl Mesh {
    /// Lets the keys of the policy's join tokens connect, and passes their applications on.
    #[doc(hidden)]
    pub fn accept_applications(&self) {
        self.handle.shared.with(|core, now| core.accept_applications(now));
    }

    /// Trusts these members as peers, unless the policy or the allow-list says otherwise.
    #[doc(hidden)]
    pub fn introduce(&self, members: &[Contact]) {
        self.handle.shared.with(|core, now| core.introduce(now, &Contact::allow_list(members)));
    }

    /// Answers the lookups of tokens that have one of these keys.
    #[doc(hidden)]
    pub fn answer_lookups(&self, cluster_keys: Vec<KeyPair>) {
        self.handle.shared.with(|core, _| core.answer_lookups(cluster_keys));
    }

    /// The keys of the nodes that have dialed this one.
    #[doc(hidden)]
    pub fn inbound_keys(&self) -> BTreeSet<PublicKey> {
        self.handle.shared.read(|core| core.authority().inbound_keys())
    }

    /// The entries of the allow-list that override the policy.
    #[doc(hidden)]
    pub fn overrides(&self) -> AllowList {
        self.handle.shared.read(|core| core.authority().overrides())
    }

    /// Dials every address without a link immediately, even if it has just refused this node.
    #[doc(hidden)]
    pub fn dial_now(&self) {
        self.handle.shared.with(|core, now| core.hold_dialing(now, false));
    }

    /// Replaces the node's keys, and suspends dialing until [`dial_now`](Self::dial_now).
    #[doc(hidden)]
    pub fn replace_keys(&self, keys: KeyPair) {
        let address = self.handle.own_keys.replace(keys.clone()).address.clone();
        self.handle.shared.with(|core, now| core.replace_keys(now, keys, address));
    }

    /// Records the result of presenting the join token.
    #[doc(hidden)]
    pub fn note_application(&self, is_refused: bool) {
        self.handle.shared.with(|core, _| core.note_application(is_refused));
    }

    /// Whether any member refuses this node's key or token.
    #[doc(hidden)]
    pub fn is_refused(&self) -> bool {
        self.handle.shared.read(|core| core.authority().refusals.is_any())
    }

    /// Whether only new credentials, or an administrator, can restore this node's access.
    #[doc(hidden)]
    pub fn is_refused_for_good(&self) -> bool {
        self.handle.shared.with(|core, now| core.is_refused_for_good(now))
    }

    /// Reports `cause` for every [unlinked](Self::unlinked) address.
    #[doc(hidden)]
    pub fn not_admitted(&self, cause: &str) {
        self.handle.shared.with(|core, now| core.not_admitted(now, cause));
    }
}
