//! Runs an encoded batch of Redis commands on a draft of the store.
//!
//! Pure.

use bytes::Bytes;

use super::draft::{Access, Draft, Drafted};
use super::keyspace::Keyspace;
use super::moment::Moment;
use super::redis::batch::Batch;
use super::redis::restricted::exceed_quota;
use super::redis::scripts::{Mode, Scripting};
use super::{KvMachine, redis};
use crate::codec::Malformed;
use crate::kv::command::{LogTime, Response};
use crate::restriction::Restriction;

impl KvMachine {
    /// Runs a batch, and returns the changes and the response.
    pub(super) fn run_batch(
        &self,
        (batch, restriction): (&Bytes, Option<&Restriction>),
        moment: &Moment,
        may_write: bool,
        scripting: &mut Scripting,
    ) -> (Drafted, Bytes) {
        let mut batch = match Batch::decode(batch.clone()) {
            Ok(batch) if batch.database.is_none() || moment.has_clock() => batch,
            Ok(_) | Err(Malformed) => {
                return (Drafted::default(), Response::Refused(Malformed.into()).encode());
            }
        };
        let of_port = Moment::new(LogTime { now: batch.now, ahead: 0 }, None);
        loop {
            let mut draft = Draft::new(&self.store, &self.index, moment.has_clock(), Access::Redis);
            draft.restriction = restriction;
            let mut keyspace =
                Keyspace::new(draft, if moment.has_clock() { moment } else { &of_port });
            if matches!(scripting.mode, Mode::Replay) {
                // TTLs count from the time at which the scripts ran. Keys expire by the store's clock.
                keyspace.now = keyspace.now.min(batch.now);
            }
            let (drafted, outcome) = redis::run(keyspace, &batch, may_write, scripting);
            if scripting.is_stale || self.check_quotas(&drafted.changes).is_ok() {
                return (drafted, outcome.encode());
            }
            if let Some(outcome) = exceed_quota(&mut batch, outcome.replies.len()) {
                return (Drafted::default(), outcome.encode());
            }
        }
    }
}
