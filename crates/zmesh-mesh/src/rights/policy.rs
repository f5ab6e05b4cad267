//! Shell: The [`Mesh`] methods that apply the access policy, and that act on behalf of others.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use zmesh_base::{internals, watch};
use zmesh_protocol::access::{Denied, Identity, Policy, Verb};
use zmesh_transport::keys::KeyPair;

use super::permissions::{Behalf, OwnRights, Principal};
use zmesh_protocol::subject::Subject;

use crate::error::InvalidMessage;
use crate::mesh::Mesh;
use crate::peers::POLICY_LABEL;

#[internals]
impl Mesh {
    /// Returns another handle to this node that acts on behalf of `identity`.
    #[must_use]
    pub fn on_behalf_of(&self, identity: Identity) -> Self {
        Self { behalf: Some(Behalf::new(vec![identity])), ..self.clone() }
    }

    /// The identity that this handle acts [on behalf of](Self::on_behalf_of).
    #[internal]
    pub(crate) fn behalf(&self) -> Option<&Identity> {
        self.behalf.as_ref()?.first()
    }

    /// Returns a handle that acts on behalf of nobody.
    #[internal]
    #[must_use]
    pub(crate) fn itself(&self) -> Self {
        Self { handle: Arc::clone(&self.handle), headers: self.headers.clone(), behalf: None }
    }

    /// All identities that this handle acts for.
    #[internal]
    pub(crate) fn acts_for(&self) -> Option<&Behalf> {
        self.behalf.as_ref()
    }

    /// Applies a policy to this node's links, servers and subscriptions.
    #[internal]
    pub(crate) fn set_policy(&self, policy: Arc<Policy>) {
        let key = self.keys().map(KeyPair::public);
        self.handle.shared.with(|core, now| core.set_policy(now, policy, key));
    }

    /// Records who a member takes this node for, so that it can check its own operations.
    #[internal]
    pub(crate) fn set_seen_as(&self, identity: Identity) {
        self.handle.shared.with(|core, now| core.set_seen_as(now, identity));
    }

    /// Waits for the first copy of the policy if a linked node has one, but at most for the timeout
    /// of a request.
    #[internal]
    pub(crate) async fn first_policy(&self) {
        let mut changes = self.rights_changes();
        let mut is_announced = false;
        self.for_each_peer(|_, labels| is_announced |= labels.contains_key(POLICY_LABEL));
        let arrival = async {
            while is_announced && self.own_rights().policy.revision() == 0 {
                drop(changes.changed().await);
            }
        };
        drop(tokio::time::timeout(self.request_timeout(), arrival).await);
    }

    /// The sender of an earlier message, with the rights that it has now.
    #[internal]
    pub(crate) fn resolve(&self, sender: &Principal) -> Principal {
        self.handle.shared.read(|core| core.resolve_sender(sender))
    }

    #[internal]
    pub(crate) fn own_rights(&self) -> OwnRights {
        self.handle.shared.read(|core| core.own_rights().clone())
    }

    /// Checks an operation of this handle against this node's policy, and records a denial.
    #[internal]
    pub(crate) fn check_own(&self, verb: Verb, subject: &str) -> Result<(), Denied> {
        let checked = self.own_rights().of(self.acts_for()).check(verb, subject);
        checked.inspect_err(|denied| self.guard().denied(denied))
    }

    /// Checks that this handle may publish a message, and charges its rate quota.
    #[internal]
    #[inline]
    pub(crate) fn admit_publication(
        &self,
        subject: &Subject,
        payload_bytes: usize,
    ) -> Result<(), InvalidMessage> {
        if subject.is_system() {
            return Err(InvalidMessage::SystemSubject(subject.to_string()));
        }
        let max = self.handle.payload_bytes_max;
        if payload_bytes > max {
            return Err(InvalidMessage::TooLarge { bytes: payload_bytes, max });
        }
        let shared = &self.handle.shared;
        if self.behalf.is_none() && !shared.is_restricted.load(Ordering::Relaxed) {
            return Ok(());
        }
        let rights = shared.read(|core| core.own_rights().of(self.acts_for()));
        Ok(self.guard().admit(&rights, Verb::Publish, subject.as_bytes())?)
    }

    /// Follows the changes of the policy and of the allow-list.
    #[internal]
    pub(crate) fn rights_changes(&self) -> watch::Receiver<()> {
        self.handle.shared.rights_changed.subscribe()
    }

    /// Completes when `check` fails, which runs now and whenever rights change. Records the denial.
    #[internal]
    pub(crate) async fn until_denied(&self, check: impl Fn() -> Result<(), Denied>) -> Denied {
        let mut changes = self.rights_changes();
        loop {
            if let Err(denied) = check() {
                self.guard().denied(&denied);
                return denied;
            }
            // This handle keeps the channel open.
            drop(changes.changed().await);
        }
    }
}
