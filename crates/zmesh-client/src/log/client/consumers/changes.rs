//! Shell: Configures, pauses and moves a consumer group while its consumers run.

use zmesh_commands::log::Start;
use zmesh_commands::log::consumers::table::{ConfigureGroup, MoveGroup, PauseGroup};
use zmesh_commands::log::consumers::{GroupOptions, GroupPolicy, Refusal};

use super::error::GroupError;
use super::group::Group;
use crate::log::Discarding;
use crate::log::normalized::Normalized;

impl Group {
    /// Replaces the options and the backoff. The position, the dead letters and what was processed
    /// stay. Running consumers follow with their next heartbeat.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`Refusal::Differs`] if the ordering is not the same.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn configure(
        &self,
        options: GroupOptions,
        policy: GroupPolicy,
    ) -> Result<(), GroupError> {
        let options = options.normalized();
        // The encoding would hide fractions of a millisecond.
        policy.check()?;
        self.command(ConfigureGroup { group: self.name().to_owned(), options, policy }).await
    }

    /// Like [`create_with`](Self::create_with), but [configures](Self::configure) a consumer group
    /// that exists with other options. A program that calls this can be deployed with new ones.
    ///
    /// # Errors
    ///
    /// As [`configure`](Self::configure).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn create_or_configure(
        &self,
        start: Start,
        options: GroupOptions,
        policy: GroupPolicy,
    ) -> Result<(), GroupError> {
        match self.create_with(start, options, policy).await {
            Err(GroupError::Refused(Refusal::Differs)) => self.configure(options, policy).await,
            created => created,
        }
    }

    /// Stops deliveries until the consumer group is [resumed](Self::resume). Consumers stay, and
    /// can settle what they have.
    ///
    /// # Errors
    ///
    /// [`GroupError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn pause(&self) -> Result<(), GroupError> {
        self.command(PauseGroup { group: self.name().to_owned(), is_paused: true }).await
    }

    /// Ends a [pause](Self::pause).
    ///
    /// # Errors
    ///
    /// [`GroupError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn resume(&self) -> Result<(), GroupError> {
        self.command(PauseGroup { group: self.name().to_owned(), is_paused: false }).await
    }

    /// The part of [`move_to`](Self::move_to) that concerns the log.
    pub(crate) async fn move_in_log(&self, start: Start) -> Result<(), GroupError> {
        let timed =
            self.topic().warn_of(Discarding::MoveGroup(self.name().to_owned(), start)).await?;
        timed.group(self.name()).command(MoveGroup { group: self.name().to_owned(), start }).await
    }
}
