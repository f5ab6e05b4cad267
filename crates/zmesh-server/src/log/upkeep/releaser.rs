//! Proposes the scheduled records that are due.
//!
//! One release is in flight at a time, so a backlog shares the Raft log with other commands.

use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};

use super::accepted;
use crate::codec::Row;
use crate::log::table::NextRelease;

/// A release appends only records that are still pending, so a step can be cancelled anywhere.
#[derive(Default)]
pub(super) struct Releaser {
    turn: u32,
}

impl LeaderTask for Releaser {
    const NAME: &'static str = "scheduled records";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        self.turn = self.turn.wrapping_add(1);
        let query = NextRelease { turn: self.turn }.request().expect("the query has no name");
        let command = accepted::<NextRelease>(&leader.wait(query).await?)
            .map_err(|error| format!("cannot read the scheduled records that are due: {error}"))?;
        if !command.is_empty() {
            leader.propose(command).await?;
        }
        Ok(())
    }
}
