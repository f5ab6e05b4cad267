//! Shell: Exposes a replica as a service of its node. Commands and queries arrive as requests, and
//! messages from other replicas as ticks (one-way messages).
//!
//! A client may contact any replica, which [forwards](forwarding) the operation to the leader.
//! Every replica on the way [checks](super::access) the operation under its caller's identity.
//!
//! | subject | |
//! |---|---|
//! | `_NAME.command` | a command, forwarded to the leader |
//! | `_NAME.command.direct` | a command for the leader only; others respond with `NOT_LEADER` |
//! | the same, as ticks | a fire-and-forget command |
//! | `_NAME.query`, `_NAME.query.direct` | a query, routed likewise |
//! | `_NAME.query.parallel`, with `.direct` | a query whose client checks follower terms itself |
//! | `_NAME.term` | the Raft id and term of this replica |
//! | `_NAME.inquire`, `_NAME.inquire.direct` | the outcome of a command, routed likewise |
//! | `_NAME.query.stale` | a query, served immediately from the local applied state |
//! | `_NAME.member.VERB`, `_NAME.member.VERB.direct` | a membership change, routed likewise |
//! | `_NAME.member.bootstrap` | the initial members, for a joining replica |
//! | `_NAME.member.list` | the members, as seen by this replica |
//! | `_NAME.hash` | the latest state hashes of this replica |
//! | `_NAME.query.wait` | a blocking query, served locally once its condition is met |
//! | `_NAME.raft` | a tick with a consensus frame |

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes};
use forwarding::Forwarder;
use large_replies::{encode_if_fits, encode_when_fits};
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time};
use zmesh_mesh::handler::shortcut::OfferedRequest;
use zmesh_mesh::internals::*;
use zmesh_mesh::{Call, HandlerError, Mesh, RegisterError};
use zmesh_protocol::replica::ack;
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::operation::{
    MemberVerb, OperationKind, OperationResponse, bootstrap_subject, encode_term, frames_subject,
    hash_subject, list_subject, split_followers, stale_subject, term_subject,
};
use zmesh_protocol::replica::submission::CommandId;
use zmesh_replica::__private::{DriverInput, ReplyTicket, hash_report, roster};
use zmesh_replica::{Progress, Status};
use zmesh_transport::keys::Role;

use super::access::{Asker, Purpose};
use super::state::ReplicaState;

mod fast_path;
mod forwarding;
mod large_replies;
mod waiting;

pub(crate) use waiting::wait;

/// Maximum number of concurrent operations. The core limits their resource use.
const OPERATIONS_MAX: usize = zmesh_base::limit::WAITING_OPERATIONS;
/// The fraction of the remaining time reserved for delivering the response (one tenth), and its
/// upper bound.
const RETURN_SHARE: u32 = 10;
const RETURN_MAX: Duration = Duration::from_millis(100);
/// The time for an operation whose caller has set no deadline.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Registers the handlers. They hold only weak references to the replica, and stop serving once it
/// is gone.
///
/// # Errors
///
/// [`RegisterError`]: a replica of this name was already registered on this node.
pub(crate) fn register(node: &Mesh, shared: &Arc<ReplicaState>) -> Result<(), RegisterError> {
    let name = shared.name;
    let replica = Arc::downgrade(shared);
    let for_role = |role, subject: &str| node.on_system(subject, role).concurrent(OPERATIONS_MAX);
    let on = |subject: &str| for_role(Role::Client, subject);
    let weak = replica.clone();
    for_role(Role::Peer, &frames_subject(name))
        .tick_raw(move |call| take_frame(weak.upgrade(), call))?;
    let weak = replica.clone();
    on(&stale_subject(name)).request_raw(move |call| query_stale(weak.clone(), call))?;
    let weak = replica.clone();
    on(&OperationKind::Wait.subject(name))
        .request_raw(move |call| query_wait(weak.clone(), call))?;
    let weak = replica.clone();
    for_role(Role::Peer, &bootstrap_subject(name))
        .request_raw(move |_| serve_bootstrap(weak.upgrade()))?;
    let weak = replica.clone();
    on(&term_subject(name)).request_raw(move |_| serve_term(weak.upgrade()))?;
    let weak = replica.clone();
    let id = node.id().clone();
    on(&list_subject(name)).request_raw(move |_| {
        let shared = weak.upgrade();
        let id = id.clone();
        serve_status(shared, move |status| roster(name, id, status))
    })?;
    let weak = replica.clone();
    let id = node.id().clone();
    on(&hash_subject(name)).request_raw(move |_| {
        let shared = weak.upgrade();
        let id = id.clone();
        serve_status(shared, move |status| hash_report(id, status))
    })?;
    for direct in [false, true] {
        let subject = OperationKind::Command.subject(name) + if direct { ".direct" } else { "" };
        let node = node.bare();
        let weak = replica.clone();
        let service = OperationHandler { operation: OperationKind::Command, node, replica: weak };
        on(&subject).tick_raw(move |call| service.clone().take_unanswered(call, direct))?;
    }
    let members = MemberVerb::ALL.map(OperationKind::Member);
    let others = [
        OperationKind::Command,
        OperationKind::Inquire,
        OperationKind::ParallelQuery,
        OperationKind::Query,
    ];
    for operation in others.into_iter().chain(members) {
        for direct in [false, true] {
            let subject = operation.subject(name) + if direct { ".direct" } else { "" };
            let replica = replica.clone();
            let service = OperationHandler { operation, node: node.bare(), replica };
            let fast_path = Arc::new(service.clone());
            let shortcut =
                Arc::new(move |offer: &mut OfferedRequest<'_>| fast_path.take(offer, direct));
            let handler = move |call: Call| service.clone().handle(call, direct);
            for_role(operation.needs(), &subject).shortcut(shortcut).request_raw(handler)?;
        }
    }
    Ok(())
}

async fn take_frame(shared: Option<Arc<ReplicaState>>, call: Call) -> Result<Bytes, HandlerError> {
    if let Some(shared) = shared {
        let from = call.peer.id().clone();
        // If the inbox is full, the frame is dropped and counted; the sender retransmits.
        shared.driver.push(DriverInput::Frame { from, frame: call.payload });
    }
    Ok(Bytes::new())
}

async fn serve_bootstrap(shared: Option<Arc<ReplicaState>>) -> Result<Bytes, HandlerError> {
    let bootstrap = shared.and_then(|shared| shared.driver.bootstrap.get().cloned());
    bootstrap.ok_or_else(|| HandlerError::new(ErrorCode::NoReplica, "the cluster has not formed"))
}

async fn serve_term(shared: Option<Arc<ReplicaState>>) -> Result<Bytes, HandlerError> {
    let shared = shared.ok_or_else(gone)?;
    let raft_id = shared.driver.raft_id.get().copied().unwrap_or(0);
    Ok(Bytes::copy_from_slice(&encode_term(raft_id, shared.driver.term.load(Ordering::SeqCst))))
}

/// Responds with JSON derived from the current status.
async fn serve_status<T: serde::Serialize>(
    shared: Option<Arc<ReplicaState>>,
    answer: impl FnOnce(&Status) -> T,
) -> Result<Bytes, HandlerError> {
    let shared = shared.ok_or_else(gone)?;
    match shared.driver.status().await {
        Progress::Running(status) => {
            let json = serde_json::to_vec(&answer(&status));
            json.map(Bytes::from).map_err(|error| HandlerError::failed(error.to_string()))
        }
        Progress::Doubtful => Err(refusal(&ReplicaError::NoQuorum, None)),
        Progress::Forming { missing } => Err(refusal(&ReplicaError::NotFormed { missing }, None)),
        Progress::Stopped(_) => Err(gone()),
    }
}

async fn query_stale(shared: Weak<ReplicaState>, call: Call) -> Result<Bytes, HandlerError> {
    let shared = shared.upgrade().ok_or_else(gone)?;
    let sender = call.peer.sender();
    let admission = &shared.admission;
    let query =
        admission.admit_sender(sender, OperationKind::Query, call.payload, Purpose::Run)?.bytes;
    let reply = shared.driver.operate(|reply| DriverInput::ReadStale { query, reply }).await;
    let applied = reply.map_err(|error| refusal(&error, None))?;
    encode_when_fits(&call.peer, OperationResponse::Applied(applied)).await
}

async fn query_wait(shared: Weak<ReplicaState>, call: Call) -> Result<Bytes, HandlerError> {
    let shared = shared.upgrade().ok_or_else(gone)?;
    let deadline = shared.driver.clock.now() + time_to_work(call.peer.time_left());
    let own = call.peer.mesh();
    let asker = Asker::Remote(call.peer.sender().clone());
    let applied = wait(&shared, &own, &asker, call.payload, deadline).await?;
    encode_when_fits(&call.peer, OperationResponse::Applied(applied)).await
}

/// The caller's remaining time, minus the reserve for delivering the response.
fn time_to_work(left: Option<Duration>) -> Duration {
    let left = left.unwrap_or(REQUEST_TIMEOUT);
    left.saturating_sub((left / RETURN_SHARE).min(RETURN_MAX))
}

/// Passes an operation to the driver, or rejects it.
fn submit(
    shared: &ReplicaState,
    operation: OperationKind,
    bytes: Bytes,
    deadline: Time,
    reply: ReplyTicket,
) {
    let malformed = |reply: ReplyTicket| reply.answer(Err(ReplicaError::CommandEmpty));
    shared.driver.push(match operation {
        OperationKind::Command => match ack::split(bytes) {
            Some((acks, command)) => DriverInput::Propose { command, acks, deadline, reply },
            None => return malformed(reply),
        },
        OperationKind::Inquire => match decode_id(bytes) {
            Some((id, owner)) => DriverInput::Inquire { id, owner, deadline, reply },
            None => return malformed(reply),
        },
        OperationKind::Member(verb) => DriverInput::Member { verb, name: bytes, deadline, reply },
        OperationKind::ParallelQuery => match split_followers(bytes) {
            Some((followers, query)) => {
                DriverInput::ReadInParallel { followers, query, deadline, reply }
            }
            None => return malformed(reply),
        },
        OperationKind::Query => DriverInput::Read { query: bytes, deadline, reply },
        OperationKind::Wait => DriverInput::Wait { query: bytes, deadline, reply },
    });
}

fn gone() -> HandlerError {
    HandlerError::new(ErrorCode::NoReplica, "the replica has stopped")
}

/// The handler for one kind of operation, from clients and other replicas.
#[derive(Clone)]
struct OperationHandler {
    operation: OperationKind,
    node: Mesh,
    replica: Weak<ReplicaState>,
}

impl OperationHandler {
    async fn handle(self, call: Call, direct: bool) -> Result<Bytes, HandlerError> {
        let bytes = call.payload;
        let left = call.peer.time_left();
        let shared = self.replica.upgrade().ok_or_else(gone)?;
        let deadline = shared.driver.clock.now() + time_to_work(left);
        let asker = Asker::Remote(call.peer.sender().clone());
        let forwarder =
            Forwarder { operation: self.operation, node: &self.node, shared: &shared, asker };
        let held = forwarder.shared.hold(bytes.len());
        let Some(_held) = held else { return Err(forwarder.refuse(&ReplicaError::ProposalsFull)) };
        let response = if direct {
            let reply = forwarder.run_locally(bytes, deadline).await?;
            reply.map(OperationResponse::Applied).map_err(|error| forwarder.refuse(&error))
        } else {
            forwarder.route(bytes, deadline).await
        };
        encode_if_fits(&self.node, call.peer.route(), self.operation, response?)
    }

    /// Handles a fire-and-forget command, and counts it if it is dropped here.
    async fn take_unanswered(self, call: Call, direct: bool) -> Result<Bytes, HandlerError> {
        let Some(shared) = self.replica.upgrade() else {
            return Ok(Bytes::new());
        };
        let asker = Asker::Remote(call.peer.sender().clone());
        let forwarder =
            Forwarder { operation: self.operation, node: &self.node, shared: &shared, asker };
        let held = shared.hold(call.payload.len());
        let taken = match held {
            Some(_) => forwarder.send_unacknowledged(call.payload, direct).await,
            None => Err(refusal(&ReplicaError::ProposalsFull, None)),
        };
        if let Err(error) = taken {
            tracing::debug!(%error, "dropped a fire-and-forget command");
            shared.driver.unanswered_dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Bytes::new())
    }
}

/// Submits a command to the local replica without waiting for its outcome.
///
/// # Errors
///
/// [`HandlerError`]: the command was not submitted.
pub(crate) async fn send(
    node: &Mesh,
    shared: &ReplicaState,
    bytes: Bytes,
) -> Result<(), HandlerError> {
    Forwarder { operation: OperationKind::Command, node, shared, asker: Asker::Local }
        .send_unacknowledged(bytes, false)
        .await
}

/// Performs an operation through the local replica, which forwards it to the leader if necessary.
pub(crate) async fn operate(
    node: &Mesh,
    shared: &ReplicaState,
    operation: OperationKind,
    bytes: Bytes,
    timeout: Duration,
) -> Result<OperationResponse, HandlerError> {
    let deadline = shared.driver.clock.now() + timeout;
    Forwarder { operation, node, shared, asker: Asker::Local }.route(bytes, deadline).await
}

fn refusal(error: &ReplicaError, leader: Option<(NodeId, String)>) -> HandlerError {
    let message = match leader {
        Some((leader, address)) => format!("{error}; leader={leader} address={address}"),
        None => error.to_string(),
    };
    HandlerError::new(error.code(), message)
}

/// Decodes a command id from `session u64 | serial u64`, little endian. Its owner may follow.
fn decode_id(mut bytes: Bytes) -> Option<(CommandId, Bytes)> {
    let session = bytes.try_get_u64_le().ok()?;
    let serial = bytes.try_get_u64_le().ok()?;
    matches!(bytes.len(), 0 | 8).then_some((CommandId { session, serial }, bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the leader and its address from a `NOT_LEADER` message.
    fn leader_in(message: &str) -> Option<(NodeId, zmesh_transport::transport::Address)> {
        let (_, rest) = message.split_once("leader=")?;
        let (leader, address) = rest.split_once(" address=")?;
        Some((leader.parse().ok()?, address.parse().ok()?))
    }

    /// Clients in other languages parse the leader from the message.
    #[test]
    fn not_leader_names_the_leader_and_its_address() {
        let leader: NodeId = "b".parse().unwrap();
        let error = ReplicaError::NotLeader { leader: Some(leader.clone()) };
        let refusal = refusal(&error, Some((leader.clone(), "tcp://127.0.0.1:7001".into())));
        assert_eq!(refusal.message, "not the leader; leader=b address=tcp://127.0.0.1:7001");
        let (named, address) = leader_in(&refusal.message).unwrap();
        assert_eq!((named, address.to_string()), (leader, "tcp://127.0.0.1:7001".to_owned()));
        assert_eq!(leader_in("not the leader"), None);
    }
}
