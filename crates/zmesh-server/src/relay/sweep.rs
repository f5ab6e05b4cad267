//! Shell: Has the store forget what deleted consumer groups have processed.
//!
//! Invariant: a consumer group is forgotten only after a linearizable read has not found it. A
//! failure or a cancellation leaves it to the next sweep.

use std::time::Duration;

use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};

use super::RelayClients;
use crate::codec::Row;
use crate::kv::command::outbox::GroupId;
use crate::kv::table::{ForgetGroup, ListProcessors};
use crate::log::request;
use crate::log::table::FindGroup;

/// The time between two sweeps.
const INTERVAL: Duration = Duration::from_secs(60);

#[derive(Clone)]
pub(super) struct OutboxSweep(pub(super) RelayClients);

impl LeaderTask for OutboxSweep {
    const NAME: &'static str = "outbox sweep";

    async fn step(&mut self, store: &Leader) -> Result<(), TaskError> {
        tokio::time::sleep(INTERVAL).await;
        let found = store.query(ListProcessors {}.request()?).await?;
        let groups = ListProcessors::response(&found).ok_or("invalid response")?;
        // One Raft group of the log that is unavailable must not hold up the others.
        let mut result = Ok(());
        for group in groups {
            let swept = self.sweep(store, group).await;
            result = result.and(swept);
        }
        result
    }
}

impl OutboxSweep {
    async fn sweep(&self, store: &Leader, group: GroupId) -> Result<(), TaskError> {
        let Some(log) = self.0.log_of(&group.topic) else { return Ok(()) };
        let GroupId { topic, name, id } = group.clone();
        let query = FindGroup { topic: topic.try_into()?, group: name, id };
        if request::query(log, query).await?.is_some() {
            return Ok(());
        }
        let command = ForgetGroup { group }.request()?;
        loop {
            let response = store.propose(command.clone()).await?.response;
            if ForgetGroup::response(&response).is_none_or(|it| it.removed == 0) {
                return Ok(());
            }
        }
    }
}
