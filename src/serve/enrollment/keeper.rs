//! Shell: Keeps a node's record and the administrator's token current, as members come and go.
//!
//! A member also adds its own key and the administrator's to the policy whenever the policy does
//! not know them: in a new cluster, and after a change of the cluster secret. A revoked
//! key is known, so it stays revoked.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::path::{Path, PathBuf};
use std::time::Duration;

use zmesh_mesh::internals::*;
use zmesh_node::__private::{amend_policy, cluster_key};
use zmesh_protocol::access::amendment::LedgerStep;
use zmesh_protocol::internals::*;
use zmesh_protocol::join::Contact;
use zmesh_transport::keys::write_private;

use super::TokenSource;
use super::record::ClusterRecord;
use crate::access::{self, Account, Change, Definition};
use crate::join::Token;
use crate::keys::{AllowList, Allowed, KeyFileError, KeyPair, PublicKey, Role};
use crate::{Node, NodeId};
use zmesh_transport::internals::*;

/// The interval between checks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// The files and identities that one node maintains.
#[derive(Debug)]
pub(crate) struct RecordKeeper {
    record: ClusterRecord,
    /// `None` if the node's configuration has everything.
    record_file: Option<PathBuf>,
    administrator: Option<(PathBuf, Token)>,
    is_saved: bool,
    /// The members' keys that derive from a cluster secret, and those that the store knows as such.
    derived: BTreeSet<PublicKey>,
    marked: BTreeSet<PublicKey>,
}

impl RecordKeeper {
    pub(super) const fn new(
        record: ClusterRecord,
        record_file: Option<PathBuf>,
        administrator: Option<(PathBuf, Token)>,
        derived: BTreeSet<PublicKey>,
    ) -> Self {
        Self {
            record,
            record_file,
            administrator,
            is_saved: false,
            derived,
            marked: BTreeSet::new(),
        }
    }

    /// The file with the administrator's token, if this node has one.
    pub(crate) fn administrator_file(&self) -> Option<&Path> {
        self.administrator.as_ref().map(|(file, _)| file.as_path())
    }

    /// Whether the files exist, although they may be out of date.
    pub(crate) fn has_files(&self) -> bool {
        self.record_file.as_deref().into_iter().chain(self.administrator_file()).all(Path::exists)
    }

    /// The administrator's key, which this node accepts even before the cluster has a policy.
    pub(crate) fn implied(&self) -> AllowList {
        let mut list = AllowList::default();
        if let Some((node, key)) = self.administrator_key() {
            list.imply(key, Allowed { node, role: Role::Admin, until: None });
        }
        list
    }

    /// Maintains everything until the future is dropped.
    pub(crate) async fn run(mut self, node: Node) -> Infallible {
        let mut has_failed = false;
        loop {
            let saved = self.save(&node);
            if let (Err(error), false) = (&saved, has_failed) {
                tracing::warn!(%error, "cannot record the members; a restart may need --peer");
            }
            has_failed = saved.is_err();
            // The attempt is short, so that the members are also recorded without a quorum.
            if let Err(error) = self.add_identities(&node, POLL_INTERVAL * 4).await {
                tracing::debug!(%error, "the policy does not have this member yet");
            }
            if let Err(error) = self.mark_derived(&node).await {
                tracing::debug!(%error, "the store does not know the derived keys yet");
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Writes the files if the members have changed.
    pub(crate) fn save(&mut self, node: &Node) -> Result<(), KeyFileError> {
        let members = self.members(node);
        if members != self.record.members {
            node.introduce(&members);
            self.record.members = members;
            self.is_saved = false;
        }
        self.set_cluster_key(cluster_key(node));
        if self.is_saved {
            return Ok(());
        }
        if let Some((file, token)) = &self.administrator {
            // The operator may have put the token that replaces this one into its file.
            let rotated = TokenSource::File(file.clone()).read().ok().filter(Token::is_redeemable);
            let token = rotated.unwrap_or_else(|| token.clone());
            let text = token.with_members(&self.record.members).reveal();
            write_private(file, &(text + "\n"))?;
        }
        self.record_file.iter().try_for_each(|file| self.record.write(file))?;
        self.is_saved = true;
        Ok(())
    }

    /// Gives the administrator's token this key of the cluster, if there is one.
    pub(crate) fn set_cluster_key(&mut self, key: Option<PublicKey>) {
        if let Some((_, token)) = &mut self.administrator
            && key.is_some()
            && !token.is_redeemable()
            && token.cluster_key() != key
        {
            *token = token.clone().with_cluster_key(key);
            self.is_saved = false;
        }
    }

    /// The linked members that the policy knows, and the earlier ones that it has not revoked. A
    /// member that only an allow-list file admits is left out, so that the file can withdraw it.
    fn members(&self, node: &Node) -> Vec<Contact> {
        let policy = node.access().policy();
        let role = |it: &Contact| Some(policy.identify_key(&it.address.key()?)?.role());
        let mut members = zmesh_node::join::members(node);
        members.retain(|it| it.node == *node.id() || role(it) == Some(Role::Peer));
        for earlier in &self.record.members {
            let is_linked = members.iter().any(|it| it.node == earlier.node);
            if !is_linked && role(earlier).is_none_or(|role| role == Role::Peer) {
                members.push(earlier.clone());
            }
        }
        members.sort();
        members
    }

    /// Adds the keys that the policy does not know.
    pub(crate) async fn add_identities(
        &self,
        node: &Node,
        timeout: Duration,
    ) -> Result<(), access::Error> {
        let access = node.access().with_timeout(timeout);
        let own = node.keys().map(KeyPair::public).filter(|_| self.record.log_groups.is_some());
        let own = own.map(|key| (node.id().clone(), Role::Peer, key));
        let administrator = self.administrator_key().map(|(name, key)| (name, Role::Admin, key));
        for (name, role, key) in own.into_iter().chain(administrator) {
            if additions(access.policy().definition(), &name, role, key).is_empty() {
                continue;
            }
            let latest = access.read().await?;
            let changes = additions(&latest, &name, role, key);
            if !changes.is_empty() {
                access.change([Change::Expect(latest.revision)].into_iter().chain(changes)).await?;
            }
        }
        Ok(())
    }

    /// Lets the store know which keys come from the cluster secret, so that it bans no member's name.
    async fn mark_derived(&mut self, node: &Node) -> Result<(), access::Error> {
        let access = node.access().with_timeout(POLL_INTERVAL * 4);
        let policy = access.policy();
        let mut present = self.derived.clone();
        present.retain(|key| policy.identify_key(key).is_some_and(|it| it.role() == Role::Peer));
        if !present.is_subset(&self.marked) {
            amend_policy(&access, vec![LedgerStep::MarkDerived(present.clone())], Vec::new())
                .await?;
            tracing::info!(keys = present.len(), "recorded the keys that derive from the secret");
        }
        self.marked = present;
        Ok(())
    }

    fn administrator_key(&self) -> Option<(NodeId, PublicKey)> {
        let (_, token) = self.administrator.as_ref().filter(|it| !it.1.is_redeemable())?;
        Some((token.name()?.clone(), token.guest()?.public()))
    }
}

/// The changes that make `key` the only key of the identity `name`. There are none if the policy
/// knows the key, or gives the name another role.
fn additions(policy: &Definition, name: &NodeId, role: Role, key: PublicKey) -> Vec<Change> {
    let is_known = policy.revoked_keys.contains(&key)
        || policy.identities.values().any(|account| account.keys.contains(&key));
    let mut account = policy.identities.get(name).cloned().unwrap_or_else(|| Account::new(role));
    if is_known || account.role != role {
        return Vec::new();
    }
    let earlier = std::mem::replace(&mut account.keys, [key].into());
    let revoked = earlier.into_iter().map(Change::RevokeKey);
    revoked.chain([Change::AddIdentity(name.clone(), account)]).collect()
}
