//! Shell: The [`Node`] methods that apply the access policy, and that act on behalf of others.

use std::sync::Arc;

use zmesh_base::watch;
use zmesh_protocol::access::{Denied, Identity, Policy, Verb};
use zmesh_transport::keys::KeyPair;

use super::permissions::{Behalf, OwnRights, Principal};
use crate::error::InvalidMessage;
use crate::mesh::Node;
use crate::message::Message;
use crate::peers::POLICY_LABEL;

impl Node {
    /// Returns another handle to this node that acts on behalf of `identity`. This is for gateways
    /// that authenticate their own clients.
    ///
    /// Its requests, ticks, calls, publications, subscriptions and offers need the rights of
    /// `identity` in addition to those of this node, even if the other end is on this node.
    /// Handlers see `identity` as the [sender](crate::handler::Peer::identity) if this node has the
    /// role `peer` or `admin`. Clones, and the clients made from the handle, act for `identity`
    /// too.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
    /// let billing = node.access().policy().identify_token(b"zmt_...").ok_or("unknown token")?;
    /// let total: u64 = node.on_behalf_of(billing).call("orders.total", &7).await?;
    /// # Ok(()) }
    /// ```
    #[must_use]
    pub fn on_behalf_of(&self, identity: Identity) -> Self {
        Self { behalf: Some(Behalf::new(vec![identity])), ..self.clone() }
    }

    /// The identity that this handle acts [on behalf of](Self::on_behalf_of).
    #[doc(hidden)]
    pub fn behalf(&self) -> Option<&Identity> {
        self.behalf.as_ref()?.first()
    }

    /// Returns a handle that acts on behalf of nobody.
    #[doc(hidden)]
    #[must_use]
    pub fn itself(&self) -> Self {
        Self { handle: Arc::clone(&self.handle), headers: self.headers.clone(), behalf: None }
    }

    /// All identities that this handle acts for.
    pub(crate) fn acts_for(&self) -> Option<&Behalf> {
        self.behalf.as_ref()
    }

    /// Applies a policy to this node's links, servers and subscriptions.
    #[doc(hidden)]
    pub fn set_policy(&self, policy: Arc<Policy>) {
        let key = self.keys().map(KeyPair::public);
        self.handle.shared.with(|core, now| core.set_policy(now, policy, key));
    }

    /// Records who a member takes this node for, so that it can check its own operations.
    pub(crate) fn set_seen_as(&self, identity: Identity) {
        self.handle.shared.with(|core, now| core.set_seen_as(now, identity));
    }

    /// Waits for the first copy of the policy if a linked node has one, but at most for the timeout
    /// of a request.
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
    pub(crate) fn resolve(&self, sender: &Principal) -> Principal {
        self.handle.shared.read(|core| core.resolve_sender(sender))
    }

    pub(crate) fn own_rights(&self) -> OwnRights {
        self.handle.shared.read(|core| core.own_rights().clone())
    }

    /// Checks an operation of this handle against this node's policy, and records a denial.
    pub(crate) fn check_own(&self, verb: Verb, subject: &str) -> Result<(), Denied> {
        let checked = self.own_rights().of(self.acts_for()).check(verb, subject);
        checked.inspect_err(|denied| self.guard().denied(denied))
    }

    /// Checks that this handle may publish a message, and charges its rate quota.
    pub(crate) fn admit_publication(
        &self,
        subject: &str,
        payload: &[u8],
    ) -> Result<(), InvalidMessage> {
        let message = Message { system: false, ..Message::of_system(subject, payload) };
        let rights = self
            .handle
            .shared
            .read(|core| core.check(message).map(|()| core.own_rights().of(self.acts_for())))?;
        Ok(self.guard().admit(&rights, Verb::Publish, subject.as_bytes())?)
    }

    /// Follows the changes of the policy and of the allow-list.
    pub(crate) fn rights_changes(&self) -> watch::Receiver<()> {
        self.handle.shared.rights_changed.subscribe()
    }

    /// Completes when `check` fails, which runs now and whenever rights change. Records the denial.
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
