//! The rows in which the outbox is stored. The state machine and dumps share this layout.
//!
//! All are under `\xffredis/o`, so they are no keys, but count against the store's limit:
//!
//! ```text
//! b | lane                  why the log refuses the lane's first entry, as text
//! d | store u64 | topic     the last sequence number that was restored from that store's dumps
//! f | name                  a feed
//! g                         the revision at which a consumer group was last forgotten, u64
//! p | group                 the following rows are complete; the revocations u64, unless 0
//! p | group | epoch u64 | start u64    the end of a run of processed offsets, u64; from feature
//!                           level 5 on, then the steps to further runs, as MessagePack numbers
//! q | lane | sequence u128  an entry
//! r | topic 0 | name 0      the schedule of a periodic job
//! s                         the store's id in the log, u64
//! t | log time u64 | sequence u128     an entry that is not due yet; its time is the due time
//! v                         the revision at which a schedule was last declared, u64
//! ```
//!
//! Numbers in row names that must sort are big endian. Fields are encoded as in
//! [commands](crate::kv::command::outbox). Like all rows, these may be corrupt.
//!
//! Pure.

use std::iter::{from_fn, once};
use std::ops::Range;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::codec::Wire;
use crate::kv::command::KeyRange;
use crate::kv::command::outbox::{GroupId, Lane};
use crate::log::relayed::Run;

pub(crate) const OUTBOX: &[u8] = b"\xffredis/o";
pub(crate) const BLOCKED: &[u8] = b"\xffredis/ob";
pub(crate) const RESTORED: &[u8] = b"\xffredis/od";
pub const FEEDS: &[u8] = b"\xffredis/of";
pub(crate) const FORGOTTEN: &[u8] = b"\xffredis/og";
pub const PROCESSED: &[u8] = b"\xffredis/op";
pub const QUEUES: &[u8] = b"\xffredis/oq";
pub const SCHEDULES: &[u8] = b"\xffredis/or";
pub(crate) const DECLARED: &[u8] = b"\xffredis/ov";
pub const SOURCE: &[u8] = b"\xffredis/os";

pub const DELAYED: &[u8] = b"\xffredis/ot";

/// The row of a lane under `prefix`.
pub(crate) fn lane_row(prefix: &[u8], lane: &Lane) -> BytesMut {
    let mut row = BytesMut::from(prefix);
    lane.write(&mut row);
    row
}

pub fn entry_row(lane: &Lane, sequence: u128) -> Bytes {
    let mut row = lane_row(QUEUES, lane);
    row.put_u128(sequence);
    row.freeze()
}

/// The rows of a lane's entries after a sequence number.
pub fn entry_rows(lane: &Lane, after: u128) -> KeyRange {
    KeyRange::between(entry_row(lane, after.saturating_add(1)), entry_row(lane, u128::MAX))
}

/// The lane and sequence number of an entry's row.
pub fn entry_of(row: &[u8]) -> Option<(Lane, u128)> {
    let (lane, sequence) = row.strip_prefix(QUEUES)?.split_last_chunk()?;
    let mut input = Bytes::copy_from_slice(lane);
    let lane = Lane::read(&mut input).ok().filter(|_| input.is_empty())?;
    Some((lane, u128::from_be_bytes(*sequence)))
}

pub(crate) fn delayed_row(due: u64, sequence: u128) -> Bytes {
    [DELAYED, &due.to_be_bytes(), &sequence.to_be_bytes()].concat().into()
}

/// The log time and sequence number of a delayed entry's row.
pub fn delayed_of(row: &[u8]) -> Option<(u64, u128)> {
    let (due, sequence) = row.strip_prefix(DELAYED)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*due), u128::from_be_bytes(sequence.try_into().ok()?)))
}

/// The consumer group of a row of processed offsets, and its runs.
pub fn processed_of(row: &[u8], value: &[u8]) -> Option<(GroupId, Vec<Run>)> {
    let mut rest = Bytes::copy_from_slice(row.strip_prefix(PROCESSED)?);
    let group = GroupId::read(&mut rest).ok()?;
    let epoch = rest.try_get_u64().ok().filter(|_| rest.len() >= size_of::<u64>());
    let runs = |epoch| runs_of(row, value).map(move |offsets| Run { epoch, offsets });
    Some((group, epoch.into_iter().flat_map(runs).collect()))
}

/// The runs in a row of processed offsets, in order.
pub(crate) fn runs_of<'a>(
    row: &[u8],
    value: &'a [u8],
) -> impl Iterator<Item = Range<u64>> + use<'a> {
    let start = row.last_chunk().map_or(0, |start| u64::from_be_bytes(*start));
    let (end, mut steps) = value.split_at_checked(size_of::<u64>()).unwrap_or_default();
    let end = number(Some(end));
    once(start..end).chain(runs_after(end, from_fn(move || rmp::decode::read_int(&mut steps).ok())))
}

/// The value of the row that has these runs, and is named after the first.
pub(crate) fn runs_value(first: &Range<u64>, later: &[Range<u64>]) -> Bytes {
    let mut value = first.end.to_le_bytes().to_vec();
    for step in steps_after(first.end, later.iter().cloned()) {
        rmp::encode::write_uint(&mut value, step).expect("a vector takes any bytes");
    }
    value.into()
}

/// The distances from an offset to each start and end of some runs. Most are small.
pub fn steps_after(
    mut offset: u64,
    runs: impl Iterator<Item = Range<u64>>,
) -> impl Iterator<Item = u64> {
    let bounds = runs.flat_map(|run| [run.start, run.end]);
    bounds.map(move |bound| bound.wrapping_sub(std::mem::replace(&mut offset, bound)))
}

/// Reverses [`steps_after`].
pub fn runs_after(
    mut offset: u64,
    mut steps: impl Iterator<Item = u64>,
) -> impl Iterator<Item = Range<u64>> {
    from_fn(move || {
        let start = offset.wrapping_add(steps.next()?);
        offset = start.wrapping_add(steps.next()?);
        Some(start..offset)
    })
}

/// The number that a row holds, or 0.
pub fn number(value: Option<&[u8]>) -> u64 {
    value.and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes)
}
