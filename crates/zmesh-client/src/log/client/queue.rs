//! Shell: Makes a topic a job queue, and reads its state as one.

use zmesh_base::erased;
use zmesh_commands::log::table::{ConfigureQueue, GetQueue};
use zmesh_commands::log::{QueueOptions, QueueStatus, Refusal};

use super::{Discarding, Topic};
use crate::log::{Error, request};

impl Topic {
    /// Replaces the queue options, and creates the topic if it is missing. They are independent of
    /// its other [options](Self::configure).
    ///
    /// With [`until_consumed`](QueueOptions#structfield.until_consumed), this discards the records
    /// that all consumer groups and cursors have finished already.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Refusal::TopicFull`] if ending `rejects_when_full` would drop records
    /// immediately. With [`Effect::Unknown`](zmesh_base::Effect::Unknown) it may have taken effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    #[erased]
    pub async fn configure_queue(&self, options: QueueOptions) -> Result<QueueStatus, Error> {
        if !options.rejects_when_full && self.exceeds_limit().await? {
            return Err(Refusal::TopicFull.into());
        }
        let timed = self.warn_of(Discarding::ConfigureQueue(options)).await?;
        let topic = self.valid_name()?;
        let must_exist = self.must_exist;
        timed.command(None, ConfigureQueue { topic, must_exist, options }).await
    }

    /// Whether it is a queue that has more than plain retention would keep.
    async fn exceeds_limit(&self) -> Result<bool, Error> {
        let (view, status) = match tokio::try_join!(self.view(), self.queue_status()) {
            Err(Error::Refused(Refusal::TopicUnknown)) => return Ok(false),
            found => found?,
        };
        Ok(status.options.rejects_when_full
            && (view.options.bytes.is_some_and(|limit| view.bytes > limit)
                || view.options.records.is_some_and(|limit| view.next - view.first > limit)))
    }

    /// Discards the finished records that the queue keeps for a dump or a mirror that has stopped for
    /// good. `name` is that of its [holder](QueueStatus::held_by). One that still runs renews its hold,
    /// but misses those records.
    ///
    /// # Errors
    ///
    /// [`Error`]; see [`Error::effect`]. A name without a hold is no error.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation.
    pub async fn release_hold(&self, name: &str) -> Result<(), Error> {
        let name = bytes::Bytes::from(name.to_owned()).try_into()?;
        let release = zmesh_commands::log::table::HoldRecords {
            topic: self.valid_name()?,
            name,
            offset: 0,
            duration_ms: 0,
        };
        request::command(&*self.client().await?, release).await
    }

    /// Returns the queue options, and what keeps the oldest record from being discarded.
    ///
    /// # Errors
    ///
    /// [`Error`]; a read has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn queue_status(&self) -> Result<QueueStatus, Error> {
        request::query(&*self.client().await?, GetQueue { topic: self.valid_name()? }).await
    }
}
