//! Shell: Has the store forget what deleted consumer groups have processed.
//!
//! Invariant: a consumer group is forgotten only after a linearizable read has not found it. Any
//! failure leaves it to the next sweep.

use std::time::Duration;

use super::{Ends, TIMEOUT};
use crate::codec::Row;
use crate::kv::command::outbox::GroupId;
use crate::kv::table::{ForgetGroup, ListProcessors};
use crate::log::request;
use crate::log::table::FindGroup;

/// The time between two sweeps.
const INTERVAL: Duration = Duration::from_secs(60);

/// Sweeps until it is dropped.
pub(super) async fn run(ends: &Ends) {
    loop {
        tokio::time::sleep(INTERVAL).await;
        let Ok(found) = ends
            .store
            .read_stale(ListProcessors {}.request().expect("the query has no limits"))
            .await
        else {
            continue;
        };
        let Some(groups) = ListProcessors::response(&found.response) else {
            continue;
        };
        for group in groups {
            if is_deleted(ends, &group).await == Some(true) {
                while let Some(1..) = forget(ends, &group).await {}
            }
        }
    }
}

async fn is_deleted(ends: &Ends, GroupId { topic, name, id }: &GroupId) -> Option<bool> {
    let query = FindGroup { topic: topic.clone().try_into().ok()?, group: name.clone(), id: *id };
    Some(request::query(ends.log_of(topic)?, query).await.ok()?.is_none())
}

/// Returns the number of rows that were removed.
async fn forget(ends: &Ends, group: &GroupId) -> Option<u64> {
    let command = ForgetGroup { group: group.clone() }.request().ok()?;
    let applied = ends.store.propose(command, TIMEOUT).await.ok()?;
    Some(ForgetGroup::response(&applied.response)?.removed)
}
