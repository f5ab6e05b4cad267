//! The [`Mesh`] methods on which joining with a token is built.

use std::collections::BTreeSet;

use zmesh_base::internals;
use zmesh_protocol::join::Contact;
use zmesh_transport::keys::{AllowList, KeyPair, PublicKey};

use crate::mesh::Mesh;

#[internals]
impl Mesh {
    /// Lets the keys of the policy's join tokens connect, and passes their applications on.
    #[internal]
    pub(crate) fn accept_applications(&self) {
        self.handle.shared.with(|core, now| core.accept_applications(now));
    }

    /// Trusts these members as peers, unless the policy or the allow-list says otherwise.
    #[internal]
    pub(crate) fn introduce(&self, members: &[Contact]) {
        self.handle.shared.with(|core, now| core.introduce(now, &Contact::allow_list(members)));
    }

    /// Answers the lookups of tokens that have one of these keys.
    #[internal]
    pub(crate) fn answer_lookups(&self, cluster_keys: Vec<KeyPair>) {
        self.handle.shared.with(|core, _| core.answer_lookups(cluster_keys));
    }

    /// The keys of the nodes that have dialed this one.
    #[internal]
    pub(crate) fn inbound_keys(&self) -> BTreeSet<PublicKey> {
        self.handle.shared.read(|core| core.authority().inbound_keys())
    }

    /// The entries of the allow-list that override the policy.
    #[internal]
    pub(crate) fn overrides(&self) -> AllowList {
        self.handle.shared.read(|core| core.authority().overrides())
    }

    /// Dials every address without a link immediately, even if it has just refused this node.
    #[internal]
    pub(crate) fn dial_now(&self) {
        self.handle.shared.with(|core, now| core.hold_dialing(now, false));
    }

    /// Replaces the node's keys, and suspends dialing until [`dial_now`](Self::dial_now).
    #[internal]
    pub(crate) fn replace_keys(&self, keys: KeyPair) {
        let address = self.handle.own_keys.replace(keys.clone()).address.clone();
        self.handle.shared.with(|core, now| core.replace_keys(now, keys, address));
    }

    /// Records the result of presenting the join token.
    #[internal]
    pub(crate) fn note_application(&self, is_refused: bool) {
        self.handle.shared.with(|core, _| core.note_application(is_refused));
    }

    /// Whether any member refuses this node's key or token.
    #[internal]
    pub(crate) fn is_refused(&self) -> bool {
        self.handle.shared.read(|core| core.authority().refusals.is_any())
    }

    /// Whether only new credentials, or an administrator, can restore this node's access.
    #[internal]
    pub(crate) fn is_refused_for_good(&self) -> bool {
        self.handle.shared.with(|core, now| core.is_refused_for_good(now))
    }

    /// Reports `cause` for every [unlinked](Self::unlinked) address.
    #[internal]
    pub(crate) fn not_admitted(&self, cause: &str) {
        self.handle.shared.with(|core, now| core.not_admitted(now, cause));
    }
}
