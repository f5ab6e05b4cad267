//! Shell: The log client. It works on any node that is linked to a log replica.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use zmesh_base::{Effect, erased};
use zmesh_commands::log::{GROUPS_LABEL, GROUPS_MAX, group_of, service};
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_protocol::access::Identity;
use zmesh_protocol::replica::ack::Acks;

use super::command::answer::TopicView;
use super::error::Error;
use super::request;
use super::table::ListTopics;
use crate::paged::{ListPart, PagedList, page_size};
use crate::replica::{AsLocalReplica, Client, ClientError, ClientErrorExt, LocalReplica};

mod appending;
mod batch;
pub mod consumers;
mod cursor;
mod discards;
mod lag;
pub(crate) mod lookup;
mod queue;
mod read;
pub(crate) mod relayed;
pub(crate) mod schedule;
mod subjects;
mod tail;
pub(crate) mod topic;
mod unread;

pub use appending::Appending;
pub use cursor::Cursor;
pub use discards::{discarded_by, discarding};
pub use lag::{Lag, OnLag};
pub use read::ReadLimits;
pub use schedule::{ScheduleCommand, Scheduled, ScheduledRecord, Scheduling};
use serde::de::DeserializeOwned;
pub use subjects::{define_subjects, define_subjects_as, log_clients};
pub use tail::Tail;
pub use topic::{Records, Stored, Topic};
use zmesh_base::internals;
use zmesh_commands::log::{QueueOptions, Start, TopicOptions};
use zmesh_protocol::payload::PayloadError;
use zmesh_protocol::replica::ack::AckLevel;

use crate::log::bookmark::TopicOrigin;
use crate::log::client::consumers::delivery::Delivery;

/// The default operation timeout.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the replicated log: ordered topics of records with stable offsets. Clones are cheap.
///
/// The node must run, or be linked to, a replica of every Raft group that it uses. Failed
/// operations are retried until the timeout (5 s unless set with
/// [`with_timeout`](Self::with_timeout)), so a leader change is not an error. Retries never
/// duplicate records: the handle and its clones share one [session](crate::replica::session) per
/// Raft group.
///
/// The model follows Kafka, with cursors from Liftbridge. Unlike a Kafka partition, a topic has no
/// files or heartbeats of its own: a stable hash of its name assigns it to one of a few Raft
/// groups, whose Raft log holds the only copy of its records.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), zmesh::log::Error> {
/// use zmesh::log::{Log, Record, Start};
///
/// let orders = Log::new(&node).topic("orders");
/// let appended = orders.append(Record::with_key("order-7", "two apples")).await?;
/// let mut tail = orders.tail(Start::Offset(appended.first));
/// let next = tail.next().await?;
/// assert_eq!((next.offset, next.record.value.as_ref()), (appended.first, &b"two apples"[..]));
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Log {
    pub(crate) node: Mesh,
    pub(crate) timeout: Duration,
    /// The level that writes wait for.
    acks: Acks,
    /// The replicas running on this node, indexed by Raft group.
    local: Arc<Vec<Arc<dyn LocalReplica>>>,
    groups: Arc<OnceLock<u16>>,
    /// One client per Raft group, created on first use.
    clients: Arc<Mutex<Vec<Option<Client>>>>,
    lookups: Arc<relayed::RelayLookups>,
    unread: Arc<unread::UnreadBatches>,
    /// The identity under which operations are checked, if not that of the node.
    pub(crate) behalf: Option<Identity>,
}

#[internals]
impl Log {
    /// Creates a handle that accesses the log through `node`, with a 5 s operation timeout.
    ///
    /// The number of Raft groups is taken from the replicas' labels once a replica is linked.
    pub fn new(node: &impl AsMesh) -> Self {
        Self {
            node: node.as_mesh().clone(),
            timeout: TIMEOUT,
            acks: Acks::Quorum,
            local: Arc::default(),
            groups: Arc::default(),
            clients: Arc::default(),
            lookups: Arc::default(),
            unread: Arc::default(),
            behalf: None,
        }
    }

    /// Creates a handle for a node that runs a replica of every Raft group, given in group order.
    /// Operations try these replicas first, and tails are served without network I/O.
    pub fn local(node: &impl AsMesh, replicas: Vec<impl AsLocalReplica>) -> Self {
        Self::with_local_replicas(
            node.as_mesh(),
            replicas.iter().map(AsLocalReplica::as_local).collect(),
        )
    }

    pub(crate) fn with_local_replicas(node: &Mesh, local: Vec<Arc<dyn LocalReplica>>) -> Self {
        let groups = u16::try_from(local.len()).unwrap_or(GROUPS_MAX);
        Self { local: Arc::new(local), ..Self::new(node) }.with_groups(groups)
    }

    /// Sets the number of Raft groups, from 1 to 16 [default: as announced by the replicas]. With a
    /// wrong number, topics are not found.
    pub fn with_groups(mut self, groups: u16) -> Self {
        self.groups = Arc::new(OnceLock::from(groups.clamp(1, GROUPS_MAX)));
        self.clients = Arc::default();
        self
    }

    /// Sets the operation timeout, including retries [default: 5 s]. For an append, the timeout
    /// starts when its batch is sent. Before that, the append may wait up to one timeout for queue
    /// capacity and another for the preceding batch.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        // The existing sessions stay with the other clones of this handle.
        self.timeout = timeout;
        self.clients = Arc::default();
        self
    }

    /// Returns a handle with another timeout that shares this handle's sessions.
    #[internal]
    pub(crate) fn within(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// Makes every write wait for [`Acks::All`].
    #[internal]
    pub(crate) fn with_min_insync(self, min_insync: u8) -> Self {
        Self { acks: Acks::All { min_insync }, ..self }
    }

    /// Returns a handle whose operations the replicas check under `identity`. See
    /// [`Client::on_behalf_of`].
    #[must_use]
    pub fn on_behalf_of(&self, identity: Identity) -> Self {
        Self { behalf: Some(identity), lookups: Arc::default(), ..self.clone() }
    }

    /// Returns a handle to a topic, which need not exist. If the name is invalid, every operation
    /// fails.
    ///
    /// Appends through the handle and its clones preserve call order. Separate handles to the same
    /// topic are not ordered relative to each other.
    pub fn topic(&self, name: impl Into<String>) -> Topic {
        Topic::new(self.clone(), name.into())
    }

    /// Lists the topics whose names start with `prefix` and follow `after`, sorted by name: all of
    /// them, or the first `limit`. Both texts may be empty.
    pub fn topics(
        &self,
        prefix: &str,
        after: &str,
        limit: impl Into<Option<u16>>,
    ) -> PagedList<(String, TopicView), Error> {
        let reader =
            TopicsReader { log: self.clone(), prefix: prefix.to_owned(), after: after.to_owned() };
        PagedList::new(reader, TopicsReader::read).limit(limit.into().map(usize::from))
    }

    /// Returns the number of Raft groups, waiting for a peer to announce it if necessary.
    ///
    /// # Errors
    ///
    /// [`Error::GroupsDiffer`] if peers announce different numbers; [`ClientError::NoReplica`] if
    /// no peer announces the number in time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn group_count(&self) -> Result<u16, Error> {
        if let Some(groups) = self.groups.get() {
            return Ok(*groups);
        }
        let announced = self.node.labels().get(GROUPS_LABEL).and_then(|groups| groups.parse().ok());
        let announced = match announced {
            Some(groups) => Some(groups),
            None => {
                let replicas = Filter::has(GROUPS_LABEL);
                let linked = self.node.wait_for_peers(&replicas, 1, self.timeout).await;
                linked.map_err(|_| {
                    if self.node.is_stopped() {
                        ClientError::Stopped { effect: Effect::None }
                    } else {
                        ClientError::NoReplica.or_shut_out(&self.node)
                    }
                })?;
                self.groups_of_peers()?
            }
        };
        let groups = announced.filter(|groups| (1..=GROUPS_MAX).contains(groups));
        let groups = groups.ok_or(ClientError::NoReplica)?;
        Ok(*self.groups.get_or_init(|| groups))
    }

    fn groups_of_peers(&self) -> Result<Option<u16>, Error> {
        let peers = self.node.peers();
        let announced = peers.iter().filter_map(|peer| peer.labels.get(GROUPS_LABEL)?.parse().ok());
        let announced: Vec<u16> = announced.collect();
        match (announced.iter().min(), announced.iter().max()) {
            (Some(one), Some(other)) if one != other => {
                Err(Error::GroupsDiffer { one: *one, other: *other })
            }
            (first, _) => Ok(first.copied()),
        }
    }

    /// Returns the client for a Raft group.
    pub(crate) fn client(&self, group: u16) -> Client {
        let at = usize::from(group);
        let mut clients = self.clients.lock();
        if clients.len() <= at {
            clients.resize(at + 1, None);
        }
        let client = clients[at].get_or_insert_with(|| {
            let local = self.local.get(at).cloned();
            Client::with_local_replica(&self.node, service(group), local)
        });
        let client =
            self.behalf.clone().map_or_else(|| client.clone(), |it| client.on_behalf_of(it));
        client.with_timeout(self.timeout).with_acks(self.acks)
    }

    async fn client_of(&self, topic: &str) -> Result<Client, Error> {
        Ok(self.client(group_of(topic, self.group_count().await?)))
    }
}

/// The position of a read in the list of topics.
#[derive(Clone, Debug)]
struct TopicsReader {
    log: Log,
    prefix: String,
    after: String,
}

impl TopicsReader {
    /// Merges one page of each Raft group.
    async fn read(self, wanted: usize) -> Result<ListPart<(String, TopicView), Self>, Error> {
        let prefix = Bytes::from(self.prefix.clone()).try_into()?;
        let after = Bytes::from(self.after.clone()).try_into()?;
        let limit = page_size(wanted, super::PAGE_ROWS_MAX);
        let query = ListTopics { prefix, after, limit };
        let mut topics = Vec::new();
        for group in 0..self.log.group_count().await? {
            let rows = request::query(&self.log.client(group), query.clone()).await?.rows;
            let name = |name: Bytes| String::from_utf8_lossy(&name).into_owned();
            topics.extend(rows.into_iter().map(|(topic, view)| (name(topic), view)));
        }
        topics.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        topics.truncate(usize::from(limit));
        let last = topics.last().filter(|_| topics.len() == usize::from(limit));
        let rest = last.map(|(last, _)| Self { after: last.clone(), ..self });
        Ok((topics, rest))
    }
}

/// The result of a committed append.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Appended {
    /// The offset of the first record. The others follow consecutively.
    pub first: u64,
    /// The number of records.
    pub count: u64,
    /// The index of the command in the Raft log of the topic's Raft group.
    pub index: u64,
    /// The term of the responding leader.
    pub term: u64,
    /// The acknowledgement level reached.
    pub level: AckLevel,
}

/// The result of an append. Which fields are set depends on the requested acknowledgement level.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct Accepted {
    /// The offset of the first record. It is `None` below acknowledgement level `quorum`, because
    /// the append returns before offsets are assigned.
    pub first: Option<u64>,
    /// The number of records.
    pub count: u64,
    /// The index of the command in the Raft log of the topic's Raft group. It is `None` at
    /// acknowledgement level `none`, which waits for no response.
    pub index: Option<u64>,
    /// The term of the responding leader, or `None` at acknowledgement level `none`.
    pub term: Option<u64>,
    /// The acknowledgement level reached.
    pub level: AckLevel,
}

impl From<Appended> for Accepted {
    fn from(appended: Appended) -> Self {
        let Appended { first, count, index, term, level } = appended;
        Self { first: Some(first), count, index: Some(index), term: Some(term), level }
    }
}

/// A command that can discard unprocessed jobs.
#[derive(Clone, Debug)]
pub enum Discarding {
    /// `Topic::configure`.
    Configure(TopicOptions),
    /// `Topic::configure_queue`.
    ConfigureQueue(QueueOptions),
    /// `Topic::delete`.
    Delete,
    /// The deletion of this consumer group.
    DeleteGroup(String),
    /// A move of this consumer group.
    MoveGroup(String, Start),
    /// `Topic::trim`.
    Trim(u64),
}

/// The topic incarnation that a handle last saw, if any. Shared between clones.
#[derive(Clone, Debug, Default)]
pub(in crate::log) struct KnownTopic(Arc<Mutex<Option<TopicOrigin>>>);

impl KnownTopic {
    fn by(origin: TopicOrigin) -> Self {
        Self(Arc::new(Mutex::new(Some(origin))))
    }

    fn get(&self) -> Option<TopicOrigin> {
        *self.0.lock()
    }

    /// The incarnation that `offset` refers to. Returns `None` for offset 0, which is valid in
    /// every incarnation.
    fn of(&self, offset: u64) -> Option<TopicOrigin> {
        self.get().filter(|_| offset > 0)
    }

    fn set(&self, origin: impl Into<Option<TopicOrigin>>) {
        *self.0.lock() = origin.into();
    }
}

impl Stored {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`](zmesh_commands::log::Record::decode).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}

impl Delivery {
    /// Decodes the record's value as JSON.
    ///
    /// # Errors
    ///
    /// As [`Record::decode`](zmesh_commands::log::Record::decode).
    pub fn decode<T: DeserializeOwned>(&self) -> Result<T, PayloadError> {
        self.record.decode()
    }
}
