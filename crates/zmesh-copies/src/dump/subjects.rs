//! The subject index of a topic, and the terms of its consumer groups, as a dump has them.
//!
//! Pure.

use std::time::Duration;

use bytes::Bytes;

use super::line::{Blob, SubjectsLine, TermsLine};
use crate::log::schedule::NUMBER_MAX;
use crate::log::subjects::{AckMode, GroupTerms, SubjectFilter, SubjectOptions, SubjectRetention};

/// The index of a topic, whose records keep their offsets.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct DumpedIndex {
    pub(super) options: SubjectOptions,
    /// No record has a lower offset.
    pub(super) first: u64,
    /// No new record gets a lower offset, even if those before it were removed.
    pub(super) next: u64,
}

impl DumpedIndex {
    pub(super) fn of_line(line: SubjectsLine) -> Result<Self, String> {
        if line.first > line.next || line.next >= NUMBER_MAX {
            return Err("`first` must be at most `next`, and that below 2^60".to_owned());
        }
        let mut options = SubjectOptions::default();
        options.retention = match line.retention.as_str() {
            "limits" => SubjectRetention::Limits,
            "interest" => SubjectRetention::Interest,
            "work_queue" => SubjectRetention::WorkQueue,
            other => return Err(format!("the retention {other:?} is unknown")),
        };
        options.age = line.age_ms.map(Duration::from_millis);
        options.bytes = line.bytes;
        options.records = line.records;
        options.subject_records = line.subject_records;
        options.groups = line.groups;
        options.rejects_when_full = line.rejects_when_full;
        options.rejects_when_subject_full = line.rejects_when_subject_full;
        options.is_sealed = line.sealed;
        options.allows_rollups = line.allows_rollups;
        options.marks_expiry = line.marks_expiry;
        options.id_window = Duration::from_millis(line.id_window_ms);
        options.record_overhead = line.record_overhead;
        options.default_subject = line.default_subject.bytes()?;
        options.captures = byte_strings(line.captures)?;
        options.note = line.note.bytes()?;
        let limits = [options.bytes, options.records, options.subject_records];
        if limits.contains(&Some(0)) || options.default_subject.is_empty() {
            return Err("a limit cannot be 0, nor the default subject empty".to_owned());
        }
        Ok(Self { options, first: line.first, next: line.next })
    }

    /// Whether a topic that ends at this offset needs the dump's records, and so gets its options.
    pub(super) const fn extends(&self, end: u64) -> bool {
        end < self.next || end == 0
    }

    pub(super) fn line(&self) -> SubjectsLine {
        let options = &self.options;
        let retention = match options.retention {
            SubjectRetention::Limits => "limits",
            SubjectRetention::Interest => "interest",
            SubjectRetention::WorkQueue => "work_queue",
        };
        SubjectsLine {
            first: self.first,
            next: self.next,
            retention: retention.to_owned(),
            age_ms: options.age.map(millis),
            bytes: options.bytes,
            records: options.records,
            subject_records: options.subject_records,
            groups: options.groups,
            rejects_when_full: options.rejects_when_full,
            rejects_when_subject_full: options.rejects_when_subject_full,
            sealed: options.is_sealed,
            allows_rollups: options.allows_rollups,
            marks_expiry: options.marks_expiry,
            id_window_ms: millis(options.id_window),
            record_overhead: options.record_overhead,
            default_subject: Blob::of(&options.default_subject),
            captures: blobs(&options.captures),
            note: Blob::of(&options.note),
        }
    }

    /// The options during a restore, which remove no record and capture no message.
    ///
    /// The limits that refuse appends stay. Otherwise scheduled records could exceed them meanwhile, and a
    /// subject would then lose its oldest records.
    pub(super) fn staging(&self) -> SubjectOptions {
        let mut options = self.options.clone();
        options.retention = SubjectRetention::Limits;
        options.age = None;
        options.groups = None;
        options.is_sealed = false;
        if !options.rejects_when_full {
            options.bytes = None;
            options.records = None;
        }
        if !options.rejects_when_subject_full {
            options.subject_records = None;
        }
        options.captures.clear();
        options
    }
}

pub(super) fn terms_of(line: TermsLine) -> Result<GroupTerms, String> {
    Ok(GroupTerms {
        filter: SubjectFilter::new(byte_strings(line.filter)?),
        acks: match line.acks.as_str() {
            "each" => AckMode::Each,
            "cumulative" => AckMode::Cumulative,
            "none" => AckMode::None,
            other => return Err(format!("the kind of acknowledgement {other:?} is unknown")),
        },
        ack_timeouts: line.ack_timeouts_ms.into_iter().map(Duration::from_millis).collect(),
        forgets_dead: line.forgets_dead,
        idle_timeout: line.idle_timeout_ms.map(Duration::from_millis),
        paused_until: line.paused_until,
        pushes_to: line.pushes_to.bytes()?,
        note: line.note.bytes()?,
    })
}

pub(super) fn terms_line(terms: GroupTerms) -> TermsLine {
    let acks = match terms.acks {
        AckMode::Each => "each",
        AckMode::Cumulative => "cumulative",
        AckMode::None => "none",
    };
    TermsLine {
        filter: blobs(terms.filter.patterns()),
        acks: acks.to_owned(),
        ack_timeouts_ms: terms.ack_timeouts.into_iter().map(millis).collect(),
        forgets_dead: terms.forgets_dead,
        idle_timeout_ms: terms.idle_timeout.map(millis),
        paused_until: terms.paused_until,
        pushes_to: Blob::of(&terms.pushes_to),
        note: Blob::of(&terms.note),
    }
}

pub(super) fn blobs(all: &[Bytes]) -> Vec<Blob> {
    all.iter().map(|it| Blob::of(it)).collect()
}

pub(super) fn byte_strings(blobs: Vec<Blob>) -> Result<Vec<Bytes>, String> {
    blobs.into_iter().map(Blob::bytes).collect()
}

fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}
