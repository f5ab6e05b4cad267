//! Shell: The cuts that a replica has pinned.
//!
//! Pins are not replicated: a replica pins only the cuts that its own node is waiting for, and
//! keeps each pin for as long as the node holds a reference to it.

use std::any::Any;
use std::fmt;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use zmesh_base::SmallMap;
use zmesh_protocol::replica::copy::{CopiedKey, StandbyState};

use super::names::NameCache;
use super::responses::ResponseCache;
use crate::machine::Copying;

/// The largest response that is copied with its idempotency key. It is small, because a standby
/// cannot evict copied responses.
const RESPONSE_BYTES_MAX: usize = zmesh_base::limit::COPIED_RESPONSE_BYTES;

/// The state of one Raft group at a cut.
pub struct PinnedState {
    /// The index of the last applied entry, and the number that clients see for that index.
    pub index: u64,
    pub number: u64,
    pub standby: StandbyState,
    pub(super) machine: Box<dyn Copying>,
    pub(super) keys: NameCache,
    pub(super) responses: ResponseCache,
    pub(super) log_floor: Option<u64>,
}

/// The cuts of one replica. Clones share one table.
#[derive(Clone, Default)]
pub struct PinnedCuts {
    table: Arc<Mutex<CutTable>>,
    finished: Arc<Notify>,
}

#[derive(Default)]
struct CutTable {
    /// The cuts that the node waits for, each with its waiter and whether its pause has begun.
    expected: SmallMap<u64, (oneshot::Sender<Arc<PinnedState>>, bool)>,
    pinned: SmallMap<u64, Weak<PinnedState>>,
}

impl PinnedState {
    /// The state machine, if it has this type.
    pub fn machine<M: Copying>(&self) -> Option<&M> {
        (&*self.machine as &dyn Any).downcast_ref()
    }

    /// The number of idempotency keys.
    pub fn key_count(&self) -> u64 {
        self.keys.len() as u64
    }

    /// The idempotency keys of the commands after an index, oldest first.
    pub fn keys_after(&self, index: u64) -> impl Iterator<Item = CopiedKey> {
        copied_keys(&self.keys, &self.responses, index)
    }
}

pub(super) fn copied_keys<'a>(
    keys: &'a NameCache,
    responses: &'a ResponseCache,
    after: u64,
) -> impl Iterator<Item = CopiedKey> + use<'a> {
    keys.after(after).map(|key| CopiedKey {
        name: [key.id.session, key.id.serial],
        owner: key.owner,
        content: key.began,
        response: (responses.get(key.index, &key.response))
            .filter(|response| response.len() <= RESPONSE_BYTES_MAX),
    })
}

impl PinnedCuts {
    /// Makes the replica pin a cut that is about to be taken. The channel closes without a value if
    /// the replica's state changes during the pause.
    pub fn expect(&self, cut: u64) -> oneshot::Receiver<Arc<PinnedState>> {
        let (sender, receiver) = oneshot::channel();
        let CutTable { expected, pinned } = &mut *self.table.lock();
        expected.retain(|_, (sender, _)| !sender.is_closed());
        pinned.retain(|_, pin| pin.strong_count() > 0);
        expected.insert(cut, (sender, false));
        receiver
    }

    /// The state at a cut, while it is pinned.
    pub fn get(&self, cut: u64) -> Option<Arc<PinnedState>> {
        self.table.lock().pinned.get(&cut)?.upgrade()
    }

    /// Waits while the replica expects a cut, and has not yet applied it.
    pub async fn reach(&self, cut: u64) {
        loop {
            let finished = self.finished.notified();
            if self.table.lock().expected.get(&cut).is_none_or(|(sender, _)| sender.is_closed()) {
                return;
            }
            finished.await;
        }
    }

    /// Records a `Pause`, and returns whether it is the first for an expected cut. A repeated
    /// `Pause` does not count, because the state may have changed since the first.
    pub(super) fn begin(&self, cut: u64) -> bool {
        let mut table = self.table.lock();
        table
            .expected
            .get_mut(&cut)
            .is_some_and(|(_, has_begun)| !std::mem::replace(has_begun, true))
    }

    /// Sends the pinned state to the cut's waiter, or closes the channel if there is no state.
    pub(super) fn finish(&self, cut: u64, state: Option<PinnedState>) {
        let state = state.map(Arc::new);
        let mut table = self.table.lock();
        if let Some(((sender, _), state)) = table.expected.remove(&cut).zip(state) {
            table.pinned.insert(cut, Arc::downgrade(&state));
            drop(sender.send(state));
        }
        self.finished.notify_waiters();
    }

    /// The lowest index of the Raft log that a pinned state still needs.
    pub(super) fn log_floor(&self) -> Option<u64> {
        self.table.lock().pinned.values().filter_map(|pin| pin.upgrade()?.log_floor).min()
    }
}

impl fmt::Debug for PinnedCuts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedCuts").finish_non_exhaustive()
    }
}

impl fmt::Debug for PinnedState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PinnedState").field("index", &self.index).finish_non_exhaustive()
    }
}
