//! The blocks of one subject index, each in memory or in a [page](super::pages).
//!
//! A change brings a block into memory, and a read does not. Blocks leave in the order of their numbers,
//! round and round, so a busy one is paged out only once per round.
//!
//! Pure, except that the pager uses its disk. No result depends on where a block is. Invariant: no
//! block is empty.

use std::sync::Arc;

use super::block::{BlockSummary, RowBlock};
use super::pages::{IndexPager, RowPage};
use crate::cow;

/// The memory of a block that is paged out.
const PAGE_BYTES: u64 = 112;
/// Enough for both ends of a topic, and for the records that workers have taken.
const RESIDENT_MIN: usize = 8;
/// The blocks that one command pages out.
const STEP_BLOCKS: usize = 1_024;

#[derive(Clone, Debug, Default)]
pub(super) struct RowBlocks {
    pub(super) slots: cow::Map<u64, BlockSlot>,
    resident: cow::SortedSet<u64>,
    resident_bytes: u64,
    /// Where the round continues.
    next_out: u64,
}

#[derive(Clone, Debug)]
pub(super) enum BlockSlot {
    Resident(Arc<RowBlock>),
    Paged(Arc<RowPage>),
}

impl BlockSlot {
    pub(super) fn load(&self) -> Arc<RowBlock> {
        match self {
            Self::Resident(block) => Arc::clone(block),
            Self::Paged(page) => page.load(),
        }
    }

    pub(super) fn summary(&self) -> BlockSummary {
        match self {
            Self::Resident(block) => block.summary(),
            Self::Paged(page) => page.summary,
        }
    }

    /// Whether one is an untouched clone of the other.
    pub(super) fn is_same(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Resident(one), Self::Resident(other)) => Arc::ptr_eq(one, other),
            (Self::Paged(one), Self::Paged(other)) => Arc::ptr_eq(one, other),
            (Self::Resident(_) | Self::Paged(_), _) => false,
        }
    }
}

impl RowBlocks {
    pub(super) fn get(&self, number: u64) -> Option<Arc<RowBlock>> {
        self.slots.get(&number).map(BlockSlot::load)
    }

    pub(super) fn memory(&self) -> u64 {
        self.resident_bytes + (self.slots.len() - self.resident.len()) as u64 * PAGE_BYTES
    }

    pub(super) fn change<T>(&mut self, number: u64, change: impl FnOnce(&mut RowBlock) -> T) -> T {
        let Some(BlockSlot::Resident(block)) = self.slots.get_mut(&number) else {
            let block = self.get(number).unwrap_or_default();
            self.resident_bytes += block.memory();
            self.resident.insert(number);
            self.slots.insert(number, BlockSlot::Resident(block));
            return self.change(number, change);
        };
        self.resident_bytes -= block.memory();
        let result = change(Arc::make_mut(block));
        if block.len() == 0 {
            self.slots.remove(&number);
            self.resident.remove(&number);
        } else {
            self.resident_bytes += block.memory();
        }
        result
    }

    /// Pages blocks out until about `bytes_max` are left in memory.
    pub(super) fn page_out(&mut self, pager: &IndexPager, bytes_max: u64) {
        for _ in 0..STEP_BLOCKS {
            let has_excess = self.resident.len() > RESIDENT_MIN && self.resident_bytes > bytes_max;
            if !has_excess || self.page_out_next(pager).is_none() {
                return;
            }
        }
    }

    fn page_out_next(&mut self, pager: &IndexPager) -> Option<()> {
        let number = *self.resident.range(self.next_out..).chain(self.resident.iter()).next()?;
        let block = self.get(number)?;
        self.slots.insert(number, BlockSlot::Paged(Arc::new(pager.write(&block)?)));
        self.resident.remove(&number);
        self.resident_bytes -= block.memory();
        self.next_out = number + 1;
        Some(())
    }
}
