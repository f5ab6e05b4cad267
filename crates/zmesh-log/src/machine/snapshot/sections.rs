//! The tagged sections of a log snapshot, which hold the state that feature levels 4 to 6 add.
//!
//! ```text
//! sections  (tag u8 | bytes u64 | body)... | 0        by tag; an empty body is left out
//! 1 mirror  skip u64 | copied cursors u32 | name... | copied groups u32 | name...    of a topic
//! 2 clock   time ms u64 | ahead ms u64 | next age step ms u64, or 0                  of the machine
//! 3, 4      see `schedule.rs`
//! 5 outbox  see `relayed.rs`                                                         of the machine
//! 7 index   pages u64 | (position among the points u64 | log index u64)...           of a topic
//! 8 queue   options | holds u32 | (name | offset u64 | until ms u64)...              of a topic
//! 9 copy    origin, optional | lineages u32 | lineage...                             of a topic
//! 10 standby  first staged entry, optional                                           of the machine
//! 11        see `subjects.rs`
//! 12 claims   count u32 | (topic | token u64 | until ms u64 | patterns)...           of the machine
//! 13 erasure  requests u64 | barrier, optional | open u32 | (id u64 | number u64)... of the machine
//! 14        see `schedule.rs`
//! ```
//!
//! Pure. A section is a row in [`OF_TOPIC`] or [`OF_MACHINE`].

use std::collections::BTreeSet;
use std::io::{self, Read, Write};

use bytes::{BufMut, Bytes, BytesMut};

use super::{SnapshotInput, require, schedule, subjects};
use crate::codec::{Encoding, List, Name, Plain};
use crate::log::name::put_name;
use crate::log::relayed::Lineage;
use crate::machine::LogMachine;
use crate::machine::erasure::ErasureState;
use crate::machine::relayed::RelayState;
use crate::machine::timers::LogTimer;
use crate::replica::{InvalidSnapshot, Logged};
use crate::topic::queue::QueueState;
use crate::topic::{Copied, TopicState};

type CopyEncoding = (Plain, Plain);
type ErasureEncoding = ((Plain, Plain), List<(Plain, Plain)>);
type QueueEncoding = (Plain, List<(Name, Plain)>);

/// A part of the state of a `T`.
pub(super) struct Section<T> {
    tag: u8,
    /// Writes the body, or nothing if there is no such state.
    put: fn(&mut BytesMut, &T),
    /// Reads and validates the whole body, after the rest of `T` and the sections with lower tags.
    read: fn(&mut SnapshotInput<'_>, &mut T) -> Result<(), InvalidSnapshot>,
}

/// The sections that follow each topic, sorted by tag.
pub(super) const OF_TOPIC: &[Section<TopicState>] = &[
    // Mirrors.
    Section { tag: 1, put: put_mirror, read: read_mirror },
    // Scheduled records.
    Section { tag: 4, put: schedule::put_schedule, read: schedule::read_schedule },
    // The index points that stand for pages.
    Section { tag: 7, put: put_pages, read: read_pages },
    // Queues.
    Section { tag: 8, put: put_queue, read: read_queue },
    // What came from the source of a standby.
    Section { tag: 9, put: put_copy, read: read_copy },
    // The subject index.
    Section { tag: 11, put: subjects::put_version, read: subjects::read_version },
    // The ids of scheduled records that the topic has never had.
    Section { tag: 14, put: schedule::put_skipped, read: schedule::read_skipped },
];

/// The sections that follow the last topic, sorted by tag.
pub(super) const OF_MACHINE: &[Section<LogMachine>] = &[
    // The replicated clock.
    Section { tag: 2, put: put_clock, read: read_clock },
    // The ids of scheduled records.
    Section { tag: 3, put: schedule::put_ids, read: schedule::read_ids },
    // What was relayed from the outbox.
    Section { tag: 5, put: |out, machine| machine.relayed.write(out), read: read_relayed },
    // Whether the log is a standby.
    Section { tag: 10, put: put_standby, read: read_standby },
    // The subjects that topics are about to capture.
    Section { tag: 12, put: put_claims, read: read_claims },
    // What is left to do for erased records.
    Section { tag: 13, put: put_erasure, read: read_erasure },
];

/// Whether `state` has nothing to store in any section.
pub(super) fn are_empty<T>(sections: &[Section<T>], state: &T) -> bool {
    let mut body = BytesMut::new();
    sections.iter().all(|section| {
        (section.put)(&mut body, state);
        body.is_empty()
    })
}

pub(super) fn write<T>(sections: &[Section<T>], state: &T, out: &mut dyn Write) -> io::Result<()> {
    let mut body = BytesMut::new();
    for section in sections {
        body.clear();
        (section.put)(&mut body, state);
        if !body.is_empty() {
            out.write_all(&[section.tag])?;
            out.write_all(&(body.len() as u64).to_le_bytes())?;
            out.write_all(&body)?;
        }
    }
    out.write_all(&[0])
}

pub(super) fn read<T>(
    sections: &[Section<T>],
    input: &mut SnapshotInput<'_>,
    state: &mut T,
) -> Result<(), InvalidSnapshot> {
    let mut sections = sections.iter();
    loop {
        let tag @ 1.. = input.u8()? else { return Ok(()) };
        let Some(section) = sections.find(|section| section.tag == tag) else {
            return Err(InvalidSnapshot::new(format!("section {tag} is unknown or out of order")));
        };
        let bytes = input.u64()?;
        let mut body = Read::take(&mut *input.0, bytes);
        (section.read)(&mut SnapshotInput(&mut body), state)?;
        require(bytes > 0 && body.limit() == 0, "a section has the wrong length")?;
    }
}

fn put_pages(out: &mut BytesMut, topic: &TopicState) {
    let count @ 1.. = topic.points.pages().count() else { return };
    out.put_u64_le(count as u64);
    for (position, page) in topic.points.pages() {
        out.put_u64_le(position as u64);
        out.put_u64_le(page.entry);
    }
}

fn read_pages(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    let count = input.u64()?;
    for _ in 0..count {
        let position = usize::try_from(input.u64()?).unwrap_or(usize::MAX);
        let entry = input.u64()?;
        require(topic.points.restore_page(position, entry), "invalid index page")?;
    }
    require(count > 0, "empty index section")
}

fn put_queue(out: &mut BytesMut, topic: &TopicState) {
    if topic.queue != QueueState::default() {
        let holds = Vec::from_iter(topic.queue.holds.clone());
        QueueEncoding::write(&(topic.queue.options, holds), out);
    }
}

fn read_queue(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    let mut section = Vec::new();
    let mut canonical = BytesMut::new();
    input.0.read_to_end(&mut section)?;
    if let Ok((options, holds)) = QueueEncoding::decode(Bytes::copy_from_slice(&section)) {
        topic.queue = QueueState { options, holds: Vec::into_iter(holds).collect() };
    }
    put_queue(&mut canonical, topic);
    require(canonical == section, "invalid queue section")
}

fn put_copy(out: &mut BytesMut, topic: &TopicState) {
    if topic.origin.is_some() || !topic.lineages.is_empty() {
        CopyEncoding::write(&(topic.origin, Vec::from_iter(topic.lineages.values().cloned())), out);
    }
}

fn read_copy(input: &mut SnapshotInput<'_>, topic: &mut TopicState) -> Result<(), InvalidSnapshot> {
    let section = CopyEncoding::decode(input.rest()?);
    let (origin, lineages): (_, Vec<Lineage>) =
        section.map_err(|_| InvalidSnapshot::new("invalid copy section"))?;
    topic.origin = origin;
    topic.lineages = lineages.into_iter().map(|it| (it.id, it)).collect();
    Ok(())
}

fn put_standby(out: &mut BytesMut, machine: &LogMachine) {
    machine.standby.iter().for_each(|standby| Plain::write(standby, out));
}

fn read_standby(
    input: &mut SnapshotInput<'_>,
    machine: &mut LogMachine,
) -> Result<(), InvalidSnapshot> {
    machine.standby = Plain::decode(input.rest()?).ok();
    require(machine.standby.is_some(), "invalid standby section")
}

fn put_mirror(out: &mut BytesMut, topic: &TopicState) {
    if topic.skip.is_none() && topic.copied == Copied::default() {
        return;
    }
    let Copied { cursors, groups } = &topic.copied;
    out.put_u64_le(topic.skip.unwrap_or(0));
    out.put_u32_le(u32::try_from(cursors.len()).expect("cursor count is bounded"));
    cursors.iter().for_each(|cursor| put_name(out, cursor));
    out.put_u32_le(u32::try_from(groups.len()).expect("consumer group count is bounded"));
    groups.iter().for_each(|group| put_name(out, group.as_bytes()));
}

fn read_mirror(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    topic.skip = Some(input.u64()?).filter(|skip| *skip > 0);
    let may_skip = topic.first < topic.next && topic.open.is_none();
    require(topic.skip.is_none_or(|skip| may_skip && skip > topic.next), "invalid skip")?;
    let cursors = input.names()?;
    let text = |name: &Bytes| String::from_utf8_lossy(name).into_owned();
    let groups: BTreeSet<String> = input.names()?.iter().map(text).collect();
    let exist = cursors.iter().all(|cursor| topic.cursors.contains_key(cursor))
        && groups.iter().all(|group| topic.groups.contains(group));
    topic.copied = Copied { cursors, groups };
    require(topic.skip.is_some() || topic.copied != Copied::default(), "empty mirror section")?;
    require(exist, "a copied cursor or consumer group does not exist")
}

fn read_relayed(
    input: &mut SnapshotInput<'_>,
    machine: &mut LogMachine,
) -> Result<(), InvalidSnapshot> {
    let mut section = Vec::new();
    input.0.read_to_end(&mut section)?;
    let relayed = RelayState::read(&section.into());
    machine.relayed = relayed.map_err(|_| InvalidSnapshot::new("invalid outbox section"))?;
    Ok(())
}

fn put_clock(out: &mut BytesMut, machine: &LogMachine) {
    if machine.has_clock() {
        out.put_u64_le(machine.time.time);
        out.put_u64_le(machine.time.ahead);
        out.put_u64_le(machine.timers.get(&LogTimer::Age).unwrap_or(0));
    }
}

fn read_clock(
    input: &mut SnapshotInput<'_>,
    machine: &mut LogMachine,
) -> Result<(), InvalidSnapshot> {
    let time = input.u64()?;
    let ahead = input.u64()?;
    let age_step = Some(input.u64()?).filter(|due| *due > 0);
    require((1..u64::MAX / 2).contains(&time) && ahead <= time, "invalid log time")?;
    require(age_step.is_some() == machine.step().is_some(), "invalid age timer")?;
    machine.time = Logged { time, ahead };
    machine.timers.set(LogTimer::Age, age_step);
    Ok(())
}

fn put_claims(out: &mut BytesMut, machine: &LogMachine) {
    if !machine.catalog.claims.is_empty() {
        Plain::write(&machine.catalog.claims, out);
    }
}

fn read_claims(
    input: &mut SnapshotInput<'_>,
    machine: &mut LogMachine,
) -> Result<(), InvalidSnapshot> {
    machine.catalog.claims = Plain::decode(input.rest()?).unwrap_or_default();
    require(!machine.catalog.claims.is_empty(), "invalid claims section")
}

fn put_erasure(out: &mut BytesMut, machine: &LogMachine) {
    if machine.erasure != ErasureState::default() {
        let ErasureState { count, requests, barrier } = machine.erasure.clone();
        ErasureEncoding::write(&((count, barrier), Vec::from_iter(requests)), out);
    }
}

fn read_erasure(
    input: &mut SnapshotInput<'_>,
    machine: &mut LogMachine,
) -> Result<(), InvalidSnapshot> {
    let section = input.rest()?;
    let mut canonical = BytesMut::new();
    if let Ok(((count, barrier), open)) = ErasureEncoding::decode(section.clone()) {
        machine.erasure = ErasureState { count, requests: Vec::into_iter(open).collect(), barrier };
    }
    put_erasure(&mut canonical, machine);
    require(canonical == section, "invalid erasure section")
}
