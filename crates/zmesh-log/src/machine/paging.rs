//! Index paging: keeps most index points of a large topic in the Raft log instead of in memory.
//!
//! The leader proposes a command that holds a page of points, and every replica then keeps only a
//! summary and the command's log index. A read gets the points from that entry. Applying a command
//! cannot read the log, so before retention or a sweep reaches a page, the leader proposes its
//! points again to page them in. Pages are thus replicated, checksummed, scrubbed and deleted like
//! records, and snapshots stay small.
//!
//! Pure, except that the [`AppliedLog`] may read from disk; decoding never panics.

use bytes::Bytes;

use super::LogMachine;
use crate::codec::{Repeated, Row, Wire};
use crate::index::points::{IndexPoint, PAGE_POINTS, PointPage};
use crate::log::table::{MoveIndexPage, NextIndexPages, peek};
use crate::log::{InvalidCommand, Refusal, ValidName};
use crate::replica::{AppliedCommands, AppliedLog};
use crate::topic::SPAN_ENTRIES;

/// The query for the commands that are due.
pub const QUERY: &[u8] = NextIndexPages::OPCODE;

/// Maximum commands per answer, because a query blocks the replica.
const COMMANDS_MAX: usize = 32;

/// The body of a [`MoveIndexPage`].
#[derive(Debug, Wire)]
#[wire(error = InvalidCommand, ensure = Self::is_valid)]
pub(super) struct Paging {
    /// Whether the points return to memory.
    is_in: bool,
    #[wire(with = ValidName)]
    topic: Bytes,
    id: u64,
    #[wire(with = Repeated)]
    points: Vec<IndexPoint>,
}

impl Paging {
    pub(super) fn of(command: &MoveIndexPage) -> Result<Self, Refusal> {
        Self::from_bytes(command.paging.clone()).map_err(|_| Refusal::Invalid)
    }

    fn is_valid(&self) -> bool {
        let is_valid =
            |point: &IndexPoint| point.bytes > 0 && u64::from(point.span) <= SPAN_ENTRIES;
        self.points.len() <= PAGE_POINTS && self.points.iter().all(is_valid)
    }
}

impl LogMachine {
    /// Applies a paging command.
    pub(super) fn page(&mut self, index: u64, paging: &Paging) -> Result<(), Refusal> {
        let Paging { is_in, topic: name, id, points } = paging;
        self.topics.get(name).filter(|topic| topic.id == *id).ok_or(Refusal::TopicUnknown)?;
        let is_done = self.with(name, |topic| {
            if *is_in { topic.page_in(points) } else { topic.points.page_out(points, index) }
        })?;
        self.extent.thin();
        if is_done { Ok(()) } else { Err(Refusal::Invalid) }
    }

    /// Answers the [`QUERY`]. A page that this replica cannot read is left out.
    pub(super) fn due_paging(&self, past: &dyn AppliedLog) -> Vec<Bytes> {
        let due = self.topics.iter().flat_map(|(name, topic)| {
            let paging =
                move |is_in, points| Paging { is_in, topic: name.clone(), id: topic.id, points };
            let read = move |page: &PointPage| points_of(page, &past.commands(page.entry, 0).ok()?);
            let ins = topic.points.to_page_in().filter_map(read);
            let outs = topic.points.to_page_out().map(move |points| paging(false, points));
            ins.map(move |points| paging(true, points)).chain(outs)
        });
        let command = |paging: Paging| MoveIndexPage { paging: paging.to_bytes() }.request().ok();
        due.take(COMMANDS_MAX).filter_map(command).collect()
    }
}

/// Splits the answer to the [`QUERY`] into its commands.
pub fn commands(answer: Bytes) -> impl Iterator<Item = Bytes> {
    NextIndexPages::response(&answer).into_iter().flatten()
}

/// The points of a page, from the log read at its entry; `None` if the log does not have them.
pub(super) fn points_of(page: &PointPage, read: &AppliedCommands) -> Option<Vec<IndexPoint>> {
    let (_, command) = read.commands.first()?;
    Some(Paging::of(&peek(command)?).ok()?.points).filter(|points| page.holds(points))
}
