//! The records that a consumer has read recently and not yet delivered.
//!
//! A read returns whole batches, whereas a fetch may assign only some of their records: it has a
//! limit, and an ordered consumer group holds back those whose key is busy. They are usually
//! assigned a moment later, and then need no second read. Records never change, so only compaction
//! can make a cached one obsolete.
//!
//! Pure.

use std::collections::VecDeque;
use std::ops::Range;
use std::time::Duration;

use zmesh_base::Time;
use zmesh_commands::log::{Batch, InvalidRecord, WithHeaders};
use zmesh_protocol::headers::Headers;

use crate::log::Stored;
use crate::log::bookmark::TopicOrigin;

/// How long a page is cached.
pub(super) const LIFETIME: Duration = Duration::from_millis(250);
/// The limits on the cached pages and on their memory.
const PAGES_MAX: usize = 32;
const BYTES_MAX: usize = 4 << 20;

/// The decoded response to one read. Each record can be taken once.
#[derive(Debug)]
pub(super) struct DecodedPage {
    origin: TopicOrigin,
    batches: Vec<DecodedBatch>,
    /// The memory that the page retains. Its records share one buffer.
    bytes: usize,
    untaken: usize,
}

#[derive(Debug)]
struct DecodedBatch {
    base: u64,
    timestamp: u64,
    records: Vec<Option<WithHeaders>>,
}

/// A cache of pages, oldest first, each with its expiry.
#[derive(Debug, Default)]
pub(super) struct RecentPages {
    /// The consumer id that read the pages. After a rejoin, the topic may be another one.
    member: u64,
    pages: VecDeque<(Time, DecodedPage)>,
}

impl DecodedPage {
    pub(super) fn new(origin: TopicOrigin, batches: &[Batch]) -> Result<Self, InvalidRecord> {
        let mut page = Self { origin, batches: Vec::new(), bytes: 0, untaken: 0 };
        for batch in batches {
            let records = Vec::from_iter(batch.decode_with_headers()?.into_iter().map(Some));
            page.bytes += batch.encoded_bytes() + size_of_val(&records[..]);
            page.untaken += records.len();
            let Batch { base, timestamp, .. } = *batch;
            page.batches.push(DecodedBatch { base, timestamp, records });
        }
        Ok(page)
    }

    /// The offsets of the first batch that has a record at or after `offset`.
    pub(super) fn batch_from(&self, offset: u64) -> Option<Range<u64>> {
        self.batches.get(self.position(offset)).map(DecodedBatch::offsets)
    }

    pub(super) fn take(&mut self, offset: u64) -> Option<(Stored, Headers)> {
        let position = self.position(offset);
        let DecodedBatch { base, timestamp, records } = self.batches.get_mut(position)?;
        let index = usize::try_from(offset.checked_sub(*base)?).ok()?;
        let WithHeaders { record, headers } = records[index].take()?;
        self.untaken -= 1;
        Some((Stored { offset, timestamp: *timestamp, record }, headers))
    }

    fn position(&self, offset: u64) -> usize {
        self.batches.partition_point(|batch| batch.offsets().end <= offset)
    }
}

impl DecodedBatch {
    fn offsets(&self) -> Range<u64> {
        self.base..self.base + self.records.len() as u64
    }
}

impl RecentPages {
    /// Drops the pages that have expired, or that another consumer id has read.
    pub(super) fn refresh(&mut self, member: u64, now: Time) {
        let is_same = std::mem::replace(&mut self.member, member) == member;
        self.pages.retain(|(expires, page)| is_same && now < *expires && page.untaken > 0);
    }

    /// Caches the remaining records of a page, and evicts the oldest pages beyond the limits.
    pub(super) fn insert(&mut self, page: DecodedPage, now: Time) {
        if page.untaken == 0 {
            return;
        }
        self.pages.push_back((now + LIFETIME, page));
        let mut bytes: usize = self.pages.iter().map(|(_, page)| page.bytes).sum();
        while (bytes > BYTES_MAX || self.pages.len() > PAGES_MAX)
            && let Some((_, oldest)) = self.pages.pop_front()
        {
            bytes -= oldest.bytes;
        }
    }

    pub(super) fn take(&mut self, offset: u64) -> Option<(TopicOrigin, (Stored, Headers))> {
        self.pages.iter_mut().rev().find_map(|(_, page)| Some((page.origin, page.take(offset)?)))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.pages.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use zmesh_commands::log::{Record, record};

    use super::*;

    const ORIGIN: TopicOrigin = TopicOrigin { cluster: uuid::Uuid::nil(), id: 1 };

    /// A page with batches of two records each, which start at `bases`.
    fn page(bases: &[u64], value_bytes: usize) -> DecodedPage {
        let record = WithHeaders::from(Record::new(vec![0; value_bytes]));
        let records = record::encode(&[record.clone(), record]).unwrap();
        let batch =
            |&base| Batch { base, timestamp: base * 10, count: 2, records: records.clone() };
        DecodedPage::new(ORIGIN, &Vec::from_iter(bases.iter().map(batch))).unwrap()
    }

    #[test]
    fn each_record_is_taken_once_and_gaps_have_none() {
        let mut page = page(&[3, 7], 1);
        let batches = [0, 4, 5, 9].map(|offset| page.batch_from(offset));
        assert_eq!(batches, [Some(3..5), Some(3..5), Some(7..9), None]);
        let mut take_all = || {
            let taken = (0..12).filter_map(|offset| page.take(offset));
            Vec::from_iter(taken.map(|(stored, _)| (stored.offset, stored.timestamp)))
        };
        assert_eq!(take_all(), [(3, 30), (4, 30), (7, 70), (8, 70)]);
        assert_eq!(take_all(), []);
    }

    #[test]
    fn pages_end_with_their_lifetime_or_their_consumer_id() {
        for (member, age, is_cached) in
            [(1, LIFETIME / 2, true), (1, LIFETIME, false), (2, Duration::ZERO, false)]
        {
            let mut recent = RecentPages::default();
            recent.refresh(1, Time::ZERO);
            recent.insert(page(&[0], 1), Time::ZERO);
            recent.refresh(member, Time::ZERO + age);
            assert_eq!(recent.take(1).is_some(), is_cached, "{member} {age:?}");
        }
    }

    #[test]
    fn oldest_pages_are_evicted_beyond_the_limits() {
        for (value_bytes, cached) in [(1, PAGES_MAX), (BYTES_MAX / 5, 2), (BYTES_MAX / 2, 0)] {
            let mut recent = RecentPages::default();
            let bases = Vec::from_iter((0..80).step_by(2));
            bases.iter().for_each(|base| recent.insert(page(&[*base], value_bytes), Time::ZERO));
            let found =
                Vec::from_iter(bases.iter().copied().filter(|it| recent.take(*it).is_some()));
            assert_eq!(found, bases[bases.len() - cached..]);
        }
    }
}
