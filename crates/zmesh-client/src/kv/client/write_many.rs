//! Shell: Writes of several keys, each as one transaction.
//!
//! Invariant: a batch is never split, so it is applied entirely or not at all.

use std::time::Duration;

use bytes::Bytes;
use zmesh_commands::kv::command::edit::{Expiry, KvEdit, STEPS_MAX, Step};
use zmesh_commands::kv::command::is_internal;
use zmesh_commands::kv::table::Transact;
use zmesh_commands::kv::{Condition, OPERATIONS_MAX, Operation, StepResult, Transaction};

use super::write::transact;
use super::{Fence, Kv, Task, Written};
use crate::kv::error::Error;

/// A write of several keys, created by [`Kv::set_many`]. Await it to run it.
///
/// # Errors
///
/// As [`Set`](super::Set), for all keys together. [`Error::BatchTooLarge`] if there are too many
/// keys, and the code `PAYLOAD_TOO_LARGE` if they do not fit into one request. Nothing was changed
/// in either case.
///
/// # Cancel safety
///
/// If the future is dropped, either all keys or none are written.
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct SetMany {
    kv: Kv,
    pairs: Vec<(Bytes, Bytes)>,
    lease: Option<u64>,
    ttl: Option<Duration>,
    conditions: Vec<Condition>,
}

/// A deletion of several keys, created by [`Kv::clear_many`]. Await it to get the number of keys
/// that existed. Errors are as for [`SetMany`].
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct ClearMany {
    kv: Kv,
    keys: Vec<Bytes>,
    conditions: Vec<Condition>,
}

impl Kv {
    /// Sets up to 128 keys atomically, in one request and at one revision, with the guarantees of
    /// [`set`](Self::set). If a key is given more than once, its last value is written.
    ///
    /// Each condition counts as a key, and with a [TTL](SetMany::ttl) the limit is 127.
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
    /// let written = kv.set_many([("colour", "green"), ("size", "large")]).await?;
    /// assert_eq!(kv.get("size").await?.map(|entry| entry.revision), Some(written.revision));
    /// # Ok(()) }
    /// ```
    pub fn set_many(
        &self,
        pairs: impl IntoIterator<Item = (impl Into<Bytes>, impl Into<Bytes>)>,
    ) -> SetMany {
        let pairs = pairs.into_iter().map(|(key, value)| (key.into(), value.into())).collect();
        SetMany { kv: self.clone(), pairs, lease: None, ttl: None, conditions: Vec::new() }
    }

    /// Deletes up to 128 keys of any type atomically, in one request and at one revision. Each
    /// condition counts as a key. Always waits for a quorum.
    pub fn clear_many(&self, keys: impl IntoIterator<Item = impl Into<Bytes>>) -> ClearMany {
        let keys = keys.into_iter().map(Into::into).collect();
        ClearMany { kv: self.clone(), keys, conditions: Vec::new() }
    }
}

impl SetMany {
    /// Attaches all keys to a lease, like [`Set::lease`](super::Set::lease).
    pub fn lease(mut self, lease: u64) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Makes all keys expire at the same time, like [`Set::ttl`](super::Set::ttl).
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Requires that the lock is still held.
    pub fn fenced_by(self, fence: &Fence) -> Self {
        self.when(fence.condition())
    }

    /// Requires this condition, which may refer to any key.
    pub fn when(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    async fn run(self) -> Result<Written, Error> {
        let Self { kv, pairs, lease, ttl, conditions } = self;
        // An expiry is a second step for each key.
        let keys_max = if ttl.is_some() { STEPS_MAX / 2 } else { OPERATIONS_MAX };
        check_count(pairs.len(), keys_max, &conditions)?;
        let set = |(key, value)| Operation::Set { key, value, lease, wants_previous: false };
        let is_plain = conditions.is_empty() && lease.is_none() && ttl.is_none();
        if is_plain && !pairs.iter().any(|(key, _)| is_internal(key)) {
            let then = pairs.into_iter().map(set).collect();
            let transaction = Transaction { then, ..Transaction::default() };
            return kv.write(&Transact { transaction }).await;
        }
        let steps = pairs.into_iter().flat_map(|(key, value)| {
            let expire =
                ttl.map(|ttl| Step::Expire { key: key.clone(), expiry: Expiry::After(ttl) });
            [Step::Operation(set((key, value)))].into_iter().chain(expire)
        });
        let (written, _) = apply(&kv, conditions, steps.collect()).await?;
        Ok(written)
    }
}

impl ClearMany {
    /// Requires that the lock is still held.
    pub fn fenced_by(self, fence: &Fence) -> Self {
        self.when(fence.condition())
    }

    /// Requires this condition, which may refer to any key.
    pub fn when(mut self, condition: Condition) -> Self {
        self.conditions.push(condition);
        self
    }

    async fn run(self) -> Result<u64, Error> {
        let Self { kv, keys, conditions } = self;
        check_count(keys.len(), OPERATIONS_MAX, &conditions)?;
        let steps = keys.into_iter().map(|key| Step::Operation(Operation::clear(key))).collect();
        let (_, results) = apply(&kv, conditions, steps).await?;
        let existed = |it: &&StepResult| matches!(it, StepResult::Cleared { was_there: true, .. });
        Ok(results.iter().filter(existed).count() as u64)
    }
}

impl IntoFuture for SetMany {
    type Output = Result<Written, Error>;
    type IntoFuture = Task<Written>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl IntoFuture for ClearMany {
    type Output = Result<u64, Error>;
    type IntoFuture = Task<u64>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

fn check_count(keys: usize, keys_max: usize, conditions: &[Condition]) -> Result<(), Error> {
    let keys_max = keys_max.saturating_sub(conditions.len());
    if keys > keys_max { Err(Error::BatchTooLarge { keys, keys_max }) } else { Ok(()) }
}

/// Applies the steps, or fails with a conflict if a condition does not hold.
async fn apply(
    kv: &Kv,
    conditions: Vec<Condition>,
    then: Vec<Step>,
) -> Result<(Written, Vec<StepResult>), Error> {
    let (_, written, settled) =
        transact(kv, KvEdit { conditions, then, otherwise: Vec::new() }).await?;
    match settled.unmet {
        Some(unmet) => Err(Error::Conflict { current: unmet.current }),
        None => Ok((written, settled.results)),
    }
}
