//! Shell: The client of the key-value store. It works on any node that is linked to a replica.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;

use super::command::{Command, Entry, Events, KeyRange, Lease, Limits, Query, Response, State};
use super::error::Error;
use crate::id::NodeId;
use crate::node::Node;
#[cfg(feature = "replica")]
use crate::replica::Replica;
use crate::replica::session::{IdempotencyKey, Inquiry};
use crate::replica::{AckLevel, Acknowledged, Acks, Applied, Client, ClientError, CommandId};

mod lock;
mod read;
mod revision;
mod watch;
mod write;

pub use lock::{Fence, Guard};
pub use read::{Get, List, Pages, Stale};
pub use revision::{InvalidRevision, Revision};
pub use watch::{Watch, WatchFrom};
pub use write::{Add, Clear, Set, Txn};

/// The name of the service that all replicas of the store run.
pub const SERVICE: &str = "kv";

/// An operation in progress.
type Task<T> = Pin<Box<dyn Future<Output = Result<T, Error>> + Send>>;

/// A handle to the key-value store of the mesh. Clones are cheap.
///
/// The node has to run a replica itself ([`local`](Self::local)) or be linked to at least one. Any replica
/// forwards operations to the leader. What fails is tried again until the timeout (5 s unless
/// [`timeout`](Self::with_timeout) is called), so a change of leader is not an error. A write is applied at
/// most once, however often it was submitted: the handle and its clones share a
/// [session](crate::replica::session). If the outcome of a write is not known in time, the error says so
/// ([`Error::effect`]), and [`inquire`](Self::inquire) can find it out later.
///
/// Operations are built first and start when they are awaited. Dropping the future of a write does not cancel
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
/// // Only if nobody has changed it since; otherwise `Error::Conflict` says at which revision it is.
/// kv.set("colour", "blue").if_revision(found.revision).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Kv {
    client: Client,
    timeout: Duration,
    acks: Acks,
}

/// A write that was acknowledged.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Written {
    /// The revision of the last change of the store: this one, if it changed anything. A read with this
    /// revision or a higher one sees the write. 0 if the level is below that of the quorum: nothing is known
    /// to have changed then.
    pub revision: u64,
    /// The log index of the command, where it was applied first; for the level `leader`, where it is in the
    /// leader's log; 0 for the level `none`.
    pub index: u64,
    /// The term of the leader that answered.
    pub term: u64,
    /// How durable the write is.
    pub level: AckLevel,
    /// What the key had before, if requested.
    pub previous: Option<Entry>,
}

impl Kv {
    /// A handle that reaches the store through `node`. Operations take at most 5 s.
    pub fn new(node: &Node) -> Self {
        Self::with(Client::new(node, SERVICE))
    }

    /// A handle for a node that runs a replica itself: operations are sent to that one first.
    #[cfg(feature = "replica")]
    pub fn local(node: &Node, replica: &Replica) -> Self {
        Self::with(Client::local(node, SERVICE, replica))
    }

    fn with(client: Client) -> Self {
        Self { client, timeout: Duration::from_secs(5), acks: Acks::Quorum }
    }

    /// The longest that an operation may take, retries included [default: 5 s].
    pub fn with_timeout(self, timeout: Duration) -> Self {
        Self { client: self.client.with_timeout(timeout), timeout, ..self }
    }

    /// [`with_timeout`](Self::with_timeout), under its former name.
    #[doc(hidden)]
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }

    /// The longest that an operation may take.
    #[cfg(feature = "document")]
    pub(crate) fn operation_timeout(&self) -> Duration {
        self.timeout
    }

    /// Writes without a session: see [`Client::at_most_once`].
    pub fn at_most_once(self) -> Self {
        Self { client: self.client.at_most_once(), ..self }
    }

    /// A handle for one write that is applied once, whichever program makes it and however often: see
    /// [`Client::once`].
    pub fn once(&self, key: IdempotencyKey) -> Self {
        Self { client: self.client.once(key), ..self.clone() }
    }

    /// When writes of this handle return [default: [`Acks::Quorum`]]. Their results say how durable they are.
    /// A write that depends on the state of the store, such as one with a condition or a lease, always waits
    /// for a quorum.
    pub fn with_acks(self, acks: Acks) -> Self {
        Self { acks, ..self }
    }

    /// [`with_acks`](Self::with_acks), under its former name.
    #[doc(hidden)]
    pub fn acks(self, acks: Acks) -> Self {
        self.with_acks(acks)
    }

    /// A handle that only uses the store of this cluster: see [`Client::of_cluster`].
    pub fn of_cluster(&self, cluster: Uuid) -> Self {
        Self { client: self.client.of_cluster(cluster), ..self.clone() }
    }

    /// A handle that stays with the present cluster, for programs that remember something that only this
    /// cluster knows: see [`Client::pinned`].
    ///
    /// # Errors
    ///
    /// [`Error`]: the present cluster could not be found out. Nothing was changed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn pinned(&self) -> Result<Self, Error> {
        Ok(Self { client: self.client.pinned().await?, ..self.clone() })
    }

    /// A handle for what depends on a revision. A bare number is taken for one of the cluster that the handle
    /// used last; 0 means the same in every cluster.
    #[doc(hidden)]
    pub fn of_revision(&self, revision: Revision) -> Self {
        let last = || self.client.cluster().filter(|_| revision.number > 0);
        let cluster = revision.cluster.or_else(last);
        cluster.map_or_else(|| self.clone(), |cluster| self.of_cluster(cluster))
    }

    /// Whether an error only says that there is another cluster now, with which this handle may continue.
    fn goes_on_after(&self, error: &Error) -> bool {
        let is_another = matches!(error, Error::Client(ClientError::OtherCluster { .. }));
        is_another && !self.client.is_pinned()
    }

    /// A handle for what depends on a lease or on the token of a lock.
    fn of_number(&self, number: u64) -> Self {
        Self { client: self.client.of_number(number), ..self.clone() }
    }

    /// The client of the service, with the session that the writes of this handle use.
    pub fn client(&self) -> &Client {
        &self.client
    }

    /// Sets the value of `key`, under conditions if some are added. Returns once the write is on the disks of
    /// a quorum and applied, unless [`acks`](Self::with_acks) says otherwise.
    ///
    /// Keys have 1 to 4,096 bytes, values up to 8 MiB; both may be any bytes. A node with a lower payload
    /// limit takes less.
    pub fn set(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Set {
        Set::new(self, key.into(), value.into())
    }

    /// Removes a key. It is not an error if there is none, unless that is a condition.
    pub fn clear(&self, key: impl Into<Bytes>) -> Clear {
        Clear::new(self, key.into())
    }

    /// The same as [`set`](Self::set).
    pub fn put(&self, key: impl Into<Bytes>, value: impl Into<Bytes>) -> Set {
        self.set(key, value)
    }

    /// The same as [`clear`](Self::clear).
    pub fn delete(&self, key: impl Into<Bytes>) -> Clear {
        self.clear(key)
    }

    /// Adds to a counter, which is a value that is a decimal number, and returns the new number. A key
    /// without a value counts as 0.
    pub fn add(&self, key: impl Into<Bytes>, delta: i64) -> Add {
        Add::new(self, key.into(), delta)
    }

    /// Several operations in one: all or none, and no other write comes between them.
    pub fn txn(&self) -> Txn {
        Txn::new(self)
    }

    /// The value of a key; none if it has none. Sees every write that any client got acknowledged before the
    /// call, unless [`at_least`](Get::at_least) or [`at`](Get::at) is used.
    pub fn get(&self, key: impl Into<Bytes>) -> Get {
        Get::new(self, key.into())
    }

    /// What one replica has applied for a key, however old that is, and up to which log index. Works without
    /// a quorum, and may miss acknowledged writes.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn get_stale(&self, replica: &NodeId, key: impl Into<Bytes>) -> Result<Stale, Error> {
        let query = Query::Entry { key: key.into(), revision: 0 }.encode()?;
        let answer = self.client.query_stale(replica, query).await?;
        let index = answer.1.index;
        Ok(Stale { entry: read::entry(&answer)?, index })
    }

    /// Keys with their values, in order and in pages.
    pub fn list(&self, range: KeyRange) -> List {
        List::new(self, range)
    }

    /// The number of keys in a range that have a value.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn count(&self, range: KeyRange) -> Result<u64, Error> {
        let mut pages = self.list(range).count_only().pages();
        let mut count = 0;
        while let Some(page) = pages.next().await? {
            count += page.matched;
        }
        Ok(count)
    }

    /// Watches some keys: returns every change from now on, or after a revision.
    pub fn watch(&self, range: KeyRange) -> WatchFrom {
        WatchFrom::new(self, range)
    }

    /// The changes of a key after a revision, the oldest first, as far back as history goes and at most
    /// `limit` of them. The revision is a number, or a [`Revision`].
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn history(
        &self,
        key: impl Into<Bytes>,
        after: impl Into<Revision>,
        limit: u32,
    ) -> Result<Events, Error> {
        let after = after.into();
        let query = Query::History { key: key.into(), after: after.number, limit };
        let (node, response) = self.of_revision(after).ask(&query).await?;
        let Response::Events(events) = response else { return Err(odd(node)) };
        Ok(events)
    }

    /// The size of the store, its limits, and how far its history goes back.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn state(&self) -> Result<State, Error> {
        let (node, response) = self.ask(&Query::State).await?;
        let Response::State(state) = response else { return Err(odd(node)) };
        Ok(state)
    }

    /// Sets how large the store may become, on all replicas.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn limits(&self, limits: Limits) -> Result<Written, Error> {
        self.write(&Command::Limits(limits)).await
    }

    /// Forgets the history before a revision. Limits do that by themselves; this is for doing it earlier.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn compact(&self, revision: u64) -> Result<Written, Error> {
        self.write(&Command::Compact { revision }).await
    }

    /// Opens a lease: keys that are [set](Set::lease) with it are cleared when it has not been kept alive for
    /// `ttl` (100 ms to a year).
    ///
    /// A replicated command ends it, never early by the leader's clock. A new leader starts to count from
    /// zero, so the lease ends late if the leader changes.
    ///
    /// # Errors
    ///
    /// As [`Set`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: a lease that nobody keeps alive ends by itself.
    pub async fn grant(&self, ttl: Duration) -> Result<Lease, Error> {
        loop {
            let kv = self.pinned().await?;
            let granted = match kv.lease(&Command::Grant { ttl }).await {
                // There is another cluster since, and nothing was done.
                Err(error) if self.goes_on_after(&error) => continue,
                granted => granted?,
            };
            let cluster = kv.client.cluster();
            if cluster.is_none_or(|cluster| self.client.knows_apart(granted.id, cluster)) {
                return Ok(granted);
            }
            kv.write(&Command::Revoke { lease: granted.id }).await?;
        }
    }

    /// Renews a lease: its time begins anew.
    ///
    /// # Errors
    ///
    /// As [`Set`]; [`Failure::LeaseUnknown`](super::Failure::LeaseUnknown) if it has ended.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn keep_alive(&self, lease: u64) -> Result<Lease, Error> {
        self.of_number(lease).lease(&Command::Keep { lease }).await
    }

    /// Ends a lease and clears its keys, in one step.
    ///
    /// # Errors
    ///
    /// As [`keep_alive`](Self::keep_alive).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn revoke(&self, lease: u64) -> Result<Written, Error> {
        self.of_number(lease).write(&Command::Revoke { lease }).await
    }

    /// The leases with an id above `after`, in the order of their ids, at most `limit`.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn leases(&self, after: u64, limit: u32) -> Result<Vec<Lease>, Error> {
        let (node, response) = self.ask(&Query::Leases { after, limit }).await?;
        let Response::Leases { leases, .. } = response else { return Err(odd(node)) };
        Ok(leases)
    }

    /// What became of a write whose outcome was [unknown](ClientError::Unknown). If it was applied, its
    /// response is a [`Response`].
    ///
    /// # Errors
    ///
    /// [`Error`]; an inquiry changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn inquire(&self, command: CommandId) -> Result<Inquiry, Error> {
        Ok(self.client.inquire(command).await?)
    }

    /// Has a command applied, and returns the store's response.
    async fn command(&self, command: &Command) -> Result<(NodeId, Applied, Response), Error> {
        let bytes = command.encode()?;
        let acks = match self.acks {
            Acks::None | Acks::Leader => Acks::Quorum,
            acks @ (Acks::Quorum | Acks::All { .. }) => acks,
        };
        let (node, acknowledged) = self.client.command_with(bytes, acks).await?;
        let Acknowledged::Applied(applied) = acknowledged else { return Err(odd(node)) };
        let Ok(response) = Response::decode(&applied.response) else { return Err(odd(node)) };
        Ok((node, applied, response.accepted()?))
    }

    /// Has a command applied whose only response is that it is done.
    async fn write(&self, command: &Command) -> Result<Written, Error> {
        let (node, acknowledged) = self.client.command_with(command.encode()?, self.acks).await?;
        let level = acknowledged.level();
        let unseen = |index, term| Written { revision: 0, index, term, level, previous: None };
        let applied = match acknowledged {
            Acknowledged::Applied(applied) => applied,
            Acknowledged::Accepted { index, term, .. } => return Ok(unseen(index, term)),
            Acknowledged::Sent => return Ok(unseen(0, 0)),
        };
        let Ok(response) = Response::decode(&applied.response) else { return Err(odd(node)) };
        let Response::Done { revision } = response.accepted()? else { return Err(odd(node)) };
        Ok(Written::of(revision, &applied))
    }

    async fn lease(&self, command: &Command) -> Result<Lease, Error> {
        let (node, _, response) = self.command(command).await?;
        let Response::Leases { leases, .. } = response else { return Err(odd(node)) };
        leases.first().copied().ok_or_else(|| odd(node))
    }

    /// Sends a query to the leader.
    async fn ask(&self, query: &Query) -> Result<(NodeId, Response), Error> {
        let (node, applied) = self.client.query(query.encode()?).await?;
        let Ok(response) = Response::decode(&applied.response) else { return Err(odd(node)) };
        Ok((node, response.accepted()?))
    }
}

impl Written {
    fn of(revision: u64, applied: &Applied) -> Self {
        let Applied { index, term, level, .. } = *applied;
        Self { revision, index, term, level, previous: None }
    }
}

/// The answer does not fit the question.
fn odd(node: NodeId) -> Error {
    ClientError::InvalidAnswer { node }.into()
}
