//! What a member's replicated state uses of its memory and its disk.
//!
//! Pure.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use zmesh_base::account::{AccountTotals, StatePart};

/// The share of a limit from which its use is worth a warning, in percent.
const WARNING_PERCENT: u64 = 80;

/// The memory and the disk space of a member's replicated state, in bytes.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ResourceStatus {
    /// The memory of each part, such as `keys`, `idempotency_keys` or `scheduled_records`.
    pub memory: BTreeMap<String, u64>,
    /// The memory of all parts except `keys`, `history` and `outbox`, which the store's limits count.
    pub other_bytes: u64,
    /// What the smallest member has for these parts. Beyond it, commands that add to them fail.
    pub other_bytes_max: u64,
    /// By how much the store's keys and values exceed this member's memory for the store. That
    /// happens if it is started with less memory than before.
    pub store_excess_bytes: u64,
    /// The disk space that the records of all topics take.
    pub topic_bytes: u64,
    /// The disk space that is left for records, if it is known.
    pub disk_spare_bytes: Option<u64>,
    /// The disk space that records may not use, so that trimming and deleting still work.
    pub disk_reserve_bytes: u64,
    /// The largest topics without a retention limit, with their sizes, while the disk
    /// [fills up](Self::is_disk_filling_up). Empty for a caller whose rights are limited.
    pub growing_topics: BTreeMap<String, u64>,
}

impl ResourceStatus {
    #[cfg_attr(not(feature = "replica"), allow(dead_code, reason = "only members have any"))]
    pub(super) fn of(totals: &AccountTotals) -> Self {
        let parts =
            StatePart::ALL.iter().map(|it| (it.name().to_owned(), totals.footprint.get(*it)));
        Self {
            memory: parts.collect(),
            other_bytes: totals.other,
            other_bytes_max: totals.other_limit,
            store_excess_bytes: 0,
            topic_bytes: totals.footprint.log_bytes.unwrap_or(0),
            disk_spare_bytes: totals.disk_spare,
            disk_reserve_bytes: totals.disk_reserve,
            growing_topics: BTreeMap::new(),
        }
    }

    /// Whether the parts outside the store use more than 80 % of their memory.
    pub const fn is_memory_filling_up(&self) -> bool {
        self.other_bytes > self.other_bytes_max / 100 * WARNING_PERCENT
    }

    /// Whether the topics use more than 80 % of the disk space that they can get.
    pub fn is_disk_filling_up(&self) -> bool {
        let all = |spare: u64| spare.saturating_add(self.topic_bytes);
        self.disk_spare_bytes
            .is_some_and(|spare| self.topic_bytes > all(spare) / 100 * WARNING_PERCENT)
    }
}
