//! Shell: Takes one schedule up to the present.
//!
//! Suppose that a schedule is due each minute, has handled 10:00, and is next looked at by 10:03:20,
//! after an outage. One command then counts 10:01 and 10:02 as missed, and appends the run of 10:03.

use std::time::Duration;

use bytes::Bytes;
use zmesh_client::internals::*;
use zmesh_commands::log::consumers::failure::RecordState;
use zmesh_commands::log::consumers::table::GetJobState;
use zmesh_commands::log::jobs::KEEP_RANGE;
use zmesh_member::leader_task::{Leader, TaskError};

use super::list;
use crate::codec::Row;
use crate::kv::command::schedules::{ListedSchedule, ScheduleId, SchedulePage, ScheduleProgress};
use crate::kv::due_times::DueTimes;
use crate::kv::error_in;
use crate::kv::table::{AdvanceSchedule, ListSchedules};
use crate::log::relayed::RelayedOffset;
use crate::log::table::{FindRelayed, QueryGroups};
use crate::log::{self, Log, Refusal, Topic, request};

/// How soon the offset of a run is asked for again. The log remembers it only for a while.
const OFFSET_DELAY: Duration = Duration::from_millis(200);
/// The result of a run is kept for two intervals, and for at least this many milliseconds.
const KEEP_MS_MIN: u64 = 3_600_000;

/// Does what is due, and returns after how long to look again; `None` if the schedule has ended.
pub(super) async fn advance(
    store: &Leader,
    log: &Log,
    id: &ScheduleId,
) -> Result<Option<Duration>, TaskError> {
    let query = ListSchedules {
        prefix: id.key(),
        from: Bytes::new(),
        changed_after: 0,
        with_records: true,
    };
    let SchedulePage { now, source, mut schedules, .. } = list(store, query).await?;
    let Some(ListedSchedule { schedule, revision, is_blocked, .. }) = schedules.pop() else {
        return Ok(None);
    };
    let times = DueTimes::new(&schedule.timing)?;
    let topic = log.topic(&id.topic);
    let mut progress = schedule.progress;
    let mut run = None;
    let is_in_outbox = schedule.skips_overlap && !locate(&topic, source, &mut progress).await?;
    progress.through = times.corrected(progress.through, now);
    if let Some(earlier) = pass(&times, &mut progress.through, now).await.checked_sub(1) {
        let missed = earlier + u64::from(is_blocked);
        progress.missed = progress.missed.saturating_add(missed);
        progress.unreported = progress.unreported.saturating_add(missed);
        let last = progress.last_offset.filter(|_| schedule.skips_overlap);
        if is_blocked {
            // Further runs would only fill the store.
        } else if is_in_outbox || is_unfinished(&topic, last).await? {
            progress.skipped = progress.skipped.saturating_add(1);
        } else {
            progress.runs = progress.runs.saturating_add(1);
            let due = progress.through;
            let interval = times.after(due).map_or(0, |next| next - due);
            let keep_ms = interval.saturating_mul(2).clamp(KEEP_MS_MIN, *KEEP_RANGE.end());
            run = Some(schedule.job(due, std::mem::take(&mut progress.unreported), keep_ms)?);
        }
    }
    if progress == schedule.progress {
        let wait = times.after(progress.through).map(|due| Duration::from_millis(due - now));
        return Ok(wait
            .map(|wait| if is_in_outbox && !is_blocked { wait.min(OFFSET_DELAY) } else { wait }));
    }
    let command = AdvanceSchedule { id: id.clone(), revision, progress, run };
    let response = store.propose(command.request()?).await?.response;
    if AdvanceSchedule::response(&response).is_none() {
        let error = error_in(&response).ok_or("malformed response from the store")?;
        return Err(error.into());
    }
    Ok(Some(Duration::ZERO))
}

/// Moves `through` to the last due time up to `now`, and returns how many it has passed.
async fn pass(times: &DueTimes, through: &mut u64, now: u64) -> u64 {
    if let DueTimes::Every(millis) = times {
        let count = now.saturating_sub(*through) / millis;
        *through += count * millis;
        return count;
    }
    let mut count = 0;
    while let Some(due) = times.after(*through).filter(|due| *due <= now) {
        *through = due;
        count += 1;
        tokio::task::consume_budget().await;
    }
    count
}

/// Records the offset of the last run. Returns false if that has not reached its topic yet.
async fn locate(
    topic: &Topic,
    source: u64,
    progress: &mut ScheduleProgress,
) -> Result<bool, log::Error> {
    let revision @ 1.. = progress.last_revision else { return Ok(true) };
    let query = FindRelayed { topic: topic.name_bytes().try_into()?, source, revision };
    progress.last_offset = match request::query(&*topic.client().await?, query).await? {
        RelayedOffset::At(offset) => Some(offset),
        RelayedOffset::Pending => return Ok(false),
        RelayedOffset::Unknown => None,
    };
    progress.last_revision = 0;
    Ok(true)
}

async fn is_unfinished(topic: &Topic, offset: Option<u64>) -> Result<bool, log::Error> {
    let Some(offset) = offset else { return Ok(false) };
    let query = GetJobState { offset }.request().expect("the row has no check");
    let query = QueryGroups { topic: topic.name_bytes().try_into()?, query };
    match request::query(&*topic.client().await?, query).await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => Ok(false),
        response => Ok(matches!(
            GetJobState::response(&response?),
            Some(RecordState::Unfinished | RecordState::PartlyUnfinished)
        )),
    }
}
