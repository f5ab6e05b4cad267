//! Shell: Cursors: offsets in a topic that are stored under a name.

use bytes::Bytes;

use super::known_topic::Told;
use super::topic::Topic;
use super::{answered, odd};
use crate::log::bookmark::Origin;
use crate::log::command::answer::Answer;
use crate::log::command::query::Query;
use crate::log::command::refusal::Refusal;
use crate::log::command::{Command, Expected, TOPIC_ID_LEVEL};
use crate::log::error::Error;

/// A named offset that is replicated with the topic, so that a reader can continue after a restart, on any
/// node. The idea is Liftbridge's.
///
/// A cursor only changes when it is stored: reading records does not move it, storing it acknowledges
/// nothing, and records are not kept for it. Store the offset of the next record to read, after the records
/// before it have been processed. A topic has up to 1,024 cursors.
///
/// A cursor belongs to its topic. The handle remembers the topic for which it was last loaded, or first
/// stored. If that was deleted and created again since, storing and clearing are refused with
/// [`Refusal::TopicRemade`](crate::log::Refusal), because the old offset means nothing in the new topic.
/// [`load`](Self::load) switches to the new one.
#[derive(Clone, Debug)]
pub struct Cursor {
    topic: Topic,
    name: Bytes,
    told: Told,
}

impl Topic {
    /// The handle to a cursor, whether it exists or not.
    pub fn cursor(&self, name: impl Into<String>) -> Cursor {
        Cursor::new(self.clone(), name.into())
    }

    /// The cursors of the topic, sorted by name, from behind `after` on (an empty one begins with the first):
    /// at most `limit`, and at most 1,000.
    ///
    /// # Errors
    ///
    /// [`Error`]; it changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn cursors(&self, after: &str, limit: u16) -> Result<Vec<(String, u64)>, Error> {
        let began = self.clock().now();
        // As in `offset_at`.
        let (origin, _) = self.look(began).await?;
        self.told.set(origin);
        let (topic, after) = (self.name_bytes(), Bytes::from(after.to_owned()));
        let query = Query::Cursors { topic, after, limit }.encode()?;
        match answered(self.client_of(Some(origin), began).await?.query(query).await?)? {
            (_, Answer::Cursors { cursors, .. }) => {
                let name = |name: Bytes| String::from_utf8_lossy(&name).into_owned();
                Ok(cursors.into_iter().map(|(cursor, offset)| (name(cursor), offset)).collect())
            }
            (node, _) => Err(odd(node)),
        }
    }
}

impl Cursor {
    pub(super) fn new(topic: Topic, name: String) -> Self {
        Self { topic, name: name.into(), told: Told::default() }
    }

    /// The stored offset; none if it was never stored, or was cleared. Sees every store that was acknowledged
    /// before the call.
    ///
    /// # Errors
    ///
    /// [`Error`], with [`Refusal::TopicUnknown`](crate::log::Refusal) if there is no topic. It
    /// changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn load(&self) -> Result<Option<u64>, Error> {
        let query = Query::Cursor { topic: self.topic.name_bytes(), cursor: self.name.clone() };
        let query = query.encode()?;
        // This comes first, since the answer does not say which topic it is about: this one or a later one.
        // If it is a later one, stores are refused.
        let began = self.topic.clock().now();
        let (origin, _) = self.topic.look(began).await?;
        match answered(self.topic.client_of(Some(origin), began).await?.query(query).await?)? {
            (_, Answer::Cursor(offset)) => {
                self.told.set(origin);
                self.topic.told().set(origin);
                Ok(offset)
            }
            (node, _) => Err(odd(node)),
        }
    }

    /// Stores an offset, whatever was stored before. Returns once it is on the disks of a quorum.
    ///
    /// # Errors
    ///
    /// [`Error`]; [`Refusal::TopicRemade`](crate::log::Refusal) means that the topic is another one. With
    /// [`Effect::Unknown`](crate::error::Effect::Unknown) the offset may have been stored, or may still be. It is
    /// safe to store it again.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it.
    pub async fn store(&self, offset: u64) -> Result<(), Error> {
        self.set(Expected::Any, offset).await
    }

    /// As [`store`](Self::store), but only if the present offset is `expected`, or if there is none and none
    /// is expected. So two readers that use the same cursor notice each other.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store); [`Refusal::CursorMismatch`](crate::log::Refusal) has the present offset.
    ///
    /// # Cancel safety
    ///
    /// As [`store`](Self::store).
    pub async fn store_if(&self, expected: Option<u64>, offset: u64) -> Result<(), Error> {
        self.set(expected.map_or(Expected::Absent, Expected::Offset), offset).await
    }

    /// Removes the cursor. It is not an error if there is none.
    ///
    /// # Errors
    ///
    /// As [`store`](Self::store).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel it: it may have been done, or may still be done.
    pub async fn clear(&self) -> Result<(), Error> {
        let topic = self.topic.name_bytes();
        self.change(&Command::ClearCursor { topic, cursor: self.name.clone() }).await
    }

    async fn set(&self, expected: Expected, offset: u64) -> Result<(), Error> {
        let (topic, cursor) = (self.topic.name_bytes(), self.name.clone());
        let origin = self.origin().await?;
        let client = self.topic.client_of(Some(origin), self.topic.clock().now()).await?;
        let replicas_check = client.agreed_level() >= TOPIC_ID_LEVEL;
        self.change(&Command::SetCursor { topic, cursor, expected, offset }).await?;
        match replicas_check {
            true => Ok(()),
            false => self.undo_if_remade(origin, offset).await,
        }
    }

    /// Replicas of the first release store an offset in whichever topic has the name when it arrives. If that
    /// was a new one, the cursor goes back to its beginning, so that no record is left out.
    async fn undo_if_remade(&self, origin: Origin, offset: u64) -> Result<(), Error> {
        let checked = self.topic.check(origin, self.topic.clock().now()).await;
        let Err(Error::Refused(Refusal::TopicRemade { .. })) = checked else { return Ok(()) };
        let (topic, cursor) = (self.topic.name_bytes(), self.name.clone());
        let expected = Expected::Offset(offset);
        // A refusal means that the new topic does not have this offset.
        self.topic
            .command_of(None, &Command::SetCursor { topic, cursor, expected, offset: 0 })
            .await?;
        checked
    }

    async fn change(&self, command: &Command) -> Result<(), Error> {
        let origin = self.origin().await?;
        match answered(self.topic.command_of(Some(origin), command).await?)? {
            (_, Answer::Done) => Ok(()),
            (node, _) => Err(odd(node)),
        }
    }

    /// The topic that the cursor belongs to: if it was not loaded, the last one that `topic` was told about.
    async fn origin(&self) -> Result<Origin, Error> {
        let origin = match self.told.get().or_else(|| self.topic.told().get()) {
            Some(origin) => origin,
            None => self.topic.look(self.topic.clock().now()).await?.0,
        };
        self.told.set(origin);
        Ok(origin)
    }
}
