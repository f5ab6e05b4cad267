//! What a full store still accepts, and what it evicts.
//!
//! Ordinary writes stop at the limit. Beyond it lies a reserve in tiers, so that no kind of
//! write can use up the share of a more important one. A write that does not grow the store always
//! fits.
//!
//! Pure.

pub(crate) mod quotas;

use std::ops::Bound;

use bytes::Bytes;
use zmesh_base::account::STORE_COPIES;
use zmesh_base::feature::Feature;

use crate::draft::{Draft, DraftAccess};
use crate::keys::keyspace::Keyspace;
use crate::kv::command::ceiling::Ceiling;
use crate::kv::command::{Limits, is_internal};
use crate::mvcc::KeyStore;
use crate::notifications::EVICTED;
use crate::rows::layout::header_row;

/// The maximum number of keys that are considered for eviction on behalf of one write.
const CANDIDATES_MAX: usize = 65_536;
/// The number of rows that a write reclaims before it checks whether that was enough.
const RECLAIMED_ROWS: usize = 64;

/// How much of the reserve a write may use, in eighths.
#[derive(Clone, Copy, Debug, Default, Eq, Ord, PartialEq, PartialOrd)]
pub(crate) enum SpacePriority {
    #[default]
    Ordinary = 0,
    /// What tells that a job is done.
    JobResult = 1,
    /// Redis locks, and new expiry times.
    Transient = 2,
    /// Small keys with a lease, and the checkpoints of mirrors.
    Leased = 4,
    /// The bookkeeping of consumers that drain a queue.
    Consumer = 6,
    Lock = 8,
    /// A restore, which must accept whatever a running cluster can hold.
    Restore = 10,
}

/// Tells whether the store is full. It informs operators only, and is not replicated.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Gauge {
    /// The size and the limit when a write was last rejected for lack of space.
    rejected_at: Option<(u64, u64)>,
    pub(crate) evicted: u64,
    pub(crate) expired: u64,
    pub(crate) is_full: bool,
}

impl Gauge {
    pub(crate) fn reject(&mut self, store: &KeyStore) {
        self.rejected_at = Some((store.bytes(), store.limits.bytes_max));
    }

    pub(crate) fn forget_rejection(&mut self) {
        self.rejected_at = None;
    }

    /// Updates [`is_full`](Self::is_full), and logs a change.
    pub(crate) fn update(&mut self, store: &KeyStore, can_evict: bool) {
        let bytes = store.bytes();
        let bytes_max = store.limits.bytes_max;
        // The margin keeps a store near its limit from changing state with every write.
        let margin = bytes_max / if self.is_full { 50 } else { 100 };
        // One value that is too large for a half-empty store does not make it full.
        self.rejected_at = self.rejected_at.filter(|&(size, limit)| {
            limit >= bytes_max && size >= limit / 2 && bytes + margin >= size
        });
        let is_near = !can_evict && bytes.saturating_add(margin) >= bytes_max;
        let is_full = is_near || self.rejected_at.is_some();
        match (std::mem::replace(&mut self.is_full, is_full), is_full) {
            (false, true) => tracing::warn!(
                bytes,
                bytes_max,
                "the store is full: delete keys, or see `zmesh kv limits`"
            ),
            (true, false) => tracing::info!(bytes, bytes_max, "the store has free space again"),
            (false, false) | (true, true) => {}
        }
    }
}

/// Logs the limits after a change of the ceiling.
pub(crate) fn report_ceiling(store: &KeyStore) {
    let Limits { bytes_max, history_bytes_max, .. } = store.limits;
    if store.limits == store.configured {
        tracing::info!("the store's limits fit into the memory of every member")
    } else {
        tracing::warn!(
            bytes_max,
            history_bytes_max,
            "the store's limits are lowered to fit into the memory of its smallest member; to \
             raise them, give every member more (--memory-max)"
        )
    }
}

/// The size of the reserve.
pub(crate) fn reserve(limits: Limits) -> u64 {
    (limits.bytes_max / 16).clamp(256 << 10, 64 << 20)
}

/// How far a write may exceed the limit.
fn allowance(draft: &Draft<'_>, priority: SpacePriority) -> u64 {
    let store = draft.store;
    if priority == SpacePriority::Restore {
        let ceiling = store.ceiling.filter(|_| draft.supports(Feature::ClusterCopies));
        return restore_allowance(store.limits, ceiling.map(|it| (it, store.configured)));
    }
    // Replicas of all releases must round alike.
    reserve(store.limits) / 4 * priority as u64 / 2
}

/// How far a restore may exceed the limit: by the reserve, and by up to a quarter, for which the
/// history gives way. A store can be that large after a change of its limits or of its members.
///
/// A member that restarts with less memory keeps its store. So limits that a ceiling has `lowered`
/// from the configured ones also give way to the memory that is planned for a transient copy.
pub fn restore_allowance(limits: Limits, lowered: Option<(Ceiling, Limits)>) -> u64 {
    let held = |(ceiling, configured): (Ceiling, Limits)| {
        configured.bytes_max.min(ceiling.bytes.saturating_mul(STORE_COPIES))
    };
    let usual = reserve(limits).saturating_add(limits.history_bytes_max.min(limits.bytes_max / 4));
    usual.max(lowered.map_or(0, held).saturating_sub(limits.bytes_max))
}

impl Keyspace<'_> {
    /// Whether the changes since `mark` fit, after reclaiming garbage, and evicting keys if the
    /// policy allows that.
    pub(crate) fn make_fit(&mut self, mark: usize, priority: SpacePriority) -> bool {
        if self.draft.fits_easily() {
            return true;
        }
        let bytes = self.draft.store.bytes();
        let limits = self.draft.store.limits;
        let own = self.draft.growth_since(mark);
        let total = self.draft.growth();
        let over = i128::from(bytes) + total - i128::from(limits.bytes_max);
        let needed = own.min(total).min(over);
        let mut freed = self.reclaim_bytes(needed);
        if freed < needed {
            freed += self.evict(needed - freed);
        }
        freed >= needed || over - freed <= i128::from(allowance(&self.draft, priority))
    }

    /// Reclaims garbage and expired keys ahead of the ticks, until they add up to `needed` bytes.
    /// Returns their size.
    fn reclaim_bytes(&mut self, needed: i128) -> i128 {
        let access = std::mem::replace(&mut self.draft.access, DraftAccess::Upkeep);
        let mut expired = self.draft.index.expired(self.reading);
        let mut freed = 0;
        while freed < needed {
            let mark = self.draft.mark();
            if !self.reclaim(RECLAIMED_ROWS) {
                let Some(key) = expired.next() else { break };
                self.header(&Bytes::copy_from_slice(key));
            }
            freed -= self.draft.growth_since(mark);
        }
        self.draft.access = access;
        freed
    }

    /// Deletes the least recently written keys that have an expiry, until they add up to `needed`
    /// bytes. Returns their size.
    fn evict(&mut self, needed: i128) -> i128 {
        let index = self.draft.index;
        let Some(evictable) = &index.evictable else { return 0 };
        let from = self.draft.last_evicted().map_or(Bound::Unbounded, Bound::Excluded);
        let mut freed = 0;
        for candidate in evictable.range((from, Bound::Unbounded)).take(CANDIDATES_MAX) {
            let key = Bytes::copy_from_slice(candidate.1.bytes());
            let is_written = [&key, &header_row(&key)].iter().any(|it| self.draft.is_changed(it));
            if is_written || is_internal(&key) || self.draft.is_mirrored(&key) {
                continue;
            }
            let Some(object) = self.stored_header(&key) else { continue };
            let mark = self.draft.mark();
            self.discard(&object);
            self.draft.notify(EVICTED, "evicted", &key);
            freed -= self.draft.growth_since(mark);
            // The elements of a large collection have become garbage.
            freed += self.reclaim_bytes(needed - freed);
            self.draft.note_evicted(candidate.clone());
            if freed >= needed {
                break;
            }
        }
        freed
    }
}
