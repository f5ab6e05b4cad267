//! Relocation: rewrites old records at the end of the Raft log so that its prefix can be truncated.
//!
//! The Raft log holds the only copy of the records, and can be truncated only up to the oldest
//! retained record. The old records of an idle topic would therefore prevent reclaiming the space
//! of all later records that other topics have dropped. When the log is much larger than the
//! retained data, the oldest records are rewritten at its end: the same batches at the same
//! offsets, verified against the checksums in the topic's index. This is invisible to readers.
//!
//! The command is a sequence of [parts](RelocationPart). One with the index 0 holds [scheduled
//! records](release) instead. Pure.

use bytes::{Bytes, BytesMut};

use super::part::RelocationPart;
use super::scan::LogScan;
use crate::codec::Wire;
use crate::log::command::refusal::Refusal;
use crate::replica::AppliedLog;
use crate::schedule::payloads::ScheduledPayloads;
use crate::schedule::pending::ScheduleEntry;
use crate::schedule::release;
use crate::topic::TopicState;

/// Maximum record bytes per command, unless a single point is larger.
const RELOCATION_BYTES: usize = 512 * 1024;
/// Maximum points per command.
const PARTS_MAX: usize = 512;
/// Maximum bytes of scheduled records per command, unless a single one is larger. The whole entry
/// is read whenever one of them is due.
const SCHEDULED_BYTES: usize = 128 * 1024;

/// Builds the body of a relocation command.
pub(crate) struct Relocation<'a> {
    out: BytesMut,
    parts: usize,
    /// The log index at which [`add_below`](Self::add_below) leaves a topic.
    pub(crate) stripe_end: u64,
    /// Whether the last point of a copied topic stays, because a standby has staged changes.
    pub(crate) spares_last_points: bool,
    scan: LogScan<'a>,
    payloads: ScheduledPayloads<'a>,
    /// The command has reached its size or read limit.
    is_full: bool,
}

impl<'a> Relocation<'a> {
    pub(crate) fn new(past: &'a dyn AppliedLog) -> Self {
        let scan = LogScan::new(past);
        let payloads = ScheduledPayloads::new(past, 0);
        Self {
            out: BytesMut::new(),
            parts: 0,
            stripe_end: u64::MAX,
            spares_last_points: false,
            scan,
            payloads,
            is_full: false,
        }
    }

    /// Adds a topic's next points and scheduled records, each only if some are below the log index
    /// `end`. A record that is due in a year thus does not get a busy topic rewritten.
    pub(crate) fn add_below(
        &mut self,
        name: &Bytes,
        topic: &TopicState,
        end: u64,
    ) -> Result<(), Refusal> {
        if topic.points.floor().is_some_and(|floor| floor < end) {
            self.add_points(name, topic, u64::MAX, self.stripe_end)?;
        }
        if !self.is_full && topic.schedule.floor().is_some_and(|floor| floor < end) {
            let free = SCHEDULED_BYTES.saturating_sub(self.out.len());
            let records = || topic.schedule.unswept().copied();
            let fits = |(_, first): (u64, ScheduleEntry)| first.bytes as usize <= free;
            let items = if self.out.is_empty() || records().next().is_some_and(fits) {
                self.payloads.read(records(), free)?
            } else {
                Vec::new()
            };
            release::put_part(&mut self.out, name, topic.id, &items);
            self.is_full = records().nth(items.len()).is_some();
        }
        Ok(())
    }

    /// Adds the next points of a topic's sweep until the command is full. Add topics in log order,
    /// so that the log is read only once.
    pub(crate) fn add(&mut self, name: &Bytes, topic: &TopicState) -> Result<(), Refusal> {
        self.add_until(name, topic, u64::MAX)
    }

    /// Like [`add`](Self::add), but excludes points that end after the offset `until`.
    pub(crate) fn add_until(
        &mut self,
        name: &Bytes,
        topic: &TopicState,
        until: u64,
    ) -> Result<(), Refusal> {
        self.add_points(name, topic, until, u64::MAX)
    }

    /// Adds points that end by the offset `until`: the next one, and further ones below `index_end`.
    fn add_points(
        &mut self,
        name: &Bytes,
        topic: &TopicState,
        until: u64,
        index_end: u64,
    ) -> Result<(), Refusal> {
        self.scan.follow();
        let first = topic.points.swept();
        let spared = usize::from(self.spares_last_points && topic.origin.is_some());
        for position in first..topic.points.len().saturating_sub(spared) {
            let point =
                topic.points.at(position).filter(|it| position == first || it.index < index_end);
            let Some(point) = point else { break };
            // A page has to be paged in first.
            if topic.end_of(position) > until || topic.points.page(position).is_some() {
                break;
            }
            let more = self.out.len() + point.bytes as usize;
            let mut batches = BytesMut::new();
            self.is_full = self.parts == PARTS_MAX
                || (!self.out.is_empty() && more > RELOCATION_BYTES)
                || !self.scan.whole_point(topic, position, |batch| batch.put(&mut batches))?;
            if self.is_full {
                break;
            }
            let id = topic.id;
            let index = point.index;
            let batches = batches.freeze();
            RelocationPart { topic: name.clone(), id, index, batches }.write(&mut self.out);
            self.parts += 1;
        }
        Ok(())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// Returns the command body, which is empty if there is nothing to relocate.
    pub(crate) fn finish(self) -> Bytes {
        self.out.freeze()
    }
}
