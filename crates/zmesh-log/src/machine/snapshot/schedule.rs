//! The scheduled records in a log snapshot.
//!
//! ```text
//! 3 ids       next id u64                                            a section of the machine
//! 4 schedule  next id u64 | sweep | cancelled u64 | is due u8        a section of a topic
//! 14 skipped  first id u64 | end id u64                              a section of a topic
//! sweep       from id u64 | until id u64 | lowest index u64
//! pending     count u64 | record...                                  follows the topic's sections
//! record      id u64 | due ms u64 | index u64 | from end u32 | bytes u32 | checksum u32
//! ```
//!
//! A topic has `pending` only if it has section 4. The records are not in the section, because a
//! section is built in memory. Pure.

use std::io::{self, Write};

use bytes::{BufMut, BytesMut};

use super::{SnapshotInput, require};
use crate::machine::LogMachine;
use crate::replica::InvalidSnapshot;
use crate::schedule::pending::{ScheduleEntry, ScheduleSweep};
use crate::topic::TopicState;

/// Ids and times are below this, so that they cannot overflow.
const NUMBER_MAX: u64 = u64::MAX / 2;

pub(super) fn put_ids(out: &mut BytesMut, machine: &LogMachine) {
    if machine.schedules.next_id > 0 {
        out.put_u64_le(machine.schedules.next_id);
    }
}

pub(super) fn read_ids(
    input: &mut SnapshotInput<'_>,
    machine: &mut LogMachine,
) -> Result<(), InvalidSnapshot> {
    machine.schedules.next_id = input.u64()?;
    require((1..NUMBER_MAX).contains(&machine.schedules.next_id), "invalid next scheduled id")
}

pub(super) fn put_schedule(out: &mut BytesMut, topic: &TopicState) {
    let schedule = &topic.schedule;
    if schedule.next_id > 0 {
        let ScheduleSweep { from, until, floor } = schedule.sweep;
        for number in [schedule.next_id, from, until, floor, schedule.cancelled] {
            out.put_u64_le(number);
        }
        out.put_u8(u8::from(schedule.is_due));
    }
}

pub(super) fn read_schedule(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    let schedule = &mut topic.schedule;
    schedule.next_id = input.u64()?;
    schedule.sweep = ScheduleSweep { from: input.u64()?, until: input.u64()?, floor: input.u64()? };
    schedule.cancelled = input.u64()?;
    let is_due = input.u8()?;
    schedule.is_due = is_due == 1;
    let has_ids = (1..NUMBER_MAX).contains(&schedule.next_id)
        && [schedule.sweep.from, schedule.sweep.until, schedule.next_id].is_sorted();
    require(has_ids && is_due <= 1, "invalid schedule")
}

pub(super) fn put_skipped(out: &mut BytesMut, topic: &TopicState) {
    let skipped = &topic.schedule.skipped;
    if !skipped.is_empty() {
        out.put_u64_le(skipped.start);
        out.put_u64_le(skipped.end);
    }
}

pub(super) fn read_skipped(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    topic.schedule.skipped = input.u64()?..input.u64()?;
    require(!topic.schedule.skipped.is_empty(), "invalid skipped ids")
}

pub(super) fn write_pending(topic: &TopicState, out: &mut dyn Write) -> io::Result<()> {
    if topic.schedule.next_id == 0 {
        return Ok(());
    }
    out.write_all(&topic.schedule.count().to_le_bytes())?;
    let mut bytes = BytesMut::new();
    topic.schedule.after(0).try_for_each(|(id, pending)| {
        bytes.clear();
        for number in [*id, pending.due, pending.index] {
            bytes.put_u64_le(number);
        }
        for number in [pending.from_end, pending.bytes, pending.checksum] {
            bytes.put_u32_le(number);
        }
        out.write_all(&bytes)
    })
}

pub(super) fn read_pending(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    let schedule = &mut topic.schedule;
    if schedule.next_id == 0 {
        return Ok(());
    }
    let count = input.u64()?;
    require(count > 0 || !schedule.is_due, "an empty schedule is due")?;
    let mut last_id = 0;
    let mut last_index = topic.id;
    for _ in 0..count {
        let id = input.u64()?;
        let due = input.u64()?;
        let index = input.u64()?;
        let from_end = input.u32()?;
        let bytes = input.u32()?;
        let checksum = input.u32()?;
        let ScheduleSweep { from, until, floor } = schedule.sweep;
        let follows = match id {
            _ if (from..until).contains(&id) => index >= floor,
            _ if last_id < until && until <= id => index >= topic.id,
            _ => index >= last_index,
        };
        require(follows && last_id < id, "scheduled records are not in order")?;
        require(id < schedule.next_id && due < NUMBER_MAX, "invalid scheduled record")?;
        schedule.push(id, ScheduleEntry { due, index, from_end, bytes, checksum });
        last_id = id;
        last_index = index;
    }
    Ok(())
}
