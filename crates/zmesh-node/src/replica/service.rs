//! Shell: A replica as a service of its node: commands and queries arrive as requests, the other replicas'
//! messages as ticks.
//!
//! A client may ask any replica: one that does not lead forwards the operation to the leader, and waits while
//! there is none. Only what certainly had no effect is tried again. A node of the same name may belong to
//! another cluster; nothing is forwarded to it.
//!
//! | subject | |
//! |---|---|
//! | `_NAME.command` | a command, passed on to the leader |
//! | `_NAME.command.direct` | a command, for the leader only: others answer `NOT_LEADER` |
//! | the same, as ticks | a command whose client wants no answer |
//! | `_NAME.query`, `_NAME.query.direct` | a query, likewise |
//! | `_NAME.query.parallel`, with `.direct` | a query whose client asks followers for their terms |
//! | `_NAME.term` | the raft id and the term of this replica |
//! | `_NAME.inquire`, `_NAME.inquire.direct` | what became of a command, likewise |
//! | `_NAME.query.stale` | a query, answered at once from what this replica has applied |
//! | `_NAME.member.VERB`, `_NAME.member.VERB.direct` | a change of the members, likewise |
//! | `_NAME.member.bootstrap` | the initial members, for a replica that joins |
//! | `_NAME.member.list` | the members, as this replica knows them |
//! | `_NAME.hash` | the newest state hashes of this replica |
//! | `_NAME.query.wait` | a query, answered here when what it waits for has happened |
//! | `_NAME.raft` | a tick with a frame of the consensus |

use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::{Buf, Bytes};

use super::ack::Acks;
use super::core::Reply;
use super::error::ReplicaError;
use super::labels::role_label;
use super::operation::{
    Operation, Verb, bootstrap_subject, encode, encode_term, frames_subject, hash_subject,
    list_subject, split_followers, stale_subject, term_subject,
};
use super::roster::{HashReport, Roster};
use super::shared::{Input, Progress, Shared};
use super::status::Status;
use super::ticket::Ticket;
use crate::error::{Effect, ErrorCode};
use crate::id::NodeId;
use crate::keys::Role;
use crate::node::shortcut::Offer;
use crate::node::{Call, HandlerError, Node, RegisterError, RequestError};
use crate::replica::submission::CommandId;
use crate::time::Time;

mod leading;

/// The most operations in progress at once; the core limits what they cost.
const OPERATIONS_MAX: usize = 65_536;
/// The share of the remaining time that is kept for the answer's way back (one in 10), and its maximum.
const RETURN_SHARE: u32 = 10;
const RETURN_MAX: Duration = Duration::from_millis(100);
/// How long a node that claims to lead may take to have that confirmed.
const CONFIRMATION_MAX: Duration = Duration::from_millis(200);
/// Wait before an operation is tried again when there is no sign that it would now succeed.
const RETRY_WAIT: Duration = Duration::from_millis(20);

/// Registers the handlers. They end when the replica is gone, which they do not keep alive.
///
/// # Errors
///
/// [`RegisterError`]: a replica of this name was already registered on this node.
pub(super) fn register(
    node: &Node,
    name: &'static str,
    shared: &Arc<Shared>,
) -> Result<(), RegisterError> {
    let replica = Arc::downgrade(shared);
    let for_role = |role, subject: &str| node.on_system(subject, role).concurrent(OPERATIONS_MAX);
    let on = |subject: &str| for_role(Role::Client, subject);
    let weak = replica.clone();
    for_role(Role::Peer, &frames_subject(name))
        .tick_raw(move |call| take_frame(weak.upgrade(), call))?;
    let weak = replica.clone();
    on(&stale_subject(name)).request_raw(move |call| query_stale(weak.clone(), call))?;
    let weak = replica.clone();
    on(&Operation::Wait.subject(name)).request_raw(move |call| query_wait(weak.clone(), call))?;
    let weak = replica.clone();
    for_role(Role::Peer, &bootstrap_subject(name))
        .request_raw(move |_| tell_bootstrap(weak.upgrade()))?;
    let weak = replica.clone();
    on(&term_subject(name)).request_raw(move |_| tell_term(weak.upgrade()))?;
    let (weak, id) = (replica.clone(), node.id().clone());
    on(&list_subject(name)).request_raw(move |_| {
        let (shared, id) = (weak.upgrade(), id.clone());
        tell(shared, move |status| Roster::new(name, id, status))
    })?;
    let (weak, id) = (replica.clone(), node.id().clone());
    on(&hash_subject(name)).request_raw(move |_| {
        let (shared, id) = (weak.upgrade(), id.clone());
        tell(shared, move |status| HashReport::new(id, status))
    })?;
    for direct in [false, true] {
        let subject = Operation::Command.subject(name) + if direct { ".direct" } else { "" };
        let (node, weak) = (node.downgrade(), replica.clone());
        let service = Service { name, operation: Operation::Command, node, replica: weak };
        on(&subject).tick_raw(move |call| service.clone().take_unanswered(call, direct))?;
    }
    let members = Verb::ALL.map(Operation::Member);
    let others =
        [Operation::Command, Operation::Inquire, Operation::ParallelQuery, Operation::Query];
    for operation in others.into_iter().chain(members) {
        for direct in [false, true] {
            let subject = operation.subject(name) + if direct { ".direct" } else { "" };
            let replica = replica.clone();
            let service = Service { name, operation, node: node.downgrade(), replica };
            let leading = Arc::new(service.clone());
            let shortcut = Arc::new(move |offer: &mut Offer<'_>| leading.take(offer, direct));
            let handler = move |call: Call| {
                service.clone().handle(call.payload, call.peer.time_left(), direct)
            };
            for_role(operation.needs(), &subject).shortcut(shortcut).request_raw(handler)?;
        }
    }
    Ok(())
}

async fn take_frame(shared: Option<Arc<Shared>>, call: Call) -> Result<Bytes, HandlerError> {
    if let Some(shared) = shared {
        let from = call.peer.id().clone();
        // If the inbox is full, the frame is dropped and counted; the sender sends again.
        shared.push(Input::Frame { from, frame: call.payload });
    }
    Ok(Bytes::new())
}

async fn tell_bootstrap(shared: Option<Arc<Shared>>) -> Result<Bytes, HandlerError> {
    let bootstrap = shared.and_then(|shared| shared.bootstrap.get().cloned());
    bootstrap.ok_or_else(|| HandlerError::new(ErrorCode::NoReplica, "the cluster has not begun"))
}

async fn tell_term(shared: Option<Arc<Shared>>) -> Result<Bytes, HandlerError> {
    let shared = shared.ok_or_else(gone)?;
    let raft_id = shared.raft_id.get().copied().unwrap_or(0);
    Ok(Bytes::copy_from_slice(&encode_term(raft_id, shared.term.load(Ordering::SeqCst))))
}

/// Answers in JSON from the present status.
async fn tell<T: serde::Serialize>(
    shared: Option<Arc<Shared>>,
    answer: impl FnOnce(&Status) -> T,
) -> Result<Bytes, HandlerError> {
    let shared = shared.ok_or_else(gone)?;
    match shared.status().await {
        Progress::Running(status) => {
            let json = serde_json::to_vec(&answer(&status));
            json.map(Bytes::from).map_err(|error| HandlerError::failed(error.to_string()))
        }
        Progress::Doubtful => Err(refusal(&ReplicaError::NoQuorum, None)),
        Progress::Forming { missing } => Err(refusal(&ReplicaError::NotFormed { missing }, None)),
        Progress::Stopped(_) => Err(gone()),
    }
}

async fn query_stale(shared: Weak<Shared>, call: Call) -> Result<Bytes, HandlerError> {
    let shared = shared.upgrade().ok_or_else(gone)?;
    let query = call.payload;
    let reply = shared.operate(|reply| Input::ReadStale { query, reply }).await;
    reply.map(|applied| encode(&applied)).map_err(|error| refusal(&error, None))
}

async fn query_wait(shared: Weak<Shared>, call: Call) -> Result<Bytes, HandlerError> {
    let shared = shared.upgrade().ok_or_else(gone)?;
    let deadline = shared.clock.now() + time_to_work(&shared, call.peer.time_left());
    let query = call.payload;
    let reply = shared.operate(|reply| Input::Wait { query, deadline, reply }).await;
    reply.map(|applied| encode(&applied)).map_err(|error| refusal(&error, None))
}

/// What remains of a caller's time when the answer's way back is taken off.
fn time_to_work(shared: &Shared, left: Option<Duration>) -> Duration {
    let left = left.unwrap_or(shared.request_timeout);
    left.saturating_sub((left / RETURN_SHARE).min(RETURN_MAX))
}

/// Hands an operation to the driver, or refuses it.
fn submit(shared: &Shared, operation: Operation, bytes: Bytes, deadline: Time, reply: Ticket) {
    let malformed = |reply: Ticket| reply.answer(Err(ReplicaError::CommandEmpty));
    shared.push(match operation {
        Operation::Command => match Acks::split(bytes) {
            Some((acks, command)) => Input::Propose { command, acks, deadline, reply },
            None => return malformed(reply),
        },
        Operation::Inquire => match decode_id(bytes) {
            Some(id) => Input::Inquire { id, deadline, reply },
            None => return malformed(reply),
        },
        Operation::Member(verb) => Input::Member { verb, name: bytes, deadline, reply },
        Operation::ParallelQuery => match split_followers(bytes) {
            Some((followers, query)) => Input::ReadInParallel { followers, query, deadline, reply },
            None => return malformed(reply),
        },
        Operation::Query => Input::Read { query: bytes, deadline, reply },
        Operation::Wait => Input::Wait { query: bytes, deadline, reply },
    });
}

fn gone() -> HandlerError {
    HandlerError::new(ErrorCode::NoReplica, "the replica has stopped")
}

/// How one kind of operation is handled for clients and other replicas.
#[derive(Clone)]
struct Service {
    name: &'static str,
    operation: Operation,
    node: crate::node::WeakNode,
    replica: Weak<Shared>,
}

impl Service {
    async fn handle(
        self,
        bytes: Bytes,
        left: Option<Duration>,
        direct: bool,
    ) -> Result<Bytes, HandlerError> {
        let shared = self.replica.upgrade().ok_or_else(gone)?;
        let node = self.node.upgrade().ok_or_else(gone)?;
        let deadline = shared.clock.now() + time_to_work(&shared, left);
        let passing = Passing { name: self.name, operation: self.operation, node, shared };
        let held = passing.shared.hold(bytes.len());
        let Some(_held) = held else { return Err(passing.refuse(&ReplicaError::ProposalsFull)) };
        match direct {
            true => {
                let reply = passing.here(bytes, deadline).await;
                reply.map(|applied| encode(&applied)).map_err(|error| passing.refuse(&error))
            }
            false => passing.anywhere(bytes, deadline).await,
        }
    }

    /// Takes a command whose client wants no answer. If it gets no further than here, that is counted.
    async fn take_unanswered(self, call: Call, direct: bool) -> Result<Bytes, HandlerError> {
        let (Some(shared), Some(node)) = (self.replica.upgrade(), self.node.upgrade()) else {
            return Ok(Bytes::new());
        };
        let passing = Passing { name: self.name, operation: self.operation, node, shared };
        let shared = Arc::clone(&passing.shared);
        let held = shared.hold(call.payload.len());
        let taken = match held {
            Some(_) => passing.onwards(call.payload, direct).await,
            None => Err(ReplicaError::ProposalsFull),
        };
        if let Err(error) = taken {
            tracing::debug!(%error, "dropped a command that nobody waits for");
            shared.unanswered_dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(Bytes::new())
    }
}

/// Hands a command to the replica of this node without waiting for its outcome.
///
/// # Errors
///
/// [`ReplicaError`]: it was not passed on.
pub(super) async fn send(
    node: &Node,
    name: &'static str,
    shared: &Arc<Shared>,
    bytes: Bytes,
) -> Result<(), ReplicaError> {
    let (node, shared) = (node.clone(), Arc::clone(shared));
    Passing { name, operation: Operation::Command, node, shared }.onwards(bytes, false).await
}

/// Performs an operation through the replica of this node: here, or at the leader.
pub(super) async fn operate(
    node: &Node,
    name: &'static str,
    shared: &Arc<Shared>,
    operation: Operation,
    bytes: Bytes,
    timeout: Duration,
) -> Result<Bytes, HandlerError> {
    let deadline = shared.clock.now() + timeout;
    let (node, shared) = (node.clone(), Arc::clone(shared));
    Passing { name, operation, node, shared }.anywhere(bytes, deadline).await
}

/// An operation that is being passed to the leader.
struct Passing {
    name: &'static str,
    operation: Operation,
    node: Node,
    shared: Arc<Shared>,
}

impl Passing {
    async fn here(&self, bytes: Bytes, deadline: Time) -> Reply {
        let (ticket, answer) = Ticket::awaited();
        submit(&self.shared, self.operation, bytes, deadline, ticket);
        match self.operation == Operation::Command {
            true => self.shared.committing(answer).await,
            false => answer.await,
        }
    }

    /// Takes a command here, or sends it to the leader; nobody is told the outcome.
    async fn onwards(&self, bytes: Bytes, direct: bool) -> Result<(), ReplicaError> {
        let leader = self.shared.leadership().leader;
        match leader {
            Some(leader) if leader != *self.node.id() && !direct => {
                let subject = self.operation.subject(self.name) + ".direct";
                let announced = self.shared.announced(self.name);
                let sent =
                    self.node.system_tick_provided(&leader, &subject, &bytes, announced.as_ref());
                sent.map_err(|_| ReplicaError::NotLeader { leader: Some(leader) })
            }
            Some(_) | None => {
                // Whatever level is requested, there is nobody to tell.
                let (_, command) = Acks::split(bytes).ok_or(ReplicaError::CommandEmpty)?;
                let deadline = self.shared.clock.now() + self.shared.request_timeout;
                let acks = Acks::None;
                let input = |reply| Input::Propose { command, acks, deadline, reply };
                self.shared.operate(input).await.map(drop)
            }
        }
    }

    /// Tries here or at the leader until the operation is done, has failed for good, or time is up.
    async fn anywhere(&self, bytes: Bytes, deadline: Time) -> Result<Bytes, HandlerError> {
        let mut looks_around = false;
        loop {
            let changed = self.shared.leadership_changed();
            // A replica that was removed is not told of later leaders, but sees their labels.
            let seen = match looks_around {
                true => Box::pin(self.leader_in_sight()).await,
                false => None,
            };
            looks_around = !looks_around;
            let refusal = match seen.or_else(|| self.shared.leadership().leader) {
                Some(leader) if leader != *self.node.id() => {
                    // Boxed: most clients ask the leader directly, and waiting operations should not be
                    // large.
                    match Box::pin(self.there(&leader, bytes.clone(), deadline)).await {
                        Ok(answer) => return Ok(answer),
                        Err(refusal) => refusal,
                    }
                }
                Some(_) | None => match self.here(bytes.clone(), deadline).await {
                    Ok(applied) => return Ok(encode(&applied)),
                    Err(error) if is_gone(&error) => return Err(self.refuse(&error)),
                    Err(error) => self.refuse(&error),
                },
            };
            let now = self.shared.clock.now();
            if !worth_trying_again(self.operation, &refusal) || now >= deadline {
                return Err(refusal);
            }
            let wait = RETRY_WAIT.min(deadline.saturating_since(now));
            // It is worth trying again when there is a new leader, or after some time.
            drop(Box::pin(tokio::time::timeout(wait, changed)).await);
            if self.shared.clock.now() >= deadline {
                let not_formed = refusal.code == ErrorCode::NotFormed;
                let late = || self.refuse(&ReplicaError::NoQuorum);
                return Err(if not_formed { refusal } else { late() });
            }
        }
    }

    /// A peer that announces that it leads the cluster, and that a quorum confirms. A paused or isolated peer
    /// may still announce it, but answers no inquiry.
    async fn leader_in_sight(&self) -> Option<NodeId> {
        let (role, announced) = (role_label(self.name), self.shared.announced(self.name)?);
        let mut leader = None;
        self.node.look_at_peers(|node, labels| {
            let is_ours = labels.get(&*announced.label).is_some_and(|it| **it == *announced.value);
            if is_ours && labels.get(&role).is_some_and(|role| role == "leader") {
                leader = Some(node.clone());
            }
        });
        let (leader, subject) = (leader?, Operation::Inquire.subject(self.name) + ".direct");
        let inquiry = self.node.system_request(&leader, &subject, Bytes::from_static(&[0; 16]));
        let inquiry = inquiry.provided(Some(announced)).timeout(CONFIRMATION_MAX);
        tokio::select! {
            biased;
            confirmed = async { inquiry.await } => confirmed.is_ok().then_some(leader),
            () = self.leader_changed() => None,
        }
    }

    async fn there(
        &self,
        leader: &NodeId,
        bytes: Bytes,
        deadline: Time,
    ) -> Result<Bytes, HandlerError> {
        let subject = self.operation.subject(self.name) + ".direct";
        let left = deadline.saturating_since(self.shared.clock.now());
        let request = self.node.system_request(leader, &subject, bytes).timeout(left);
        let request = request.provided(self.shared.announced(self.name));
        let reply = match self.operation {
            Operation::Command | Operation::Member(_) => request.await,
            // A paused or isolated leader would keep the query until its deadline.
            Operation::Inquire | Operation::ParallelQuery | Operation::Query | Operation::Wait => {
                tokio::select! {
                    biased;
                    reply = async { request.await } => reply,
                    () = self.leader_changed() => {
                        return Err(self.refuse(&ReplicaError::NoQuorum));
                    }
                }
            }
        };
        reply.map_err(|error| failed(self.operation, error))
    }

    /// Returns when the leader is another one than at the call.
    async fn leader_changed(&self) {
        let before = self.shared.leadership().leader;
        loop {
            let changed = self.shared.leadership_changed();
            let now = self.shared.leadership().leader;
            if now.is_some() && now != before {
                return;
            }
            changed.await;
        }
    }

    /// Converts an error for the wire, with the leader if it is known.
    fn refuse(&self, error: &ReplicaError) -> HandlerError {
        let leader = self.shared.leadership().leader;
        let address = leader.as_ref().and_then(|leader| {
            let peer = self.node.peer(leader.as_str())?;
            Some((leader.clone(), peer.address?.to_string()))
        });
        refusal(error, address)
    }
}

/// What it means for the caller if the leader's answer was lost.
fn failed(operation: Operation, error: RequestError) -> HandlerError {
    let unknown = error.effect() == Effect::Unknown;
    match (error, operation) {
        (RequestError::Handler { code, message, .. }, _) => HandlerError::new(code, message),
        (RequestError::Invalid(invalid), _) => {
            HandlerError::new(invalid.code(), invalid.to_string())
        }
        // It was sent and not answered, so it may still be committed.
        (other, Operation::Command | Operation::Member(_)) if unknown => {
            HandlerError::new(ErrorCode::QuorumFailed, other.to_string())
        }
        (other, _) => HandlerError::new(ErrorCode::NoQuorum, other.to_string()),
    }
}

/// Whether this replica will never know a leader again. Others may.
fn is_gone(error: &ReplicaError) -> bool {
    matches!(error, ReplicaError::Stopped | ReplicaError::Superseded { .. })
}

/// Whether an operation may be tried again: only if it had no effect. A query never has one.
fn worth_trying_again(operation: Operation, refusal: &HandlerError) -> bool {
    let harmless = operation != Operation::Command || refusal.code.effect() == Effect::None;
    harmless
        && matches!(
            refusal.code,
            ErrorCode::NotLeader
                | ErrorCode::NoQuorum
                | ErrorCode::NotFormed
                | ErrorCode::QuorumFailed
                | ErrorCode::NoReplica
        )
}

fn refusal(error: &ReplicaError, leader: Option<(NodeId, String)>) -> HandlerError {
    let message = match leader {
        Some((leader, address)) => format!("{error}; leader={leader} address={address}"),
        None => error.to_string(),
    };
    HandlerError::new(error.code(), message)
}

/// `session u64 | serial u64`, little endian.
fn decode_id(mut bytes: Bytes) -> Option<CommandId> {
    let (session, serial) = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
    bytes.is_empty().then_some(CommandId { session, serial })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The leader that a `NOT_LEADER` names, and where it can be dialed.
    fn leader_in(message: &str) -> Option<(NodeId, crate::transport::Address)> {
        let (_, rest) = message.split_once("leader=")?;
        let (leader, address) = rest.split_once(" address=")?;
        Some((leader.parse().ok()?, address.parse().ok()?))
    }

    /// Clients of other languages read the leader out of the message.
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

    /// A command that may have been proposed must not be proposed again by itself.
    #[test]
    fn only_what_had_no_effect_is_tried_again() {
        let unknown = HandlerError::new(ErrorCode::QuorumFailed, "");
        assert!(!worth_trying_again(Operation::Command, &unknown));
        assert!(worth_trying_again(Operation::Query, &unknown));
        let moved = HandlerError::new(ErrorCode::NotLeader, "");
        assert!(worth_trying_again(Operation::Command, &moved));
        let full = HandlerError::new(ErrorCode::NoSpace, "");
        assert!(!worth_trying_again(Operation::Command, &full));
    }

    /// A command that reached the leader, whose answer did not come back, may have been proposed:
    /// whoever passed it on must neither send it again nor say that nothing happened.
    #[test]
    fn lost_answer_of_the_leader_leaves_a_command_unknown() {
        let peer: NodeId = "leader".parse().unwrap();
        let lost = || RequestError::PeerLost { peer: peer.clone() };
        let late = || RequestError::Timeout { peer: peer.clone(), after: Duration::from_secs(1) };
        for error in [lost(), late()] {
            let told = failed(Operation::Command, error);
            assert_eq!(told.code.effect(), Effect::Unknown, "{told:?}");
            assert!(!worth_trying_again(Operation::Command, &told), "{told:?}");
        }
        let told = failed(Operation::Query, lost());
        assert!(worth_trying_again(Operation::Query, &told), "a query changes nothing");
        let unsent = failed(Operation::Command, RequestError::NotConnected { peer });
        assert_eq!(unsent.code.effect(), Effect::None);
        assert!(worth_trying_again(Operation::Command, &unsent), "nothing was sent");
    }
}
