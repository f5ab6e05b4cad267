//! Shell: The leader's upkeep of tokens: it records the addresses in new join tokens, and removes the
//! tokens that have expired.
//!
//! All clocks may jump ahead and be corrected, so a token stays until the leader has seen it expired
//! for a day of its monotonic clock. A new leader counts from zero.

use std::sync::Arc;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use zmesh_base::{Time, watch};
use zmesh_client::internals::*;
use zmesh_client::kv::Kv;
use zmesh_commands::kv::command::policy::{PolicyCommand, PolicyTable};
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};
use zmesh_mesh::internals::*;

use crate::Node;
use crate::access::contacts;
use crate::access::follower::now;

const EXPIRED_KEPT: Duration = Duration::from_secs(24 * 3_600);

#[derive(Clone)]
pub(super) struct TokenUpkeep {
    node: Node,
    kv: Kv,
    tables: watch::Receiver<Arc<PolicyTable>>,
    expired: ExpiredSince,
}

/// When expired tokens were first seen, by both clocks.
#[derive(Clone, Debug, Default)]
struct ExpiredSince(Option<(Time, SystemTime)>);

impl TokenUpkeep {
    pub(super) fn new(node: &Node, kv: Kv, tables: watch::Receiver<Arc<PolicyTable>>) -> Self {
        Self { node: node.weak(), kv, tables, expired: ExpiredSince::default() }
    }
}

impl LeaderTask for TokenUpkeep {
    const NAME: &'static str = "token upkeep";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let has_new = |it: &Arc<PolicyTable>| !it.addresses.unrecorded(&it.definition).is_empty();
        let found = tokio::time::timeout(leader.idle_max(), self.tables.wait_for(has_new));
        let is_new = found.await.ok().transpose()?.is_some();
        if is_new {
            let members = contacts::members(&self.node);
            self.kv.change_policy(&PolicyCommand::RecordAddresses(members)).await??;
        }
        let time = now(&self.node);
        let has_expired = self.tables.borrow().stored().has_expired_tokens(time);
        if let Some(horizon) = self.expired.horizon(has_expired, self.node.clock().now(), time) {
            let horizon = u64::try_from(horizon.duration_since(UNIX_EPOCH)?.as_millis())?;
            self.kv.change_policy(&PolicyCommand::ForgetExpired(horizon)).await??;
            self.expired = ExpiredSince::default();
        }
        Ok(())
    }
}

impl ExpiredSince {
    /// The time up to which expired tokens should be removed now, if any.
    fn horizon(&mut self, has_expired: bool, now: Time, time: SystemTime) -> Option<SystemTime> {
        self.0 = has_expired.then(|| self.0.unwrap_or((now, time)));
        self.0.filter(|(since, _)| now >= *since + EXPIRED_KEPT).map(|(_, time)| time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_is_removed_only_after_it_has_seemed_expired_for_a_measured_day() {
        let hours = |hours: u32| hours * Duration::from_secs(3_600);
        let mut since = ExpiredSince::default();
        let mut horizon = |has_expired, now, time| {
            since.horizon(has_expired, Time::default() + hours(now), UNIX_EPOCH + hours(time))
        };
        assert_eq!([horizon(true, 0, 5_000), horizon(false, 23, 23)], [None, None]);
        assert_eq!([horizon(true, 30, 30), horizon(true, 53, 9_000)], [None, None]);
        assert_eq!(horizon(true, 54, 9_001), Some(UNIX_EPOCH + hours(30)));
    }
}
