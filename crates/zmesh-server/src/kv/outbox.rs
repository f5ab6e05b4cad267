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
//! p | group | epoch u64 | start u64    the end of a run of processed offsets, u64
//! q | lane | sequence u128  an entry
//! s                         the store's id in the log, u64
//! t | log time u64 | sequence u128     an entry that is not due yet; its time is the due time
//! ```
//!
//! Numbers in row names that must sort are big endian. Fields are encoded as in
//! [commands](super::command::outbox). Like all rows, these may be corrupt.
//!
//! Pure.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::command::KeyRange;
use super::command::outbox::{GroupId, Lane};
use crate::codec::Wire;
use crate::log::relayed::Run;

pub(crate) const OUTBOX: &[u8] = b"\xffredis/o";
pub(crate) const BLOCKED: &[u8] = b"\xffredis/ob";
pub(crate) const RESTORED: &[u8] = b"\xffredis/od";
pub(crate) const FEEDS: &[u8] = b"\xffredis/of";
pub(crate) const FORGOTTEN: &[u8] = b"\xffredis/og";
pub(crate) const PROCESSED: &[u8] = b"\xffredis/op";
pub(crate) const QUEUES: &[u8] = b"\xffredis/oq";
pub(crate) const SOURCE: &[u8] = b"\xffredis/os";

pub(crate) const DELAYED: &[u8] = b"\xffredis/ot";

/// The row of a lane under `prefix`.
pub(crate) fn lane_row(prefix: &[u8], lane: &Lane) -> BytesMut {
    let mut row = BytesMut::from(prefix);
    lane.write(&mut row);
    row
}

pub(crate) fn entry_row(lane: &Lane, sequence: u128) -> Bytes {
    let mut row = lane_row(QUEUES, lane);
    row.put_u128(sequence);
    row.freeze()
}

/// The rows of a lane's entries after a sequence number.
pub(crate) fn entry_rows(lane: &Lane, after: u128) -> KeyRange {
    KeyRange::between(entry_row(lane, after.saturating_add(1)), entry_row(lane, u128::MAX))
}

/// The lane and sequence number of an entry's row.
pub(crate) fn entry_of(row: &[u8]) -> Option<(Lane, u128)> {
    let (lane, sequence) = row.strip_prefix(QUEUES)?.split_last_chunk()?;
    let mut input = Bytes::copy_from_slice(lane);
    let lane = Lane::read(&mut input).ok().filter(|_| input.is_empty())?;
    Some((lane, u128::from_be_bytes(*sequence)))
}

pub(crate) fn delayed_row(due: u64, sequence: u128) -> Bytes {
    [DELAYED, &due.to_be_bytes(), &sequence.to_be_bytes()].concat().into()
}

/// The log time and sequence number of a delayed entry's row.
pub(crate) fn delayed_of(row: &[u8]) -> Option<(u64, u128)> {
    let (due, sequence) = row.strip_prefix(DELAYED)?.split_first_chunk()?;
    Some((u64::from_be_bytes(*due), u128::from_be_bytes(sequence.try_into().ok()?)))
}

/// The consumer group of a row of processed offsets, and the run if the row has one.
pub(crate) fn processed_of(row: &[u8], value: &[u8]) -> Option<(GroupId, Option<Run>)> {
    let mut rest = Bytes::copy_from_slice(row.strip_prefix(PROCESSED)?);
    let group = GroupId::read(&mut rest).ok()?;
    let mut run = || {
        let (epoch, start) = (rest.try_get_u64().ok()?, rest.try_get_u64().ok()?);
        Some(Run { epoch, offsets: start..number(Some(value)) })
    };
    Some((group, run()))
}

/// The number that a row holds, or 0.
pub(crate) fn number(value: Option<&[u8]>) -> u64 {
    value.and_then(|value| value.try_into().ok()).map_or(0, u64::from_le_bytes)
}
