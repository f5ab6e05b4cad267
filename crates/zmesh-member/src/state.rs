//! Shell: The state that a replica's handles and handlers share.

use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use zmesh_base::Time;
use zmesh_client::replica::locator::Locator;
use zmesh_mesh::trace::Span;
use zmesh_protocol::replica::ack::{self, Acks};
use zmesh_protocol::replica::operation::OperationKind;
use zmesh_protocol::replica::submission;
use zmesh_replica::__private::{DriverHandle, DriverInput, PinnedCuts};
use zmesh_replica::Reply;

use super::access::AccessCheck;
use super::gate::CommandGate;

/// Maximum total size of the client operations that a replica holds while waiting for a leader or
/// its response. Further operations are rejected.
pub(crate) const HELD_BYTES_MAX: usize = zmesh_base::limit::WAITING_BYTES;

/// A replica as its node sees it.
pub(crate) struct ReplicaState {
    /// The name of the service.
    pub(crate) name: &'static str,
    pub(crate) driver: DriverHandle,
    pub(crate) admission: AccessCheck,
    pub(crate) cuts: PinnedCuts,
    pub(crate) gate: OnceLock<Box<dyn CommandGate>>,
    /// The node's locator for the replica's cluster, once an operation has been forwarded.
    pub(crate) locator: OnceLock<Arc<Locator>>,
    /// Bytes of the operations that are held for clients and not answered yet.
    held_bytes: Arc<AtomicUsize>,
    held_bytes_max: usize,
}

impl ReplicaState {
    /// If the node's memory is limited, `held` has the counter and the limit of held operations
    /// that all its replicas share.
    pub(crate) fn new(
        name: &'static str,
        driver: DriverHandle,
        admission: AccessCheck,
        held: Option<(Arc<AtomicUsize>, usize)>,
    ) -> Self {
        let (held_bytes, bytes_max) = held.unwrap_or_else(|| (Arc::default(), HELD_BYTES_MAX));
        let locator = OnceLock::new();
        let held_bytes_max = bytes_max.min(HELD_BYTES_MAX);
        let cuts = PinnedCuts::default();
        let gate = OnceLock::new();
        Self { name, driver, admission, cuts, gate, locator, held_bytes, held_bytes_max }
    }

    /// Reserves `bytes` for a client operation, unless that exceeds the budget.
    pub(crate) fn hold(&self, bytes: usize) -> Option<HeldBytes> {
        let before = self.held_bytes.fetch_add(bytes, Ordering::Relaxed);
        // On rejection the guard is dropped here, which releases the bytes.
        let held = HeldBytes { total: Arc::clone(&self.held_bytes), bytes };
        (before == 0 || before + bytes <= self.held_bytes_max).then_some(held)
    }

    /// The command in an operation, with the gate that it has to pass.
    #[inline]
    pub(crate) fn gated(
        &self,
        operation: OperationKind,
        bytes: &Bytes,
    ) -> Option<(&dyn CommandGate, Bytes)> {
        let gate = self.gate.get().filter(|_| operation == OperationKind::Command)?;
        let command = submission::command_of(&ack::split(bytes.clone())?.1)?;
        gate.concerns(&command).then_some((&**gate, command))
    }

    /// Proposes a command on this replica, which must be the leader.
    pub(crate) async fn propose(&self, command: Bytes, acks: Acks, deadline: Time) -> Reply {
        let input = |reply| DriverInput::Propose { command, acks, deadline, reply };
        self.committing(self.driver.operate(input)).await
    }

    /// Waits for the answer to a command that was just queued.
    pub(crate) async fn committing(&self, answer: impl Future<Output = Reply>) -> Reply {
        let began = self.driver.clock.now();
        let reply = Span::commit().run(answer).await;
        self.note_commit(began, &reply);
        reply
    }

    /// Records the latency of a command, if it was committed.
    pub(crate) fn note_commit(&self, began: Time, reply: &Reply) {
        if reply.as_ref().is_ok_and(|applied| applied.level.reaches(Acks::Quorum)) {
            self.driver.timings.commits.record(self.driver.clock.now() - began);
        }
    }
}

/// A guard that accounts for a held client operation until dropped. See [`ReplicaState::hold`].
pub(crate) struct HeldBytes {
    total: Arc<AtomicUsize>,
    bytes: usize,
}

impl Drop for HeldBytes {
    fn drop(&mut self) {
        self.total.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use zmesh_base::Clock;

    use super::*;

    /// Operations wait while there is no leader, so their total size is limited. A single operation
    /// always fits.
    #[tokio::test]
    async fn held_operations_are_limited_in_bytes_and_released_when_answered() {
        let guard = Arc::new(zmesh_mesh::rights::guard::PolicyGuard::new(Clock::start()));
        let admission = AccessCheck::new("s", guard, None);
        let shared =
            ReplicaState::new("s", DriverHandle::new(Clock::start(), Vec::new()), admission, None);
        let first = shared.hold(HELD_BYTES_MAX + 1).expect("nothing else is held");
        assert!(shared.hold(1).is_none(), "over the limit");
        drop(first);
        let half = shared.hold(HELD_BYTES_MAX / 2).expect("the budget was released");
        let other = shared.hold(HELD_BYTES_MAX / 2).expect("exactly the limit");
        assert!(shared.hold(1).is_none(), "rejected operations must not count");
        drop((half, other));
        assert!(shared.hold(1).is_some());
    }
}
