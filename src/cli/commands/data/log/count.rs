//! Counts the records between an offset and the end of a topic.
//!
//! A compacted topic has fewer records than offsets, and only reading them gives the exact number.
//! If reading takes too long, the number of offsets is reported as an upper bound instead.

use std::fmt;
use std::time::Duration;

use serde::Serializer;
use serde::ser::SerializeMap;
use zmesh::log::{Error, ReadLimits, Topic, TopicView};

/// Bytes per read.
const PAGE_BYTES: u32 = 4 * 1024 * 1024;

/// A number of records.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct RecordCount {
    pub(super) records: u64,
    /// Whether the count is only an upper bound.
    pub(super) is_limit: bool,
}

impl fmt::Display for RecordCount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", if self.is_limit { "<=" } else { "" }, self.records)
    }
}

/// Serializes the count as `lag`, adding `lag_is_limit` only if it is an upper bound.
pub(super) fn as_lag<S: Serializer>(count: &RecordCount, to: S) -> Result<S::Ok, S::Error> {
    let mut fields = to.serialize_map(None)?;
    fields.serialize_entry("lag", &count.records)?;
    if count.is_limit {
        fields.serialize_entry("lag_is_limit", &true)?;
    }
    fields.end()
}

/// Counts the records from each offset to the end of the topic. Returns upper bounds if counting
/// takes longer than `within`.
pub(super) async fn from_each(
    topic: &Topic,
    view: &TopicView,
    offsets: &[u64],
    within: Duration,
) -> Vec<RecordCount> {
    let offsets: Vec<u64> =
        offsets.iter().map(|offset| (*offset).clamp(view.first, view.next)).collect();
    let counted = tokio::time::timeout(within, count(topic, view.next, &offsets)).await;
    if let Ok(Ok(counts)) = counted {
        return counts
            .into_iter()
            .map(|records| RecordCount { records, is_limit: false })
            .collect();
    }
    let most = offsets.iter().map(|offset| view.next - offset);
    most.map(|records| RecordCount { records, is_limit: records > 0 }).collect()
}

async fn count(topic: &Topic, end: u64, offsets: &[u64]) -> Result<Vec<u64>, Error> {
    let mut counts = vec![0; offsets.len()];
    let mut next = offsets.iter().copied().min().unwrap_or(end);
    let mut limits = ReadLimits { records: 1, ..ReadLimits::default() };
    while next < end {
        let page = topic.read(next, limits).await?;
        if !page.gaps {
            return Ok(offsets.iter().map(|offset| end - offset).collect());
        }
        let records = page.records.iter().filter(|stored| stored.offset < end);
        for stored in records {
            for (count, offset) in counts.iter_mut().zip(offsets) {
                *count += u64::from(*offset <= stored.offset);
            }
        }
        let Some(last) = page.records.last() else { break };
        next = last.offset + 1;
        limits = ReadLimits { bytes: PAGE_BYTES, ..ReadLimits::PAGE };
    }
    Ok(counts)
}

/// Returns the offset at which the last `records` records start, or the first offset if there are
/// fewer.
pub(super) async fn last(topic: &Topic, records: u64) -> Result<u64, Error> {
    let view = topic.view().await?;
    let mut window = records;
    loop {
        let from = view.next.saturating_sub(window).max(view.first);
        let found = count(topic, view.next, &[from]).await?.first().copied().unwrap_or(0);
        if found >= records || from == view.first {
            return skip(topic, from, found.saturating_sub(records)).await;
        }
        window = window.saturating_mul(2);
    }
}

/// Returns the offset after skipping `records` records.
async fn skip(topic: &Topic, from: u64, records: u64) -> Result<u64, Error> {
    let mut next = from;
    let mut left = records;
    while left > 0 {
        let limits = ReadLimits {
            bytes: PAGE_BYTES,
            records: u32::try_from(left).unwrap_or(u32::MAX).min(ReadLimits::PAGE.records),
        };
        let page = topic.read(next, limits).await?;
        let Some(last) = page.records.last() else { break };
        next = last.offset + 1;
        left -= page.records.len() as u64;
    }
    Ok(next)
}
