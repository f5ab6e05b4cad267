//! Shell: Moves a consumer group in the log, and then fences its earlier jobs in the store.

use zmesh_base::erased;
use zmesh_commands::kv::command::outbox::GroupId;
use zmesh_commands::kv::table::FenceGroup;
use zmesh_commands::log::Start;

use super::Jobs;
use crate::log;
use crate::log::groups::{Group, GroupError};
use crate::replica::ClientError;

impl Group {
    /// Continues at another position. **Every record from there on is delivered and runs again**,
    /// even if a transaction has processed it. Unfinished records before it are skipped, and dead
    /// letters before it stay. Deliveries in flight become stale, so that no transaction commits
    /// with one, and the consumers rejoin.
    ///
    /// # Errors
    ///
    /// [`GroupError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    #[erased]
    pub async fn move_to(&self, start: Start) -> Result<(), GroupError> {
        self.move_in_log(start).await?;
        let Jobs { kv, topic, .. } = Jobs::beside(self.topic());
        let group = GroupId { topic: topic.name_bytes(), name: self.name().to_owned(), id: 0 };
        let Err(error) = kv.command(&FenceGroup { group }).await else { return Ok(()) };
        let message =
            format!("the consumer group was moved, but a late worker may commit: {error}");
        Err(log::Error::from(ClientError::Unknown { code: error.code(), message, command: None })
            .into())
    }
}
