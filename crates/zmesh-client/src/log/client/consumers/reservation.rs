//! Shell: Keeps the jobs of a new queue for its workers, also if a reader comes first.
//!
//! A queue discards what all its consumer groups have finished. So until its first worker starts, a
//! queue that a job has created has the cursor [`RESERVATION`]. The log removes that cursor when the
//! consumer group [`WORKERS`] is created.

use zmesh_base::erased;
use zmesh_commands::log::consumers::Refusal;
use zmesh_commands::log::consumers::table::CreateWithPolicy;
use zmesh_commands::log::jobs::{RESERVATION, WORKERS, worker_defaults};
use zmesh_commands::log::table::GetCursor;
use zmesh_commands::log::{self, Start};

use super::error::GroupError;
use super::group::Group;
use crate::log::{Error, Topic, request};

impl Topic {
    /// Whether it is a queue that waits for its first worker.
    #[erased]
    pub(crate) async fn is_reserved(&self) -> Result<bool, Error> {
        let cursor = bytes::Bytes::from(RESERVATION).try_into()?;
        let query = GetCursor { topic: self.valid_name()?, cursor };
        match request::query(&*self.client().await?, query).await {
            Err(Error::Refused(log::Refusal::TopicUnknown)) => Ok(false),
            offset => Ok(offset?.is_some()),
        }
    }
}

impl Group {
    /// Creates the workers' consumer group before this one. The cursor alone would keep the records,
    /// but their jobs would count as done once this one has read them.
    #[erased]
    pub(super) async fn let_workers_precede(&self) -> Result<(), GroupError> {
        if self.name() == WORKERS || !self.topic().is_reserved().await? {
            return Ok(());
        }
        let (options, policy) = worker_defaults();
        let group = WORKERS.to_owned();
        match self.command(CreateWithPolicy { group, start: Start::First, options, policy }).await {
            Err(GroupError::Refused(Refusal::Differs)) => Ok(()),
            created => created,
        }
    }
}
