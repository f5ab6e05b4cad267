//! What remains to be done so that the bytes of erased records leave every replica's files.
//!
//! ```text
//!  record   erase   compaction round   barrier   relocation of all topics
//! ----|-------|-----|==============|------|------|======================|---> Raft log
//! ```
//!
//! The round rewrites the topic without the record, so no entry after the
//! [barrier](crate::replica::StateMachine::last_barrier) has it. Once nothing refers to an earlier entry,
//! each replica deletes those. The leader proposes the steps.
//!
//! Pure and deterministic.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::LogMachine;
use crate::log::Refusal;
use crate::log::subjects::PurgeRange;
use crate::log::table::{ErasureReport, PurgeRecords};
use crate::replica::StateMachine;
use crate::subjects::IndexPiece;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct ErasureState {
    /// The number of requests so far.
    pub(super) count: u64,
    /// The number of the last open request for each topic id. The topic may have been deleted.
    pub(super) requests: BTreeMap<u64, u64>,
    /// The log index of the last barrier.
    pub(super) barrier: Option<u64>,
}

impl LogMachine {
    pub(super) fn purge_or_erase(&mut self, command: PurgeRecords) -> Result<(u64, bool), Refusal> {
        let PurgeRecords { topic: name, filter, range } = command;
        let (removed, is_purging) = self.purge(&name, filter, range)?;
        if removed > 0
            && let PurgeRange::Erase(offset) = range
        {
            self.with(&name, |topic| {
                let is_last = offset + 1 == topic.end();
                topic.subjects.iter_mut().for_each(|it| it.head.erase(is_last));
            })?;
            self.request_erasure(&name);
        }
        Ok((removed, is_purging))
    }

    /// Makes a standby erase if the piece that it is about to take shows that its source has.
    pub(super) fn follow_erasure(&mut self, name: &Bytes, piece: &IndexPiece) {
        if let IndexPiece::Head { head, .. } = piece
            && self.indexed(name, 0).is_ok_and(|(_, own)| own.head.erased != head.erased)
        {
            self.request_erasure(name);
        }
    }

    /// Renews the request of a topic whose round is about to be aborted, which the leader may not notice.
    pub(super) fn repeat_erasure(&mut self, name: &Bytes) {
        let in_round = self.topics.get(name).filter(|topic| topic.round.is_some());
        if in_round.is_some_and(|topic| self.erasure.requests.contains_key(&topic.id)) {
            self.request_erasure(name);
        }
    }

    /// Ends the requests up to the number `covers`, unless their round is unfinished.
    pub(super) fn place_barrier(&mut self, index: u64, covers: u64) {
        let in_round = self.topics.values().filter(|topic| topic.round.is_some());
        let in_round = Vec::from_iter(in_round.map(|topic| topic.id));
        self.erasure.requests.retain(|id, request| *request > covers || in_round.contains(id));
        self.erasure.barrier = Some(index);
    }

    pub(super) fn erasure_report(&self) -> ErasureReport {
        let ErasureState { count, requests, barrier } = &self.erasure;
        let topics = (!requests.is_empty()).then(|| {
            let all = self.topics.iter();
            let due = all.filter(|(_, it)| requests.contains_key(&it.id) && it.points.len() > 0);
            due.map(|(name, topic)| (name.clone(), (topic.id, topic.next))).collect()
        });
        ErasureReport {
            request: topics.is_some().then_some(*count),
            topics: topics.unwrap_or_default(),
            barrier: *barrier,
            low_water_mark: self.log_floor(),
            retained: self.retained_bytes(),
        }
    }

    fn request_erasure(&mut self, name: &Bytes) {
        let ErasureState { count, requests, .. } = &mut self.erasure;
        *count = count.saturating_add(1);
        requests.extend(self.topics.get(name).map(|topic| (topic.id, *count)));
    }
}
