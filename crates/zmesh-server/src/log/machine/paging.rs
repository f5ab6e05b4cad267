//! Index paging: keeps most index points of a large topic in the Raft log instead of in memory.
//!
//! The leader proposes a command that holds a page of points, and every replica then keeps only a
//! summary and the command's log index. A read gets the points from that entry. Applying a command
//! cannot read the log, so before retention or a sweep reaches a page, the leader proposes its
//! points again to page them in. Pages are thus replicated, checksummed, scrubbed and deleted like
//! records, and snapshots stay small.
//!
//! ```text
//! command   23 | 0 out, or 1 in | topic | id u64 | point...
//! query     23
//! answer    (bytes u32 | command)...                    the commands that are due, in order
//! ```
//!
//! Numbers are little endian; points are encoded as in snapshots. Pure, except that the
//! [`AppliedLog`] may read from disk; decoding never panics.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::topic::SPAN_ENTRIES;
use super::{Changed, LogMachine};
use crate::log::command::answer::Answer;
use crate::log::command::refusal::Refusal;
use crate::log::index::points::{ENCODED_BYTES, PAGE_POINTS, Page, Point};
use crate::log::name::{put_name, take_name};
use crate::replica::{AppliedCommands, AppliedLog};

/// The query for the commands that are due.
pub(crate) const QUERY: &[u8] = &[PAGING];

/// The number of the command and of the query.
const PAGING: u8 = 23;
/// Maximum commands per answer, because a query blocks the replica.
const COMMANDS_MAX: usize = 32;

/// A command that moves a page of index points.
#[derive(Debug)]
pub(super) struct Paging {
    /// Whether the points return to memory.
    is_in: bool,
    topic: Bytes,
    id: u64,
    points: Vec<Point>,
}

impl Paging {
    /// Decodes `command` if it is a valid paging command .
    pub(super) fn peek(command: &Bytes) -> Option<Self> {
        let [PAGING, direction @ (0 | 1), ..] = &command[..] else { return None };
        let mut input = command.slice(2..);
        let (topic, id) = (take_name(&mut input)?, input.try_get_u64_le().ok()?);
        let (points, []) = input.as_chunks::<ENCODED_BYTES>() else { return None };
        let points: Vec<Point> = points.iter().take(PAGE_POINTS + 1).map(Point::decode).collect();
        let is_valid = |point: &Point| point.bytes > 0 && u64::from(point.span) <= SPAN_ENTRIES;
        let is_page = points.len() <= PAGE_POINTS && points.iter().all(is_valid);
        is_page.then_some(Self { is_in: *direction == 1, topic, id, points })
    }

    fn encode(&self) -> BytesMut {
        let mut out = BytesMut::new();
        out.put_slice(&[PAGING, u8::from(self.is_in)]);
        put_name(&mut out, &self.topic);
        out.put_u64_le(self.id);
        self.points.iter().for_each(|point| point.put(&mut out));
        out
    }
}

impl LogMachine {
    /// Applies a paging command. It is not counted in the extent: relocating small records would
    /// otherwise write enough pages to make another relocation due.
    pub(super) fn page(&mut self, index: u64, paging: &Paging) -> Changed {
        let Paging { is_in, topic: name, id, points } = paging;
        self.topics.get(name).filter(|topic| topic.id == *id).ok_or(Refusal::TopicUnknown)?;
        let is_done = self.with(name, |topic| {
            if *is_in { topic.page_in(points) } else { topic.points.page_out(points, index) }
        })?;
        self.extent.thin();
        if is_done { Ok(Answer::Done) } else { Err(Refusal::Invalid) }
    }

    /// Answers the [`QUERY`]. A page that this replica cannot read is left out.
    pub(super) fn due_paging(&self, past: &dyn AppliedLog) -> Bytes {
        let due = self.topics.iter().flat_map(|(name, topic)| {
            let paging =
                move |is_in, points| Paging { is_in, topic: name.clone(), id: topic.id, points };
            let read = move |page: &Page| points_of(page, &past.commands(page.entry, 0).ok()?);
            let ins = topic.points.to_page_in().filter_map(read);
            let outs = topic.points.to_page_out().map(move |points| paging(false, points));
            ins.map(move |points| paging(true, points)).chain(outs)
        });
        let mut out = BytesMut::new();
        for command in due.take(COMMANDS_MAX).map(|paging| paging.encode()) {
            out.put_u32_le(u32::try_from(command.len()).expect("page size is bounded"));
            out.put_slice(&command);
        }
        out.freeze()
    }
}

/// Splits the answer to the [`QUERY`] into its commands.
pub(crate) fn commands(mut answer: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let bytes = usize::try_from(answer.try_get_u32_le().ok()?).ok()?;
        (bytes <= answer.len()).then(|| answer.split_to(bytes))
    })
}

/// The points of a page, from the log read at its entry; `None` if the log does not have them.
pub(super) fn points_of(page: &Page, read: &AppliedCommands) -> Option<Vec<Point>> {
    let (_, command) = read.commands.first()?;
    Some(Paging::peek(command)?.points).filter(|points| page.holds(points))
}
