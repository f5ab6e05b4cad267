//! Shell: Gives up on the work for a Raft group that stays without a leader.
//!
//! Waiting work takes memory, and a session that has used up its [part](super::workload) stops reading,
//! even core messages. So work waits through an election, but not through an outage.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::sleep;
use zmesh_base::SmallSet;
use zmesh_node::__private::has_leader;

use super::catalog::StreamCatalog;
use crate::error::{Effect, ErrorCode};
use crate::port::problem::Problem;

/// How long work waits for a leader.
const OUTAGE_WAIT: Duration = Duration::from_secs(3);
const CHECK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct LogOutages {
    catalog: Arc<StreamCatalog>,
    /// The Raft groups that have had no leader for too long.
    down: Mutex<SmallSet<usize>>,
}

impl LogOutages {
    pub(super) fn new(catalog: Arc<StreamCatalog>) -> Self {
        Self { catalog, down: Mutex::default() }
    }

    /// Runs work that needs these Raft groups. In an outage that is known, it does not begin.
    pub(super) async fn unless_down<T>(
        &self,
        raft_groups: Range<usize>,
        work: impl Future<Output = T>,
    ) -> Result<T, Problem> {
        let problem = |effect| Problem::new(ErrorCode::Busy, effect, "the log has no leader");
        if raft_groups.clone().any(|it| self.is_down(it)) {
            return Err(problem(Effect::None));
        }
        let raft_group = tokio::select! {
            biased;
            result = work => return Ok(result),
            raft_group = self.next_outage(raft_groups) => raft_group,
        };
        if self.down.lock().insert(raft_group) {
            tracing::warn!(
                "NATS: the log has no leader, so JetStream refuses messages and requests"
            );
        }
        Err(problem(Effect::Unknown))
    }

    fn is_down(&self, raft_group: usize) -> bool {
        let mut down = self.down.lock();
        if down.contains(&raft_group) && self.has_leader(raft_group) {
            down.remove(&raft_group);
        }
        down.contains(&raft_group)
    }

    async fn next_outage(&self, raft_groups: Range<usize>) -> usize {
        let mut waited = Duration::ZERO;
        loop {
            sleep(CHECK_INTERVAL).await;
            waited += CHECK_INTERVAL;
            match raft_groups.clone().find(|it| !self.has_leader(*it)) {
                Some(raft_group) if waited >= OUTAGE_WAIT => return raft_group,
                Some(_) => {}
                None => waited = Duration::ZERO,
            }
        }
    }

    fn has_leader(&self, raft_group: usize) -> bool {
        self.catalog.clients().get(raft_group).is_some_and(has_leader)
    }
}
