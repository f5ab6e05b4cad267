//! Shell: Proposes the [paging](crate::log::machine::paging) commands that are due.

use std::task::Poll;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::{PAUSE, ROUNDS_MAX, TIMEOUT, upgrade};
use crate::log::command::answer::Answer;
use crate::log::machine::paging;
use crate::replica::{Replica, ReplicaError, WeakReplica};

/// Pages index points in and out until nothing is due.
pub(super) async fn run(replica: &WeakReplica) -> Result<(), ReplicaError> {
    for _ in 0..ROUNDS_MAX {
        let strong = upgrade(replica)?;
        if !Feature::IndexPaging.is_enabled_at(strong.agreed_level()) {
            break;
        }
        let due = strong.read_stale(Bytes::from_static(paging::QUERY)).await?.response;
        if !propose_all(&strong, paging::commands(due).collect()).await? {
            break;
        }
        drop(strong);
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Proposes commands in order but concurrently, so that paging keeps up with pipelined appends.
/// Returns whether any was accepted.
async fn propose_all(replica: &Replica, commands: Vec<Bytes>) -> Result<bool, ReplicaError> {
    let mut pending = Vec::with_capacity(commands.len());
    for command in commands {
        pending.push(Box::pin(replica.propose(command, TIMEOUT)));
    }
    let mut is_accepted = false;
    std::future::poll_fn(|context| {
        let mut place = 0;
        while let Some(proposal) = pending.get_mut(place) {
            match proposal.as_mut().poll(context) {
                Poll::Pending => place += 1,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Ready(Ok(applied)) => {
                    is_accepted |= Answer::decode(&applied.response) == Ok(Answer::Done);
                    drop(pending.remove(place));
                }
            }
        }
        if pending.is_empty() { Poll::Ready(Ok(is_accepted)) } else { Poll::Pending }
    })
    .await
}
