//! Carries records forward: writes them again at the end of the replicated log, so that the log can be cut.
//!
//! The log of a group has the only copy of its records, and is cut at the oldest one that is kept. So a topic
//! without appends would hold up the space of everything that other topics have dropped since. When the log
//! is much larger than what is kept, the records at its beginning are written again at its end: the same
//! batches with the same offsets, checked against the checksums in the topic's index. Readers do not notice.
//!
//! ```text
//! carry     part...                                     behind the number of the command
//! part      topic | id u64 | index u64 | bytes u32 | batch...
//! ```
//!
//! A part has the records of one point of one topic, which lay in the entry `index` before. Numbers are
//! little endian; batches are those of answers. Pure; decoding never panics and copies nothing.

use bytes::{BufMut, Bytes, BytesMut};

use super::scan::Scan;
use super::topic::Topic;
use crate::log::command::refusal::Refusal;
use crate::log::name::put_name;
use crate::replica::AppliedLog;

/// Bytes of records that one command carries, or one point if that has more.
const CARRY_BYTES: usize = 512 * 1024;
/// Points that one command carries.
const PARTS_MAX: usize = 512;

/// Collects parts.
pub(crate) struct Carry<'a> {
    out: BytesMut,
    parts: usize,
    scan: Scan<'a>,
    /// Nothing more is to be read for one command.
    is_full: bool,
}

impl<'a> Carry<'a> {
    pub(crate) fn new(past: &'a dyn AppliedLog) -> Self {
        Self { out: BytesMut::new(), parts: 0, scan: Scan::new(&[], past), is_full: false }
    }

    /// Adds the points of a topic that are next in its sweep, as long as there is room. Topics are
    /// best given in the order in which they lie in the log, which is then read once.
    pub(crate) fn add(&mut self, name: &'a Bytes, topic: &Topic) -> Result<(), Refusal> {
        self.add_until(name, topic, u64::MAX)
    }

    /// As [`add`](Self::add), but for points that end beyond an offset.
    pub(crate) fn add_until(
        &mut self,
        name: &'a Bytes,
        topic: &Topic,
        until: u64,
    ) -> Result<(), Refusal> {
        self.scan.follow(name);
        for position in topic.points.swept()..topic.points.len() {
            let Some(point) = topic.points.at(position) else { break };
            if topic.end_of(position) > until {
                break;
            }
            let more = self.out.len() + point.bytes as usize;
            let mut batches = BytesMut::new();
            self.is_full = self.parts == PARTS_MAX
                || (self.parts > 0 && more > CARRY_BYTES)
                || !self.scan.whole_point(topic, position, |batch| batch.put(&mut batches))?;
            if self.is_full {
                break;
            }
            put_name(&mut self.out, name);
            self.out.put_u64_le(topic.id);
            self.out.put_u64_le(point.index);
            self.out.put_u32_le(u32::try_from(batches.len()).map_err(|_| Refusal::Damaged)?);
            self.out.put_slice(&batches);
            self.parts += 1;
        }
        Ok(())
    }

    pub(crate) fn is_full(&self) -> bool {
        self.is_full
    }

    /// What is carried; nothing if it is empty.
    pub(crate) fn finish(self) -> Bytes {
        self.out.freeze()
    }
}
