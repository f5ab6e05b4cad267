//! Shell: Cursors: named, durable offsets in a topic.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_base::feature::Feature;

use super::known_topic::KnownTopic;
use super::topic::Topic;
use crate::log::bookmark::TopicOrigin;
use crate::log::command::Expected;
use crate::log::error::Error;
use crate::log::request;
use crate::log::table::{ClearCursor, GetCursor, ListCursors, SetCursor};

/// A named offset that is replicated with the topic, so that a reader can resume after a restart,
/// on any node. The idea comes from Liftbridge.
///
/// A cursor changes only when it is stored: reading does not advance it, storing it acknowledges
/// nothing, and it does not affect retention. Store the offset of the next record to read, after
/// processing all earlier records. A topic has up to 1,024 cursors.
///
/// The handle is bound to the topic incarnation for which it was last loaded or first stored. If
/// that topic has since been deleted and recreated, storing and clearing fail with
/// [`Refusal::TopicRemade`](crate::log::Refusal), because the old offset is meaningless in the new
/// topic. [`load`](Self::load) rebinds the handle to the new topic.
#[derive(Clone, Debug)]
pub struct Cursor {
    topic: Topic,
    name: Bytes,
    known_topic: KnownTopic,
}

impl Topic {
    /// Returns a handle to a cursor, which need not exist.
    pub fn cursor(&self, name: impl Into<String>) -> Cursor {
        Cursor::new(self.clone(), name.into())
    }

    /// Lists the topic's cursors, sorted by name, starting after `after` (empty for the first
    /// page). Returns at most `limit` cursors, capped at 1,000.
    ///
    /// # Errors
    ///
    /// [`Error`]; the call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn cursors(&self, after: &str, limit: u16) -> Result<Vec<(String, u64)>, Error> {
        let began = self.clock().now();
        // Look up the topic's incarnation first, because the response does not include it.
        let (origin, _) = self.lookup(began).await?;
        self.known_topic.set(origin);
        let topic = self.valid_name()?;
        let after = Bytes::from(after.to_owned()).try_into()?;
        let client = self.client_of(Some(origin), began).await?;
        let cursors = request::query(&client, ListCursors { topic, after, limit }).await?.rows;
        let name = |name: Bytes| String::from_utf8_lossy(&name).into_owned();
        Ok(cursors.into_iter().map(|(cursor, offset)| (name(cursor), offset)).collect())
    }
}

impl Cursor {
    pub(super) fn new(topic: Topic, name: String) -> Self {
        Self { topic, name: name.into(), known_topic: KnownTopic::default() }
    }

    /// Returns the stored offset, or `None` if the cursor was never stored or was cleared. Reflects
    /// every [`store`](Self::store) that was acknowledged before the call.
    ///
    /// # Errors
    ///
    /// [`Error`], with [`Refusal::TopicUnknown`](crate::log::Refusal) if the topic does not exist.
    /// The call has no side effects.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    #[erased]
    pub async fn load(&self) -> Result<Option<u64>, Error> {
        let topic = self.topic.valid_name()?;
        let cursor = self.name.clone().try_into()?;
        // Look up the topic's incarnation first, because the response does not include it. If the
        // topic is recreated between the two queries, the handle is bound to the old incarnation,
        // so later stores are rejected.
        let began = self.topic.clock().now();
        let (origin, _) = self.topic.lookup(began).await?;
        let client = self.topic.client_of(Some(origin), began).await?;
        let offset = request::query(&client, GetCursor { topic, cursor }).await?;
        self.known_topic.set(origin);
        self.topic.known_topic().set(origin);
        Ok(offset)
    }

    /// Stores an offset unconditionally. Returns once it is durable on a quorum.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Refusal::TopicRemade`](crate::log::Refusal) if the topic was recreated. With
    /// [`Effect::Unknown`](crate::error::Effect::Unknown) the offset may have been stored, or may
    /// still be. Retrying is safe.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation.
    pub async fn store(&self, offset: u64) -> Result<(), Error> {
        self.set(Expected::Any, offset).await
    }

    /// Like [`store`](Self::store), but only if the current offset equals `expected`, where `None`
    /// means that the cursor must not exist. This lets two readers of the same cursor detect each
    /// other.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store); [`Refusal::CursorMismatch`](crate::log::Refusal) contains the
    /// current offset.
    ///
    /// # Cancel safety
    ///
    /// As [`store`](Self::store).
    pub async fn store_if(&self, expected: Option<u64>, offset: u64) -> Result<(), Error> {
        self.set(expected.map_or(Expected::Absent, Expected::Offset), offset).await
    }

    /// Deletes the cursor. Succeeds if it does not exist.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the operation, which may still take effect.
    pub async fn clear(&self) -> Result<(), Error> {
        let origin = self.origin().await?;
        let topic = self.topic.valid_name()?;
        let cursor = self.name.clone().try_into()?;
        self.topic.command(Some(origin), ClearCursor { topic, cursor }).await
    }

    #[erased]
    async fn set(&self, expected: Expected, offset: u64) -> Result<(), Error> {
        let origin = self.origin().await?;
        let client = self.topic.client_of(Some(origin), self.topic.clock().now()).await?;
        let replicas_check = Feature::TopicIds.is_enabled_at(client.agreed_level());
        let topic = self.topic.valid_name()?;
        let cursor = self.name.clone().try_into()?;
        self.topic.command(Some(origin), SetCursor { topic, cursor, expected, offset }).await?;
        if replicas_check {
            Ok(())
        } else {
            self.topic.undo_if_recreated(origin, &self.name, offset).await
        }
    }

    /// The topic incarnation that the cursor is bound to. A cursor that is not yet bound adopts the
    /// incarnation that the topic handle last saw, or else the current one.
    async fn origin(&self) -> Result<TopicOrigin, Error> {
        let origin = match self.known_topic.get().or_else(|| self.topic.known_topic().get()) {
            Some(origin) => origin,
            None => self.topic.lookup(self.topic.clock().now()).await?.0,
        };
        self.known_topic.set(origin);
        Ok(origin)
    }
}
