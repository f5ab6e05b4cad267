//! Shell: Declares, lists and deletes periodic jobs.

use std::pin::Pin;

use bytes::Bytes;
use serde::Serialize;
use zmesh_base::erased;
use zmesh_commands::kv::InvalidCommand;
use zmesh_commands::kv::command::schedules::{
    InvalidRun, ListedSchedule, ScheduleId, ScheduleProgress, StoredSchedule,
};
use zmesh_commands::kv::table::{CheckTiming, DeclareSchedule, DeleteSchedule, ListSchedules};
use zmesh_commands::log::{Record, WithHeaders, is_name, record};
use zmesh_mesh::internals::*;

use super::enqueue::check_retention;
use super::{Error, Jobs, Timing, encode};
use crate::kv::{self, Kv};
use crate::log;

/// A periodic job that is declared when it is awaited. See [`Jobs::periodic`].
#[derive(Debug)]
#[must_use = "nothing is declared until this is awaited"]
pub struct Periodic {
    jobs: Jobs,
    name: String,
    timing: Timing,
    record: Result<WithHeaders, Error>,
    skips_overlap: bool,
}

/// A periodic job and its progress. Times are milliseconds since the Unix epoch.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct PeriodicStatus {
    /// The topic of its runs.
    pub topic: String,
    /// Its name within the topic.
    pub name: String,
    /// When it is due.
    pub timing: Timing,
    /// Whether a run is skipped while the last one is unfinished.
    pub skips_overlap: bool,
    /// The next due time, if there is one.
    pub next: Option<u64>,
    /// The number of records that it has appended.
    pub runs: u64,
    /// The due times that passed during an outage, or while the topic or the store was full.
    pub missed: u64,
    /// The due times at which the last run was unfinished.
    pub skipped: u64,
    /// What it appends. Only [`Jobs::periodic_job`] reads that.
    pub record: Option<WithHeaders>,
}

impl Jobs {
    /// Declares a job that the cluster appends once for each due time. Await it to learn whether
    /// that has changed anything: every instance of a service can declare it at its start.
    ///
    /// # Errors
    ///
    /// - [`Error::Invalid`]: it names the mistake in the timing. Nothing was changed.
    /// - Otherwise as [`OutboxTxn`](crate::kv::OutboxTxn). Repeating the call is safe.
    pub fn periodic<T: Serialize + ?Sized>(
        &self,
        name: &str,
        timing: Timing,
        payload: &T,
    ) -> Periodic {
        let record = encode(payload).map(|it| Record::new(it).into()).map_err(Error::from);
        Periodic { jobs: self.clone(), name: name.to_owned(), timing, record, skips_overlap: false }
    }

    /// Like [`periodic`](Self::periodic), for a record with its own encoding, key or headers.
    pub fn periodic_record(
        &self,
        name: &str,
        timing: Timing,
        record: impl Into<WithHeaders>,
    ) -> Periodic {
        Periodic { record: Ok(record.into()), ..self.periodic(name, timing, &()) }
    }

    /// Deletes a periodic job, and returns whether it existed. Runs that were due already remain.
    ///
    /// # Errors
    ///
    /// As [`Set`](crate::kv::Set).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, it may have been deleted.
    pub async fn delete_periodic(&self, name: &str) -> Result<bool, Error> {
        let id = self.schedule_id(name)?;
        Ok(self.kv.command(&DeleteSchedule { id }).await?.found.removed > 0)
    }

    /// Lists the topic's periodic jobs by name.
    ///
    /// # Errors
    ///
    /// As [`Get`](crate::kv::Get).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn periodic_jobs(&self) -> Result<Vec<PeriodicStatus>, Error> {
        if !is_name(self.topic.name().as_bytes()) {
            return Err(kv::Error::from(InvalidCommand::Name).into());
        }
        list(&self.kv, format!("{}\0", self.topic.name()).into(), false).await
    }

    /// Returns one periodic job with its record, if the caller may consume the topic.
    ///
    /// # Errors
    ///
    /// As [`Get`](crate::kv::Get).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn periodic_job(&self, name: &str) -> Result<Option<PeriodicStatus>, Error> {
        Ok(list(&self.kv, self.schedule_id(name)?.key(), true).await?.pop())
    }

    /// Lists the periodic jobs of all topics that the caller may use.
    ///
    /// # Errors
    ///
    /// As [`Get`](crate::kv::Get).
    ///
    /// # Cancel safety
    ///
    /// Dropping the future has no effect.
    pub async fn all_periodic_jobs(kv: &Kv) -> Result<Vec<PeriodicStatus>, Error> {
        list(kv, Bytes::new(), false).await
    }

    fn schedule_id(&self, name: &str) -> Result<ScheduleId, kv::Error> {
        let id = ScheduleId { topic: self.topic.name().to_owned(), name: name.to_owned() };
        Ok(id.is_valid().then_some(id).ok_or(InvalidCommand::Name)?)
    }
}

impl Periodic {
    /// Skips a run while a consumer group has yet to finish the last one, or the topic has no
    /// consumer group. A dead letter counts as finished.
    pub fn skip_overlap(self, skips_overlap: bool) -> Self {
        Self { skips_overlap, ..self }
    }

    async fn run(self) -> Result<bool, Error> {
        let Self { jobs, name, timing, record, skips_overlap } = self;
        let Jobs { kv, topic, is_queue } = &jobs;
        let id = jobs.schedule_id(&name)?;
        let record = record?;
        let mistake = kv.query(&CheckTiming { timing: timing.clone() }).await?;
        if !mistake.is_empty() {
            return Err(Error::Invalid(mistake));
        }
        doubts(&timing).for_each(|doubt| tracing::warn!(topic = id.topic, name, "{doubt}"));
        if *is_queue {
            check_retention(&jobs).await?;
            jobs.open().await?;
        }
        let record = record::encode(&[record]).map_err(log::Error::from)?;
        let progress = ScheduleProgress::default();
        let schedule = StoredSchedule { id, timing, skips_overlap, record, progress };
        topic.check_parcel(&schedule.run(u64::MAX, u64::MAX).map_err(invalid_run)?).await?;
        let source = topic.log().node.unique_id();
        let declare = DeclareSchedule { source, is_restored: false, schedule };
        Ok(kv.command(&declare).await?.found.removed > 0)
    }
}

impl IntoFuture for Periodic {
    type Output = Result<bool, Error>;
    type IntoFuture = Pin<Box<dyn Future<Output = Self::Output> + Send>>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(self.run())
    }
}

/// What is valid in a timing, but probably not meant.
fn doubts(timing: &Timing) -> impl Iterator<Item = String> {
    let (expression, zone) = match timing {
        Timing::Cron { expression, zone } => (&expression[..], &zone[..]),
        Timing::Every { .. } | _ => ("", ""),
    };
    let fields = expression.split_whitespace().rev().zip([7, 12, 31, 24, 60, 60]);
    let steps = fields.filter_map(|(field, values)| {
        let step = field.strip_prefix("*/")?.parse::<u32>().ok().filter(|step| *step > values)?;
        Some(format!(
            "a field has {values} values, so */{step} selects only its first: use an interval"
        ))
    });
    let is_local = zone.eq_ignore_ascii_case("localtime");
    steps.chain(
        is_local.then(|| "`localtime` differs between machines: name the time zone".to_owned()),
    )
}

fn invalid_run(error: InvalidRun) -> Error {
    match error {
        InvalidRun::Damaged | InvalidRun::Header(_) => Error::invalid(error),
        InvalidRun::Record(error) => log::Error::from(error).into(),
    }
}

#[erased]
async fn list(kv: &Kv, prefix: Bytes, with_records: bool) -> Result<Vec<PeriodicStatus>, Error> {
    let mut all = Vec::new();
    let mut next = Some(Bytes::new());
    while let Some(from) = next {
        let query = ListSchedules { prefix: prefix.clone(), from, changed_after: 0, with_records };
        let page = kv.query(&query).await?;
        next = page.next;
        all.extend(page.schedules.into_iter().map(status));
    }
    Ok(all)
}

fn status(ListedSchedule { schedule, next, .. }: ListedSchedule) -> PeriodicStatus {
    let record = schedule.decoded();
    let ScheduleProgress { runs, missed, skipped, .. } = schedule.progress;
    let StoredSchedule { id: ScheduleId { topic, name }, timing, skips_overlap, .. } = schedule;
    PeriodicStatus { topic, name, timing, skips_overlap, next, runs, missed, skipped, record }
}
