//! Shell: Cursors: named, durable offsets in a topic.

use bytes::Bytes;
use zmesh_base::erased;
use zmesh_commands::log::table::{ClearCursor, GetCursor, ListCursors, SetCursor};
use zmesh_commands::log::{Expected, PAGE_ROWS_MAX};

use super::KnownTopic;
use super::topic::Topic;
use crate::log::bookmark::TopicOrigin;
use crate::log::error::Error;
use crate::log::request;
use crate::paged::{ListPart, PagedList, page_size};

/// A named offset that is replicated with the topic, so that a reader can resume after a restart,
/// on any node. The idea comes from Liftbridge.
///
/// A cursor changes only when it is stored: reading does not advance it, storing it acknowledges
/// nothing, and it does not affect retention. Store the offset of the next record to read, after
/// processing all earlier records. A topic has up to 1,024 cursors.
///
/// The handle is bound to the topic incarnation for which it was last loaded or first stored. If
/// that topic has since been deleted and recreated, storing and clearing fail with
/// [`Refusal::TopicRemade`](zmesh_commands::log::Refusal), because the old offset is meaningless in the new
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

    /// Lists the topic's cursors whose names follow `after`, which may be empty, sorted by name: all
    /// of them, or the first `limit`.
    pub fn cursors(
        &self,
        after: &str,
        limit: impl Into<Option<u16>>,
    ) -> PagedList<(String, u64), Error> {
        let reader = CursorsReader { topic: self.clone(), after: after.to_owned() };
        PagedList::new(reader, CursorsReader::read).limit(limit.into().map(usize::from))
    }
}

/// The position of a read in the cursors of a topic.
#[derive(Clone, Debug)]
struct CursorsReader {
    topic: Topic,
    after: String,
}

impl CursorsReader {
    async fn read(self, wanted: usize) -> Result<ListPart<(String, u64), Self>, Error> {
        let Self { topic, after } = self;
        let began = topic.clock().now();
        // Look up the topic's incarnation first, because the response does not include it.
        let (origin, _) = topic.lookup(began).await?;
        topic.known_topic.set(origin);
        let after = Bytes::from(after).try_into()?;
        let limit = page_size(wanted, PAGE_ROWS_MAX);
        let query = ListCursors { topic: topic.valid_name()?, after, limit };
        let client = topic.client_of(Some(origin), began).await?;
        let page = request::query(&client, query).await?;
        let name = |name: Bytes| String::from_utf8_lossy(&name).into_owned();
        let cursors = Vec::from_iter(page.rows.into_iter().map(|(it, offset)| (name(it), offset)));
        let last = cursors.last().filter(|_| page.more);
        let rest = last.map(|(last, _)| Self { topic, after: last.clone() });
        Ok((cursors, rest))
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
    /// [`Error`], with [`Refusal::TopicUnknown`](zmesh_commands::log::Refusal) if the topic does not exist.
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
    /// [`Error`]; [`Refusal::TopicRemade`](zmesh_commands::log::Refusal) if the topic was recreated. With
    /// [`Effect::Unknown`](zmesh_base::Effect::Unknown) the offset may have been stored, or may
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
    /// As [`store`](Self::store); [`Refusal::CursorMismatch`](zmesh_commands::log::Refusal) contains the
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
        let topic = self.topic.valid_name()?;
        let cursor = self.name.clone().try_into()?;
        self.topic.command(Some(origin), SetCursor { topic, cursor, expected, offset }).await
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
