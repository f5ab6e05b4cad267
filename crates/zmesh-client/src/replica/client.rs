//! Shell: A client of a replicated service. It discovers the replicas and makes writes safe to
//! retry.
//!
//! Each write has an id, so the client can resubmit the same bytes when a response is lost and the
//! write is still applied only once. A client's first writes are named commands: each has a random
//! id, called its name, and needs no session. For further writes the client opens a
//! [session](super::session), in which each write has a sequence number. Clones of the client
//! share the session. If the session expires or the cluster is replaced, the client opens a new
//! session and resubmits only writes that were definitely not applied.
//!
//! Invariants: a command keeps its id unless every earlier submission definitely had no effect, and
//! an id is only sent to the cluster it belongs to.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use uuid::Uuid;
use zmesh_base::{Clock, NodeId, Time, erased};
use zmesh_mesh::message::stalls::Kind;
use zmesh_mesh::{AsMesh, Mesh};
use zmesh_protocol::access::Identity;
use zmesh_protocol::replica::operation::OperationKind;
use zmesh_protocol::replica::submission::{
    self, CommandId, IdempotencyKey, Inquiry, Outcome, Submission,
};

use super::ack::{self, Acknowledged, Acks, Applied};
use super::error::{ClientError, ClientErrorExt};
use crate::replica::AsLocalReplica;

mod binding;
mod command_id;
mod large_reads;
pub mod local;
mod merging;
mod parallel;
mod read;
mod request;
mod retry;
mod sequence;
mod write;

use binding::{ClusterBinding, ClusterRoute, LabelNames};
use command_id::CommandName;
use large_reads::LargeReads;
use local::LocalReplica;
pub(crate) use merging::Mergeable;
use merging::Merger;
use parallel::Parallel;
use request::ReplicaAnswer;
pub(super) use request::TimeBudget;
pub(super) use retry::RetryState;
use sequence::Sequencer;
use zmesh_base::{SmallMap, internals};
use zmesh_mesh::internals::*;

/// Maximum number of entries in [`ClientState::numbers`]. The lowest numbers are evicted first.
const NUMBERS_KNOWN_MAX: usize = 1_024;
/// Maximum number of entries in [`ClientState::delegated`].
const DELEGATED_MAX: usize = 1_024;

/// A handle to a replicated service of the mesh. Clones are cheap and share a session.
///
/// Each write is one entry in the replicated log. The first eight writes need no session; the ninth
/// opens one, which costs an extra entry. A short-lived program therefore avoids that cost, and a
/// program that keeps writing should reuse its client.
///
/// The node must run a replica itself or be connected to at least one. Any replica forwards
/// operations to the leader. Failed operations are retried until the timeout (5 s unless set with
/// [`with_timeout`](Self::with_timeout)), and those that wait for a silent replica move to another
/// as soon as that one can serve them, so a leader change is not an error. A write is applied at
/// most once, no matter how often it is submitted. If its outcome is not known in time,
/// [`ClientError::Unknown`] carries its id, which [`inquire`](Self::inquire) can look up later.
/// Once the node has stopped, every operation fails with [`ClientError::Stopped`].
///
/// If the cluster is replaced, the client uses the new one for its next operation. A program that
/// holds state valid in only one cluster, such as a position, should use a [pinned](Self::pinned)
/// client, which returns [`ClientError::OtherCluster`] instead.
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
    node: Mesh,
    name: &'static str,
    local: Option<Arc<dyn LocalReplica>>,
    timeout: Duration,
    at_most_once: bool,
    /// How many named commands it writes before it opens a session.
    names_max: usize,
    /// The level that [`command`](Self::command) waits for.
    acks: Acks,
    /// The caller's idempotency key for the write, if any.
    key: Option<IdempotencyKey>,
    /// The cluster the client is pinned to, if any.
    cluster: Option<Uuid>,
    mergeable: Option<Mergeable>,
    labels: Arc<LabelNames>,
    clock: Clock,
    shared: Arc<ClientState>,
}

/// Cluster state as announced by the replicas.
struct ClusterInfo {
    cluster: Uuid,
    /// The agreed feature level.
    level: u32,
    /// An applied log index.
    applied: u64,
}

/// The state that clones share.
#[derive(Debug, Default)]
struct ClientState {
    binding: Mutex<ClusterBinding>,
    /// The first writes, which are named commands without a session.
    names: Mutex<Vec<CommandName>>,
    session: Mutex<Option<Arc<Sequencer>>>,
    /// The cluster that assigned each number: session ids and service-specific numbers such as
    /// revisions.
    numbers: Mutex<BTreeMap<u64, Uuid>>,
    commands: Merger,
    queries: Merger,
    large: LargeReads,
    parallel: Mutex<Parallel>,
    /// Held while a session is being opened.
    opening: tokio::sync::Mutex<()>,
    /// The state of the clients that act on behalf of others.
    delegated: Mutex<SmallMap<Identity, Arc<Self>>>,
}

#[internals]
impl Client {
    /// Creates a client that reaches the service `name` through `node`, with a timeout of 5 s.
    pub fn new(node: &impl AsMesh, name: &'static str) -> Self {
        let node = node.as_mesh();
        Self {
            node: node.clone(),
            name,
            local: None,
            timeout: Duration::from_secs(5),
            at_most_once: false,
            names_max: write::NAMES_MAX,
            acks: Acks::Quorum,
            key: None,
            cluster: None,
            mergeable: None,
            labels: Arc::new(LabelNames::new(name)),
            clock: node.clock(),
            shared: Arc::default(),
        }
    }

    /// Creates a client for a node that runs a replica itself. Operations are passed to that replica
    /// directly, which is faster than the requests that a [`new`](Self::new) client sends to it.
    pub fn local(node: &impl AsMesh, name: &'static str, replica: &impl AsLocalReplica) -> Self {
        Self::with_local_replica(node.as_mesh(), name, Some(replica.as_local()))
    }

    /// Creates a client that sends operations to the local replica first, if there is one.
    pub(crate) fn with_local_replica(
        node: &Mesh,
        name: &'static str,
        local: Option<Arc<dyn LocalReplica>>,
    ) -> Self {
        Self { local, ..Self::new(node, name) }
    }

    /// Sets the timeout of an operation, including retries [default: 5 s].
    pub fn with_timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// Makes [`command`](Self::command) wait for `acks`, which must be at least a quorum.
    pub(crate) fn with_acks(self, acks: Acks) -> Self {
        Self { acks, ..self }
    }

    /// Opens the session for the first write.
    pub(crate) fn always_in_session(self) -> Self {
        Self { names_max: 0, ..self }
    }

    /// Lets concurrent operations of these kinds share a request.
    pub(crate) fn merging(self, mergeable: Mergeable) -> Self {
        Self { mergeable: Some(mergeable), ..self }
    }

    /// Disables sessions for this client, so that a write is retried only if it definitely had no
    /// effect. A lost response fails the write immediately, and [`inquire`](Self::inquire) cannot
    /// determine the outcome.
    pub fn at_most_once(mut self) -> Self {
        self.at_most_once = true;
        self
    }

    /// Returns a client for a single idempotent write. The write is applied once, regardless of
    /// which program submits it or how often, and every submission with the same key returns the
    /// original outcome. It always waits for a quorum.
    ///
    /// The replicas remember the last 65,536 commands that had a key or were among a client's first
    /// writes, and up to 16 MiB of their responses. A write retried after its key was evicted is
    /// applied again. Keys do not carry over to a recreated cluster.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(client: zmesh::replica::Client) -> Result<(), zmesh::replica::ClientError> {
    /// use zmesh::replica::session::IdempotencyKey;
    ///
    /// // The account is debited once, even if the job is started twice.
    /// let name = 0x5fd1_94a8_c0de_0e77_3b1c_8d2f_6a90_4e15;
    /// let content = 0x91b3_77fe_20c5_48aa;
    /// client.once(IdempotencyKey::new(name, content)).command("take 10".into()).await?;
    /// # Ok(()) }
    /// ```
    pub fn once(&self, key: IdempotencyKey) -> Self {
        Self { key: Some(key), ..self.clone() }
    }

    /// Returns a client whose operations the replicas check under `identity`. Unless this node has
    /// the role `admin` or `peer`, it needs the right as well. All clients that are derived from
    /// this one for the same identity share a session.
    #[must_use]
    pub fn on_behalf_of(&self, identity: Identity) -> Self {
        let mut delegated = self.shared.delegated.lock();
        if delegated.len() >= DELEGATED_MAX && !delegated.contains_key(&identity) {
            delegated.pop_first();
        }
        let shared = Arc::clone(delegated.entry(identity.clone()).or_insert_with(|| {
            let binding = self.cluster.map(ClusterBinding::in_cluster).unwrap_or_default();
            Arc::new(ClientState { binding: Mutex::new(binding), ..ClientState::default() })
        }));
        Self { node: self.node.on_behalf_of(identity), shared, ..self.clone() }
    }

    /// Reverses [`once`](Self::once), for an idempotent operation that takes several writes.
    pub(crate) fn without_key(&self) -> Self {
        Self { key: None, ..self.clone() }
    }

    /// The cluster that operations are sent to; `None` before the first operation.
    pub fn cluster(&self) -> Option<Uuid> {
        let local = || self.local.as_ref().and_then(|replica| replica.cluster());
        self.cluster.or_else(local).or_else(|| self.shared.binding.lock().cluster())
    }

    /// Returns a client pinned to `cluster`, for use with cluster-specific values such as a
    /// revision, a lease or a lock. Against any other cluster, operations fail with
    /// [`ClientError::OtherCluster`] and have no effect.
    pub fn of_cluster(&self, cluster: Uuid) -> Self {
        let shared = if self.cluster() == Some(cluster) {
            Arc::clone(&self.shared)
        } else {
            let binding = Mutex::new(ClusterBinding::in_cluster(cluster));
            Arc::new(ClientState { binding, ..ClientState::default() })
        };
        Self { cluster: Some(cluster), shared, ..self.clone() }
    }

    /// Returns a client [pinned](Self::of_cluster) to the current cluster. It shares this client's
    /// session.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: the current cluster could not be determined. Nothing was changed.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn pinned(&self) -> Result<Self, ClientError> {
        if self.cluster.is_some() {
            return Ok(self.clone());
        }
        let deadline = self.clock.now() + self.timeout;
        let ClusterInfo { cluster, .. } = self.await_cluster(deadline).await?;
        Ok(Self { cluster: Some(cluster), ..self.clone() })
    }

    /// Waits until a replica of a formed cluster is connected, and returns what the replicas have
    /// announced.
    #[erased]
    async fn await_cluster(&self, deadline: Time) -> Result<ClusterInfo, ClientError> {
        let mut attempts = RetryState::read_only();
        loop {
            if let Some(known) = self.known() {
                return Ok(known);
            }
            // Send an inquiry as a probe: it has no side effects, and its error explains why there
            // is no cluster.
            let inquiry = encode_id(CommandId::default());
            let asked = self.repeat(OperationKind::Inquire, inquiry, deadline, &mut attempts).await;
            let answer = asked.map_err(ClientError::without_effect)?;
            if answer.cluster.is_some() {
                continue;
            }
            // The cluster formed after the request was sent, and will be announced shortly.
            if !self.has_time(deadline) {
                return Err(ClientError::late());
            }
            self.pause(&mut attempts, deadline).await;
        }
    }

    fn known(&self) -> Option<ClusterInfo> {
        if let Some(replica) = &self.local {
            let cluster = replica.cluster()?;
            let level = replica.agreed_level();
            return Some(ClusterInfo { cluster, level, applied: replica.announced_applied() });
        }
        let route = self.current_route().ok()?;
        let ClusterRoute { level, applied, .. } = *route;
        Some(ClusterInfo { cluster: route.cluster?, level, applied })
    }

    /// Whether the client is pinned to one cluster.
    pub(crate) fn is_pinned(&self) -> bool {
        self.cluster.is_some()
    }

    /// The node through which the client reaches the service.
    pub fn node(&self) -> &Mesh {
        &self.node
    }

    /// Submits a command and waits until it is applied. Returns the responding replica and the
    /// result. The result's index is where the command was first applied; its term is the term in
    /// which the response was produced.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; with [`Effect::Unknown`](zmesh_base::Effect::Unknown) the command may
    /// have been applied, or may still be.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the command, and loses its id.
    pub async fn command(&self, command: Bytes) -> Result<(NodeId, Applied), ClientError> {
        self.write(command, self.acks).await
    }

    /// Like [`command`](Self::command), but returns once `acks` is reached. The result reports the
    /// level reached, which may be higher than requested.
    ///
    /// Below the quorum level a command has no session: it is applied at most once and is not
    /// resubmitted if its outcome is unknown. With [`Acks::All`], a write is retried until the
    /// timeout while too few replicas are in sync.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; with the code `NOT_ON_ALL` the write is committed and applied, but did not
    /// reach its level.
    ///
    /// # Cancel safety
    ///
    /// Same as [`command`](Self::command).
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
        // A caller that uses an idempotency key needs the outcome.
        let is_too_weak = self.key.is_some() && matches!(acks, Acks::None | Acks::Leader);
        let acks = if is_too_weak { Acks::Quorum } else { acks };
        if acks == Acks::None {
            return Ok((self.send(command).await?, Acknowledged::Sent));
        }
        let (node, applied) = self.write(command, acks).await?;
        Ok((node, ack::classify(applied)))
    }

    /// Performs a linearizable read: a quorum confirms the leader, so the result reflects every
    /// write acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn query(&self, query: Bytes) -> Result<(NodeId, Applied), ClientError> {
        self.query_as(OperationKind::Query, query).await
    }

    /// Queries one replica's applied state, which may be arbitrarily stale.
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
        let subject = super::operation::stale_subject(self.name);
        self.request_replica(replica, &subject, query, Kind::Once).await
    }

    /// Like [`query_stale`](Self::query_stale), but fails early if the replica becomes a suspect.
    pub(crate) async fn query_unless_suspect(
        &self,
        replica: &NodeId,
        query: Bytes,
    ) -> Result<(NodeId, Applied), ClientError> {
        let subject = super::operation::stale_subject(self.name);
        self.request_replica(replica, &subject, query, Kind::Repeatable).await
    }

    /// Sends a blocking query to any replica. Returns when its condition is met on that replica, or
    /// shortly before the timeout. If the replica loses contact with the leader or goes silent, the
    /// query moves to another.
    ///
    /// # Errors
    ///
    /// [`ClientError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn wait(&self, query: Bytes) -> Result<(NodeId, Applied), ClientError> {
        self.query_as(OperationKind::Wait, query).await
    }

    /// Sends a blocking query to the given replica. Returns when its condition is met on that
    /// replica, or shortly before the timeout. Fails if the replica loses contact with the leader.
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
        let subject = OperationKind::Wait.subject(self.name);
        self.request_replica(replica, &subject, query, Kind::LongPoll).await
    }

    /// The peers that run a replica of the cluster, sorted by id. Empty while the cluster is
    /// undetermined.
    pub fn replicas(&self) -> Vec<NodeId> {
        let Ok(route) = self.current_route() else { return Vec::new() };
        route.replicas.iter().filter(|replica| *replica != self.node.id()).cloned().collect()
    }

    /// The agreed feature level as last seen by this node: the highest that every replica of the
    /// service understands. The level never decreases, so all replicas support every feature up to
    /// it. A command of a higher level is refused as unknown.
    pub fn agreed_level(&self) -> u32 {
        if let Some(replica) = &self.local {
            return replica.agreed_level();
        }
        match self.current_route() {
            Ok(route) => route.level,
            Err(_) => self.shared.binding.lock().level(),
        }
    }

    /// Whether the connected replicas have agreed on this feature level. While none is connected,
    /// the next cluster may be a new one, which has not.
    pub(crate) fn is_connected_at(&self, level: u32) -> bool {
        self.known().is_some_and(|cluster| cluster.level >= level)
    }

    /// Makes the replicas assign only numbers above `number` from now on: revisions, leases,
    /// fencing tokens and session ids. Use it when a service takes over the data of another whose
    /// clients may still hold such numbers; see [`Submission::Above`].
    ///
    /// # Errors
    ///
    /// [`ClientError`]: the operation may have taken effect or may still, which is harmless.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation.
    pub async fn number_above(&self, number: u64) -> Result<(), ClientError> {
        self.submit_repeatable(Submission::Above { number }.encode(), None).await.map(drop)
    }

    /// Submits something other than a command, until it is answered or refused with `final_code`.
    #[erased]
    #[internal]
    pub(crate) async fn submit_repeatable(
        &self,
        bytes: Bytes,
        final_code: Option<zmesh_base::error::ErrorCode>,
    ) -> Result<Bytes, ClientError> {
        let deadline = self.clock.now() + self.timeout;
        let attempts = RetryState::numbered().of(self.cluster);
        let mut attempts = final_code.into_iter().fold(attempts, RetryState::answered_by);
        let answer = self.repeat(OperationKind::Command, bytes, deadline, &mut attempts).await;
        let ReplicaAnswer { node, applied, .. } = answer?;
        match Outcome::decode(&applied.response) {
            Some(Outcome::Done { response, .. }) => Ok(response),
            Some(Outcome::Refused(error)) => Err(ClientError::refused_by_session(error)),
            None => Err(ClientError::InvalidAnswer { node }),
        }
    }

    /// Whether the local replica knows a leader or, without one, a connected replica leads.
    #[internal]
    pub(crate) fn has_leader(&self) -> bool {
        match &self.local {
            Some(replica) => replica.has_leader(),
            None => self.current_route().is_ok_and(|route| !route.leaders.is_empty()),
        }
    }

    /// The replicas that claim leadership. One that is cut off does so until it is given up.
    #[internal]
    pub(crate) fn claimed_leaders(&self) -> Vec<NodeId> {
        self.current_route().map(|route| route.leaders.clone()).unwrap_or_default()
    }

    #[internal]
    pub(crate) fn local_replica(&self) -> Option<&dyn LocalReplica> {
        self.local.as_deref()
    }

    /// Whether operations are sent to a local replica first.
    pub fn is_local(&self) -> bool {
        self.local.is_some()
    }

    /// Looks up a command whose outcome was [unknown](ClientError::Unknown).
    ///
    /// The outcome is available while the session is open and this client still tracks the command.
    /// The oldest commands are evicted after about a thousand later ones, or 256 KiB of their
    /// responses.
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
        let (node, applied) = asked.query_as(OperationKind::Inquire, encode_id(command)).await?;
        let began = name.map_or(0, |name| name.began);
        let inquiry = submission::decode_inquiry_about(command, &applied.response, began);
        let inquiry = inquiry.ok_or(ClientError::InvalidAnswer { node })?;
        let session = self.shared.session.lock().clone();
        if let (Inquiry::Done { .. }, Some(session)) = (&inquiry, session) {
            session.found(command);
        }
        Ok(inquiry)
    }

    /// Closes the session, if one is open, so that the replicas need not keep it until it expires.
    /// The outcomes of in-flight writes from this client and its clones become unknown. The next
    /// write opens a new session.
    ///
    /// # Errors
    ///
    /// [`ClientError`]: the session will expire on its own.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn end(&self) -> Result<(), ClientError> {
        let Some(session) = self.shared.session.lock().take() else { return Ok(()) };
        let deadline = self.clock.now() + self.timeout;
        let bytes = Submission::End { session: session.session() }.encode();
        let mut attempts = RetryState::numbered().of(Some(session.cluster()));
        match self.repeat(OperationKind::Command, bytes, deadline, &mut attempts).await {
            // With `OtherCluster`, the session is gone along with its cluster.
            Ok(_) | Err(ClientError::OtherCluster { .. }) => Ok(()),
            Err(error) => Err(error.without_effect()),
        }
    }

    /// Sends a read-only operation.
    #[erased]
    async fn query_as(
        &self,
        operation: OperationKind,
        query: Bytes,
    ) -> Result<(NodeId, Applied), ClientError> {
        let deadline = self.clock.now() + self.timeout;
        let mut attempts = RetryState::of_query().of(self.cluster);
        let answer = self.repeat(operation, query, deadline, &mut attempts).await;
        let ReplicaAnswer { node, applied, .. } = answer.map_err(ClientError::without_effect)?;
        Ok((node, applied))
    }

    /// Records which cluster assigned a number, such as a session id. Returns false if this client
    /// already holds the same number from another cluster; the number is then ambiguous, and the
    /// caller should request a new one.
    pub(crate) fn record_number_if_unambiguous(&self, number: u64, cluster: Uuid) -> bool {
        let mut numbers = self.shared.numbers.lock();
        let is_known_apart = *numbers.entry(number).or_insert(cluster) == cluster;
        if numbers.len() > NUMBERS_KNOWN_MAX {
            numbers.pop_first();
        }
        is_known_apart
    }

    /// Records which cluster assigned a number, replacing any earlier record.
    pub(crate) fn record_number(&self, number: u64, cluster: Uuid) {
        self.shared.numbers.lock().insert(number, cluster);
    }

    /// Returns a client pinned to the cluster that assigned `number`, if that cluster is known.
    pub(crate) fn of_number(&self, number: u64) -> Self {
        let cluster = self.shared.numbers.lock().get(&number).copied();
        cluster.map_or_else(|| self.clone(), |cluster| self.of_cluster(cluster))
    }
}

/// Encodes a command id as `session u64 | serial u64`, little endian.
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
