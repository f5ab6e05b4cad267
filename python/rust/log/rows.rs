//! Converts the records and options of the log to and from the package's types.

use std::collections::BTreeMap;
use std::time::Duration;

use pyo3::prelude::*;
use zmesh::Headers;
use zmesh::log::{self, Compaction, Stored, TopicView, WithHeaders, groups};

use crate::convert::{Pairs, Seconds, header_pairs, headers, seconds};
use crate::data::{Data, Key, Unsigned};
use crate::dataclass::dataclass;

/// A `zmesh.Record`.
#[derive(Clone)]
pub(super) struct Record(Stored, Headers);

impl Record {
    pub(super) fn offset(&self) -> u64 {
        self.0.offset
    }
}

pub(super) fn record(stored: Stored, headers: &Headers) -> Record {
    Record(stored, headers.clone())
}

impl<'py> IntoPyObject<'py> for Record {
    type Target = PyAny;
    type Output = Bound<'py, PyAny>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let Self(Stored { offset, timestamp, record }, headers) = self;
        Ok(dataclass!(
            py,
            "zmesh._records",
            Record {
                offset: offset,
                key: record.key.map(Key),
                value: Data(record.value),
                timestamp: seconds(timestamp),
                headers: header_pairs(&headers),
            }
        ))
    }
}

/// The key, value and headers of a record that has no offset yet.
pub(crate) type Content = (Option<Key>, Data, BTreeMap<String, String>);

pub(crate) fn content(record: log::Record, headers: &Headers) -> Content {
    (record.key.map(Key), Data(record.value), header_pairs(headers))
}

/// A record to append, from its key, value and headers. An empty key is no key.
pub(crate) struct NewRecord(pub(crate) WithHeaders);

impl<'py> FromPyObject<'_, 'py> for NewRecord {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let (key, Data(value), pairs): (Option<Data>, Data, Option<Pairs>) = object.extract()?;
        let key = key.map(|key| key.0).filter(|key| !key.is_empty());
        Ok(Self(log::Record { key, value }.with_headers(headers(pairs)?)))
    }
}

/// A `zmesh.TopicOptions`. A limit of 0 is no limit, and times are rounded down to seconds.
pub(super) struct TopicOptions(pub(super) log::TopicOptions);

impl<'py> FromPyObject<'_, 'py> for TopicOptions {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let time = |name| -> PyResult<_> {
            let time = object.getattr(name)?.extract::<Option<Seconds>>()?;
            Ok(time.filter(|time| !time.0.is_zero()).map(|time| rounded(time, 1_000_000_000)))
        };
        let limit = |name| -> PyResult<_> {
            let limit = object.getattr(name)?.extract::<Option<Unsigned>>()?;
            Ok(limit.map(|limit| limit.0).filter(|limit| *limit > 0))
        };
        let after = time("compact_after")?.unwrap_or_default();
        let tombstones_for = time("keep_tombstones")?.unwrap_or_default();
        let percent = object.getattr("compact")?.extract::<Option<Unsigned<u8>>>()?;
        Ok(Self(log::TopicOptions {
            age: time("max_age")?,
            bytes: limit("max_bytes")?,
            records: limit("max_records")?,
            compaction: percent.map(|it| Compaction { after, tombstones_for, dirty_percent: it.0 }),
            record_bytes_max: object.getattr("record_bytes")?.extract::<Unsigned<u32>>()?.0,
        }))
    }
}

/// The fields of `zmesh.Topic`, whose options are a tuple too.
pub(super) type TopicRow = (String, OptionsRow, u64, u64, u64, u32);
type OptionsRow = (Option<u64>, Option<u64>, Option<u64>, u32, Option<u8>, u64, u64);

pub(super) fn topic_row(name: String, view: &TopicView) -> TopicRow {
    (name, options_row(view.options), view.first, view.next, view.bytes, view.cursors)
}

fn options_row(options: log::TopicOptions) -> OptionsRow {
    let log::TopicOptions { age, bytes, records, compaction, record_bytes_max } = options;
    let Compaction { after, tombstones_for, .. } = compaction.unwrap_or_default();
    (
        age.map(|age| age.as_secs()),
        bytes,
        records,
        record_bytes_max,
        compaction.map(|compaction| compaction.dirty_percent),
        after.as_secs(),
        tombstones_for.as_secs(),
    )
}

/// A `zmesh.GroupOptions`. Times are rounded down to milliseconds.
pub(super) struct GroupOptions(pub(super) groups::GroupOptions);

impl<'py> FromPyObject<'_, 'py> for GroupOptions {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let time = |name| object.getattr(name)?.extract().map(|time| rounded(time, 1_000_000));
        let count = |name| object.getattr(name)?.extract::<Unsigned<u32>>().map(|count| count.0);
        Ok(Self(groups::GroupOptions {
            ack_timeout: time("ack_timeout")?,
            session_timeout: time("session_timeout")?,
            tries_max: count("tries_max")?,
            pending_max: count("pending_max")?,
            member_pending_max: count("member_pending_max")?,
            dead_max: count("dead_max")?,
        }))
    }
}

/// A `zmesh.Backoff`. Times are rounded down to milliseconds.
pub(crate) struct Backoff(pub(crate) groups::Backoff);

impl<'py> FromPyObject<'_, 'py> for Backoff {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let backoff =
            groups::Backoff::new(rounded(object.getattr("initial")?.extract()?, 1_000_000))
                .factor(object.getattr("factor")?.extract()?)
                .jitter(object.getattr("jitter")?.extract()?);
        let maximum = object.getattr("maximum")?.extract::<Option<Seconds>>()?;
        Ok(Self(maximum.map_or(backoff, |maximum| backoff.maximum(rounded(maximum, 1_000_000)))))
    }
}

/// The fields of `zmesh.GroupOptions`.
pub(super) type GroupRow = (f64, f64, u32, u32, u32, u32);

pub(super) fn group_row(it: &groups::GroupOptions) -> GroupRow {
    let ack_timeout = it.ack_timeout.as_secs_f64();
    let session_timeout = it.session_timeout.as_secs_f64();
    (ack_timeout, session_timeout, it.tries_max, it.pending_max, it.member_pending_max, it.dead_max)
}

/// The fields of `zmesh.GroupStatus`, whose options are a tuple too.
type StatusRow = (String, GroupRow, u64, u64, u64, u64, u64, Option<f64>, Option<f64>);

pub(super) fn status_row(it: groups::GroupStatus, ages: &[groups::GroupAges]) -> StatusRow {
    let ages = ages.iter().find(|ages| ages.group == it.name).cloned().unwrap_or_default();
    let [waiting, running] = [ages.waiting, ages.running].map(|age| Some(age?.as_secs_f64()));
    (
        it.name,
        group_row(&it.options),
        it.lag,
        it.in_flight,
        it.delayed,
        it.dead,
        it.members,
        waiting,
        running,
    )
}

/// Rounds down to a multiple of `unit_nanos`, but keeps the duration that means no limit.
fn rounded(Seconds(time): Seconds, unit_nanos: u32) -> Duration {
    let nanos = time.subsec_nanos() / unit_nanos * unit_nanos;
    if time == Duration::MAX { time } else { Duration::new(time.as_secs(), nanos) }
}

/// The fields of `zmesh.QueueStatus`, whose holder is a tuple too.
type QueueRow = (bool, bool, bool, Option<(&'static str, String, u64)>);

pub(super) fn queue_row(status: log::QueueStatus) -> QueueRow {
    let held_by = status.held_by.map(|it| (it.kind.name(), it.name, it.offset));
    (status.options.until_consumed, status.options.rejects_when_full, status.is_full, held_by)
}
