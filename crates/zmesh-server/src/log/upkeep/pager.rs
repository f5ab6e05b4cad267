//! Shell: Proposes the index paging commands that are due: see `machine/paging.rs` of `zmesh-log`.

use std::task::Poll;

use bytes::Bytes;
use zmesh_log::upkeep::{PAGING_QUERY, paging_commands};
use zmesh_member::leader_task::Leader;

use super::{PAUSE, ROUNDS_MAX};
use crate::codec::Row;
use crate::log::table::MoveIndexPage;
use crate::replica::ReplicaError;

/// Pages index points in and out until nothing is due.
pub(super) async fn run(leader: &Leader) -> Result<(), ReplicaError> {
    for _ in 0..ROUNDS_MAX {
        let due = leader.query(Bytes::from_static(PAGING_QUERY)).await?;
        if !propose_all(leader, paging_commands(due).collect()).await? {
            break;
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Proposes commands in order but concurrently, so that paging keeps up with pipelined appends.
/// Returns whether any was accepted.
async fn propose_all(leader: &Leader, commands: Vec<Bytes>) -> Result<bool, ReplicaError> {
    let mut pending = Vec::with_capacity(commands.len());
    for command in commands {
        pending.push(Box::pin(leader.propose(command)));
    }
    let mut is_accepted = false;
    std::future::poll_fn(|context| {
        let mut place = 0;
        while let Some(proposal) = pending.get_mut(place) {
            match proposal.as_mut().poll(context) {
                Poll::Pending => place += 1,
                Poll::Ready(Err(error)) => return Poll::Ready(Err(error)),
                Poll::Ready(Ok(applied)) => {
                    is_accepted |= MoveIndexPage::response(&applied.response).is_some();
                    drop(pending.remove(place));
                }
            }
        }
        if pending.is_empty() { Poll::Ready(Ok(is_accepted)) } else { Poll::Pending }
    })
    .await
}
