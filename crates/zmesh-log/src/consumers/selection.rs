//! What a consumer group has in addition if its topic has a subject index.
//!
//! Pure. Times are wall times, except for `active_at`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::{Bytes, BytesMut};

use super::DeadLetter;
use crate::codec::{Encoding, List, Malformed, Plain, Wire};
use crate::log::subjects::GroupTerms;
use crate::subjects::{IndexRow, detached};

type Pairs = List<(Plain, Plain)>;

/// Most fields are explained at [`FilteredGroup`](crate::log::subjects::FilteredGroup).
#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
pub(super) struct GroupSelection {
    pub(super) terms: GroupTerms,
    pub(super) created: u64,
    pub(super) asked_at: u64,
    pub(super) delivered_at: u64,
    pub(super) acked_at: u64,
    /// The log time from which the idle timeout runs.
    pub(super) active_at: u64,
    pub(super) delivered_end: u64,
    pub(super) finished_deliveries: u64,
    pub(super) finished_end: u64,
    pub(super) waiting: u64,
    /// Whether `waiting` is right. If not, the end of the command counts it.
    pub(super) is_counted: bool,
    /// No record that matches the filter has this offset or a later one.
    pub(super) matched_end: u64,
    /// Whether an unfinished or dead record may not match the filter, as after a change of that.
    pub(super) has_strays: bool,
    /// How often it was defined, and how many exchanges it has had.
    pub(super) revision: u64,
    pub(super) exchanges: u64,
    pub(super) is_paused: bool,
    /// Whether the last exchange had a demand, which shows that somebody listens.
    pub(super) is_bound: bool,
    /// The records that have used up their attempts, until the next exchange.
    pub(super) exhausted: Vec<DeadLetter>,
    /// The [replaced](super::replaced) records that it has yet to deliver, by offset and so by time.
    pub(super) replaced: Vec<DeliverableRow>,
    /// The offsets before the start that are delivered first.
    #[wire(skip)]
    pub(super) backlog: BTreeSet<u64>,
    /// The first delivery of each unfinished record that has had another.
    #[wire(skip)]
    pub(super) first_deliveries: BTreeMap<u64, u64>,
    /// What the current command has finished, for the topic's retention.
    #[wire(skip)]
    pub(super) finished: Vec<u64>,
}

/// What an exchange needs of a row.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
pub(super) struct DeliverableRow {
    pub(super) offset: u64,
    pub(super) time: u64,
    pub(super) bytes: u64,
}

impl From<IndexRow> for DeliverableRow {
    fn from(row: IndexRow) -> Self {
        Self { offset: row.offset, time: row.time, bytes: row.bytes }
    }
}

impl GroupSelection {
    /// The records that wait, and the replaced ones.
    pub(super) fn undelivered(&self) -> u64 {
        self.waiting.saturating_add(self.replaced.len() as u64)
    }

    /// Drops replaced records, and returns their number.
    pub(super) fn drop_replaced(&mut self, is_dropped: impl Fn(&DeliverableRow) -> bool) -> u64 {
        let before = self.replaced.len();
        self.replaced.retain(|row| !is_dropped(row));
        if self.replaced.is_empty() {
            self.replaced.shrink_to_fit();
        }
        (before - self.replaced.len()) as u64
    }

    /// The selection of the same consumer group at another position.
    pub(super) fn moved(&self, next: u64) -> Box<Self> {
        let Self { created, active_at, revision, exchanges, is_paused, .. } = *self;
        let terms = self.terms.clone();
        let delivered_end = next;
        Box::new(Self {
            terms,
            created,
            active_at,
            revision,
            exchanges,
            is_paused,
            delivered_end,
            ..Self::default()
        })
    }

    /// Writes it with its sets.
    pub(super) fn put(&self, out: &mut BytesMut) {
        self.write(out);
        Vec::from_iter(self.backlog.iter().copied()).write(out);
        Pairs::write(&Vec::from_iter(self.first_deliveries.clone()), out);
    }

    pub(super) fn take(input: &mut Bytes) -> Result<Self, Malformed> {
        let mut selection = detached(&Self::read(input)?);
        selection.backlog.extend(Vec::<u64>::read(input)?);
        let first_deliveries: Vec<(u64, u64)> = Pairs::read(input)?;
        selection.first_deliveries.extend(first_deliveries);
        Ok(selection)
    }
}
