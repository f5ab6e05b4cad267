//! Shell: Writes: single keys, counters and transactions.

use std::time::Duration;

use bytes::Bytes;
use zmesh_base::internals;
use zmesh_commands::kv::command::edit::{Expiry, KvEdit, LargeEdit, Step};
use zmesh_commands::kv::command::is_internal;
use zmesh_commands::kv::table::{
    ApplyEdit, ApplyLargeEdit, ClearKey, RestoreEdit, SetKey, Transact,
};
use zmesh_commands::kv::{
    Condition, InvalidCommand, KeyRange, Operation, Settled, StepResult, Transaction,
};

use super::requests::{StoreAnswer, unexpected_answer};
use super::{Fence, Kv, Revision, Task, Written};
use crate::kv::error::Error;

/// A write of one key, created by [`Kv::set`]. Await it to run it.
///
/// # Errors
///
/// - [`Error::Conflict`]: a condition did not hold. Nothing was changed.
/// - [`Error::Failed`]: the lock is [no longer held](super::super::Failure::Fenced), the lease has
///   [expired](super::super::Failure::LeaseUnknown), or the store is
///   [full](super::super::Failure::Quota). Nothing was changed.
/// - [`Error::Client`]: with [`Effect::Unknown`](zmesh_base::Effect::Unknown) the write may have
///   been applied, or may still be.
///
/// # Cancel safety
///
/// If the future is dropped, the write may or may not be applied.
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct Set {
    kv: Kv,
    key: Bytes,
    value: Bytes,
    lease: Option<u64>,
    ttl: Option<Duration>,
    wants_previous: bool,
    conditions: Vec<Condition>,
}

/// A deletion of one key, created by [`Kv::clear`]. Await it to run it. Errors are as for [`Set`].
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct Clear {
    kv: Kv,
    key: Bytes,
    wants_previous: bool,
    conditions: Vec<Condition>,
}

/// A counter increment, created by [`Kv::add`]. Await it to get the new value.
///
/// # Errors
///
/// As [`Set`], and [`Failure::NotNumber`](super::super::Failure::NotNumber) if the value is not a
/// 64-bit decimal integer or the sum overflows. Nothing was changed in that case.
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct Add {
    kv: Kv,
    key: Bytes,
    delta: i64,
    conditions: Vec<Condition>,
}

/// A transaction, created by [`Kv::txn`]. Await it to get the results.
///
/// # Errors
///
/// As [`Set`], except that a failed condition is not an error: [`Settled::unmet`] identifies it,
/// and the [`otherwise`](Self::otherwise) operations were applied.
///
/// # Examples
///
/// ```
/// # async fn example(kv: zmesh::kv::Kv) -> Result<(), zmesh::kv::Error> {
/// use zmesh::kv::{Condition, Operation};
///
/// let moved = kv
///     .txn()
///     .when(Condition::exists("from"))
///     .then(Operation::clear("from"))
///     .then(Operation::set("to", "here"))
///     .await?;
/// assert!(moved.unmet.is_none(), "nothing to move");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "nothing is written unless it is awaited"]
pub struct Txn {
    pub(super) kv: Kv,
    pub(super) edit: KvEdit,
}

macro_rules! conditions {
    ($builder:ident) => {
        impl $builder {
            /// Requires that the key was last modified at this revision, where 0 means that it does
            /// not exist. Accepts a number or a [`Revision`].
            pub fn if_revision(mut self, revision: impl Into<Revision>) -> Self {
                let key = self.key.clone();
                let revision = revision.into();
                self.kv = self.kv.of_revision(revision);
                self.when(Condition::revision(key, revision.number))
            }

            /// Requires that the key has this value.
            pub fn if_value(self, value: impl Into<Bytes>) -> Self {
                let key = self.key.clone();
                self.when(Condition::value(key, value))
            }

            /// Requires that the key exists.
            pub fn if_exists(self) -> Self {
                let key = self.key.clone();
                self.when(Condition::exists(key))
            }

            /// Requires that the key does not exist.
            pub fn if_absent(self) -> Self {
                let key = self.key.clone();
                self.when(Condition::absent(key))
            }

            /// Requires that the lock is still held. The store checks this atomically with the
            /// write.
            pub fn fenced_by(self, fence: &Fence) -> Self {
                self.when(fence.condition())
            }

            /// Requires this condition, which may refer to any key.
            pub fn when(mut self, condition: Condition) -> Self {
                self.conditions.push(condition);
                self
            }
        }
    };
}

conditions!(Add);
conditions!(Clear);
conditions!(Set);

impl Set {
    pub(super) fn new(kv: &Kv, key: Bytes, value: Bytes) -> Self {
        let kv = kv.clone();
        let conditions = Vec::new();
        Self { kv, key, value, lease: None, ttl: None, wants_previous: false, conditions }
    }

    /// Attaches the key to a lease, so that it is deleted when the lease expires or is revoked.
    pub fn lease(mut self, lease: u64) -> Self {
        self.lease = Some(lease);
        self
    }

    /// Makes the key expire after `ttl`, rounded up to milliseconds. From then on it is absent for
    /// every reader, and watchers see one deletion.
    ///
    /// The TTL starts when the leader proposes the write, and runs on the cluster's replicated
    /// clock, also while the cluster is down. It needs no lease. A later write without a TTL makes
    /// the key permanent, except for [`Kv::add`], which keeps the expiry.
    pub fn ttl(mut self, ttl: Duration) -> Self {
        self.ttl = Some(ttl);
        self
    }

    /// Also returns the key's [previous entry](Written::previous).
    pub fn with_previous(mut self) -> Self {
        self.wants_previous = true;
        self
    }

    async fn run(self) -> Result<Written, Error> {
        let Self { kv, key, value, lease, ttl, wants_previous, conditions } = self;
        let is_plain = conditions.is_empty() && lease.is_none() && ttl.is_none() && !wants_previous;
        if is_plain && !is_internal(&key) {
            return kv.write(&SetKey { key, value }).await;
        }
        let expire = ttl.map(|ttl| Step::Expire { key: key.clone(), expiry: Expiry::After(ttl) });
        let set = Step::Operation(Operation::Set { key, value, lease, wants_previous });
        write_one(&kv, conditions, [set].into_iter().chain(expire).collect()).await
    }
}

impl Clear {
    pub(super) fn new(kv: &Kv, key: Bytes) -> Self {
        Self { kv: kv.clone(), key, wants_previous: false, conditions: Vec::new() }
    }

    /// Also returns the key's [previous entry](Written::previous).
    pub fn with_previous(mut self) -> Self {
        self.wants_previous = true;
        self
    }

    async fn run(self) -> Result<Written, Error> {
        let Self { kv, key, wants_previous, conditions } = self;
        if conditions.is_empty() && !wants_previous && !is_internal(&key) {
            return kv.write(&ClearKey { key }).await;
        }
        let clear = Step::Operation(Operation::Clear { key, wants_previous });
        write_one(&kv, conditions, vec![clear]).await
    }
}

impl Add {
    pub(super) fn new(kv: &Kv, key: Bytes, delta: i64) -> Self {
        Self { kv: kv.clone(), key, delta, conditions: Vec::new() }
    }

    async fn run(self) -> Result<i64, Error> {
        let Self { kv, key, delta, conditions } = self;
        let then = vec![Step::Operation(Operation::Add { key, delta })];
        let (node, _, settled) =
            transact(&kv, KvEdit { conditions, then, otherwise: Vec::new() }).await?;
        match first(settled)? {
            StepResult::Added(number) => Ok(number),
            StepResult::Cleared { .. }
            | StepResult::ClearedRange { .. }
            | StepResult::Got(_)
            | StepResult::Listed(_)
            | StepResult::Set { .. } => Err(unexpected_answer(node)),
        }
    }
}

#[internals]
impl Txn {
    pub(super) fn new(kv: &Kv) -> Self {
        Self { kv: kv.clone(), edit: KvEdit::default() }
    }

    /// Adds a condition. The [`then`](Self::then) operations run only if all conditions hold.
    pub fn when(mut self, condition: Condition) -> Self {
        self.edit.conditions.push(condition);
        self
    }

    /// Rejects the whole transaction unless the lock is still held.
    pub fn fenced_by(self, fence: &Fence) -> Self {
        self.when(fence.condition())
    }

    /// Adds an operation to run if all conditions hold.
    pub fn then(self, operation: Operation) -> Self {
        self.then_step(Step::Operation(operation))
    }

    /// Adds an operation that runs if all conditions hold, and [sets the TTL](Kv::expire) of a key
    /// or, with `None`, removes it. Its result is [`StepResult::Got`] with the key's entry, without
    /// the value.
    pub fn then_expire(self, key: impl Into<Bytes>, ttl: Option<Duration>) -> Self {
        self.then_step(expire_step(key.into(), ttl))
    }

    /// Deletes a range of any size if all conditions hold. The transaction must have no other
    /// operation. Its result is [`StepResult::ClearedRange`].
    ///
    /// Other writes wait meanwhile. Deleting more keys than the history holds also
    /// compacts the history, so watches fail with `Compacted`.
    pub fn then_clear_all(self, range: KeyRange) -> Self {
        self.then_step(Step::ClearAll { range })
    }

    /// Adds a step to run if all conditions hold.
    #[internal]
    pub(crate) fn then_step(mut self, step: Step) -> Self {
        self.edit.then.push(step);
        self
    }

    /// Adds an operation to run if any condition fails.
    pub fn otherwise(mut self, operation: Operation) -> Self {
        self.edit.otherwise.push(Step::Operation(operation));
        self
    }

    /// Like [`then_expire`](Self::then_expire), if any condition fails.
    pub fn otherwise_expire(mut self, key: impl Into<Bytes>, ttl: Option<Duration>) -> Self {
        self.edit.otherwise.push(expire_step(key.into(), ttl));
        self
    }

    /// Creates a transaction from its parts.
    #[internal]
    pub(crate) fn of_edit(kv: &Kv, edit: KvEdit) -> Self {
        Self { kv: kv.clone(), edit }
    }
}

impl From<(&Kv, Transaction)> for Txn {
    fn from((kv, transaction): (&Kv, Transaction)) -> Self {
        Self::of_edit(kv, transaction.into())
    }
}

fn expire_step(key: Bytes, ttl: Option<Duration>) -> Step {
    Step::Expire { key, expiry: ttl.map_or(Expiry::Never, Expiry::After) }
}

/// Changes a key's expiry, and returns whether the key exists.
pub(super) async fn expire(kv: &Kv, key: Bytes, expiry: Expiry) -> Result<bool, Error> {
    let settled = kv.txn().then_step(Step::Expire { key, expiry }).await?;
    Ok(matches!(first(settled)?, StepResult::Got(Some(_))))
}

/// Sets or deletes one key in a conditional transaction.
async fn write_one(kv: &Kv, conditions: Vec<Condition>, then: Vec<Step>) -> Result<Written, Error> {
    let (node, written, settled) =
        transact(kv, KvEdit { conditions, then, otherwise: Vec::new() }).await?;
    match first(settled)? {
        StepResult::Cleared { previous, .. } | StepResult::Set { previous } => {
            Ok(Written { previous, ..written })
        }
        StepResult::Added(_)
        | StepResult::ClearedRange { .. }
        | StepResult::Got(_)
        | StepResult::Listed(_) => Err(unexpected_answer(node)),
    }
}

/// Returns the result of the first operation, or a conflict if a condition failed.
fn first(settled: Settled) -> Result<StepResult, Error> {
    match settled.unmet {
        Some(unmet) => Err(Error::Conflict { current: unmet.current }),
        // Callers reject this placeholder as a result of the wrong kind.
        None => Ok(settled.results.into_iter().next().unwrap_or(StepResult::Got(None))),
    }
}

#[internals]
impl Kv {
    #[internal]
    pub(crate) async fn apply_large_edit(&self, edit: LargeEdit) -> Result<Settled, Error> {
        Ok(self.command(&ApplyLargeEdit { edit }).await?.found)
    }
}

pub(super) async fn transact(
    kv: &Kv,
    edit: KvEdit,
) -> Result<(zmesh_base::NodeId, Written, Settled), Error> {
    if !kv.sees_rows && edit.names_reserved_row() {
        return Err(InvalidCommand::Reserved.into());
    }
    let kv = match issued_number(&edit) {
        Some(number) => &kv.of_number(number),
        None => kv,
    };
    let StoreAnswer { node, applied, found: settled, .. } = if kv.is_restoring {
        kv.command(&RestoreEdit { edit }).await?
    } else {
        match edit.into_transaction() {
            Ok(transaction) => kv.command(&Transact { transaction }).await?,
            Err(edit) => kv.command(&ApplyEdit { edit }).await?,
        }
    };
    Ok((node, Written::of(settled.revision, &applied), settled))
}

/// Finds a fencing token or lease id in the transaction. Either is valid only in the cluster that
/// issued it.
pub(super) fn issued_number(edit: &KvEdit) -> Option<u64> {
    let token = |condition: &Condition| {
        if let Condition::Held { token, .. } = condition { Some(*token) } else { None }
    };
    let lease = |step: &Step| {
        if let Step::Operation(Operation::Set { lease, .. }) = step { *lease } else { None }
    };
    edit.conditions.iter().find_map(token).or_else(|| edit.steps().find_map(lease))
}

impl IntoFuture for Set {
    type Output = Result<Written, Error>;
    type IntoFuture = Task<Written>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl IntoFuture for Clear {
    type Output = Result<Written, Error>;
    type IntoFuture = Task<Written>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl IntoFuture for Add {
    type Output = Result<i64, Error>;
    type IntoFuture = Task<i64>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

impl IntoFuture for Txn {
    type Output = Result<Settled, Error>;
    type IntoFuture = Task<Settled>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move {
            let (_, _, settled) = transact(&self.kv, self.edit).await?;
            Ok(settled)
        })
    }
}
