//! Shell: Reads keyspace notifications, or committed messages, from the store's history.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};
use zmesh_client::internals::*;
use zmesh_node::__private::has_leader;
use zmesh_node::access::Access;
use zmesh_node::internals::*;

use crate::access::{Identity, Verb};
use crate::id::NodeId;
use crate::keys::Role;
use crate::kv::layout::{MESSAGES, NOTIFICATIONS};
use crate::kv::messages::{ChannelMessage, CommittedMessages};
use crate::kv::redis::reply::{Answer, Error, require};
use crate::kv::{self, KeyRange, Kv, Watch, notifications};
use crate::port::problem::Problem;
use crate::port::subject::escape;

/// How long a subscription that must also work without a quorum waits for the store.
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay after the store was unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LOST: Error = Error::new(
    "ERR keyspace notifications are missing: the store's history no longer has them; subscribe again",
);

/// What a feed has.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::redis) enum FeedSource {
    /// Keyspace notifications, for subscriptions that were made for them.
    Keyspace,
    /// The same for a pattern such as `*`, which must work without them.
    KeyspaceIfAvailable,
    /// The messages of scripts and transactions.
    Messages,
}

/// A position in a source.
pub(super) struct NotificationReader {
    kv: Kv,
    watch: Option<Watch>,
    pub(super) source: FeedSource,
}

/// What a reader finds next.
pub(super) enum FeedItem {
    /// The messages of one revision, or some of them.
    Row { revision: u64, messages: Vec<ChannelMessage> },
    /// The reader continues after this revision, and may have missed earlier ones.
    Resumed { after: u64 },
}

impl NotificationReader {
    /// Starts at the current revision, or later if the source allows that and the store is
    /// unavailable.
    pub(super) async fn start(kv: &Kv, source: FeedSource) -> Answer<Self> {
        let kv = kv.rows();
        let watch = attempt(&kv, source, watch(&kv, source)).await?;
        Ok(Self { kv, watch, source })
    }

    /// The revision after which it reads, once it has started.
    pub(super) fn position(&self) -> Option<u64> {
        self.watch.as_ref().map(Watch::seen)
    }

    /// Waits for the next item. There is none if the reader may read nothing, or if the messages are
    /// those of another cluster. After an error, some are lost.
    pub(super) async fn next(&mut self) -> Answer<Option<FeedItem>> {
        loop {
            let seen = match &mut self.watch {
                None => None,
                Some(watch) => match watch.next().await {
                    Ok(event) => {
                        let Some(entry) = event.entry else { continue };
                        let messages = self.decode(entry.value).ok_or(LOST)?;
                        return Ok(Some(FeedItem::Row { revision: event.revision, messages }));
                    }
                    Err(error) if error.is_retryable() => {
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                    Err(_) => Some(watch.seen()),
                },
            };
            match (watch(&self.kv, self.source).await, last_revision(&self.kv, self.source).await) {
                (Ok(watch), Ok(last)) => {
                    let is_messages = self.source == FeedSource::Messages;
                    require(is_messages || seen.is_none_or(|seen| last <= seen), LOST)?;
                    let after = self.watch.insert(watch).seen();
                    let is_replaced = is_messages && seen.is_some_and(|seen| after < seen);
                    return Ok((!is_replaced).then_some(FeedItem::Resumed { after }));
                }
                (Err(error), _) if Problem::from(error.clone()).is_denial() => {
                    let is_required = self.source == FeedSource::Keyspace;
                    return require(!is_required, Problem::from(error)).map(|()| None);
                }
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }

    fn decode(&self, row: Bytes) -> Option<Vec<ChannelMessage>> {
        if self.source != FeedSource::Messages {
            let message = |(channel, payload)| ChannelMessage { is_shard: false, channel, payload };
            return Some(notifications::messages(row).ok()?.into_iter().map(message).collect());
        }
        let CommittedMessages { publishers, mut messages } = CommittedMessages::decode(row).ok()?;
        for name in publishers {
            let client =
                Identity::new(NodeId::new(str::from_utf8(&name).ok()?).ok()?, Role::Client);
            let rights = Access::of(self.kv.client().node()).policy().rights(&client);
            messages.retain(|it| rights.allows(Verb::Publish, escape(&it.channel).as_bytes()));
        }
        Some(messages)
    }
}

/// A revision from which on a source has had nothing new.
pub(super) async fn last_revision(kv: &Kv, source: FeedSource) -> Result<u64, kv::Error> {
    if source == FeedSource::Messages {
        return Ok(kv.state().await?.revision);
    }
    let first_row = [NOTIFICATIONS, &0_u32.to_be_bytes()].concat();
    Ok(kv.get(first_row).await?.map_or(0, |row| row.revision))
}

/// Runs a read. Unless the source is required, it has little time and may fail.
pub(super) async fn attempt<T>(
    kv: &Kv,
    source: FeedSource,
    read: impl Future<Output = Result<T, kv::Error>>,
) -> Answer<Option<T>> {
    Ok(match source {
        FeedSource::Keyspace => Some(read.await.map_err(|error| Problem::from(error).of_read())?),
        FeedSource::Messages if !has_leader(kv.client()) => None,
        FeedSource::KeyspaceIfAvailable | FeedSource::Messages => {
            timeout(START_TIMEOUT, read).await.ok().and_then(Result::ok)
        }
    })
}

async fn watch(kv: &Kv, source: FeedSource) -> Result<Watch, kv::Error> {
    let rows = if source == FeedSource::Messages { MESSAGES } else { NOTIFICATIONS };
    kv.watch(KeyRange::prefix(rows)).await
}
