//! Identities and permissions: one policy for the mesh and every port.
//!
//! The page of `zmesh::access` describes it for users.

// Shell: the handle talks to the store.

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use zmesh_base::feature::Feature;
use zmesh_base::{NodeId, erased};
use zmesh_client::kv::{self, Kv};
use zmesh_commands::kv::command::policy::{PolicyCommand, PolicyTable};
use zmesh_mesh::{Mesh, RegisterError};
use zmesh_protocol::access::amendment::{Amendment, LedgerStep};
use zmesh_protocol::access::expiry::is_replaced;
use zmesh_protocol::access::ledger::StoredPolicy;
pub use zmesh_protocol::access::{
    AUDIT_TOPIC, Account, ByteQuota, Cause, Change, Decision, Definition, Denied,
    ExpiringCredential, Identity, InvalidPolicy, JoinToken, POLICY_BYTES_MAX, Policy, Quota,
    Redemption, Rejected, Rights, Rule, Scope, Span, Token, TokenHash, Verb, Who,
};
use zmesh_protocol::join::addresses::MemberAddress;
pub use zmesh_protocol::join::addresses::StaleToken;
use zmesh_transport::keys::PublicKey;

use crate::Node;

mod audit;
mod clock;
pub(crate) mod contacts;
mod copy;
mod error;
mod follower;
#[cfg(feature = "replica")]
mod member;
mod patches;
mod selector;

pub use audit::AuditEvent;
pub use error::Error;
use follower::PolicyFollower;
#[cfg(feature = "replica")]
pub use member::Membership;
use zmesh_base::internals;
use zmesh_client::internals::*;
pub use zmesh_commands::kv::command::policy::PolicyChange;
use zmesh_mesh::internals::*;
pub use zmesh_mesh::rights::guard::Denial;

/// The name of the copy of the policy in a data directory.
pub const POLICY_FILE: &str = "node.policy";

/// The random bytes of a bearer token.
const TOKEN_BYTES: usize = 32;
/// The most credentials that a status or the metrics name.
const EXPIRING_MAX: usize = 100;

/// A handle to the access policy of a node's mesh. Clones are cheap.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), Box<dyn std::error::Error>> {
/// use zmesh::access::{Account, Change};
/// use zmesh::keys::Role;
///
/// let access = node.access();
/// access
///     .change([
///         Change::AddIdentity("billing".parse()?, Account::new(Role::Client)),
///         Change::Grant("billing write invoices/".parse()?),
///         Change::Enforce(true),
///     ])
///     .await?;
/// let token = access.issue_token("billing".parse()?, None).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Access {
    node: Node,
    timeout: Duration,
    forced: BTreeSet<NodeId>,
}

/// Makes a new node follow the policy and report its denials.
pub(crate) fn start_service(node: &Node, file: Option<PathBuf>) -> Result<(), RegisterError> {
    let follower = PolicyFollower::start(node)?;
    if let Some(file) = file {
        follower.keep_in(node, file);
    }
    #[cfg(feature = "replica")]
    member::sessions::serve(node)?;
    audit::start(node, follower)
}

impl Node {
    /// Returns a handle to the access policy.
    pub fn access(&self) -> Access {
        Access::of(self)
    }
}

#[internals]
impl Access {
    /// Like [`Node::access`], for a crate that has only the node's mesh.
    #[internal]
    pub(crate) fn of(mesh: &Mesh) -> Self {
        let node = Node::from(mesh.clone());
        Self { node, timeout: Duration::from_secs(5), forced: BTreeSet::new() }
    }

    /// Sets the timeout of operations on the store, including retries [default: 5 s].
    #[must_use]
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Allows changes that lock this identity out. Otherwise the cluster refuses a change that takes
    /// away its quorum or its last administrator, or deletes the identity of a running member.
    #[must_use]
    pub fn force(mut self, name: NodeId) -> Self {
        self.forced.insert(name);
        self
    }

    /// The policy that this node applies now. It works without a quorum.
    pub fn policy(&self) -> Arc<Policy> {
        self.node.guard().policy()
    }

    /// Up to 100 credentials in that policy that expire within a week, soonest first. Tokens that a
    /// rotation has replaced are left out.
    pub fn expiring(&self) -> Vec<ExpiringCredential> {
        let policy = self.policy();
        let member = PolicyFollower::of(&self.node).member();
        let ledger = member.as_ref().map(|member| &member.table.ledger);
        let all = policy.expiring(self.now()).into_iter();
        all.filter(|it| !is_replaced(it, policy.definition(), ledger)).take(EXPIRING_MAX).collect()
    }

    /// On a member: up to 100 join tokens that have the addresses of too few of these members.
    #[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only replicas use it"))]
    pub(crate) fn stale_tokens(&self, members: &[MemberAddress]) -> Vec<StaleToken> {
        let Some(member) = PolicyFollower::of(&self.node).member() else { return Vec::new() };
        let PolicyTable { definition, ledger, addresses, .. } = &*member.table;
        let stale = addresses.stale(definition, ledger, members, self.now());
        stale.into_iter().take(EXPIRING_MAX).collect()
    }

    /// Follows the policy. It also changes, with the same revision, when a credential expires.
    #[internal]
    pub(crate) fn changes(&self) -> tokio::sync::watch::Receiver<Arc<Policy>> {
        self.node.guard().policy.subscribe_unordered()
    }

    /// Like [`Builder::policy_file`], for a running node that has none.
    #[internal]
    pub(crate) fn keep_in(&self, file: PathBuf) {
        PolicyFollower::of(&self.node).keep_in(&self.node, file);
    }

    /// On an initial member of a new cluster: refuses clients until the cluster has a policy, and
    /// delays every change that would make its first revision one that is not enforced. A `Server`
    /// calls this, and then submits [`Change::Enforce`]; a program that starts a `Host` may do the same.
    pub fn expect_first_policy(&self) {
        PolicyFollower::of(&self.node).expect_first_policy(&self.node);
    }

    /// Records a denial in the metrics, the log output and the audit topic.
    #[internal]
    pub(crate) fn denied(&self, denied: &Denied) {
        self.node.guard().denied(denied);
    }

    /// Checks an operation against `rights` and the rate quotas, and records a denial.
    ///
    /// # Errors
    ///
    /// [`Denied`]: the caller must not perform the operation.
    #[inline]
    pub fn admit(&self, rights: &Rights, verb: Verb, name: &[u8]) -> Result<(), Denied> {
        self.node.guard().admit(rights, verb, name)
    }

    /// Reads the latest policy from the store's leader.
    ///
    /// # Errors
    ///
    /// [`kv::Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn read(&self) -> Result<Definition, kv::Error> {
        self.kv().policy().await
    }

    /// Applies all changes or none, and returns the policy's revision. It needs the role `admin` or
    /// `peer`, and works in a full store. Nodes apply the new revision within a second.
    ///
    /// # Errors
    ///
    /// - [`Error::Rejected`]: a change does not fit the policy. Nothing was changed.
    /// - [`Error::Store`]: see [`Error::effect`]. The code is `REFUSED` for a change that must be
    ///   [forced](Self::force), and `OUTDATED` for one that needs a higher feature level.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn change(&self, changes: impl IntoIterator<Item = Change>) -> Result<u64, Error> {
        let changes = changes.into_iter().collect();
        self.amend(Vec::new(), changes).await
    }

    /// Like [`change`](Self::change), with steps that change the ledger.
    #[erased]
    pub(crate) async fn amend(
        &self,
        steps: Vec<LedgerStep>,
        mut changes: Vec<Change>,
    ) -> Result<u64, Error> {
        self.fit_to_level(&mut changes).await?;
        let clock = self.node.clock();
        let forced = self.forced.clone();
        let deadline = clock.now() + self.timeout;
        let is_plain = steps.is_empty() && forced.is_empty();
        let by = self.author().await;
        let kv = self.kv().with_timeout(deadline.saturating_since(clock.now()));
        Ok(if is_plain {
            kv.change_policy(&PolicyCommand::Change { changes, by }).await??
        } else {
            kv.amend_policy(Amendment { by, steps, changes, forced }).await??
        })
    }

    /// Below [`Feature::RevokedAdmissions`], the store only retires a join token that it is asked to
    /// revoke. So a revocation fails there, and a retirement is sent as one.
    async fn fit_to_level(&self, changes: &mut [Change]) -> Result<(), kv::Error> {
        let revokes = changes.iter().any(|change| matches!(change, Change::RevokeJoinToken(_)));
        let retires = changes.iter().any(|change| matches!(change, Change::RetireJoinToken(_)));
        if !revokes && !retires {
            return Ok(());
        }
        // The level that this node has seen may lag, and a revocation cannot be undone. So a
        // retirement waits for the level too.
        match self.kv().require(Feature::RevokedAdmissions).await {
            Err(kv::Error::Failed(kv::Failure::Outdated)) if !revokes => {}
            agreed => return agreed,
        }
        for change in changes {
            if let Change::RetireJoinToken(key) = *change {
                *change = Change::RevokeJoinToken(key);
            }
        }
        Ok(())
    }

    /// Like [`read`](Self::read), with the ledger.
    pub(crate) async fn read_stored(&self) -> Result<StoredPolicy, kv::Error> {
        self.kv().stored_policy().await
    }

    /// The oldest key of the cluster, if this node is a member.
    pub(crate) fn cluster_key(&self) -> Option<PublicKey> {
        Some(PolicyFollower::of(&self.node).member()?.table.ledger.cluster_keys.first()?.public)
    }

    pub(crate) const fn node(&self) -> &Node {
        &self.node
    }

    pub(crate) const fn timeout(&self) -> Duration {
        self.timeout
    }

    pub(crate) fn now(&self) -> SystemTime {
        follower::now(&self.node)
    }

    /// Like [`now`](Self::now), after asking a member if this node has not done so lately.
    pub(crate) async fn read_clock(&self) -> SystemTime {
        PolicyFollower::of(&self.node).read_clock(&self.node, self.timeout / 4).await;
        self.now()
    }

    /// Generates a bearer token for an identity. The store keeps only its hash, so it cannot be
    /// shown again.
    ///
    /// # Errors
    ///
    /// As [`change`](Self::change).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future may leave a token in the policy that nobody has.
    pub async fn issue_token(
        &self,
        name: NodeId,
        until: Option<SystemTime>,
    ) -> Result<String, Error> {
        self.issue_token_with(name, until, Vec::new()).await
    }

    /// Like [`issue_token`](Self::issue_token), in one step with changes that come first, such as the
    /// identity and its rules.
    ///
    /// # Errors
    ///
    /// As [`change`](Self::change).
    ///
    /// # Cancel safety
    ///
    /// As `issue_token`.
    pub async fn issue_token_with(
        &self,
        name: NodeId,
        until: Option<SystemTime>,
        mut changes: Vec<Change>,
    ) -> Result<String, Error> {
        let (token, change) = draft_bearer(name, until)?;
        changes.push(change);
        self.change(changes).await?;
        Ok(token)
    }

    fn kv(&self) -> Kv {
        PolicyFollower::of(&self.node).kv(&self.node).with_timeout(self.timeout)
    }

    /// How the audit topic names this node as the author of a change.
    async fn author(&self) -> String {
        if let Some(identity) = self.node.behalf() {
            return identity.name().to_string();
        }
        let Some(key) = self.node.keys().map(|keys| keys.public()) else {
            return self.node.id().to_string();
        };
        if let Some(identity) = self.policy().identify_key(&key) {
            return identity.name().to_string();
        }
        // A node that has just started has no copy of the policy yet.
        let stored = self.kv().with_timeout(self.timeout / 2).policy().await.unwrap_or_default();
        match stored.identities.iter().find(|(_, account)| account.keys.contains(&key)) {
            Some((name, _)) => name.to_string(),
            None => format!("{} with key {key}", self.node.id()),
        }
    }
}

/// Generates a bearer token, and the change that adds it.
pub(crate) fn draft_bearer(
    name: NodeId,
    until: Option<SystemTime>,
) -> Result<(String, Change), Error> {
    let mut random = [0_u8; TOKEN_BYTES];
    getrandom::fill(&mut random).map_err(|error| Error::NoRandomness(error.to_string()))?;
    let token = format!("zmt_{}", random.map(|byte| format!("{byte:02x}")).concat());
    let change = Change::AddToken(name, TokenHash::of(token.as_bytes()), Token::new(until));
    Ok((token, change))
}
