//! Shell: Proposes the [key scans](crate::log::machine::key_scans) of ordered consumer groups.

use std::time::Duration;

use super::{TIMEOUT, upgrade};
use crate::consensus::Role;
use crate::log::machine::key_scans::KeyScan;
use crate::replica::{Replica, ReplicaError, WeakReplica};

/// How long one query waits for work.
const WAIT: Duration = Duration::from_secs(60);
/// Pause after a failure.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Runs whenever the replica is the leader, until the replica is dropped.
pub(super) fn run(replica: &Replica) -> impl Future<Output = ()> + use<> {
    let (replica, mut leadership) = (replica.downgrade(), replica.leadership_in_order());
    async move {
        let (mut last, mut is_warned) = (KeyScan::default(), false);
        while leadership.wait_for(|now| now.role == Some(Role::Leader)).await.is_ok() {
            match scan(&replica, &mut last).await {
                Ok(true) => continue,
                Ok(false) if std::mem::replace(&mut is_warned, true) => {}
                Ok(false) => tracing::warn!(
                    topic = %last.topic.escape_ascii(),
                    "an ordered consumer group stalls: this leader cannot read its records"
                ),
                Err(ReplicaError::Stopped) => return,
                Err(error) => tracing::debug!(%error, "key scan failed"),
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }
}

/// Waits for the scan after `last` and proposes it. Returns false if its records are unreadable.
async fn scan(replica: &WeakReplica, last: &mut KeyScan) -> Result<bool, ReplicaError> {
    let command = replica.wait(last.next_query(), WAIT).await?.response;
    let Some(scan) = KeyScan::peek(&command) else { return Ok(true) };
    *last = scan;
    if last.is_empty() {
        return Ok(false);
    }
    upgrade(replica)?.propose(command, TIMEOUT).await.map(|_| true)
}
