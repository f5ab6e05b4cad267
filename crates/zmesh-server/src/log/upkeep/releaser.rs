//! Shell: Proposes the scheduled records that are due, while the replica is the leader.
//!
//! One release is in flight at a time, so a backlog shares the Raft log with other commands.

use std::time::Duration;

use zmesh_base::watch;

use super::{TIMEOUT, upgrade};
use crate::codec::Row;
use crate::consensus::Role;
use crate::log::command::answer::Answer;
use crate::log::command::refusal::Refusal;
use crate::log::table::NextRelease;
use crate::replica::{Leadership, ReplicaError, WeakReplica};

/// How long one query waits for due records.
const WAIT: Duration = Duration::from_secs(60);
/// The pause after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Runs until the replica is stopped or dropped.
pub(super) async fn run(replica: WeakReplica, mut leadership: watch::Receiver<Leadership>) {
    let (mut turn, mut reported) = (0_u32, None);
    while leadership.wait_for(|now| now.role == Some(Role::Leader)).await.is_ok() {
        turn = turn.wrapping_add(1);
        match release(&replica, turn).await {
            Ok(None) => {
                reported = None;
                continue;
            }
            Ok(Some(refusal)) if reported.replace(refusal) != Some(refusal) => {
                tracing::warn!(%refusal, "cannot read the scheduled records that are due");
            }
            Ok(Some(_)) => {}
            Err(ReplicaError::Stopped) => return,
            Err(error) => tracing::debug!(%error, "appending scheduled records failed"),
        }
        tokio::time::sleep(RETRY_DELAY).await;
    }
}

/// Waits for due records and appends some. Returns the refusal if they cannot be read.
async fn release(replica: &WeakReplica, turn: u32) -> Result<Option<Refusal>, ReplicaError> {
    let query = NextRelease { turn }.request().expect("the query has no name");
    match Answer::decode(&replica.wait(query, WAIT).await?.response) {
        Ok(Answer::Spare(command)) if command.is_empty() => {}
        Ok(Answer::Spare(command)) => {
            upgrade(replica)?.propose(command, TIMEOUT).await?;
        }
        Ok(Answer::Refused(refusal)) => return Ok(Some(refusal)),
        Ok(_) | Err(_) => return Ok(Some(Refusal::Invalid)),
    }
    Ok(None)
}
