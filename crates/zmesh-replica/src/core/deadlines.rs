//! Times out operations whose deadline has passed.
//!
//! Pure.

use super::{Core, Operation};
use crate::consensus::Log;
use crate::error::ReplicaError;
use crate::machine::Machine;
use crate::time::Time;

impl<M: Machine, T, L: Log> Core<M, T, L> {
    pub(super) fn expire_at(&mut self, deadline: Time) {
        self.expiry = crate::time::earliest(self.expiry, Some(deadline));
    }

    /// Completes operations whose deadline has passed. This scans all waiting operations, but only
    /// once the earliest deadline has passed.
    pub(super) fn expire(&mut self) {
        if self.expiry.is_none_or(|expiry| expiry > self.now) {
            return;
        }
        let now = self.now;
        let due = |operation: &mut Operation<T>| operation.deadline <= now;
        let late = self.proposed.iter().filter(|(_, operation)| operation.deadline <= now);
        let late: Vec<_> = late.map(|(key, _)| *key).collect();
        let writes: Vec<_> = late.iter().filter_map(|key| self.proposed.remove(key)).collect();
        let mut reads: Vec<_> = self.reads.extract_if(.., due).collect();
        for waiting in self.rounds.values_mut().chain(self.confirmed.values_mut()) {
            reads.extend(waiting.extract_if(.., due));
        }
        for operation in writes {
            self.reject(operation, ReplicaError::QuorumFailed);
        }
        for operation in self.queued.extract_if(.., due).collect::<Vec<_>>() {
            self.reject(operation, ReplicaError::NoQuorum);
        }
        self.expire_unprepared();
        for operation in reads {
            self.read_count -= 1;
            self.answer(operation.ticket, Err(ReplicaError::NoQuorum));
        }
        let transfer_requests = self.transfer_requests.extract_if(.., |(_, it)| it.deadline <= now);
        for (_, operation) in transfer_requests.collect::<Vec<_>>() {
            self.answer(operation.ticket, Err(ReplicaError::NoQuorum));
        }
        for operation in self.pending.extract_if(.., due).collect::<Vec<_>>() {
            self.read_count -= 1;
            self.answer_stale(&operation.bytes, operation.ticket);
        }
        self.expire_acks();
        let rest = self.proposed.values().chain(&self.reads).chain(&self.pending);
        let rest = rest.chain(self.transfer_requests.iter().map(|(_, operation)| operation));
        let rest = rest.chain(&self.queued).chain(self.rounds.values().flatten());
        let rest = rest.chain(self.confirmed.values().flatten());
        let rest = rest.chain(self.preparing.iter());
        let expiry = rest.map(|operation| operation.deadline).min();
        self.expiry = crate::time::earliest(expiry, self.acks.expiry());
    }
}
