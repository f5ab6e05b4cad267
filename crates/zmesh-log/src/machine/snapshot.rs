//! The snapshot format of the log state machine.
//!
//! ```text
//! snapshot  version u8 | clock s u32 | position u64 | marks u32 | mark... | topics u32 | topic...
//!           | sections, in version 4 only
//! mark      index u64 | position u64
//! topic     bytes u8 | name | id u64 | options | first u64 | next u64 | timestamp ms u64
//!           | stamp s u32 | open u8 | began u64 | cursors u32 | cursor...
//!           | group bytes u64 | groups | cleaned u64 | round u64 | until u64
//!           | swept u64 | points u64 | point... | sections, in version 4 only
//! cursor    bytes u8 | name | offset u64
//! point     offset u64 | index u64 | timestamp ms u64 | stamp s u32 | bytes u32 | span u32
//!           | checksum u32
//! ```
//!
//! Numbers are little endian. Consumer groups have their own format. Topics, cursors and points are
//! sorted. `began` is 0 if `open` is 0, and `until` is 0 if `round` is 0. Pure. Equal states
//! produce equal bytes: the version is 4 only if there is something to store in [`sections`].
//! Reading validates every invariant that the state machine relies on, and its
//! allocations are bounded by the input size.

mod schedule;
mod sections;
mod subjects;

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, BufWriter, Read, Write};
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use sections::{OF_MACHINE, OF_TOPIC};
use zmesh_commands::internals::*;

use super::{CURSORS_MAX, LogMachine, STEP_MAX, TOPIC_CURSORS_MAX, TOPICS_MAX};
use crate::codec::Wire;
use crate::compaction::CompactionRound;
use crate::consumers::Groups;
use crate::index::extent::LogExtent;
use crate::index::points::IndexPoint;
use crate::log::name::{NAME_BYTES_MAX, is_name, put_name};
use crate::log::options::TopicOptions;
use crate::replica::InvalidSnapshot;
use crate::subjects::IndexPager;
use crate::topic::{SPAN_ENTRIES, TopicState};

/// The version of the format.
const VERSION: u8 = 2;
/// The version that adds sections, whose state exists only from feature level 4.
const SECTIONS_VERSION: u8 = 4;
/// The encoded size of topic options.
const OPTIONS_BYTES: usize = 45;

pub(crate) fn write(machine: &LogMachine, out: &mut dyn Write) -> io::Result<()> {
    let LogMachine { topics, clock, extent, .. } = machine;
    let mut out = BufWriter::new(out);
    let mut bytes = BytesMut::new();
    let version = version_of(machine);
    bytes.put_u8(version);
    bytes.put_u32_le(*clock);
    extent.put(&mut bytes);
    bytes.put_u32_le(u32::try_from(topics.len()).expect("topic count is bounded"));
    out.write_all(&bytes)?;
    for (name, topic) in topics {
        bytes.clear();
        put_topic(&mut bytes, name, topic);
        out.write_all(&bytes)?;
        for point in topic.points.iter() {
            bytes.clear();
            point.write(&mut bytes);
            out.write_all(&bytes)?;
        }
        if version == SECTIONS_VERSION {
            sections::write(OF_TOPIC, &**topic, &mut out)?;
            schedule::write_pending(topic, &mut out)?;
            subjects::write_index(topic, &mut out)?;
        }
    }
    if version == SECTIONS_VERSION {
        sections::write(OF_MACHINE, machine, &mut out)?;
    }
    out.flush()
}

/// The oldest version that can store this state.
fn version_of(machine: &LogMachine) -> u8 {
    let is_plain = sections::are_empty(OF_MACHINE, machine)
        && machine.topics.values().all(|topic| sections::are_empty(OF_TOPIC, &**topic));
    if is_plain { VERSION } else { SECTIONS_VERSION }
}

/// Encodes a topic, excluding its points.
fn put_topic(out: &mut BytesMut, name: &[u8], topic: &TopicState) {
    put_name(out, name);
    out.put_u64_le(topic.id);
    topic.options.put(out);
    for number in [topic.first, topic.next, topic.timestamp] {
        out.put_u64_le(number);
    }
    out.put_u32_le(topic.stamp);
    out.put_u8(u8::from(topic.open.is_some()));
    out.put_u64_le(topic.open.unwrap_or(0));
    out.put_u32_le(u32::try_from(topic.cursors.len()).expect("cursor count is bounded"));
    for (cursor, offset) in &topic.cursors {
        put_name(out, cursor);
        out.put_u64_le(*offset);
    }
    let groups = if topic.groups.is_blank() { Bytes::new() } else { topic.groups.encode() };
    out.put_u64_le(groups.len() as u64);
    out.put_slice(&groups);
    let round = topic.round.map_or([0, 0], |round| [round.id, round.until]);
    for number in [topic.cleaned, round[0], round[1]] {
        out.put_u64_le(number);
    }
    out.put_u64_le(topic.points.swept() as u64);
    out.put_u64_le(topic.points.len() as u64);
}

pub(crate) fn read(
    input: &mut dyn Read,
    pager: &IndexPager,
) -> Result<LogMachine, InvalidSnapshot> {
    let mut input = SnapshotInput(input);
    let version = input.u8()?;
    if ![VERSION, SECTIONS_VERSION].contains(&version) {
        return Err(InvalidSnapshot::new(format!(
            "the snapshot has format {version}, but this version of zmesh reads {VERSION} and \
             {SECTIONS_VERSION}: dump it with the version that wrote it"
        )));
    }
    let clock = input.u32()?;
    let extent = read_extent(&mut input)?;
    let count = input.u32()?;
    require(count as usize <= TOPICS_MAX, "too many topics")?;
    let mut topics = BTreeMap::<Bytes, Arc<TopicState>>::new();
    let mut cursors = 0;
    for _ in 0..count {
        let name = input.name()?;
        let is_next = topics.last_key_value().is_none_or(|(last, _)| *last < name);
        require(is_next, "topics are not in order")?;
        let mut topic = read_topic(&mut input, clock, extent.position())?;
        if version == SECTIONS_VERSION {
            sections::read(OF_TOPIC, &mut input, &mut topic)?;
            schedule::read_pending(&mut input, &mut topic)?;
            subjects::read_index(&mut input, &mut topic, pager)?;
        }
        cursors += topic.cursors.len();
        topics.insert(name, Arc::new(topic));
    }
    require(cursors <= CURSORS_MAX, "too many cursors")?;
    let mut machine = LogMachine::from_parts(topics, clock, extent);
    machine.pager = pager.clone();
    if version == SECTIONS_VERSION {
        sections::read(OF_MACHINE, &mut input, &mut machine)?;
    }
    require(version == version_of(&machine), "the version does not match the content")?;
    input.end()?;
    for name in Vec::from_iter(machine.topics.keys().cloned()) {
        machine.update_timers(&name);
    }
    Ok(machine)
}

fn read_extent(input: &mut SnapshotInput<'_>) -> Result<LogExtent, InvalidSnapshot> {
    let position = input.u64()?;
    let count = input.u32()?;
    let mut extent = LogExtent::new(position);
    for _ in 0..count {
        let is_next = extent.push_mark(input.u64()?, input.u64()?);
        require(is_next, "marks are not in order")?;
    }
    Ok(extent)
}

fn read_topic(
    input: &mut SnapshotInput<'_>,
    clock: u32,
    position: u64,
) -> Result<TopicState, InvalidSnapshot> {
    let id = input.u64()?;
    let options = TopicOptions::take(&mut Bytes::copy_from_slice(&input.array::<OPTIONS_BYTES>()?));
    let options = options.map_err(|error| InvalidSnapshot::new(error.to_string()))?;
    let mut topic = TopicState::new(id, options);
    topic.first = input.u64()?;
    topic.next = input.u64()?;
    topic.timestamp = input.u64()?;
    topic.stamp = input.u32()?;
    let is_open = input.u8()?;
    let began = input.u64()?;
    require(is_open <= 1 && (is_open == 1 || began == 0), "invalid open-point state")?;
    require(began <= position, "an open point starts beyond the end of the log")?;
    topic.open = (is_open == 1).then_some(began);
    read_cursors(input, &mut topic)?;
    let bytes = input.u64()?;
    if bytes > 0 {
        topic.groups = Groups::decode(&input.bytes(bytes)?)?;
        require(!topic.groups.is_blank(), "the consumer group section is empty")?;
    }
    topic.cleaned = input.u64()?;
    topic.round = read_round(input)?;
    let swept = input.u64()?;
    let points = input.u64()?;
    require(swept < points || (swept, points) == (0, 0), "the swept count is out of range")?;
    let mut last = None;
    for position in 0..points {
        let point = read_point(input, &mut topic, last.filter(|_| position != swept), last)?;
        if position < swept {
            topic.points.push_swept(point);
        } else {
            topic.points.push(point);
        }
        last = Some(point);
    }
    require(topic.first <= topic.next, "a topic ends before it begins")?;
    let has_records = topic.first < topic.next;
    require(has_records == (topic.points.len() > 0), "records and index points disagree")?;
    require(topic.open.is_none() || has_records, "an empty topic has an open point")?;
    if let (Some(front), Some(last)) = (topic.points.front(), topic.points.last()) {
        let covers = topic.first < topic.end_of(0) && front.offset < topic.next;
        require(covers && last.offset < topic.next, "points do not cover the records")?;
        require(last.stamp <= topic.stamp, "a point's stamp is newer than its topic's")?;
        require(
            last.timestamp <= topic.timestamp,
            "a point's timestamp is newer than its topic's",
        )?;
    }
    require(
        topic.stamp <= clock.saturating_add(STEP_MAX),
        "a topic's stamp is ahead of the clock",
    )?;
    Ok(topic)
}

fn read_cursors(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
) -> Result<(), InvalidSnapshot> {
    let count = input.u32()?;
    require(count as usize <= TOPIC_CURSORS_MAX, "too many cursors")?;
    for _ in 0..count {
        let name = input.name()?;
        let is_next = topic.cursors.last_key_value().is_none_or(|(last, _)| *last < name);
        require(is_next, "cursors are not in order")?;
        topic.cursors.insert(name, input.u64()?);
    }
    Ok(())
}

fn read_round(input: &mut SnapshotInput<'_>) -> Result<Option<CompactionRound>, InvalidSnapshot> {
    let id = input.u64()?;
    let until = input.u64()?;
    require(id > 0 || until == 0, "a compaction round has an end but no id")?;
    Ok((id > 0).then_some(CompactionRound { id, until }))
}

/// Reads a point that must follow `last` in offset order and `before` in log order. Both are the
/// previous point, except that `before` is `None` for the first unswept point, which is earlier in
/// the log than the swept points.
fn read_point(
    input: &mut SnapshotInput<'_>,
    topic: &mut TopicState,
    before: Option<IndexPoint>,
    last: Option<IndexPoint>,
) -> Result<IndexPoint, InvalidSnapshot> {
    let point = IndexPoint::decode(&input.array()?);
    let IndexPoint { index, bytes, span, .. } = point;
    require(u64::from(span) <= SPAN_ENTRIES && bytes > 0, "a point is too long")?;
    require(index >= topic.id && index.checked_add(u64::from(span)).is_some(), "no such entry")?;
    // Points that were relocated together share an entry.
    let is_in_log_order = before.is_none_or(|before| before.last() <= index);
    let follows = last.is_none_or(|last| last.precedes(&point));
    require(is_in_log_order && follows, "points are not in order")?;
    let sum = topic.bytes.checked_add(u64::from(bytes));
    topic.bytes = sum.ok_or_else(|| InvalidSnapshot::new("too many bytes"))?;
    Ok(point)
}

fn require(holds: bool, what_is_wrong: &str) -> Result<(), InvalidSnapshot> {
    if holds { Ok(()) } else { Err(InvalidSnapshot::new(what_is_wrong)) }
}

/// Reads numbers and names.
struct SnapshotInput<'a>(&'a mut dyn Read);

impl SnapshotInput<'_> {
    fn array<const N: usize>(&mut self) -> Result<[u8; N], InvalidSnapshot> {
        let mut bytes = [0; N];
        self.0.read_exact(&mut bytes)?;
        Ok(bytes)
    }

    fn u8(&mut self) -> Result<u8, InvalidSnapshot> {
        Ok(self.array::<1>()?[0])
    }

    fn u32(&mut self) -> Result<u32, InvalidSnapshot> {
        Ok(u32::from_le_bytes(self.array()?))
    }

    fn u64(&mut self) -> Result<u64, InvalidSnapshot> {
        Ok(u64::from_le_bytes(self.array()?))
    }

    /// Reads `count` bytes, allocating only as data arrives.
    fn bytes(&mut self, count: u64) -> Result<Vec<u8>, InvalidSnapshot> {
        let mut bytes = Vec::new();
        let mut limited = Read::take(&mut *self.0, count);
        let found = limited.read_to_end(&mut bytes)?;
        require(found as u64 == count, "truncated")?;
        Ok(bytes)
    }

    fn rest(&mut self) -> Result<Bytes, InvalidSnapshot> {
        let mut bytes = Vec::new();
        self.0.read_to_end(&mut bytes)?;
        Ok(bytes.into())
    }

    fn name(&mut self) -> Result<Bytes, InvalidSnapshot> {
        let mut name = [0; NAME_BYTES_MAX];
        let name = &mut name[..usize::from(self.u8()?)];
        self.0.read_exact(name)?;
        require(is_name(name), "invalid name")?;
        Ok(Bytes::copy_from_slice(name))
    }

    /// Reads a count and that many names, which must be sorted.
    fn names(&mut self) -> Result<BTreeSet<Bytes>, InvalidSnapshot> {
        let mut names = BTreeSet::new();
        for _ in 0..self.u32()? {
            let name = self.name()?;
            require(names.last().is_none_or(|last| *last < name), "names are not in order")?;
            names.insert(name);
        }
        Ok(names)
    }

    /// Checks that the input is exhausted.
    fn end(&mut self) -> Result<(), InvalidSnapshot> {
        let mut rest = [0];
        require(self.0.read(&mut rest)? == 0, "trailing bytes after the last topic")
    }
}
