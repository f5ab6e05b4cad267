//! Shell: Submits a command so that it is applied once, as a named command or in a session.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::{Effect, NodeId, Time, erased};
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::ack::{self, Acks, Applied};
use zmesh_protocol::replica::operation::OperationKind;
use zmesh_protocol::replica::submission::{self, CommandId, Outcome, SessionError, Submission};

use super::command_id::{CommandIdentity, CommandName};
use super::request::ReplicaAnswer;
use super::retry::{Overtime, RetryState};
use super::sequence::{RefusedCommand, Sequencer};
use super::{Client, ClusterInfo};
use crate::replica::caller::{CallerPresence, caller_presence};
use crate::replica::error::{ClientError, ClientErrorExt};

/// The idle timeout of a session.
const SESSION_IDLE: Duration = Duration::from_secs(3600);
/// The number of named commands that a client writes before it opens a session. A session costs two
/// log entries to open and close, but its writes do not evict other clients' named commands from
/// the replicas' cache.
pub(super) const NAMES_MAX: usize = 8;

impl Client {
    /// Sends a command to a replica, preferably the leader, without waiting for a response.
    pub(super) async fn send(&self, command: Bytes) -> Result<NodeId, ClientError> {
        self.send_once(command).await.map_err(|error| self.or_stopped(error))
    }

    async fn send_once(&self, command: Bytes) -> Result<NodeId, ClientError> {
        let bytes = ack::prefix(Acks::None, Submission::Once { command }.encode());
        if let Some(replica) = &self.local {
            ClientError::check(self.cluster, replica.cluster())?;
            let sent = replica.send(&self.node, bytes).await;
            sent.map_err(|error| ClientError::answered(error.code, error.message))?;
            return Ok(self.node.id().clone());
        }
        let route = self.current_route().map_err(|undecided| undecided.error)?;
        ClientError::check(self.cluster, route.cluster)?;
        let replica = self.choose(&route)?;
        let subject = OperationKind::Command.subject(self.name);
        let announced = route.locator.announced();
        match self.node.system_tick_if_announced(&replica, &subject, &bytes, announced) {
            Ok(()) => Ok(replica),
            Err(error) => {
                Err(ClientError::Refused { code: error.code(), message: error.to_string() })
            }
        }
    }

    /// Submits a command at a level above `none`. Below the quorum level, the response is empty.
    #[erased]
    pub(super) async fn write(
        &self,
        command: Bytes,
        acks: Acks,
    ) -> Result<(NodeId, Applied), ClientError> {
        let stopped = ClientError::Stopped { effect: Effect::None };
        let _pending = self.node.admit_write().ok_or(stopped)?;
        let deadline = self.clock.now() + self.timeout;
        // `leader` writes use no session: a session may reject a command at apply time, after the
        // client has already been answered.
        if self.key.is_none() && (self.at_most_once || acks == Acks::Leader) {
            let bytes = ack::prefix(acks, Submission::Once { command }.encode());
            let mut attempts = RetryState::once().of(self.cluster).sending(bytes.len());
            let ReplicaAnswer { node, applied, .. } =
                self.repeat(OperationKind::Command, bytes, deadline, &mut attempts).await?;
            return match outcome(&applied, acks) {
                Some(Outcome::Done { response, .. }) => Ok((node, Applied { response, ..applied })),
                Some(Outcome::Refused(error)) => Err(ClientError::refused_by_session(error)),
                None => Err(ClientError::InvalidAnswer { node }),
            };
        }
        while let Some(name) = self.name(deadline).await? {
            let submitted = self.submit(CommandIdentity::Name(name), &command, acks, deadline);
            if let Some(result) = submitted.await {
                return result;
            }
            // The command had no effect. Without a key, it can fall back to a session.
            if self.key.is_none() {
                break;
            }
        }
        loop {
            let session = self.session(deadline).await?;
            let Some(number) = self.until(deadline, session.next()).await else {
                return Err(self.or_stopped(ClientError::refused_by_session(SessionError::Full)));
            };
            match self.submit(CommandIdentity::Serial(number), &command, acks, deadline).await {
                Some(result) => return result,
                None => self.forget(&session),
            }
        }
    }

    /// Returns a name for a command that has an idempotency key or is among the client's first
    /// writes. Returns `None` if the command needs a session.
    async fn name(&self, deadline: Time) -> Result<Option<CommandName>, ClientError> {
        let has_names = || {
            self.shared.names.lock().len() < self.names_max && self.shared.session.lock().is_none()
        };
        if self.key.is_none() && !has_names() {
            return Ok(None);
        }
        let ClusterInfo { cluster, applied, .. } = self.await_cluster(deadline).await?;
        let ours = self.cluster.unwrap_or(cluster);
        if let Some(key) = self.key {
            let id = submission::id_of_key(key);
            let alias = submission::alias_of_key(key);
            let began = submission::began_of_key(key);
            return Ok(Some(CommandName { id, alias, cluster: ours, began }));
        }
        let id = self.generate_name();
        let mut names = self.shared.names.lock();
        // Concurrent writes may have taken the last names meanwhile.
        if ours != cluster || names.len() >= self.names_max {
            return Ok(None);
        }
        let name = CommandName { id, alias: None, cluster, began: applied };
        names.push(name);
        Ok(Some(name))
    }

    /// Generates a unique name. The node's random generator has only a 64-bit seed, so the wall
    /// clock is mixed in to distinguish nodes with the same seed.
    fn generate_name(&self) -> CommandId {
        let run = self.node.incarnation().0.wrapping_add(self.node.wall().unix_ms());
        submission::named_id(u128::from(self.node.random_nonzero()) << 64 | u128::from(run))
    }

    /// Submits a command until its outcome is known or the deadline passes. Returns `None` if the
    /// command was definitely not applied and its session has expired or its cluster is gone.
    async fn submit(
        &self,
        mut identity: CommandIdentity,
        command: &Bytes,
        acks: Acks,
        mut deadline: Time,
    ) -> Option<Result<(NodeId, Applied), ClientError>> {
        let id = identity.id();
        let mut overtime = Overtime::default();
        let mut attempts =
            RetryState::numbered().of(Some(identity.cluster())).sending(command.len());
        loop {
            let lowest = identity.lowest();
            let bytes = ack::prefix(acks, identity.submission(lowest, command));
            let answer = self.repeat(OperationKind::Command, bytes, deadline, &mut attempts).await;
            let error = match answer {
                Err(ClientError::OtherCluster { was, is }) if attempts.is_uncertain() => {
                    ClientError::unknown_in(was, is).of(id)
                }
                Err(ClientError::OtherCluster { .. }) if self.cluster.is_none() => {
                    identity.settle();
                    return None;
                }
                Err(_)
                    if self.needs_overtime(&attempts, deadline)
                        && overtime.extend(self.timeout, self.has_leader()) =>
                {
                    deadline = self.clock.now() + self.timeout;
                    continue;
                }
                Err(error) => error.of(id),
                Ok(ReplicaAnswer { node, applied, .. }) => match outcome(&applied, acks) {
                    Some(Outcome::Done { index, response }) => {
                        identity.settle();
                        return Some(Ok((node, Applied { index, response, ..applied })));
                    }
                    Some(Outcome::Refused(SessionError::Expired)) if !attempts.is_uncertain() => {
                        identity.settle();
                        return None;
                    }
                    Some(Outcome::Refused(SessionError::Full))
                        if self.await_room(&identity, lowest, &mut attempts, deadline).await =>
                    {
                        continue;
                    }
                    Some(Outcome::Refused(error @ SessionError::AlreadyApplied)) => {
                        identity.settle();
                        ClientError::unknown_by_session(error, id)
                    }
                    Some(Outcome::Refused(error)) => {
                        if attempts.is_uncertain() {
                            ClientError::unknown_by_session(error, id)
                        } else {
                            ClientError::refused_by_session(error)
                        }
                    }
                    None => ClientError::InvalidAnswer { node },
                },
            };
            if error.effect() == Effect::None {
                identity.settle();
            }
            return Some(Err(error));
        }
    }

    /// Whether a command has timed out although its caller needs to know the outcome.
    fn needs_overtime(&self, attempts: &RetryState, deadline: Time) -> bool {
        caller_presence() == CallerPresence::WaitsIfUncertain
            && attempts.is_uncertain()
            && !self.has_time(deadline)
    }

    /// Waits to repeat a command that a full session has refused with the mark `lowest`. Returns
    /// whether there is time for that.
    async fn await_room(
        &self,
        identity: &CommandIdentity,
        lowest: u64,
        attempts: &mut RetryState,
        deadline: Time,
    ) -> bool {
        match identity {
            _ if !self.has_time(deadline) || identity.evict_lost() => {}
            CommandIdentity::Serial(number) if lowest < number.id().serial => {
                self.wait_behind(number.refused(lowest), attempts, deadline).await;
            }
            CommandIdentity::Serial(_) | CommandIdentity::Name(_) => {
                self.pause(attempts, deadline).await;
            }
        }
        self.has_time(deadline)
    }

    /// Waits until a command should fit into the session, or until the oldest has stalled.
    ///
    /// Responses are acknowledged in order. If later commands filled the session, the earlier ones
    /// would be admitted only as the oldest, one for each round trip.
    async fn wait_behind(
        &self,
        refused: RefusedCommand<'_>,
        attempts: &mut RetryState,
        deadline: Time,
    ) {
        let stall = async {
            let mut distance = None;
            while distance.replace(refused.distance()) != distance && self.has_time(deadline) {
                self.pause(attempts, deadline).await;
                // The write's age is at least a round trip.
                let now = self.clock.now();
                let left = deadline.saturating_since(self.clock.now());
                let longer = self.timeout.saturating_sub(left).min(left / 4);
                self.until(now + longer, std::future::pending::<()>()).await;
            }
        };
        tokio::select! {
            biased;
            () = stall => {}
            () = refused.until_it_fits() => {}
        }
    }

    /// Returns the open session, or opens one.
    async fn session(&self, deadline: Time) -> Result<Arc<Sequencer>, ClientError> {
        let is_ours = |it: &Arc<Sequencer>| self.cluster.is_none_or(|ours| it.cluster() == ours);
        let open = || self.shared.session.lock().clone().filter(is_ours);
        if let Some(session) = open() {
            return Ok(session);
        }
        let opening = self.until(deadline, self.shared.opening.lock()).await;
        let Some(_opening) = opening else { return Err(self.or_stopped(ClientError::late())) };
        if let Some(session) = open() {
            return Ok(session);
        }
        let mut attempts = RetryState::numbered().of(self.cluster);
        loop {
            let bytes = Submission::Open { idle: SESSION_IDLE }.encode();
            // If the response with the new session's id is lost, that session expires on its own.
            let opened = self.repeat(OperationKind::Command, bytes, deadline, &mut attempts).await;
            let ReplicaAnswer { node, cluster, applied } =
                opened.map_err(ClientError::without_effect)?;
            let Some(Outcome::Done { index, .. }) = Outcome::decode(&applied.response) else {
                return Err(ClientError::InvalidAnswer { node }.without_effect());
            };
            if let Some(cluster) =
                cluster.filter(|cluster| self.record_number_if_unambiguous(index, *cluster))
            {
                let session = Arc::new(Sequencer::new(cluster, index));
                *self.shared.session.lock() = Some(Arc::clone(&session));
                return Ok(session);
            }
            if !self.has_time(deadline) {
                return Err(ClientError::late());
            }
            self.pause(&mut attempts, deadline).await;
        }
    }

    /// Waits for `future`, unless the deadline passes or the node stops first.
    async fn until<T>(&self, deadline: Time, future: impl Future<Output = T>) -> Option<T> {
        // This is only started if `future` has to wait.
        let ended = async {
            let left = deadline.saturating_since(self.clock.now());
            Box::pin(tokio::time::timeout(left, self.node.stopped())).await
        };
        tokio::select! {
            biased;
            output = future => Some(output),
            _ = ended => None,
        }
    }

    /// Drops a session that has expired, unless another one was opened meanwhile.
    fn forget(&self, expired: &Arc<Sequencer>) {
        let mut session = self.shared.session.lock();
        if session.as_ref().is_some_and(|session| Arc::ptr_eq(session, expired)) {
            *session = None;
        }
    }
}

/// Extracts the outcome of a submission from a response. Returns `None` if the response is invalid
/// for `acks`.
fn outcome(applied: &Applied, acks: Acks) -> Option<Outcome> {
    if !applied.level.reaches(acks) {
        return None;
    }
    if !applied.level.reaches(Acks::Quorum) {
        // The command has not been applied yet, so there is no response. The index is its position
        // in the leader's log.
        return Some(Outcome::Done { index: applied.index, response: Bytes::new() });
    }
    Outcome::decode(&applied.response)
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;
    use zmesh_base::error::ErrorCode;
    use zmesh_base::feature::LEVEL_MAX;
    use zmesh_mesh::HandlerError;
    use zmesh_mesh::message::peer_choice::Filter;
    use zmesh_protocol::replica::ack::AckLevel;
    use zmesh_protocol::replica::{labels, operation};
    use zmesh_transport::keys::Role;

    use super::*;

    /// The first attempt is lost in an election, and may still be applied.
    #[tokio::test]
    async fn first_write_keeps_its_name_through_an_election() {
        const LONG: Duration = Duration::from_secs(60);
        let replica = zmesh::Node::builder("replica").bind("tcp://127.0.0.1:0").start().unwrap();
        replica.set_system_label(&labels::raft_id_label("s"), Some("1".to_owned()));
        replica.set_system_label(&labels::cluster_label("s"), Some(uuid::Uuid::max().to_string()));
        replica.set_system_label(labels::LEVEL_LABEL, Some(LEVEL_MAX.to_string()));
        let attempts = Arc::new(Mutex::new(Vec::new()));
        let seen = Arc::clone(&attempts);
        let handler = move |call: zmesh_mesh::Call| {
            let mut seen = seen.lock();
            seen.push(call.payload);
            let outcome = match seen.len() {
                1 => Err(HandlerError::new(ErrorCode::QuorumFailed, "lost")),
                _ => Ok(Outcome::Done { index: 9, response: "done".into() }),
            };
            std::future::ready(outcome.map(|outcome| {
                let level = AckLevel::Quorum;
                let response = outcome.encode();
                operation::encode(&Applied { index: 9, term: 1, level, response })
            }))
        };
        replica.on_system("_s.command", Role::Client).request_raw(handler).unwrap();
        let node =
            zmesh::Node::builder("client").connect(replica.address().unwrap()).start().unwrap();
        node.wait_for_peers(&Filter::any(), 1, LONG).await.unwrap();

        let client = Client::new(&node, "s").with_timeout(LONG);
        assert_eq!(client.command("write".into()).await.unwrap().1.response, "done");
        let attempts = attempts.lock();
        assert_eq!(attempts[1..], [attempts[0].clone()], "one name");
    }
}
