//! Shell: The keyspace notifications of one subscriber, read from the store's history.
//!
//! Each subscriber has its own watch, so a slow one needs no queue and delays no other.

use std::collections::VecDeque;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::kv::layout::NOTIFICATIONS;
use crate::kv::notifications::messages;
use crate::kv::redis::reply::{Answer, Error, require};
use crate::kv::{KeyRange, Kv, Watch};
use crate::port::problem::Problem;

/// How the channels of notifications start.
const PREFIXES: [&[u8]; 2] = [b"__keyevent@", b"__keyspace@"];
/// How long a pattern such as `*` waits for the store. It must also work without a quorum.
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay after the store was unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LOST: Error = Error::new(
    "ERR keyspace notifications are missing: the store's history no longer has them; subscribe again",
);

/// A position in the notifications.
pub(super) struct Notifications {
    kv: Kv,
    watch: Option<Watch>,
    /// The rest of the last row.
    unread: VecDeque<(Bytes, Bytes)>,
    /// Whether the subscription was made for notifications, and not by a pattern such as `*`.
    is_required: bool,
    /// Whether such a pattern gets none, because the client may read no key.
    is_denied: bool,
}

/// Whether a channel, or a pattern with this literal prefix, can match a notification.
pub(super) fn may_match(prefix: &[u8], is_pattern: bool) -> bool {
    PREFIXES.iter().any(|it| prefix.starts_with(it) || is_pattern && it.starts_with(prefix))
}

impl Notifications {
    /// Starts at the current revision. Unless `is_required`, it starts later if the store is
    /// unavailable.
    pub(super) async fn start(kv: &Kv, is_required: bool) -> Answer<Self> {
        let kv = kv.rows();
        let watch = if is_required {
            Some(watch(&kv).await.map_err(|error| Problem::from(error).of_read())?)
        } else {
            timeout(START_TIMEOUT, watch(&kv)).await.ok().and_then(Result::ok)
        };
        Ok(Self { kv, watch, unread: VecDeque::new(), is_required, is_denied: false })
    }

    /// Waits for the next channel and payload. After an error, some are lost. Cancel safe.
    pub(super) async fn next(&mut self) -> Answer<(Bytes, Bytes)> {
        loop {
            if self.is_denied {
                return std::future::pending().await;
            }
            if let Some(message) = self.unread.pop_front() {
                return Ok(message);
            }
            let Some(watch) = &mut self.watch else {
                self.resume(None).await?;
                continue;
            };
            match watch.next().await {
                Ok(event) => {
                    if let Some(entry) = event.entry {
                        self.unread = messages(entry.value).map_err(|_| LOST)?.into();
                    }
                }
                Err(error) if error.is_retryable() => sleep(RETRY_DELAY).await,
                Err(_) => {
                    let seen = watch.seen();
                    self.resume(Some(seen)).await?;
                }
            }
        }
    }

    /// Tries to start a new watch. Fails if there were notifications after the revision `seen`.
    async fn resume(&mut self, seen: Option<u64>) -> Answer<()> {
        let first_row = [NOTIFICATIONS, &0_u32.to_be_bytes()].concat();
        match (watch(&self.kv).await, self.kv.get(first_row).await) {
            (Ok(watch), Ok(last)) => {
                require(last.zip(seen).is_none_or(|(last, seen)| last.revision <= seen), LOST)?;
                self.watch = Some(watch);
            }
            (Err(error), _) if Problem::from(error.clone()).is_denial() => {
                require(!self.is_required, Problem::from(error))?;
                self.is_denied = true;
            }
            _ => sleep(RETRY_DELAY).await,
        }
        Ok(())
    }
}

async fn watch(kv: &Kv) -> Result<Watch, crate::kv::Error> {
    kv.watch(KeyRange::prefix(NOTIFICATIONS)).await
}
