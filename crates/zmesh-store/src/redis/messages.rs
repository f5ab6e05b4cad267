//! The messages that Redis scripts and transactions publish, in the order of their commits.
//!
//! A port publishes them on the mesh once it has its reply, so those of two ports can overtake each
//! other. The store therefore also writes them to a [row](crate::rows::layout::MESSAGES) in their
//! revision, which the ports of Redis subscribers watch. The next messages replace the row, or a tick
//! deletes it.
//!
//! ```text
//! row       expiry u64 | publishers: list of values | list of messages
//! message   shard u8 | channel: value | payload: value
//! ```
//!
//! Pure. A list begins with its count (4 bytes), a value with its length (4 bytes).

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::feature::Feature;

use crate::KvMachine;
use crate::codec::{Malformed, Reader, Writer};
use crate::draft::Drafted;
use crate::kv::command::VALUE_BYTES_MAX;
use crate::mvcc::NewValue;
use crate::rows::layout::MESSAGES;

/// What a port sends for `PUBLISH` in a transaction.
pub const QUEUED_PUBLISH: &str = "_publish";
/// The same for `SPUBLISH`.
pub const QUEUED_SHARD_PUBLISH: &str = "_spublish";
/// How long the row stays, in milliseconds. Readers use the history, so this only saves ticks.
const ROW_TTL: u64 = 5_000;

/// The messages of one revision.
#[derive(Debug, Eq, PartialEq)]
pub struct CommittedMessages {
    /// The names of the clients that must all have the right to publish a message. The store knows
    /// only rules about keys, so the reader checks that.
    pub publishers: Vec<Bytes>,
    /// In the order of their commands.
    pub messages: Vec<ChannelMessage>,
}

/// A message on a Redis channel.
#[derive(Debug, Eq, PartialEq)]
pub struct ChannelMessage {
    /// Whether the channel is a shard channel.
    pub is_shard: bool,
    /// The name that clients use.
    pub channel: Bytes,
    /// The bytes that subscribers get.
    pub payload: Bytes,
}

impl CommittedMessages {
    /// Decodes the row.
    ///
    /// # Errors
    ///
    /// [`Malformed`] if it is corrupt.
    pub fn decode(mut row: Bytes) -> Result<Self, Malformed> {
        let _expiry = row.u64()?;
        let publishers = row.list(Reader::value)?;
        let messages = row.list(|it| {
            Ok(ChannelMessage { is_shard: it.flag()?, channel: it.value()?, payload: it.value()? })
        })?;
        row.end().map(|()| Self { publishers, messages })
    }
}

/// Whether a command of a transaction is a message.
pub(crate) fn is_queued(words: &[Bytes]) -> bool {
    matches!(words, [name, _, _] if name == QUEUED_PUBLISH || name == QUEUED_SHARD_PUBLISH)
}

/// Whether the words of a message are those of `SPUBLISH`.
pub fn is_shard(words: &[Bytes]) -> bool {
    words[0] == QUEUED_SHARD_PUBLISH || words[0].eq_ignore_ascii_case(b"spublish")
}

impl KvMachine {
    /// Adds the row with the messages of a batch to its changes, and returns whether there is one. There
    /// is none if they exceed a value, or if a restriction does not name its caller.
    pub(crate) fn commit_messages(
        &self,
        drafted: &mut Drafted,
        published: &mut Vec<Vec<Bytes>>,
    ) -> bool {
        let mut is_committed = false;
        let restricted = self.restriction.as_ref().map(|it| it.publishers.as_deref());
        if let Some(publishers) = restricted.unwrap_or(Some(&[])) {
            let mut row = BytesMut::new();
            row.put_u64_le(self.time.now + ROW_TTL);
            row.put_list(publishers, |row, name| row.put_value(name));
            row.put_list(published.as_slice(), |row, words| {
                row.put_u8(is_shard(words).into());
                words[1..].iter().for_each(|word| row.put_value(word));
            });
            if row.len() <= VALUE_BYTES_MAX && self.standby.is_none() {
                drafted.changes.insert(MESSAGES, Some(NewValue::of(&row)));
                is_committed = true;
            }
        }
        // The port still has those of a transaction.
        published.retain(|words| !is_queued(words));
        is_committed
    }

    /// When a tick deletes the row.
    pub(crate) fn messages_expiry(&self) -> Option<u64> {
        let row = self.features().has(Feature::CommittedMessages).then(|| self.store.get(MESSAGES));
        row??.value().first_chunk().copied().map(u64::from_le_bytes)
    }
}
