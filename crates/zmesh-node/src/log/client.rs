//! Shell: The client of the log. It works on any node that is linked to a replica of it.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;

use super::command::answer::{Answer, InvalidAnswer, TopicView};
use super::command::query::Query;
use super::error::Error;
use crate::id::NodeId;
use crate::log::placement::{GROUPS_LABEL, GROUPS_MAX, group_of, service};
use crate::node::Node;
use crate::node::route::Filter;
use crate::replica::{Client, ClientError, Replica};

mod appended;
mod batch;
pub(super) mod consumers;
mod cursor;
mod known_topic;
mod lag;
mod reach;
mod tail;
mod topic;

pub use appended::{Accepted, Appended};
pub use cursor::Cursor;
pub use lag::{Lag, OnLag};
pub use tail::Tail;
pub use topic::{ReadLimits, Records, Stored, Topic};

/// The longest that an operation may take, unless another timeout is set.
const TIMEOUT: Duration = Duration::from_secs(5);

/// A handle to the log of the mesh: topics of records that keep their order and their offsets. Clones are
/// cheap.
///
/// The node has to be linked to replicas of every group that it uses, or run them itself. What fails is tried
/// again until the timeout (5 s unless [`timeout`](Self::with_timeout) is called), so a change of leader is
/// not an error. Records are appended once, however often they were submitted: the handle and its clones
/// share a [session](crate::replica::session) for each group.
///
/// The model is Kafka's, and the cursors are Liftbridge's. But a topic is not a partition with files and
/// heartbeats of its own: it lies in one of a few replicated groups, by a stable hash of its name, and the
/// log of the group is the only copy of its records.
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
    node: Node,
    timeout: Duration,
    /// The replicas that the node runs itself, by group.
    local: Arc<Vec<Replica>>,
    groups: Arc<OnceLock<u16>>,
    /// One for each group that was used.
    clients: Arc<Mutex<Vec<Option<Client>>>>,
}

impl Log {
    /// A handle that reaches the log through `node`. Operations take at most 5 s.
    ///
    /// The number of groups is what the replicas announce, once one is linked.
    pub fn new(node: &Node) -> Self {
        Self {
            node: node.clone(),
            timeout: TIMEOUT,
            local: Arc::default(),
            groups: Arc::default(),
            clients: Arc::default(),
        }
    }

    /// A handle for a node that runs a replica of every group itself, given in their order: operations are
    /// sent to these first, and tails are served without the network.
    #[cfg(feature = "replica")]
    pub fn local(node: &Node, replicas: Vec<Replica>) -> Self {
        let groups = u16::try_from(replicas.len()).unwrap_or(GROUPS_MAX);
        Self { local: Arc::new(replicas), ..Self::new(node) }.with_groups(groups)
    }

    /// How many groups the log has, from 1 to 16 [default: what its replicas announce]. With a wrong number,
    /// topics are not found.
    pub fn with_groups(mut self, groups: u16) -> Self {
        self.groups = Arc::new(OnceLock::from(groups.clamp(1, GROUPS_MAX)));
        self.clients = Arc::default();
        self
    }

    /// [`with_groups`](Self::with_groups), under its former name.
    #[doc(hidden)]
    pub fn groups(self, groups: u16) -> Self {
        self.with_groups(groups)
    }

    /// The longest that an operation may take, retries included [default: 5 s]. For an append it counts from
    /// when its batch is sent; before that, the append may have waited as long for room, and for the batch
    /// before it.
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        // Clients keep the timeout, and the session stays with the handle that it came from.
        self.timeout = timeout;
        self.clients = Arc::default();
        self
    }

    /// [`with_timeout`](Self::with_timeout), under its former name.
    #[doc(hidden)]
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }

    /// The handle to a topic, whether it exists or not. With an invalid name, every operation is refused.
    ///
    /// The handle and its clones append in the order of their calls. There is no such order between separate
    /// handles of the same topic.
    pub fn topic(&self, name: impl Into<String>) -> Topic {
        Topic::new(self.clone(), name.into())
    }

    /// The topics whose names begin with `prefix`, sorted by name, from behind `after` on (an empty one
    /// begins with the first): at most `limit`, and at most 1,000. With a `limit` of up to 1,000, fewer
    /// topics mean that there are no more.
    ///
    /// The groups are queried one after the other, each through its leader: a topic that exists during the
    /// whole call is never left out.
    ///
    /// # Errors
    ///
    /// [`Error`]; it changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn topics(
        &self,
        prefix: &str,
        after: &str,
        limit: u16,
    ) -> Result<Vec<(String, TopicView)>, Error> {
        let (prefix, after) = (Bytes::from(prefix.to_owned()), Bytes::from(after.to_owned()));
        let limit = limit.clamp(1, super::PAGE_ROWS_MAX);
        let query = Query::Topics { prefix, after, limit }.encode()?;
        let mut all = Vec::new();
        for group in 0..self.group_count().await? {
            let client = self.client(group);
            let (node, answer) = answered(client.query(query.clone()).await?)?;
            let Answer::Topics { topics, .. } = answer else { return Err(odd(node)) };
            let name = |name: Bytes| String::from_utf8_lossy(&name).into_owned();
            all.extend(topics.into_iter().map(|(topic, view)| (name(topic), view)));
        }
        all.sort_unstable_by(|(one, _), (other, _)| one.cmp(other));
        all.truncate(usize::from(limit));
        Ok(all)
    }

    /// How many groups the log has; waits for a peer that announces it.
    ///
    /// # Errors
    ///
    /// [`Error::GroupsDiffer`], and [`ClientError::NoReplica`] if no peer announces it in time.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn group_count(&self) -> Result<u16, Error> {
        if let Some(groups) = self.groups.get() {
            return Ok(*groups);
        }
        let said = self.node.labels().get(GROUPS_LABEL).and_then(|groups| groups.parse().ok());
        let said = match said {
            Some(groups) => Some(groups),
            None => {
                let replicas = Filter::has(GROUPS_LABEL);
                let linked = self.node.wait_for_peers(&replicas, 1, self.timeout).await;
                linked.map_err(|_| ClientError::NoReplica)?;
                self.groups_of_peers()?
            }
        };
        let groups = said.filter(|groups| (1..=GROUPS_MAX).contains(groups));
        let groups = groups.ok_or(ClientError::NoReplica)?;
        Ok(*self.groups.get_or_init(|| groups))
    }

    fn groups_of_peers(&self) -> Result<Option<u16>, Error> {
        let peers = self.node.peers();
        let said = peers.iter().filter_map(|peer| peer.labels.get(GROUPS_LABEL)?.parse().ok());
        let said: Vec<u16> = said.collect();
        match (said.iter().min(), said.iter().max()) {
            (Some(one), Some(other)) if one != other => {
                Err(Error::GroupsDiffer { one: *one, other: *other })
            }
            (first, _) => Ok(first.copied()),
        }
    }

    /// The client of a group.
    fn client(&self, group: u16) -> Client {
        let at = usize::from(group);
        let mut clients = self.clients.lock();
        if clients.len() <= at {
            clients.resize(at + 1, None);
        }
        let client = clients[at].get_or_insert_with(|| {
            let local = self.local.get(at).cloned();
            let client = Client::beginning_at(&self.node, service(group), local);
            client.with_timeout(self.timeout)
        });
        client.clone()
    }

    async fn client_of(&self, topic: &str) -> Result<Client, Error> {
        Ok(self.client(group_of(topic, self.group_count().await?)))
    }
}

/// The answer of a replica, unless it is a refusal.
#[doc(hidden)]
pub fn answered((node, applied): (NodeId, crate::replica::Applied)) -> Result<(NodeId, Answer), Error> {
    match Answer::decode(&applied.response) {
        Ok(Answer::Refused(refusal)) => Err(refusal.into()),
        Ok(answer) => Ok((node, answer)),
        Err(InvalidAnswer) => Err(odd(node)),
    }
}

/// The answer does not fit the question.
#[doc(hidden)]
pub fn odd(node: NodeId) -> Error {
    ClientError::InvalidAnswer { node }.into()
}
