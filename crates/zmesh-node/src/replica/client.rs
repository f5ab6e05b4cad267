//! Shell: A client of a replicated service: it finds the replicas, and makes writes safe to retry.
//!
//! Each write has an id, so the client can submit the same bytes again when an answer is lost, and the write is
//! applied once. The first ones are named by random numbers, and cost one entry of the log each. Whoever writes
//! more opens a [session](super::sessions), in which each write has a serial; clones of the client share it. When
//! the session has expired, or the cluster was replaced by a new one, the client opens another, and repeats
//! there only what was certainly not applied before.
//!
//! Invariants: a command keeps its id unless every earlier submission certainly had no
//! effect; and an id is only sent to the cluster that it belongs to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use uuid::Uuid;

use super::ack::{Acknowledged, Acks};
use super::error::ClientError;
use crate::id::NodeId;
use crate::member::LEVEL_MIN;
use crate::node::Node;
use crate::replica::Replica;
use crate::replica::ack::Applied;
use crate::replica::operation::Operation;
use crate::replica::submission::{CommandId, IdempotencyKey, Inquiry, Outcome, Submission};
use crate::time::{Clock, Time};

mod ask;
mod attempts;
mod home;
mod identity;
mod numbers;
mod parallel;
mod read;
mod write;

use ask::Answer;
pub(super) use ask::Until;
pub(super) use attempts::Attempts;
use home::{Home, LabelNames, Route};
use identity::Name;
use numbers::Numbers;
use parallel::Parallel;

/// How many numbers a client remembers with the cluster that assigned them; the lowest are forgotten first.
const NUMBERS_KNOWN_MAX: usize = 1_024;

/// A handle to a replicated service of the mesh. Clones are cheap and share a session.
///
/// Each write is one entry of the replicated log. The ninth opens the session, which is another one. So a program
/// that comes, writes and goes needs no session, and one that goes on writing should keep its client.
///
/// The node has to run a replica itself ([`local`](Self::local)) or be linked to at least one. Any replica
/// forwards operations to the leader. What fails is tried again until the timeout (5 s unless
/// [`timeout`](Self::with_timeout) is called), so a change of leader is not an error: a write is applied at
/// most once, however often it was submitted. If the outcome of a write is not known in time,
/// [`ClientError::Unknown`] has its id, with which [`inquire`](Self::inquire) can find it out later.
///
/// If the cluster is replaced by another one, the client continues there with its next operation. A program
/// that remembers something that is valid in one cluster only, such as a position, should use a client that
/// [stays](Self::pinned) with it, and gets [`ClientError::OtherCluster`] then.
///
/// # Examples
///
/// ```
/// # async fn example(node: zmesh::Node) -> Result<(), zmesh::replica::ClientError> {
/// use zmesh::replica::{Client, ClientError, session::Inquiry};
///
/// let client = Client::new(&node, "counter");
/// match client.command("add 1".into()).await {
///     Ok((_, applied)) => println!("applied at {}: {:?}", applied.index, applied.response),
///     Err(ClientError::Unknown { command: Some(id), .. }) => match client.inquire(id).await? {
///         Inquiry::Done { index, .. } => println!("it was applied at {index}"),
///         other => println!("not applied yet: {other:?}"),
///     },
///     Err(error) => return Err(error),
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    node: Node,
    name: &'static str,
    local: Option<Replica>,
    timeout: Duration,
    at_most_once: bool,
    /// What names the write, if the caller does.
    key: Option<IdempotencyKey>,
    /// The cluster that the client stays with, if it is pinned.
    cluster: Option<Uuid>,
    labels: Arc<LabelNames>,
    clock: Clock,
    shared: Arc<Shared>,
}

/// What replicas have announced about themselves.
struct Known {
    cluster: Uuid,
    /// The feature level that they have agreed on.
    level: u32,
    /// The one that they understand, and will agree on if all others do.
    understood: u32,
    /// A log index that was applied.
    applied: u64,
}

/// The state that clones share.
#[derive(Debug, Default)]
struct Shared {
    home: Mutex<Home>,
    /// The first writes, which have no session.
    names: Mutex<Vec<Name>>,
    session: Mutex<Option<Arc<Numbers>>>,
    /// Which cluster assigned which number: sessions, and other numbers of the service such as revisions.
    numbers: Mutex<BTreeMap<u64, Uuid>>,
    parallel: Mutex<Parallel>,
    /// Held while a session is being opened.
    opening: tokio::sync::Mutex<()>,
}

impl Client {
    /// A client that reaches the service `name` through `node`. Operations take at most 5 s.
    pub fn new(node: &Node, name: &'static str) -> Self {
        Self {
            node: node.clone(),
            name,
            local: None,
            timeout: Duration::from_secs(5),
            at_most_once: false,
            key: None,
            cluster: None,
            labels: Arc::new(LabelNames::new(name)),
            clock: Clock::start(),
            shared: Arc::default(),
        }
    }

    /// A client for a node that runs a replica itself: operations are sent to that one first.
    #[cfg(feature = "replica")]
    pub fn local(node: &Node, name: &'static str, replica: &Replica) -> Self {
        Self::beginning_at(node, name, Some(replica.clone()))
    }

    /// A client whose operations are sent to a replica of its own node first, if it has one.
    pub(crate) fn beginning_at(node: &Node, name: &'static str, local: Option<Replica>) -> Self {
        Self { local, ..Self::new(node, name) }
    }

    /// The longest that an operation may take, retries included [default: 5 s].
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// [`with_timeout`](Self::with_timeout), under its former name.
    #[doc(hidden)]
    pub fn timeout(self, timeout: Duration) -> Self {
        self.with_timeout(timeout)
    }

    /// Writes without a session: a write is only tried again if it certainly had no effect. If its answer is
    /// lost, that is an error at once, and [`inquire`](Self::inquire) cannot find out the outcome.
    pub fn at_most_once(mut self) -> Self {
        self.at_most_once = true;
        self
    }

    /// A client for one write that is applied once, whichever program submits it and however often: whoever
    /// uses the same key gets the outcome of the first time. It always waits for a quorum.
    ///
    /// The replicas remember the last 65,536 commands that were named by a key or were among the first of their
    /// client, and 16 MiB of responses to them. A write that is repeated later than that is applied again. A key
    /// means nothing to a cluster that was begun anew.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: zmesh::replica::Client) -> Result<(), zmesh::replica::ClientError> {
    /// use zmesh::replica::session::IdempotencyKey;
    ///
    /// // A job that may be started twice takes the money once.
    /// let (name, content) = (0x5fd1_94a8_c0de_0e77_3b1c_8d2f_6a90_4e15, 0x91b3_77fe_20c5_48aa);
    /// client.once(IdempotencyKey::new(name, content)).command("take 10".into()).await?;
    /// # Ok(()) }
    /// ```
    pub fn once(&self, key: IdempotencyKey) -> Self {
        Self { key: Some(key), ..self.clone() }
    }

    /// The cluster that operations go to; none before the first operation.
    pub fn cluster(&self) -> Option<Uuid> {
        let local = || self.local.as_ref().and_then(Replica::cluster);
        self.cluster.or_else(local).or_else(|| self.shared.home.lock().cluster())
    }

    /// A client that only uses replicas of this cluster, for something that belongs to it: a revision, a
    /// lease, a lock. If there is another cluster, operations fail with [`ClientError::OtherCluster`], and
    /// nothing is done.
    pub fn of_cluster(&self, cluster: Uuid) -> Self {
        let shared = match self.cluster() == Some(cluster) {
            true => Arc::clone(&self.shared),
            false => {
                let home = Mutex::new(Home::in_cluster(cluster));
                Arc::new(Shared { home, ..Shared::default() })
            }
        };
        Self { cluster: Some(cluster), shared, ..self.clone() }
    }

    /// A client that [stays](Self::of_cluster) with the present cluster. It shares the session of this one.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: the present cluster could not be found out. Nothing was changed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn pinned(&self) -> Result<Self, ClientError> {
        if self.cluster.is_some() {
            return Ok(self.clone());
        }
        let deadline = self.clock.now() + self.timeout;
        let Known { cluster, .. } = self.meet(deadline).await?;
        Ok(Self { cluster: Some(cluster), ..self.clone() })
    }

    /// What the replicas have announced; waits until one is linked whose cluster has begun.
    async fn meet(&self, deadline: Time) -> Result<Known, ClientError> {
        let mut attempts = Attempts::harmless();
        loop {
            if let Some(known) = self.known() {
                return Ok(known);
            }
            // This changes nothing, and its error says why there is no cluster.
            let inquiry = encode_id(CommandId::default());
            let asked = self.repeat(Operation::Inquire, inquiry, deadline, &mut attempts).await;
            let answer = asked.map_err(ClientError::without_effect)?;
            if answer.cluster.is_some() {
                continue;
            }
            // The cluster has begun since the question was sent, and will be announced in a moment.
            if !self.has_time(deadline) {
                return Err(ClientError::late());
            }
            self.pause(&mut attempts, deadline).await;
        }
    }

    fn known(&self) -> Option<Known> {
        if let Some(replica) = &self.local {
            let (level, applied) = (replica.agreed_level(), replica.announced_applied());
            return Some(Known { cluster: replica.cluster()?, level, understood: level, applied });
        }
        let route = self.look().ok()?;
        let Route { level, understood, applied, .. } = *route;
        Some(Known { cluster: route.cluster?, level, understood, applied })
    }

    /// Whether the client stays with one cluster.
    pub(crate) fn is_pinned(&self) -> bool {
        self.cluster.is_some()
    }

    /// The node through which it reaches the service.
    pub fn node(&self) -> &Node {
        &self.node
    }

    /// Has a command applied, and returns which replica answered, with the answer. Its index is that at which
    /// the command was first applied; its term is that of the answer.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; with [`Effect::Unknown`](crate::error::Effect::Unknown) the command may have been applied, or may still be.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the command, and forgets its id.
    pub async fn command(&self, command: Bytes) -> Result<(NodeId, Applied), ClientError> {
        self.write(command, Acks::Quorum).await
    }

    /// As [`command`](Self::command), but returns when `acks` is reached. The answer says how much is known,
    /// which may be more than requested.
    ///
    /// Below the level of the quorum a command has no session: it is applied at most once, and not submitted
    /// again if its outcome is unknown. With [`Acks::All`], a write is submitted again until the timeout
    /// while too few replicas are in sync.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; with the code `NOT_ON_ALL` the write is committed and applied, but did not reach its
    /// level.
    ///
    /// # Cancel safety
    ///
    /// As [`command`](Self::command).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: zmesh::replica::Client) -> Result<(), zmesh::replica::ClientError> {
    /// use zmesh::replica::{Acknowledged, Acks};
    ///
    /// match client.command_with("add 1".into(), Acks::Leader).await?.1 {
    ///     Acknowledged::Sent => println!("on its way, or lost"),
    ///     Acknowledged::Accepted { index, .. } => println!("at {index}, if this leader stays"),
    ///     Acknowledged::Applied(applied) => println!("done: {:?}", applied.response),
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn command_with(
        &self,
        command: Bytes,
        acks: Acks,
    ) -> Result<(NodeId, Acknowledged), ClientError> {
        // Whoever uses a key wants to know the outcome.
        let is_too_weak = self.key.is_some() && matches!(acks, Acks::None | Acks::Leader);
        let acks = if is_too_weak { Acks::Quorum } else { acks };
        if acks == Acks::None {
            return Ok((self.send(command).await?, Acknowledged::Sent));
        }
        let (node, applied) = self.write(command, acks).await?;
        Ok((node, Acknowledged::of(applied)))
    }

    /// Asks the leader, and has a quorum confirm that it still leads: the answer includes every write that was
    /// acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn query(&self, query: Bytes) -> Result<(NodeId, Applied), ClientError> {
        self.query_as(Operation::Query, query).await
    }

    /// Asks one replica, which answers from what it has applied, however old that is.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn query_stale(
        &self,
        replica: &NodeId,
        query: Bytes,
    ) -> Result<(NodeId, Applied), ClientError> {
        self.ask_one(replica, &super::operation::stale_subject(self.name), query).await
    }

    /// Sends any replica a query that waits for something to happen. Returns when it has happened there, or
    /// when nearly all of the timeout has passed.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn wait(&self, query: Bytes) -> Result<(NodeId, Applied), ClientError> {
        if let Some(replica) = &self.local {
            ClientError::check(self.cluster, replica.cluster())?;
            return match replica.wait(query, self.timeout).await {
                Ok(applied) => Ok((self.node.id().clone(), applied)),
                Err(error) => Err(ClientError::from(error).without_effect()),
            };
        }
        self.query_as(Operation::Wait, query).await
    }

    /// Sends one replica a query that waits for something to happen. Returns when it has happened there, or
    /// when nearly all of the timeout has passed.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn wait_on(
        &self,
        replica: &NodeId,
        query: Bytes,
    ) -> Result<(NodeId, Applied), ClientError> {
        self.ask_one(replica, &Operation::Wait.subject(self.name), query).await
    }

    /// Peers that run a replica of the cluster, sorted by id; none while it is not known which cluster that
    /// is.
    pub fn replicas(&self) -> Vec<NodeId> {
        self.look().map(|route| route.replicas.clone()).unwrap_or_default()
    }

    /// The feature level that the replicas have agreed on, as far as this node knows; see
    /// [`FEATURE_LEVEL`](super::FEATURE_LEVEL). It never falls, so all replicas understand what it allows.
    /// Anything newer has to be requested in an older form.
    pub fn agreed_level(&self) -> u32 {
        match &self.local {
            Some(replica) => replica.agreed_level(),
            None => self.look().map_or(LEVEL_MIN, |route| route.level),
        }
    }

    /// Makes the replicas assign only numbers above `number` from now on: revisions, leases, tokens of locks,
    /// ids of sessions. For a service that continues with the content of another one, whose clients may
    /// remember numbers; see [`Submission::Above`].
    ///
    /// # Errors
    ///
    /// [`ClientError`]: it may have been done, or may still be, which does no harm. The code is
    /// `INVALID_PAYLOAD` if the replicas have [agreed](Self::agreed_level) on less than feature level 2; then
    /// nothing was done.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it.
    pub async fn number_above(&self, number: u64) -> Result<(), ClientError> {
        let deadline = self.clock.now() + self.timeout;
        let bytes = Submission::Above { number }.encode();
        let mut attempts = Attempts::numbered().of(self.cluster);
        let lifted = self.repeat(Operation::Command, bytes, deadline, &mut attempts).await;
        let Answer { node, applied, .. } = lifted?;
        match Outcome::decode(&applied.response) {
            Some(Outcome::Done { .. }) => Ok(()),
            Some(Outcome::Refused(error)) => Err(ClientError::refused_by_session(error)),
            None => Err(ClientError::InvalidAnswer { node }),
        }
    }

    /// Whether operations are sent to a replica of this node first.
    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// What became of a command whose outcome was [unknown](ClientError::Unknown).
    ///
    /// Known as long as the session is open and this client remembers the command: it forgets the oldest ones
    /// when a thousand later ones, or 256 KiB of their responses, need the room.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; an inquiry changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn inquire(&self, command: CommandId) -> Result<Inquiry, ClientError> {
        let name = self.shared.names.lock().iter().find(|name| name.id == command).copied();
        let asked = match name {
            Some(name) => self.of_cluster(name.cluster),
            None => self.of_number(command.session),
        };
        let (node, applied) = asked.query_as(Operation::Inquire, encode_id(command)).await?;
        let began = name.map_or(0, |name| name.began);
        let inquiry = Inquiry::decode_about(command, &applied.response, began);
        let inquiry = inquiry.ok_or(ClientError::InvalidAnswer { node })?;
        let session = self.shared.session.lock().clone();
        if let (Inquiry::Done { .. }, Some(session)) = (&inquiry, session) {
            session.found(command);
        }
        Ok(inquiry)
    }

    /// Ends the session, if one is open, so that the replicas need not keep it until it times out. The
    /// outcomes of writes in flight, of this client and its clones, become unknown; the next write opens
    /// another session.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: the session will end by itself.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn end(&self) -> Result<(), ClientError> {
        let Some(session) = self.shared.session.lock().take() else { return Ok(()) };
        let deadline = self.clock.now() + self.timeout;
        let bytes = Submission::End { session: session.session() }.encode();
        let mut attempts = Attempts::numbered().of(Some(session.cluster()));
        match self.repeat(Operation::Command, bytes, deadline, &mut attempts).await {
            // The session has ended with its cluster.
            Ok(_) | Err(ClientError::OtherCluster { .. }) => Ok(()),
            Err(error) => Err(error.without_effect()),
        }
    }

    /// Sends something that changes nothing.
    async fn query_as(
        &self,
        operation: Operation,
        query: Bytes,
    ) -> Result<(NodeId, Applied), ClientError> {
        let deadline = self.clock.now() + self.timeout;
        let mut attempts = Attempts::harmless().of(self.cluster);
        let answer = self.repeat(operation, query, deadline, &mut attempts).await;
        let Answer { node, applied, .. } = answer.map_err(ClientError::without_effect)?;
        Ok((node, applied))
    }

    /// Remembers which cluster assigned a number. Returns false if this client already has the same number
    /// from another cluster: the two could not be told apart, so the caller should ask for another one.
    pub(crate) fn knows_apart(&self, number: u64, cluster: Uuid) -> bool {
        let mut numbers = self.shared.numbers.lock();
        let is_known_apart = *numbers.entry(number).or_insert(cluster) == cluster;
        if numbers.len() > NUMBERS_KNOWN_MAX {
            numbers.pop_first();
        }
        is_known_apart
    }

    /// Remembers which cluster assigned a number, in place of any earlier one.
    pub(crate) fn gave(&self, number: u64, cluster: Uuid) {
        self.shared.numbers.lock().insert(number, cluster);
    }

    /// A client for the thing that a number stands for: it stays with the cluster that assigned the number,
    /// if that is known.
    pub(crate) fn of_number(&self, number: u64) -> Self {
        let cluster = self.shared.numbers.lock().get(&number).copied();
        cluster.map_or_else(|| self.clone(), |cluster| self.of_cluster(cluster))
    }
}

/// `session u64 | serial u64`, little endian.
fn encode_id(command: CommandId) -> Bytes {
    let mut bytes = BytesMut::with_capacity(16);
    bytes.put_u64_le(command.session);
    bytes.put_u64_le(command.serial);
    bytes.freeze()
}

fn answered(node: NodeId, answer: Bytes) -> Result<(NodeId, Applied), ClientError> {
    match super::operation::decode(answer) {
        Some(applied) => Ok((node, applied)),
        None => Err(ClientError::InvalidAnswer { node }),
    }
}
