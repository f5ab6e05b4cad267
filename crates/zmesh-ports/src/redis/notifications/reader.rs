//! Shell: Reads keyspace notifications from the store's history.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::{sleep, timeout};

use crate::kv::layout::NOTIFICATIONS;
use crate::kv::notifications::messages;
use crate::kv::redis::reply::{Answer, Error, require};
use crate::kv::{self, KeyRange, Kv, Watch};
use crate::port::problem::Problem;

/// How long a pattern such as `*` waits for the store. It must also work without a quorum.
const START_TIMEOUT: Duration = Duration::from_millis(500);
/// The delay after the store was unavailable.
const RETRY_DELAY: Duration = Duration::from_millis(200);
const LOST: Error = Error::new(
    "ERR keyspace notifications are missing: the store's history no longer has them; subscribe again",
);

/// A position in the notifications.
pub(super) struct NotificationReader {
    kv: Kv,
    watch: Option<Watch>,
    /// Whether the subscriptions were made for notifications, and not by a pattern such as `*`.
    is_required: bool,
}

/// The channels and payloads of one revision, or some of them.
pub(super) struct NotificationRow {
    pub(super) revision: u64,
    pub(super) messages: Vec<(Bytes, Bytes)>,
}

impl NotificationReader {
    /// Starts at the current revision. Unless `is_required`, it starts later if the store is
    /// unavailable.
    pub(super) async fn start(kv: &Kv, is_required: bool) -> Answer<Self> {
        let kv = kv.rows();
        let watch = attempt(is_required, watch(&kv)).await?;
        Ok(Self { kv, watch, is_required })
    }

    /// Waits for the next row. There is none if a pattern such as `*` may read no key. After an
    /// error, some are lost.
    pub(super) async fn next(&mut self) -> Answer<Option<NotificationRow>> {
        loop {
            let seen = match &mut self.watch {
                None => None,
                Some(watch) => match watch.next().await {
                    Ok(event) => {
                        let Some(entry) = event.entry else { continue };
                        let messages = messages(entry.value).map_err(|_| LOST)?;
                        return Ok(Some(NotificationRow { revision: event.revision, messages }));
                    }
                    Err(error) if error.is_retryable() => {
                        sleep(RETRY_DELAY).await;
                        continue;
                    }
                    Err(_) => Some(watch.seen()),
                },
            };
            match (watch(&self.kv).await, last_revision(&self.kv).await) {
                (Ok(watch), Ok(last)) => {
                    require(seen.is_none_or(|seen| last <= seen), LOST)?;
                    self.watch = Some(watch);
                }
                (Err(error), _) if Problem::from(error.clone()).is_denial() => {
                    return require(!self.is_required, Problem::from(error)).map(|()| None);
                }
                _ => sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// The revision of the latest notification.
pub(super) async fn last_revision(kv: &Kv) -> Result<u64, kv::Error> {
    let first_row = [NOTIFICATIONS, &0_u32.to_be_bytes()].concat();
    Ok(kv.get(first_row).await?.map_or(0, |row| row.revision))
}

/// Runs a read. Unless it `is_required`, it has little time and may fail.
pub(super) async fn attempt<T>(
    is_required: bool,
    read: impl Future<Output = Result<T, kv::Error>>,
) -> Answer<Option<T>> {
    if is_required {
        Ok(Some(read.await.map_err(|error| Problem::from(error).of_read())?))
    } else {
        Ok(timeout(START_TIMEOUT, read).await.ok().and_then(Result::ok))
    }
}

async fn watch(kv: &Kv) -> Result<Watch, kv::Error> {
    kv.watch(KeyRange::prefix(NOTIFICATIONS)).await
}
