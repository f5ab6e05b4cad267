//! Shell: Takes an operation to the leader, which may be this replica.
//!
//! A client may contact any replica. A follower forwards the operation to the leader. A replica
//! without a leader relays it through one that has a leader, and waits while there is none. An
//! operation is retried only if it definitely had no effect. It is never forwarded to a node that
//! has the leader's name but belongs to another cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Effect, NodeId, Time};
use zmesh_client::replica::caller::has_caller_left;
use zmesh_client::replica::locator::{Locator, Locators, PROBE, kind_of};
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, RequestError};
use zmesh_protocol::replica::ack::{self, Acks};
use zmesh_protocol::replica::error::ReplicaError;
use zmesh_protocol::replica::operation::{OperationKind, OperationResponse};
use zmesh_replica::__private::{DriverInput, ReplyTicket};
use zmesh_replica::Reply;

use super::{REQUEST_TIMEOUT, refusal, submit};
use crate::access::{Admitted, Asker, Purpose};
use crate::state::ReplicaState;

/// The delay before a retry when the leader has not changed.
const RETRY_WAIT: Duration = Duration::from_millis(20);

/// Routes one operation to the leader.
pub(super) struct Forwarder<'a> {
    pub(super) operation: OperationKind,
    pub(super) node: &'a Mesh,
    pub(super) shared: &'a ReplicaState,
    pub(super) asker: Asker,
}

/// The replica that an operation is forwarded to: the leader, or a relay.
struct Hop<'a> {
    locator: &'a Arc<Locator>,
    to: NodeId,
    subject: String,
}

impl Forwarder<'_> {
    fn admit(&self, bytes: Bytes, purpose: Purpose) -> Result<Admitted, HandlerError> {
        self.shared.admission.admit(self.node, &self.asker, self.operation, bytes, purpose)
    }

    /// Returns the replica's reply, or a denial.
    pub(super) async fn run_locally(
        &self,
        bytes: Bytes,
        deadline: Time,
    ) -> Result<Reply, HandlerError> {
        if self.shared.driver.is_blocked() {
            return Ok(Err(ReplicaError::NoQuorum));
        }
        let purpose = if self.shared.driver.leads() { Purpose::Run } else { Purpose::Verify };
        let Admitted { bytes, review } = self.admit(bytes, purpose)?;
        let _turn =
            match self.shared.gated(self.operation, &bytes).filter(|_| purpose == Purpose::Run) {
                Some((gate, command)) => {
                    gate.pass(command, deadline.saturating_since(self.shared.driver.clock.now()))
                        .await?
                }
                None => None,
            };
        let (ticket, answer) = ReplyTicket::awaited();
        submit(self.shared, self.operation, bytes, deadline, ticket);
        let reply = if self.operation == OperationKind::Command {
            self.shared.committing(answer).await
        } else {
            answer.await
        };
        match reply {
            Ok(applied) => self.shared.admission.review(review.as_ref(), applied).map(Ok),
            Err(error) => Ok(Err(error)),
        }
    }

    /// Proposes a command locally or forwards it to the leader, without reporting the outcome.
    pub(super) async fn send_unacknowledged(
        &self,
        bytes: Bytes,
        direct: bool,
    ) -> Result<(), HandlerError> {
        let leader = self.shared.driver.leadership().leader;
        let sent = match leader {
            Some(leader) if leader != *self.node.id() && !direct => {
                self.admit(bytes.clone(), Purpose::Verify)?;
                let subject = self.operation.subject(self.shared.name) + ".direct";
                let announced = self.locator().and_then(|locator| locator.announced());
                let node = self.asker.forwarding(self.node);
                let sent = node.system_tick_if_announced(&leader, &subject, &bytes, announced);
                sent.map_err(|_| ReplicaError::NotLeader { leader: Some(leader) })
            }
            Some(_) | None if self.shared.driver.is_blocked() => Err(ReplicaError::NoQuorum),
            Some(_) | None if self.shared.gated(self.operation, &bytes).is_some() => {
                return Err(HandlerError::refused("this command must be sent as a request"));
            }
            Some(_) | None => {
                // The requested level is irrelevant, because no caller waits for a response.
                let (_, command) =
                    ack::split(self.admit(bytes, Purpose::Run)?.bytes).unwrap_or_default();
                let deadline = self.shared.driver.clock.now() + REQUEST_TIMEOUT;
                let acks = Acks::None;
                let input = |reply| DriverInput::Propose { command, acks, deadline, reply };
                self.shared.driver.operate(input).await.map(drop)
            }
        };
        sent.map_err(|error| refusal(&error, None))
    }

    /// Tries locally or at the leader until the operation succeeds, fails permanently or times out.
    pub(super) async fn route(
        &self,
        bytes: Bytes,
        deadline: Time,
    ) -> Result<OperationResponse, HandlerError> {
        loop {
            let changed = self.shared.driver.leadership_changed();
            let refusal = match self.next_hop(&bytes) {
                // Boxed to keep this future small: most clients contact the leader directly.
                Some(hop) => match Box::pin(self.forward(hop, bytes.clone(), deadline)).await {
                    Ok(answer) => return Ok(OperationResponse::Encoded(answer)),
                    Err(refusal) => refusal,
                },
                None => match self.run_locally(bytes.clone(), deadline).await? {
                    Ok(applied) => return Ok(OperationResponse::Applied(applied)),
                    Err(error) if is_gone(&error) => return Err(self.refuse(&error)),
                    Err(error) => self.refuse(&error),
                },
            };
            let now = self.shared.driver.clock.now();
            if !should_retry(self.operation, &refusal) || now >= deadline {
                return Err(refusal);
            }
            let wait = RETRY_WAIT.min(deadline.saturating_since(now));
            // Retry on a leader change, or after a delay.
            drop(Box::pin(tokio::time::timeout(wait, changed)).await);
            if self.shared.driver.clock.now() >= deadline {
                let not_formed = refusal.code == ErrorCode::NotFormed;
                let late = || self.refuse(&ReplicaError::NoQuorum);
                return Err(if not_formed { refusal } else { late() });
            }
            if self.node.is_stopped() || has_caller_left() {
                return Err(refusal);
            }
        }
    }

    /// The locator of this replica's cluster, once that has formed.
    fn locator(&self) -> Option<&Arc<Locator>> {
        let cluster = self.shared.driver.cluster.get().copied()?;
        let find = || Locators::of(self.node).get(self.shared.name, Some(cluster));
        Some(self.shared.locator.get_or_init(find))
    }

    /// Where to send the operation; `None` if only this replica can try it.
    fn next_hop(&self, bytes: &Bytes) -> Option<Hop<'_>> {
        let (to, suffix) = match self.shared.driver.leadership().leader {
            Some(leader) if leader == *self.node.id() => return None,
            Some(leader) => (leader, ".direct"),
            // The answer to a probe states that this replica reaches the leader without a relay.
            None if self.operation == OperationKind::Inquire && bytes[..] == *PROBE => return None,
            None if self.shared.driver.is_closed() => return None,
            None => (self.locator()?.relay(self.node, self.shared.driver.leaderless_since())?, ""),
        };
        let subject = self.operation.subject(self.shared.name) + suffix;
        Some(Hop { locator: self.locator()?, to, subject })
    }

    async fn forward(
        &self,
        Hop { locator, to, subject }: Hop<'_>,
        bytes: Bytes,
        deadline: Time,
    ) -> Result<Bytes, HandlerError> {
        self.admit(bytes.clone(), Purpose::Verify)?;
        let left = deadline.saturating_since(self.shared.driver.clock.now());
        let kind = kind_of(self.operation, &bytes);
        let node = self.asker.forwarding(self.node);
        let reply = locator.request(&node, &to, &subject, bytes, kind, left).await;
        reply.map_err(|error| failed(self.operation, error))
    }

    /// Converts an error for the wire, with the leader if it is known.
    pub(super) fn refuse(&self, error: &ReplicaError) -> HandlerError {
        if self.shared.driver.is_blocked() {
            let message = format!("{} is stalled: check its disk", self.node.id());
            return HandlerError::new(error.code(), message);
        }
        let leader = self.shared.driver.leadership().leader;
        let address = leader.as_ref().and_then(|leader| {
            let peer = self.node.peer(leader.as_str())?;
            Some((leader.clone(), peer.address?.to_string()))
        });
        refusal(error, address)
    }
}

/// Converts the error of a forwarded request into the error for the caller.
fn failed(operation: OperationKind, error: RequestError) -> HandlerError {
    let unknown = error.effect() == Effect::Unknown;
    match (error, operation) {
        (RequestError::Handler { code, message, .. }, _) => HandlerError::new(code, message),
        (RequestError::Invalid(invalid), _) => {
            HandlerError::new(invalid.code(), invalid.to_string())
        }
        // The request was sent but not answered, so it may still be committed.
        (other, OperationKind::Command | OperationKind::Member(_)) if unknown => {
            HandlerError::new(ErrorCode::QuorumFailed, other.to_string())
        }
        (other, _) => HandlerError::new(ErrorCode::NoQuorum, other.to_string()),
    }
}

/// Whether this replica will never have a leader again. Other replicas may still have one.
pub(super) fn is_gone(error: &ReplicaError) -> bool {
    matches!(error, ReplicaError::Stopped | ReplicaError::Superseded { .. })
}

/// Whether a failed operation may be retried. The error must be transient, and a command must
/// definitely have had no effect.
pub(super) fn should_retry(operation: OperationKind, refusal: &HandlerError) -> bool {
    let is_safe = operation != OperationKind::Command || refusal.code.effect() == Effect::None;
    is_safe
        && matches!(
            refusal.code,
            ErrorCode::NotLeader
                | ErrorCode::NoQuorum
                | ErrorCode::NotFormed
                | ErrorCode::QuorumFailed
                | ErrorCode::NoReplica
        )
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A command that may have been proposed must not be retried automatically.
    #[test]
    fn only_operations_without_effect_are_retried() {
        let unknown = HandlerError::new(ErrorCode::QuorumFailed, "");
        assert!(!should_retry(OperationKind::Command, &unknown));
        assert!(should_retry(OperationKind::Query, &unknown));
        let moved = HandlerError::new(ErrorCode::NotLeader, "");
        assert!(should_retry(OperationKind::Command, &moved));
        let full = HandlerError::new(ErrorCode::NoSpace, "");
        assert!(!should_retry(OperationKind::Command, &full));
    }

    /// A forwarded command whose response was lost may have been proposed. The forwarding replica
    /// must neither resend it nor report that it had no effect.
    #[test]
    fn lost_answer_of_the_leader_leaves_a_command_unknown() {
        let peer: NodeId = "leader".parse().unwrap();
        let lost = || RequestError::PeerLost { peer: peer.clone() };
        let late = || RequestError::Timeout { peer: peer.clone(), after: Duration::from_secs(1) };
        for error in [lost(), late()] {
            let error = failed(OperationKind::Command, error);
            assert_eq!(error.code.effect(), Effect::Unknown, "{error:?}");
            assert!(!should_retry(OperationKind::Command, &error), "{error:?}");
        }
        let error = failed(OperationKind::Query, lost());
        assert!(should_retry(OperationKind::Query, &error), "a query changes nothing");
        let unsent = failed(OperationKind::Command, RequestError::NotConnected { peer });
        assert_eq!(unsent.code.effect(), Effect::None);
        assert!(should_retry(OperationKind::Command, &unsent), "nothing was sent");
    }
}
