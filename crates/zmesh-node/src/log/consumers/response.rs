//! Consumer group responses and their encoding.
//!
//! ```text
//! response  0                                                           done
//!           1 | reason u8                                               refused
//!           2 | member u64 | options                                    joined
//!           3 | (offset u64 | delivery u64 | tries u32) list            fetched
//!           4 | (outcome u8) list                                       settled
//!           5 | status list                                             groups
//!           6 | status                                                  status
//!           7 | (id u64 | name text | in flight u32) list               members
//!           8 | (offset u64 | tries u32) list                           dead letters
//!           9 | 0 or 1                                                  ready
//! outcome   0 done | 1 stale | 2 full
//! status    name text | options | floor u64 | next u64 | lag u64 | in flight u64 | available u64
//!           | delayed u64 | dead u64 | members u64 | counts
//! counts    acked, redelivered, expired, lost, buried, dropped, skipped u64
//! list      count u32 | items; options and texts as in commands
//! ```
//!
//! Numbers are little endian. Pure; decoding never panics, and its allocations are bounded by the
//! input size.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::fields::{put_options, put_text, read_options};
use super::options::GroupOptions;
use super::refusal::Refusal;
use crate::codec::{Malformed, Reader, Writer};

/// A response to a consumer group command or query.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum GroupResponse {
    /// A page of dead letters.
    Dead(Vec<DeadLetter>),
    /// The command was applied, or there was nothing to do.
    Done,
    /// The records assigned to a consumer; possibly none.
    Fetched(Vec<Delivered>),
    /// A page of consumer groups.
    Groups(Vec<GroupStatus>),
    /// The consumer has joined.
    Joined {
        /// The consumer id, which is new for every join.
        member: u64,
        /// The options of the consumer group.
        options: GroupOptions,
    },
    /// A page of consumers.
    Members(Vec<MemberStatus>),
    /// Whether a fetch would return records.
    Ready(bool),
    /// The request was rejected and had no effect.
    Refused(Refusal),
    /// The outcome for each record, in order.
    Settled(Vec<Outcome>),
    /// The status of a consumer group.
    Status(Box<GroupStatus>),
}

/// A record assigned to a consumer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Delivered {
    /// The offset of the record.
    pub offset: u64,
    /// The delivery number, needed to settle it.
    pub delivery: u64,
    /// The delivery attempt, starting at 1.
    pub tries: u32,
}

/// Identifies a delivery that is being settled.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Settlement {
    /// The offset of the record.
    pub offset: u64,
    /// The delivery number. Only the record's latest delivery is valid.
    pub delivery: u64,
}

/// A consumer's verdict on a record.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Verdict {
    /// Processing succeeded.
    Ack,
    /// Processing failed. The record is redelivered, or becomes a dead letter if its attempts are
    /// used up.
    Again {
        /// The minimum delay before redelivery; at most one day.
        after: Duration,
    },
    /// Processing failed permanently. The record becomes a dead letter.
    Bury,
    /// The consumer needs more time. The ack timeout restarts.
    Extend,
    /// The consumer returns the record unprocessed. This does not count as an attempt.
    Release,
}

/// The outcome of an operation for one record.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The operation was applied.
    Done,
    /// Not applied: the consumer group has reached its limit of pending records.
    Full,
    /// Not applied: the record was reassigned, is already done, is no longer retained, or is not a
    /// dead letter.
    Stale,
}

/// A record that failed permanently or used up its attempts. It remains in the topic.
#[derive(Clone, Copy, Debug, Eq, PartialEq, serde::Serialize)]
pub struct DeadLetter {
    /// The offset of the record.
    pub offset: u64,
    /// The number of delivery attempts.
    pub tries: u32,
}

/// The status of a consumer.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct MemberStatus {
    /// The consumer id.
    pub id: u64,
    /// The consumer name.
    pub name: String,
    /// The number of records assigned to the consumer.
    pub in_flight: u32,
}

/// The status of a consumer group.
#[derive(Clone, Debug, Eq, PartialEq, serde::Serialize)]
pub struct GroupStatus {
    /// The name of the consumer group.
    pub name: String,
    /// The options of the consumer group.
    pub options: GroupOptions,
    /// The low-water mark: all records below this offset are done or are dead letters.
    pub floor: u64,
    /// The lowest offset that was never delivered. With ordering by key, it is the offset up to
    /// which the consumer group has read ahead.
    pub next: u64,
    /// Records of the topic that are neither done nor dead letters.
    pub lag: u64,
    /// Records currently assigned to consumers.
    pub in_flight: u64,
    /// Records ready for redelivery.
    pub available: u64,
    /// Records waiting for a redelivery delay to pass.
    pub delayed: u64,
    /// The number of dead letters.
    pub dead: u64,
    /// The number of consumers.
    pub members: u64,
    /// Counters since the consumer group was created.
    pub counts: Counts,
}

/// Counters of a consumer group since its creation.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Counts {
    /// Records that were acknowledged.
    pub acked: u64,
    /// Redeliveries.
    pub redelivered: u64,
    /// Deliveries that exceeded the ack timeout.
    pub expired: u64,
    /// Consumers removed by the session timeout.
    pub lost: u64,
    /// Records that became dead letters.
    pub buried: u64,
    /// Dead letters that were dropped.
    pub dropped: u64,
    /// Records removed from the topic before they were done.
    pub skipped: u64,
}

/// The bytes are not a valid consumer group response.
#[derive(Clone, Copy, Debug, Eq, PartialEq, thiserror::Error)]
#[error("malformed consumer group response")]
pub struct InvalidGroupResponse;

impl GroupResponse {
    /// Encodes the response.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(self.number());
        match self {
            Self::Dead(letters) => out.put_list(letters, |out, letter| {
                out.put_u64_le(letter.offset);
                out.put_u32_le(letter.tries);
            }),
            Self::Done => {}
            Self::Fetched(records) => out.put_list(records, |out, record| {
                out.put_u64_le(record.offset);
                out.put_u64_le(record.delivery);
                out.put_u32_le(record.tries);
            }),
            Self::Groups(groups) => out.put_list(groups, put_status),
            Self::Joined { member, options } => {
                out.put_u64_le(*member);
                put_options(&mut out, options);
            }
            Self::Members(members) => out.put_list(members, |out, member| {
                out.put_u64_le(member.id);
                put_text(out, &member.name);
                out.put_u32_le(member.in_flight);
            }),
            Self::Ready(is_ready) => out.put_u8(u8::from(*is_ready)),
            Self::Refused(reason) => out.put_u8(reason.number()),
            Self::Settled(outcomes) => {
                out.put_list(outcomes, |out, outcome| out.put_u8(outcome.number()));
            }
            Self::Status(status) => put_status(&mut out, status),
        }
        out.freeze()
    }

    /// Decodes a response.
    ///
    /// # Errors
    ///
    /// [`InvalidGroupResponse`]: the input is malformed.
    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidGroupResponse> {
        let mut input = bytes;
        let response = read(&mut input).and_then(|response| input.end().map(|()| response));
        response.map_err(|Malformed| InvalidGroupResponse)
    }

    const fn number(&self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Refused(_) => 1,
            Self::Joined { .. } => 2,
            Self::Fetched(_) => 3,
            Self::Settled(_) => 4,
            Self::Groups(_) => 5,
            Self::Status(_) => 6,
            Self::Members(_) => 7,
            Self::Dead(_) => 8,
            Self::Ready(_) => 9,
        }
    }
}

impl From<Result<Self, Refusal>> for GroupResponse {
    fn from(result: Result<Self, Refusal>) -> Self {
        result.unwrap_or_else(Self::Refused)
    }
}

impl Outcome {
    const fn number(self) -> u8 {
        match self {
            Self::Done => 0,
            Self::Stale => 1,
            Self::Full => 2,
        }
    }

    fn read(input: &mut &[u8]) -> Result<Self, Malformed> {
        match input.u8()? {
            0 => Ok(Self::Done),
            1 => Ok(Self::Stale),
            2 => Ok(Self::Full),
            _ => Err(Malformed),
        }
    }
}

impl Counts {
    /// The counters in wire order.
    #[doc(hidden)]
    pub const fn numbers(&self) -> [u64; 7] {
        let Self { acked, redelivered, expired, lost, buried, dropped, skipped } = *self;
        [acked, redelivered, expired, lost, buried, dropped, skipped]
    }

    #[doc(hidden)]
    pub fn read(input: &mut &[u8]) -> Result<Self, Malformed> {
        Ok(Self {
            acked: input.u64()?,
            redelivered: input.u64()?,
            expired: input.u64()?,
            lost: input.u64()?,
            buried: input.u64()?,
            dropped: input.u64()?,
            skipped: input.u64()?,
        })
    }
}

fn read(input: &mut &[u8]) -> Result<GroupResponse, Malformed> {
    Ok(match input.u8()? {
        0 => GroupResponse::Done,
        1 => GroupResponse::Refused(Refusal::from_number(input.u8()?).ok_or(Malformed)?),
        2 => GroupResponse::Joined { member: input.u64()?, options: read_options(input)? },
        3 => GroupResponse::Fetched(input.list(|input| {
            let (offset, delivery) = (input.u64()?, input.u64()?);
            Ok(Delivered { offset, delivery, tries: input.u32()? })
        })?),
        4 => GroupResponse::Settled(input.list(Outcome::read)?),
        5 => GroupResponse::Groups(input.list(read_status)?),
        6 => GroupResponse::Status(Box::new(read_status(input)?)),
        7 => GroupResponse::Members(input.list(|input| {
            Ok(MemberStatus { id: input.u64()?, name: input.text()?, in_flight: input.u32()? })
        })?),
        8 => GroupResponse::Dead(
            input.list(|input| Ok(DeadLetter { offset: input.u64()?, tries: input.u32()? }))?,
        ),
        9 => GroupResponse::Ready(match input.u8()? {
            0 => false,
            1 => true,
            _ => return Err(Malformed),
        }),
        _ => return Err(Malformed),
    })
}

fn put_status(out: &mut BytesMut, status: &GroupStatus) {
    put_text(out, &status.name);
    put_options(out, &status.options);
    let GroupStatus { floor, next, lag, in_flight, available, delayed, dead, members, .. } = status;
    for number in [floor, next, lag, in_flight, available, delayed, dead, members] {
        out.put_u64_le(*number);
    }
    status.counts.numbers().into_iter().for_each(|number| out.put_u64_le(number));
}

fn read_status(input: &mut &[u8]) -> Result<GroupStatus, Malformed> {
    Ok(GroupStatus {
        name: input.text()?,
        options: read_options(input)?,
        floor: input.u64()?,
        next: input.u64()?,
        lag: input.u64()?,
        in_flight: input.u64()?,
        available: input.u64()?,
        delayed: input.u64()?,
        dead: input.u64()?,
        members: input.u64()?,
        counts: Counts::read(input)?,
    })
}
