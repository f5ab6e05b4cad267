//! Shell: The key-value store client. It works on any node that is linked to a replica.

use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::feature::Feature;
use zmesh_base::{NodeId, erased};
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_protocol::access::Identity;
use zmesh_protocol::replica::ack::{AckLevel, Acks, Applied};
use zmesh_protocol::replica::submission::{CommandId, IdempotencyKey, Inquiry};

use super::command::edit::Expiry;
use super::command::{Entry, Failure, KeyRange, Lease, Limits, PAGE_LIMIT_MAX, State};
use super::error::Error;
use super::table::{
    CompactHistory, GetEntry, GetState, GrantLease, KeepLease, ListLeases, RevokeLease, SetLimits,
    StoreCommand, StoreQuery,
};
use crate::paged::{ListPart, PagedList, page_size};
use crate::replica::{AsLocalReplica, Client, ClientError, LocalReplica};

mod capacity;
mod get_many;
mod history;
mod key_ref;
pub(crate) mod lock;
pub(crate) mod outbox;
pub(crate) mod policy;
mod read;
mod requests;
mod revision;
pub(crate) mod snapshot;
pub(crate) mod watch;
pub(crate) mod write;
mod write_many;

pub use get_many::GetMany;
pub use key_ref::KeyRef;
pub use lock::{Fence, Guard, KeptLease};
pub use outbox::{
    Backlog, Committed, CreateFeed, DeliveryTime, OutboxCommand, OutboxTxn, PendingRecord,
};
pub use read::{Get, List, Pages, Stale};
use requests::Respondent;
pub use revision::{InvalidRevision, Revision};
use serde::de::DeserializeOwned;
pub use snapshot::StoreSnapshot;
pub use watch::{Watch, WatchFrom};
pub use write::{Add, Clear, Set, Txn};
pub use write_many::{ClearMany, SetMany};
use zmesh_base::internals;

/// The service name shared by all replicas of the store.
pub const SERVICE: &str = "kv";

/// How long an operation waits for the members to agree on a feature above the floor, and how often
/// it checks.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(3);
const AGREEMENT_POLL: Duration = Duration::from_millis(20);

/// An operation in progress.
type Task<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// A handle to the key-value store of the mesh. Clones are cheap.
///
/// The node must run a replica ([`local`](Self::local)) or be linked to at least one. Any replica
/// forwards operations to the leader. Failed operations are retried until the timeout (5 s unless
/// set with [`with_timeout`](Self::with_timeout)), so a leader change is not an error. A write is
/// applied at most once despite retries, because the handle and its clones share a
/// [session](crate::replica::session). If a write's outcome is still unknown at the timeout,
/// [`Error::effect`] reports that, and [`inquire`](Self::inquire) can determine the outcome later.
///
/// A key is a literal or an owned string. For a borrowed one, use [`key`](Self::key).
///
/// Operations are builders that start when awaited. Dropping the future of a write does not cancel
/// it.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), zmesh::kv::Error> {
/// let kv = zmesh::kv::Kv::new(&node);
/// let written = kv.set("colour", "green").await?;
/// let found = kv.get("colour").await?.expect("it was just written");
/// assert_eq!((found.value.as_ref(), found.revision), (&b"green"[..], written.revision));
///
/// // Compare-and-swap. If the key has changed, `Error::Conflict` contains its current revision.
/// kv.set("colour", "blue").if_revision(found.revision).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Kv {
    client: Client,
    timeout: Duration,
    acks: Acks,
    /// Whether the handle sees [rows](Self::rows) instead of keys.
    sees_rows: bool,
    /// Whether its edits may exceed the store's limit.
    is_restoring: bool,
}

/// The result of an acknowledged write.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Written {
    /// The store's latest revision. If the write changed anything, this is the revision of the
    /// write. A read at this revision or later sees the write. Below acknowledgement level `quorum`
    /// the field is 0, because the write is not known to have been applied.
    pub revision: u64,
    /// The Raft log index at which the command was first applied. At acknowledgement level
    /// `leader`, this is the command's index in the leader's log; at level `none`, it is 0.
    pub index: u64,
    /// The term of the responding leader.
    pub term: u64,
    /// The acknowledgement level reached.
    pub level: AckLevel,
    /// The key's previous entry, if requested.
    pub previous: Option<Entry>,
}

#[internals]
impl Kv {
    /// Creates a handle that accesses the store through `node`, with a 5 s operation timeout.
    pub fn new(node: &impl AsMesh) -> Self {
        Self::with(Client::new(node, SERVICE))
    }

    /// Creates a handle for a node that runs a replica. Operations try that replica first.
    pub fn local(node: &impl AsMesh, replica: &impl AsLocalReplica) -> Self {
        Self::with_local_replica(node.as_mesh(), Some(replica.as_local()))
    }

    #[internal]
    pub(crate) fn with_local_replica(node: &Mesh, local: Option<Arc<dyn LocalReplica>>) -> Self {
        Self::with(Client::with_local_replica(node, SERVICE, local))
    }

    /// A handle that sends each operation alone.
    pub(crate) fn unmerged(node: &Mesh, local: Option<Arc<dyn LocalReplica>>) -> Self {
        Self::of_client(Client::with_local_replica(node, SERVICE, local))
    }

    fn with(client: Client) -> Self {
        let command = StoreCommand::is_mergeable;
        let query = StoreQuery::is_mergeable;
        Self::of_client(client.merging(crate::replica::Mergeable { command, query }))
    }

    fn of_client(client: Client) -> Self {
        Self {
            client,
            timeout: Duration::from_secs(5),
            acks: Acks::Quorum,
            sees_rows: false,
            is_restoring: false,
        }
    }

    /// Sets the operation timeout, including retries [default: 5 s].
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), timeout, ..self }
    }

    /// An alias for [`with_timeout`](Self::with_timeout).
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }

    /// The operation timeout.
    #[cfg(feature = "document")]
    pub(crate) fn operation_timeout(&self) -> Duration {
        self.timeout
    }

    /// Writes without a session: see [`Client::at_most_once`].
    pub fn at_most_once(self) -> Self {
        Self { client: self.client.at_most_once(), ..self }
    }

    /// Returns a handle for one idempotent write: repeating it with the same key, from any process,
    /// applies it only once. See [`Client::once`].
    pub fn once(&self, key: IdempotencyKey) -> Self {
        Self { client: self.client.once(key), ..self.clone() }
    }

    /// Returns a handle whose operations the replicas check under `identity`. See
    /// [`Client::on_behalf_of`].
    #[must_use]
    pub fn on_behalf_of(&self, identity: Identity) -> Self {
        Self { client: self.client.on_behalf_of(identity), ..self.clone() }
    }

    /// Sets the acknowledgement level for this handle's writes [default: [`Acks::Quorum`]]. Each
    /// result reports the level reached. A write that depends on the store's state, such as one
    /// with a condition or lease, always waits for a quorum.
    pub fn with_acks(self, acks: Acks) -> Self {
        Self { acks, ..self }
    }

    /// Returns a handle that reads and writes the rows in which keys are stored, including those
    /// with the [reserved prefix](super::command::RESERVED).
    #[internal]
    pub(crate) fn rows(&self) -> Self {
        Self { sees_rows: true, ..self.clone() }
    }

    #[internal]
    pub(crate) fn always_in_session(self) -> Self {
        Self { client: self.client.always_in_session(), ..self }
    }

    #[internal]
    pub(crate) fn restoring(&self) -> Self {
        Self { is_restoring: true, ..self.clone() }
    }

    /// Returns a handle pinned to the given cluster. See [`Client::of_cluster`].
    pub fn of_cluster(&self, cluster: Uuid) -> Self {
        Self { client: self.client.of_cluster(cluster), ..self.clone() }
    }

    /// Returns a handle pinned to the current cluster, for applications that hold cluster-specific
    /// state. See [`Client::pinned`].
    ///
    /// # Errors
    ///
    /// [`Error`]: the current cluster could not be determined. Nothing was changed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn pinned(&self) -> Result<Self, Error> {
        Ok(Self { client: self.client.pinned().await?, ..self.clone() })
    }

    /// Returns a handle pinned to the revision's cluster. A revision without a cluster refers to
    /// the cluster that the handle last used, except for revision 0, which is valid in every
    /// cluster.
    #[internal]
    pub(crate) fn of_revision(&self, revision: Revision) -> Self {
        let last = || self.client.cluster().filter(|_| revision.number > 0);
        let cluster = revision.cluster.or_else(last);
        cluster.map_or_else(|| self.clone(), |cluster| self.of_cluster(cluster))
    }

    /// Whether `error` reports that the cluster was replaced and this handle, being unpinned, may
    /// retry in the new cluster.
    fn may_follow_cluster_change(&self, error: &Error) -> bool {
        let is_another = matches!(error, Error::Client(ClientError::OtherCluster { .. }));
        is_another && !self.client.is_pinned()
    }

    /// Returns a handle for the cluster that issued this lease id or fencing token.
    fn of_number(&self, number: u64) -> Self {
        Self { client: self.client.of_number(number), ..self.clone() }
    }

    /// The underlying replica client, whose session this handle's writes use.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sets the value of `key`, optionally under conditions. Returns once the write is durable on a
    /// quorum and applied, unless changed with [`with_acks`](Self::with_acks).
    ///
    /// Keys are 1 to 4,096 bytes and values up to 8 MiB; both may contain any bytes. A node with a
    /// lower payload limit accepts less. The write replaces the whole key, including its type and
    /// expiry.
    pub fn set(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Set {
        Set::new(self, key.into(), value.into())
    }

    /// Makes a key of any type expire after `ttl`, replacing its earlier expiry. Returns whether the
    /// key exists. See [`Set::ttl`].
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn expire(&self, key: impl Into<Bytes>, ttl: Duration) -> Result<bool, Error> {
        write::expire(self, key.into(), Expiry::After(ttl)).await
    }

    /// Removes a key's expiry. Returns whether the key exists.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn persist(&self, key: impl Into<Bytes>) -> Result<bool, Error> {
        write::expire(self, key.into(), Expiry::Never).await
    }

    /// Deletes a key of any type. Succeeds if the key does not exist, unless a condition requires it.
    pub fn clear(&self, key: impl Into<Bytes>) -> Clear {
        Clear::new(self, key.into())
    }

    /// An alias for [`set`](Self::set).
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Set {
        self.set(key, value)
    }

    /// An alias for [`clear`](Self::clear).
    pub fn delete(&self, key: impl Into<Bytes>) -> Clear {
        self.clear(key)
    }

    /// Adds `delta` to a counter, stored as a decimal number, and returns the new value. A missing
    /// key counts as 0.
    pub fn add(&self, key: impl Into<Bytes>, delta: i64) -> Add {
        Add::new(self, key.into(), delta)
    }

    /// Builds a transaction: several operations applied atomically, with no other write in between.
    pub fn txn(&self) -> Txn {
        Txn::new(self)
    }

    /// Reads a key, yielding `None` if it does not exist. Sees every write acknowledged to any
    /// client before the call, unless [`at_least`](Get::at_least) or [`at`](Get::at) is used.
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        Get::new(self, key.into())
    }

    /// Reads a key from one replica's applied state, however stale, and also returns the replica's
    /// applied index. Works without a quorum, but may miss acknowledged writes.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn get_stale(&self, replica: &NodeId, key: impl Into<Bytes>) -> Result<Stale, Error> {
        let query = GetEntry { key: key.into(), revision: 0 };
        let answer = self.ask(Respondent::Stale(replica), &query, 0, None).await?;
        let index = answer.applied.index;
        Ok(Stale { entry: read::value(self.entry(answer))?, index })
    }

    /// Lists keys and their values in key order, at one revision.
    pub fn list(&self, range: KeyRange) -> List {
        List::new(self, range)
    }

    /// Counts the keys in a range.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn count(&self, range: KeyRange) -> Result<u64, Error> {
        let mut pages = self.list(range).count_only().pages();
        let mut count = 0;
        while let Some(page) = pages.next().await? {
            count += page.matched;
        }
        Ok(count)
    }

    /// Watches a key range for every change from now on, or after a given revision.
    pub fn watch(&self, range: KeyRange) -> WatchFrom {
        WatchFrom::new(self, range)
    }

    /// Returns the store's size, limits and oldest retained revision.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn state(&self) -> Result<State, Error> {
        Ok(self.ask(Respondent::Leader, &GetState {}, 0, None).await?.found)
    }

    /// Sets the store's size limits on all replicas.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn limits(&self, limits: Limits) -> Result<Written, Error> {
        self.write(&SetLimits { limits }).await
    }

    /// Discards the history before a revision. The history limits do this automatically; use this
    /// to compact sooner.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn compact(&self, revision: u64) -> Result<Written, Error> {
        self.write(&CompactHistory { revision }).await
    }

    /// Grants a lease. Keys [attached](Set::lease) to it are deleted if it is not renewed within
    /// `ttl` (100 ms to one year).
    ///
    /// A lease never expires early. A new leader restarts the TTL, and so does a step of the
    /// members' clocks, so either delays expiry.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the grant. An unused lease simply expires.
    #[erased]
    pub async fn grant(&self, ttl: Duration) -> Result<Lease, Error> {
        loop {
            let kv = self.pinned().await?;
            let granted = match kv.command(&GrantLease { ttl }).await {
                // The cluster was replaced, and the grant had no effect.
                Err(error) if self.may_follow_cluster_change(&error) => continue,
                granted => granted?.found.lease,
            };
            let cluster = kv.client.cluster();
            if cluster
                .is_none_or(|cluster| self.client.record_number_if_unambiguous(granted.id, cluster))
            {
                return Ok(granted);
            }
            kv.write(&RevokeLease { lease: granted.id }).await?;
        }
    }

    /// Renews a lease, restarting its TTL.
    ///
    /// # Errors
    ///
    /// As [`Set`]; [`Failure::LeaseUnknown`](super::Failure::LeaseUnknown) if the lease has expired
    /// or was revoked.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn keep_alive(&self, lease: u64) -> Result<Lease, Error> {
        Ok(self.of_number(lease).command(&KeepLease { lease }).await?.found.lease)
    }

    /// Revokes a lease and atomically deletes its keys.
    ///
    /// # Errors
    ///
    /// As [`keep_alive`](Self::keep_alive).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn revoke(&self, lease: u64) -> Result<Written, Error> {
        self.of_number(lease).write(&RevokeLease { lease }).await
    }

    /// Lists the leases with ids above `after`, sorted by id: all of them, or the first `limit`.
    pub fn leases(&self, after: u64, limit: impl Into<Option<u32>>) -> PagedList<Lease, Error> {
        let limit = limit.into().map(|limit| limit as usize);
        PagedList::new((self.clone(), after), lease_page).limit(limit)
    }

    /// Determines the outcome of a write that failed as [unknown](ClientError::Unknown). If it was
    /// applied, its response decodes as a [`Response`](super::Response).
    ///
    /// # Errors
    ///
    /// [`Error`]; an inquiry has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn inquire(&self, command: CommandId) -> Result<Inquiry, Error> {
        Ok(self.client.inquire(command).await?)
    }

    /// Waits briefly for the members to agree on a feature.
    #[internal]
    pub(crate) async fn require(&self, feature: Feature) -> Result<(), Error> {
        if self.client.is_connected_at(feature.level()) {
            return Ok(());
        }
        // The level is unknown until a replica has answered.
        self.state().await?;
        let agreement = async {
            while !feature.is_enabled_at(self.client.agreed_level()) {
                tokio::time::sleep(AGREEMENT_POLL).await;
            }
        };
        let agreed = tokio::time::timeout(AGREEMENT_TIMEOUT.min(self.timeout), agreement).await;
        Ok(agreed.map_err(|_| Failure::Outdated)?)
    }
}

async fn lease_page(
    position: (Kv, u64),
    wanted: usize,
) -> Result<ListPart<Lease, (Kv, u64)>, Error> {
    let (kv, after) = position;
    let limit = page_size(wanted, PAGE_LIMIT_MAX);
    let leases =
        kv.ask(Respondent::Leader, &ListLeases { after, limit }, 0, None).await?.found.leases;
    let last = leases.last().filter(|_| leases.len() == limit as usize);
    let rest = last.map(|last| (kv, last.id));
    Ok((leases, rest))
}

impl Written {
    fn of(revision: u64, applied: &Applied) -> Self {
        let Applied { index, term, level, .. } = *applied;
        Self { revision, index, term, level, previous: None }
    }
}

impl Get {
    /// Runs the read and decodes the value as JSON. Returns `None` if the key does not exist.
    ///
    /// # Errors
    ///
    /// As [`Get`], and [`Error::Payload`] if the value is not a `T`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn decode<T: DeserializeOwned>(self) -> Result<Option<T>, Error> {
        Ok(self.await?.as_ref().map(Entry::decode).transpose()?)
    }
}
