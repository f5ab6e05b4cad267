//! Periodic jobs, as the store keeps them. Times are milliseconds since the Unix epoch.
//!
//! Pure.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_protocol::headers::InvalidHeader;

use crate::codec::{Key, Name, Optional, Value, Wire};
use crate::log::jobs::{RESULT_HEADER, key_hash, result_header, token_at};
use crate::log::relayed::Parcel;
use crate::log::{InvalidRecord, WithHeaders, is_name, record};

/// The header with the name of the schedule that has appended a record.
pub const PERIODIC_HEADER: &str = "zmesh-periodic";
/// The header with the due time of a run, in milliseconds since the Unix epoch.
pub const DUE_HEADER: &str = "zmesh-due";
/// The header with the number of due times that were missed since the previous run, unless that is 0.
pub const MISSED_HEADER: &str = "zmesh-missed";

/// When a periodic job is due.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize, Wire)]
#[non_exhaustive]
#[serde(rename_all = "snake_case")]
pub enum Timing {
    /// At an interval, counted from the declaration.
    #[wire(tag = 0)]
    Every {
        /// The interval in milliseconds.
        millis: u64,
    },
    /// At the times of a cron expression.
    #[wire(tag = 1)]
    Cron {
        /// Five fields, or six with the seconds first.
        #[wire(with = Value)]
        expression: String,
        /// An IANA time zone, such as `Europe/Berlin` or `UTC`.
        #[wire(with = Value)]
        zone: String,
    },
}

#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd, Wire)]
#[wire(ensure = Self::is_valid)]
pub struct ScheduleId {
    #[wire(with = Name)]
    pub topic: String,
    #[wire(with = Name)]
    pub name: String,
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct StoredSchedule {
    pub id: ScheduleId,
    pub timing: Timing,
    pub skips_overlap: bool,
    /// One record, encoded as in an append.
    #[wire(with = Value)]
    pub record: Bytes,
    pub progress: ScheduleProgress,
}

/// Invariant: each due time up to `through` is in one of `runs`, `missed` and `skipped`.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize, Wire)]
pub struct ScheduleProgress {
    /// The last due time, or else the time of the declaration.
    pub through: u64,
    pub runs: u64,
    pub missed: u64,
    pub skipped: u64,
    /// How many were missed since the last run.
    pub unreported: u64,
    /// The revision of the last run, or 0. It has no meaning in a dump.
    #[serde(skip)]
    pub last_revision: u64,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[wire(with = Optional)]
    pub last_offset: Option<u64>,
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub struct ListedSchedule {
    pub schedule: StoredSchedule,
    /// That of its row.
    pub revision: u64,
    #[wire(with = Optional)]
    pub next: Option<u64>,
    /// Whether the topic refuses the records of the outbox.
    pub is_blocked: bool,
}

#[derive(Clone, Debug, Default, Eq, PartialEq, Wire)]
#[wire(tag = [33, 0])]
pub struct SchedulePage {
    pub now: u64,
    /// The store's id in the log.
    pub source: u64,
    pub schedules: Vec<ListedSchedule>,
    /// The [key](ScheduleId::key) at which the next page starts.
    #[wire(with = Optional<Key>)]
    pub next: Option<Bytes>,
}

/// Why a schedule has no record for a due time.
#[derive(Debug, thiserror::Error)]
pub enum InvalidRun {
    #[error("the record is invalid")]
    Damaged,
    #[error(transparent)]
    Header(#[from] InvalidHeader),
    #[error(transparent)]
    Record(#[from] InvalidRecord),
}

impl Timing {
    /// Due every `interval`, which is at least 100 ms.
    pub fn every(interval: Duration) -> Self {
        Self::Every { millis: interval.as_millis().try_into().unwrap_or(u64::MAX) }
    }

    /// Due at the times of a cron expression, such as `30 2 * * MON-FRI`, in a time zone.
    pub fn cron(expression: &str, zone: &str) -> Self {
        let expression = Vec::from_iter(expression.split_whitespace()).join(" ");
        Self::Cron { expression, zone: zone.trim().to_owned() }
    }
}

impl fmt::Display for Timing {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Cron { expression, zone } => write!(f, "{expression} ({zone})"),
            Self::Every { millis } => write!(f, "every {:?}", Duration::from_millis(*millis)),
        }
    }
}

impl ScheduleId {
    /// Orders schedules. Each part ends with a zero, so a topic or a schedule is a prefix.
    pub fn key(&self) -> Bytes {
        format!("{}\0{}\0", self.topic, self.name).into()
    }

    pub fn is_valid(&self) -> bool {
        is_name(self.topic.as_bytes()) && is_name(self.name.as_bytes())
    }
}

impl StoredSchedule {
    /// Its record, unless that was left out or is invalid.
    pub fn decoded(&self) -> Option<WithHeaders> {
        record::decode(&self.record, 1).ok()?.pop()
    }

    /// The record for a due time.
    ///
    /// # Errors
    ///
    /// If the record is invalid, or has no space for the headers.
    pub fn run(&self, due: u64, missed: u64) -> Result<Parcel, InvalidRun> {
        self.parcel_of(self.record_at(due, missed)?)
    }

    /// Like [`run`](Self::run), as a job whose result is kept for `keep_ms`.
    ///
    /// # Errors
    ///
    /// As [`run`](Self::run).
    pub fn job(&self, due: u64, missed: u64, keep_ms: u64) -> Result<Parcel, InvalidRun> {
        let mut record = self.record_at(due, missed)?;
        let token = token_at(due, u128::from(key_hash(self.id.name.as_bytes())) << 64);
        // A declaration is checked without this header, so its run may have no space for it.
        let _optional = record.headers.insert(RESULT_HEADER, &result_header(token, keep_ms));
        self.parcel_of(record)
    }

    fn parcel_of(&self, record: WithHeaders) -> Result<Parcel, InvalidRun> {
        Ok(Parcel::new(self.id.topic.clone().into(), false, &[record])?)
    }

    fn record_at(&self, due: u64, missed: u64) -> Result<WithHeaders, InvalidRun> {
        let mut record = self.decoded().ok_or(InvalidRun::Damaged)?;
        let missed = (missed > 0).then(|| (MISSED_HEADER, missed.to_string()));
        let headers = [(PERIODIC_HEADER, self.id.name.clone()), (DUE_HEADER, due.to_string())];
        for (name, value) in headers.into_iter().chain(missed) {
            record.headers.insert(name, &value)?;
        }
        Ok(record)
    }
}
