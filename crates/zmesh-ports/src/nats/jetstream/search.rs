//! A request for stored messages, and the search in the subject index that answers it.
//!
//! Pure.

use super::times::ApiTime;
use crate::log::subjects::{RecordSearch, SubjectFilter};

/// The fields have JetStream's names.
#[derive(Debug, Default, serde::Deserialize)]
#[serde(default)]
pub(super) struct MessageSearch {
    seq: u64,
    pub(super) last_by_subj: String,
    next_by_subj: String,
    start_time: Option<ApiTime>,
    pub(super) no_hdr: bool,
    batch: i64,
    max_bytes: i64,
    multi_last: Vec<String>,
}

impl MessageSearch {
    /// Whether it names no message.
    pub(super) fn is_empty(&self) -> bool {
        self.last_by_subj.is_empty() && !self.looks_forward() && self.multi_last.is_empty()
    }

    pub(super) fn is_contradictory(&self) -> bool {
        (self.seq > 0 && self.start_time.is_some())
            || (!self.last_by_subj.is_empty() && self.looks_forward())
    }

    /// The number of messages that a batch asks for.
    pub(super) fn batch(&self) -> Option<u32> {
        (self.batch > 0).then(|| self.batch.try_into().unwrap_or(u32::MAX))
    }

    /// The size after which a batch ends.
    pub(super) fn bytes_max(&self) -> Option<usize> {
        self.max_bytes.try_into().ok().filter(|it| *it > 0)
    }

    pub(super) fn is_multi_last(&self) -> bool {
        !self.multi_last.is_empty()
    }

    pub(super) fn filter(&self) -> SubjectFilter {
        SubjectFilter::new(
            [&self.last_by_subj, &self.next_by_subj].into_iter().filter(|it| !it.is_empty()),
        )
    }

    pub(super) fn search(&self) -> RecordSearch {
        match self.start_time {
            Some(time) => RecordSearch::Since(time.unix_ms()),
            None if self.looks_forward() => RecordSearch::From(self.seq.saturating_sub(1)),
            None => RecordSearch::Last,
        }
    }

    /// Whether the first record that the search finds is an answer. A sequence alone means exactly
    /// that message.
    pub(super) fn accepts(&self, offset: u64) -> bool {
        self.seq == 0 || self.seq - 1 == offset || !self.next_by_subj.is_empty()
    }

    fn looks_forward(&self) -> bool {
        self.seq > 0 || self.start_time.is_some() || !self.next_by_subj.is_empty()
    }
}
