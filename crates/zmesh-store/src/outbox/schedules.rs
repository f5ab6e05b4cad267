//! The schedules of periodic jobs. The scheduler in `zmesh-server` decides when they are due.
//!
//! Commands are pure. Invariant: a run enters the outbox together with the progress that counts it.

use bytes::Bytes;
use zmesh_commands::restriction::Restriction;

use super::{BYTES_MAX, EntryStamp, Maintained};
use crate::capacity::SpacePriority;
use crate::clock::ClockReading;
use crate::codec::Wire;
use crate::draft::{Draft, DraftAccess};
use crate::kv::command::outbox::{Lane, LaneItem, OutboxResponse};
use crate::kv::command::schedules::{
    ListedSchedule, ScheduleId, SchedulePage, ScheduleProgress, StoredSchedule,
};
use crate::kv::command::{Failure, InvalidCommand, KeyRange, Response};
use crate::kv::table::{AdvanceSchedule, DeclareSchedule, ListSchedules};
use crate::outbox::due_times::DueTimes;
use crate::rows::outbox::{DECLARED, SCHEDULES};
use crate::{KvMachine, failed};

/// Each schedule of a page is evaluated within one turn of the replica.
const PAGE_SCHEDULES: usize = 256;

impl KvMachine {
    pub(crate) fn declare_schedule(
        &mut self,
        revision: u64,
        command: DeclareSchedule,
    ) -> Maintained {
        let DeclareSchedule { source, is_restored, mut schedule } = command;
        schedule.run(u64::MAX, u64::MAX).map_err(|_| Response::Refused(InvalidCommand::Value))?;
        let former = self.schedule(&schedule.id);
        let now = self.time.to_wall(self.time.now);
        match former {
            Some((_, former)) => {
                schedule.progress = former.progress;
                if is_restored || schedule == former {
                    return Ok(OutboxResponse { removed: 0 });
                }
                if schedule.timing != former.timing {
                    schedule.progress.through = now;
                }
            }
            None if is_restored => {}
            None => schedule.progress = ScheduleProgress { through: now, ..Default::default() },
        }
        self.grow(revision, |draft| {
            draft.adopt_source(source);
            draft.put(&row(&schedule.id.key()), &schedule.to_bytes());
            draft.put(DECLARED, &revision.to_le_bytes());
        })
    }

    pub(crate) fn delete_schedule(&mut self, revision: u64, id: &ScheduleId) -> Maintained {
        self.maintain(revision, |_, draft| {
            let existed = draft.has(&row(&id.key()));
            draft.remove(&row(&id.key()));
            Ok(existed.into())
        })
    }

    pub(crate) fn advance_schedule(
        &mut self,
        revision: u64,
        command: AdvanceSchedule,
    ) -> Maintained {
        let AdvanceSchedule { id, revision: expected, mut progress, run } = command;
        let Some((_, schedule)) = self.schedule(&id).filter(|it| it.0 == expected) else {
            return Ok(OutboxResponse { removed: 0 });
        };
        let stamp = EntryStamp::new(revision, self.time);
        self.grow(revision, |draft| {
            if let Some(parcel) = run {
                draft.enqueue(stamp, 0, LaneItem::Records(parcel));
                progress.last_revision = revision;
                progress.last_offset = None;
            }
            draft.put(&row(&id.key()), &StoredSchedule { progress, ..schedule }.to_bytes());
        })
    }

    pub(crate) fn last_declaration(&self) -> u64 {
        self.store.get(DECLARED).filter(|_| self.standby.is_none()).map_or(0, |row| row.revision)
    }

    pub(crate) fn list_schedules(
        &self,
        query: &ListSchedules,
        now: u64,
        restriction: Option<&Restriction>,
    ) -> SchedulePage {
        let mut range = KeyRange::prefix(row(&query.prefix));
        range.start = range.start.max(row(&query.from)).min(range.end.clone());
        let mut page = SchedulePage { now, source: self.source(), ..Default::default() };
        let mut bytes = 0;
        for found in self.store.range(&range).filter(|it| it.revision > query.changed_after) {
            let Some(mut schedule) = decode(found.value()) else { continue };
            if restriction.is_some_and(|it| !it.topics.contains(schedule.id.topic.as_bytes())) {
                continue;
            }
            bytes += found.value().len();
            if page.schedules.len() == PAGE_SCHEDULES || bytes > BYTES_MAX.max(found.value().len())
            {
                page.next = Some(schedule.id.key());
                break;
            }
            if !query.with_records {
                schedule.record.clear();
            }
            let times = DueTimes::new(&schedule.timing).ok();
            page.schedules.push(ListedSchedule {
                revision: found.revision,
                next: times.and_then(|it| it.next(schedule.progress.through, now)),
                is_blocked: self
                    .blocked(&Lane::records(schedule.id.topic.clone().into()))
                    .is_some(),
                schedule,
            });
        }
        page
    }

    /// A schedule, with the revision of its row.
    fn schedule(&self, id: &ScheduleId) -> Option<(u64, StoredSchedule)> {
        self.store.get(&row(&id.key())).and_then(|it| Some((it.revision, decode(it.value())?)))
    }

    /// Commits a change if the store has space for it.
    fn grow(&mut self, revision: u64, change: impl FnOnce(&mut Draft<'_>)) -> Maintained {
        let reading = ClockReading::new(self.time, None);
        let mut keys = self.keyspace(&reading, DraftAccess::Native);
        change(&mut keys.draft);
        if !keys.make_fit(0, SpacePriority::Ordinary) {
            return Err(failed(Failure::Quota { bytes_max: self.store.limits.bytes_max }));
        }
        let drafted = keys.draft.finish();
        self.commit_draft(revision, drafted);
        Ok(OutboxResponse { removed: 1 })
    }
}

fn row(key: &[u8]) -> Bytes {
    [SCHEDULES, key].concat().into()
}

fn decode(value: &[u8]) -> Option<StoredSchedule> {
    StoredSchedule::from_bytes(Bytes::copy_from_slice(value)).ok()
}
