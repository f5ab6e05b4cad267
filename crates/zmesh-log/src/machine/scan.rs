//! Reads a topic's records from the Raft log.
//!
//! Pure, except that the [`AppliedLog`] may read from disk. Points that are adjacent in the log are
//! read together. A topic may have been renamed, so the name that its appends have in the log is
//! taken from the first entry of each point.

use std::borrow::Cow;
use std::collections::VecDeque;
use std::iter::once;

use bytes::Bytes;
use zmesh_base::feature::LEVEL_MAX;

use super::paging;
use super::part::{RelocationPart, match_point};
use crate::compaction::Moved;
use crate::index::points::IndexPoint;
use crate::log::batch::Batch;
use crate::log::command::Append;
use crate::log::command::answer::Page;
use crate::log::command::query::Read;
use crate::log::command::refusal::Refusal;
use crate::log::table::{AppendEach, RelayedAppend, peek};
use crate::replica::{AppliedLog, AppliedLogError};
use crate::schedule::release;
use crate::topic::TopicState;
use crate::topic::indexed::record_spans;

/// Bytes per log read.
const FETCH_BYTES: u64 = 64 * 1024;
/// Maximum log reads per query, because a query blocks the replica. Reading a single index point
/// never reaches this limit.
const FETCHES_MAX: u32 = 64;
/// Maximum bytes per page, regardless of the requested limit.
pub(crate) const PAGE_BYTES_MAX: u32 = zmesh_base::limit::RECORD_PAGE_BYTES;

/// A buffered reader over the Raft log.
pub(crate) struct LogScan<'a> {
    past: &'a dyn AppliedLog,
    commands: VecDeque<(u64, Bytes)>,
    /// The log index and unread remainder of the last relocation, compaction or mirror command that
    /// was read. The remainder may contain the next points.
    moved: Option<(u64, Moved)>,
    /// The start of the buffered range: `commands` holds every command from this index up to
    /// `next`.
    begin: u64,
    next: u64,
    fetches: u32,
}

/// Why a scan stopped early.
enum ScanEnd {
    /// The read limit for one query is reached.
    ReadLimit,
    Refused(Refusal),
}

/// Reads a page of records from the requested offset. The page is empty if there are none yet.
///
/// # Errors
///
/// [`Refusal`]: the records are no longer retained, or this replica cannot read them.
pub(crate) fn read(
    topic: &TopicState,
    read: &Read,
    past: &dyn AppliedLog,
) -> Result<Page, Refusal> {
    let id = topic.id;
    let first = topic.start();
    let next = topic.read_end();
    if read.from < first {
        return Err(Refusal::OffsetTooOld { first });
    }
    let gaps = topic.cleaned > 0 || topic.round.is_some() || topic.subjects.is_some();
    let mut page = Page { id, first, next, gaps, batches: Vec::new() };
    if read.from >= next {
        return Ok(page);
    }
    if let Some(index) = &topic.subjects {
        let rows = index.rows.keys(read.from..next).take(read.records_max.max(1) as usize);
        (_, page.batches) = pick(topic, rows.map(|(offset, _)| offset), read.bytes_max, past)?;
        return Ok(page);
    }
    let bytes_max = read.bytes_max.min(PAGE_BYTES_MAX) as usize;
    let end = read.from.saturating_add(u64::from(read.records_max));
    let mut bytes = 0;
    let mut is_full = false;
    let mut scan = LogScan::new(past);
    // The last point that begins at or before the offset.
    let begin = topic.points.partition(|point| point.offset <= read.from).saturating_sub(1);
    'points: for position in begin..topic.points.len() {
        let points = points_at(topic, position, past)?;
        let begin = points.partition_point(|point| point.offset <= read.from).saturating_sub(1);
        for (place, point) in points.iter().enumerate().skip(begin) {
            let next = points.get(place + 1).map_or_else(|| topic.end_of(position), |it| it.offset);
            let ended = scan.point(topic, point, next, |batch| {
                if is_full || batch.end().is_none_or(|end| end <= read.from) {
                    return;
                }
                let more = bytes + batch.encoded_bytes();
                is_full = !page.batches.is_empty() && (more > bytes_max || batch.base >= end);
                if !is_full {
                    bytes = more;
                    page.batches.push(batch);
                }
            });
            match ended {
                Ok(()) if is_full => break 'points,
                Ok(()) => {}
                // A partially read point lacks only trailing batches, so the page has no hole.
                Err(ScanEnd::ReadLimit) if !page.batches.is_empty() => break 'points,
                Err(ScanEnd::ReadLimit) => return Err(Refusal::Damaged),
                Err(ScanEnd::Refused(refusal)) => return Err(refusal),
            }
        }
    }
    // A first round of compaction that was aborted leaves gaps, of which the state has no note.
    let starts = once(Some(read.from)).chain(page.batches.iter().map(Batch::end));
    page.gaps |= starts.zip(&page.batches).any(|(start, batch)| start < Some(batch.base));
    Ok(page)
}

/// Reads the records with some rising offsets, with the times of their rows. Returns how many of the
/// offsets it has handled; the bytes of a removed record may be gone.
pub(crate) fn pick(
    topic: &TopicState,
    offsets: impl Iterator<Item = u64>,
    bytes_max: u32,
    past: &dyn AppliedLog,
) -> Result<(u64, Vec<Batch>), Refusal> {
    let left = bytes_max.min(PAGE_BYTES_MAX) as usize;
    let mut picker = RecordPicker {
        offsets: offsets.peekable(),
        handled: 0,
        batches: Vec::new(),
        left,
        is_full: false,
    };
    let mut scan = LogScan::new(past);
    let mut page = None;
    picker.pass(topic.points.front().map_or(u64::MAX, |point| point.offset));
    while let Some(&offset) =
        picker.offsets.peek().filter(|it| !picker.is_full && **it < topic.next)
    {
        let position = topic.points.partition(|point| point.offset <= offset).saturating_sub(1);
        let points = match page.take() {
            Some((at, points)) if at == position => points,
            Some(_) | None => points_at(topic, position, past)?,
        };
        let later = points.partition_point(|point| point.offset <= offset);
        let end = points.get(later).map_or_else(|| topic.end_of(position), |next| next.offset);
        match scan.point(topic, &points[later.saturating_sub(1)], end, |it| picker.take(topic, &it))
        {
            Ok(()) => picker.pass(end),
            Err(ScanEnd::ReadLimit) if picker.handled > 0 => picker.is_full = true,
            Err(ScanEnd::ReadLimit) => return Err(Refusal::Damaged),
            Err(ScanEnd::Refused(refusal)) => return Err(refusal),
        }
        page = Some((position, points));
    }
    picker.pass(u64::MAX);
    Ok((picker.handled, picker.batches))
}

/// Cuts the wanted records out of batches.
struct RecordPicker<I: Iterator> {
    offsets: std::iter::Peekable<I>,
    handled: u64,
    batches: Vec<Batch>,
    /// The bytes that still fit.
    left: usize,
    is_full: bool,
}

impl<I: Iterator<Item = u64>> RecordPicker<I> {
    /// Gives up the offsets before `end`.
    fn pass(&mut self, end: u64) {
        while !self.is_full && self.offsets.next_if(|offset| *offset < end).is_some() {
            self.handled += 1;
        }
    }

    fn take(&mut self, topic: &TopicState, batch: &Batch) {
        self.pass(batch.base);
        // Where the last of `batches` starts in this one.
        let mut run = None;
        for (base, span) in (batch.base..).zip(record_spans(&batch.records)) {
            let Some(&wanted) = self.offsets.peek().filter(|_| !self.is_full) else { return };
            if wanted != base {
                run = None;
                continue;
            }
            let bytes = span.len() + batch.encoded_bytes() - batch.records.len();
            self.is_full = bytes > self.left && !self.batches.is_empty();
            if self.is_full {
                return;
            }
            self.left = self.left.saturating_sub(bytes);
            self.pass(base + 1);
            let row = topic.subjects.as_ref().and_then(|index| index.rows.get(base));
            let timestamp = row.map_or(batch.timestamp, |row| row.time);
            if let Some((start, last)) = run.zip(self.batches.last_mut())
                && last.timestamp == timestamp
            {
                last.count += 1;
                last.records = batch.records.slice(start..span.end);
            } else {
                run = Some(span.start);
                self.batches.push(Batch {
                    base,
                    timestamp,
                    count: 1,
                    records: batch.records.slice(span),
                });
            }
        }
    }
}

/// The point at `position`, or the points of the page that it stands for.
fn points_at<'a>(
    topic: &'a TopicState,
    position: usize,
    past: &dyn AppliedLog,
) -> Result<Cow<'a, [IndexPoint]>, Refusal> {
    if let Some(page) = topic.points.page(position) {
        let part = past.commands(page.entry, 0).map_err(refusal_of)?;
        return paging::points_of(page, &part).map(Cow::Owned).ok_or(Refusal::Damaged);
    }
    let point = topic.points.at(position).ok_or(Refusal::Damaged)?;
    Ok(Cow::Borrowed(std::slice::from_ref(point)))
}

fn refusal_of(error: AppliedLogError) -> Refusal {
    match error {
        AppliedLogError::Forgotten { first } => Refusal::Behind { first },
        AppliedLogError::Unreadable { .. } => Refusal::Damaged,
    }
}

/// The offset of the first record whose timestamp is at least `timestamp`. Timestamps may go
/// backwards, so each record is treated as having the highest timestamp seen up to it.
///
/// # Errors
///
/// [`Refusal`]: this replica cannot read the log.
pub(crate) fn find(
    topic: &TopicState,
    timestamp: u64,
    past: &dyn AppliedLog,
) -> Result<u64, Refusal> {
    if let Some(index) = &topic.subjects {
        return Ok(index.rows.offset_at(timestamp, topic.end()));
    }
    let later = topic.points.partition(|point| point.timestamp < timestamp);
    let Some(position) = later.checked_sub(1) else { return Ok(topic.first) };
    let points = points_at(topic, position, past)?;
    // The first of these points has the timestamp that was just compared.
    let later = points.partition_point(|point| point.timestamp < timestamp);
    let point = &points[later.saturating_sub(1)];
    let end = points.get(later).map_or_else(|| topic.end_of(position), |next| next.offset);
    let mut latest = point.timestamp;
    let mut found = None;
    let ended = LogScan::new(past).point(topic, point, end, |batch| {
        latest = latest.max(batch.timestamp);
        if found.is_none() && latest >= timestamp {
            found = Some(batch.base);
        }
    });
    match ended {
        Ok(()) => Ok(found.unwrap_or(end).max(topic.first)),
        Err(ScanEnd::ReadLimit) => Err(Refusal::Damaged),
        Err(ScanEnd::Refused(refusal)) => Err(refusal),
    }
}

/// Takes a point's batches from the remainder of a compaction step, skipping those of earlier
/// points.
fn compacted(point: &IndexPoint, end: u64, left: &mut Bytes) -> Option<Vec<Batch>> {
    let mut batches = Vec::new();
    while let Some((batch, rest)) = Batch::peek(left).filter(|(batch, _)| batch.base < end) {
        *left = rest;
        if batch.base >= point.offset {
            batches.push(batch);
        }
    }
    match_point(&batches, point, end).then_some(batches)
}

/// Passes the batches of `point`, which ends at offset `end`, to `visit` if the command `moved`
/// contains them. Consumes `moved` up to and including that point. Returns `end` if the point
/// was found, and its start offset otherwise. Parts that were rejected when the command was
/// applied are skipped here too.
fn visit_moved(
    topic: &TopicState,
    point: &IndexPoint,
    end: u64,
    moved: &mut Moved,
    visit: &mut impl FnMut(Batch),
) -> u64 {
    let batches = match moved {
        Moved::Carried(parts) => carried(topic, point, end, parts),
        Moved::Compacted(step) if step.id == topic.id => compacted(point, end, &mut step.batches),
        Moved::Copied(copy) if copy.id == topic.id => {
            let batches = std::mem::take(&mut copy.batches);
            match_point(&batches, point, end).then_some(batches)
        }
        Moved::Released(parts) => std::iter::from_fn(|| RelocationPart::take(parts))
            .filter(|part| part.id == topic.id)
            .map(|part| release::batches(part.batches, point.offset))
            .find(|batches| match_point(batches, point, end)),
        // An entry has the records of several topics, which only the checksums tell apart.
        Moved::Staged(changes) => changes.iter_mut().find_map(|batches| {
            let mut rest = batches.clone();
            compacted(point, end, &mut rest).inspect(|_| *batches = rest)
        }),
        Moved::Compacted(_) | Moved::Copied(_) => None,
    };
    let Some(batches) = batches else { return point.offset };
    batches.into_iter().for_each(visit);
    end
}

/// Finds a point's batches among the parts of a relocation.
fn carried(
    topic: &TopicState,
    point: &IndexPoint,
    end: u64,
    parts: &mut Bytes,
) -> Option<Vec<Batch>> {
    let is_of = |part: &RelocationPart| part.id == topic.id;
    std::iter::from_fn(|| RelocationPart::take(parts))
        .find_map(|part| if is_of(&part) { part.batches_of(point, end) } else { None })
}

impl<'a> LogScan<'a> {
    /// Switches to another topic, keeping the buffered commands.
    pub(crate) fn follow(&mut self) {
        // Discard the partly read command: it may hold points of the new topic before the position
        // already reached.
        self.moved = None;
    }

    pub(crate) fn new(past: &'a dyn AppliedLog) -> Self {
        Self { past, commands: VecDeque::new(), moved: None, begin: 0, next: 0, fetches: 0 }
    }

    /// Passes each batch of a point, which ends at offset `end`, to `visit`, in order.
    fn point(
        &mut self,
        topic: &TopicState,
        place: &IndexPoint,
        end: u64,
        mut visit: impl FnMut(Batch),
    ) -> Result<(), ScanEnd> {
        let damaged = ScanEnd::Refused(Refusal::Damaged);
        let last = place.last();
        let mut base = place.offset;
        let mut name = None;
        let mut bytes = 0;
        let mut moved = self.moved.take().filter(|(at, _)| *at == place.index);
        if let Some((_, moved)) = &mut moved {
            base = visit_moved(topic, place, end, moved, &mut visit);
        } else {
            self.seek(place.index);
        }
        while moved.is_none() || self.next <= last {
            while let Some((index, _)) = self.commands.front()
                && *index <= last
            {
                let Some((index, command)) = self.commands.pop_front() else { break };
                self.begin = index + 1;
                let relayed = || peek::<RelayedAppend>(&command).filter(|_| index == place.index);
                let each = || topic.was_indexed_at(index).then(|| peek::<AppendEach>(&command))?;
                let append = Append::peek(&command)
                    .or_else(|| Some(relayed()?.append))
                    .or_else(|| Some(each()?.append));
                if index == place.index {
                    name = append.as_ref().map(|first| first.topic.clone());
                }
                if let Some(mut append) = append.filter(|of| Some(&of.topic) == name.as_ref()) {
                    // Strip the trailing topic id, if any. The append was applied, so its records
                    // are valid and can be parsed at the feature level that supports headers.
                    append.take_id(LEVEL_MAX);
                    let Append { timestamp, count, records, .. } = append;
                    let (count, records) = topic.accepted(index, count, records);
                    bytes += records.len();
                    visit(Batch { base, timestamp, count, records });
                    base = base.saturating_add(u64::from(count));
                } else if index == place.index
                    && let Some(mut found) = Moved::peek(&command)
                {
                    base = visit_moved(topic, place, end, &mut found, &mut visit);
                    moved = Some((index, found));
                }
            }
            if self.next > last {
                break;
            }
            self.fetch()?;
        }
        self.moved = moved;
        // If the log differs from what was applied, fail rather than assign wrong offsets. Appends
        // end early only before offsets that a mirror has skipped.
        if base == end || (base < end && topic.cleaned > 0 && bytes == place.bytes as usize) {
            Ok(())
        } else {
            Err(damaged)
        }
    }

    /// Like [`Self::point`], but returns false if the read limit was reached before the end of the
    /// point.
    pub(crate) fn whole_point(
        &mut self,
        topic: &TopicState,
        point: usize,
        visit: impl FnMut(Batch),
    ) -> Result<bool, Refusal> {
        let place = topic.points.at(point).ok_or(Refusal::Damaged)?;
        match self.point(topic, place, topic.end_of(point), visit) {
            Ok(()) => Ok(true),
            Err(ScanEnd::ReadLimit) => Ok(false),
            Err(ScanEnd::Refused(refusal)) => Err(refusal),
        }
    }

    /// Seeks to a log index, reusing buffered commands where possible.
    fn seek(&mut self, index: u64) {
        if index < self.begin || index >= self.next {
            self.commands.clear();
            self.next = index;
        }
        while self.commands.front().is_some_and(|(at, _)| *at < index) {
            self.commands.pop_front();
        }
        self.begin = index;
    }

    fn fetch(&mut self) -> Result<(), ScanEnd> {
        if self.fetches == FETCHES_MAX {
            return Err(ScanEnd::ReadLimit);
        }
        self.fetches += 1;
        let part = self.past.commands(self.next, FETCH_BYTES);
        let part = part.map_err(|error| ScanEnd::Refused(refusal_of(error)))?;
        if part.next <= self.next {
            // An applied entry is missing from the log.
            return Err(ScanEnd::Refused(Refusal::Damaged));
        }
        self.next = part.next;
        self.commands.extend(part.commands);
        Ok(())
    }
}

/// Returns the first items that fit into a page.
pub(super) fn one_page<T>(items: impl Iterator<Item = T>, size: impl Fn(&T) -> usize) -> Vec<T> {
    let mut bytes = 0;
    let fits = |item: &T| {
        bytes += size(item);
        bytes <= PAGE_BYTES_MAX as usize
    };
    items.take_while(fits).collect()
}
