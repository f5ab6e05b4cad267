//! Consumer group commands and queries, and their encoding.
//!
//! ```text
//! command  0 | group | start | options                                  create
//!          1 | group                                                    delete
//!          2 | group | member text                                      join
//!          3 | group | member u64                                       leave
//!          4 | group | member u64                                       keep alive
//!          5 | group | member u64 | max u32                             fetch
//!          6 | group | member u64 | verdict | settlements               settle
//!          7 | group | offsets                                          requeue
//!          8 | group | offsets                                          drop
//!          9 | group | id u64 | wheel u8 | round u64                    tick
//! query    0 | after text | max u32                                     groups
//!          1 | group                                                    status
//!          2 | group | from u64 | max u32                               members
//!          3 | group | from u64 | max u32                               dead letters
//!          4 | group | member u64                                       ready
//! start    0 first | 1 end | 2, offset u64
//! options  ack timeout ms u64 | session timeout ms u64 | tries u32 | pending u32
//!          | pending per member u32 | dead u32
//! verdict  0 ack | 1, delay ms u64: again | 2 bury | 3 extend | 4 release
//! lists    count u32 | (offset u64 | delivery u64)... or (offset u64)...
//! text     bytes u8 | UTF-8; group and after are texts
//! ```
//!
//! Numbers are little endian. Pure; decoding never panics and enforces all limits.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};

use super::fields::{put_millis, put_options, put_text, read_options};
use super::legacy::WheelKind;
use super::options::{BATCH_MAX, GroupOptions, Start, TIMEOUT_MAX, check_name};
use super::refusal::Refusal;
use super::response::{Settlement, Verdict};
use crate::codec::{Malformed, Reader, Writer};

/// A command that modifies the consumer groups of a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum GroupCommand {
    /// Creates a consumer group. Succeeds if it already exists with the same options.
    Create {
        /// Name of the consumer group.
        group: String,
        /// The start position, used only if the consumer group is new.
        start: Start,
        /// The delivery options.
        options: GroupOptions,
    },
    /// Deletes a consumer group and its state. Succeeds if it does not exist.
    Delete {
        /// Name of the consumer group.
        group: String,
    },
    /// Discards dead letters, which then count as done.
    Drop {
        /// Name of the consumer group.
        group: String,
        /// The records, at most [`BATCH_MAX`].
        offsets: Vec<u64>,
    },
    /// Assigns records to a consumer.
    Fetch {
        /// Name of the consumer group.
        group: String,
        /// The id of the consumer.
        member: u64,
        /// The maximum number of records, capped at [`BATCH_MAX`].
        max: u32,
    },
    /// Adds a consumer, replacing any consumer of the same name. A missing consumer group is
    /// created with default options and starts at the oldest record.
    Join {
        /// Name of the consumer group.
        group: String,
        /// Name of the consumer.
        name: String,
    },
    /// A consumer heartbeat.
    KeepAlive {
        /// Name of the consumer group.
        group: String,
        /// The id of the consumer.
        member: u64,
    },
    /// Removes a consumer. Its records are immediately available to others.
    Leave {
        /// Name of the consumer group.
        group: String,
        /// The id of the consumer.
        member: u64,
    },
    /// Requeues dead letters and resets their attempt counts.
    Requeue {
        /// Name of the consumer group.
        group: String,
        /// The records, at most [`BATCH_MAX`].
        offsets: Vec<u64>,
    },
    /// Settles deliveries on behalf of a consumer.
    Settle {
        /// Name of the consumer group.
        group: String,
        /// The id of the consumer.
        member: u64,
        /// The verdict for all listed deliveries.
        verdict: Verdict,
        /// The deliveries, at most [`BATCH_MAX`].
        deliveries: Vec<Settlement>,
    },
    /// Ends a round of a timer wheel, the replicated counter that measures a consumer group's
    /// timeouts. The leader proposes this when the wheel's timer fires.
    Tick {
        /// Name of the consumer group.
        group: String,
        /// The id of the consumer group, in case it was recreated under the same name.
        id: u64,
        /// The wheel to advance.
        wheel: WheelKind,
        /// The round that has ended.
        round: u64,
    },
}

/// A query about the consumer groups of a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum GroupQuery {
    /// Lists a page of dead letters.
    Dead {
        /// Name of the consumer group.
        group: String,
        /// The lowest offset of the page.
        from: u64,
        /// The maximum number of rows, capped at [`BATCH_MAX`].
        max: u32,
    },
    /// Lists a page of consumer groups, sorted by name.
    Groups {
        /// The last name of the previous page; empty for the first page.
        after: String,
        /// The maximum number of rows, capped at [`BATCH_MAX`].
        max: u32,
    },
    /// Lists a page of consumers.
    Members {
        /// Name of the consumer group.
        group: String,
        /// The lowest id of the page.
        from: u64,
        /// The maximum number of rows, capped at [`BATCH_MAX`].
        max: u32,
    },
    /// Checks whether records are available for a consumer. Sent as a waiting query (a long poll),
    /// it completes once records are available.
    Ready {
        /// Name of the consumer group.
        group: String,
        /// The id of the consumer.
        member: u64,
    },
    /// Gets the status of a consumer group.
    Status {
        /// Name of the consumer group.
        group: String,
    },
}

impl GroupCommand {
    /// The name of the target consumer group.
    pub fn group(&self) -> &str {
        match self {
            Self::Create { group, .. }
            | Self::Delete { group }
            | Self::Drop { group, .. }
            | Self::Fetch { group, .. }
            | Self::Join { group, .. }
            | Self::KeepAlive { group, .. }
            | Self::Leave { group, .. }
            | Self::Requeue { group, .. }
            | Self::Settle { group, .. }
            | Self::Tick { group, .. } => group,
        }
    }

    /// Encodes the command for proposal.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(self.number());
        put_text(&mut out, self.group());
        match self {
            Self::Create { start, options, .. } => {
                put_start(&mut out, *start);
                put_options(&mut out, options);
            }
            Self::Delete { .. } => {}
            Self::Drop { offsets, .. } | Self::Requeue { offsets, .. } => {
                out.put_list(offsets, |out, offset| out.put_u64_le(*offset));
            }
            Self::Fetch { member, max, .. } => {
                out.put_u64_le(*member);
                out.put_u32_le(*max);
            }
            Self::Join { name, .. } => put_text(&mut out, name),
            Self::KeepAlive { member, .. } | Self::Leave { member, .. } => out.put_u64_le(*member),
            Self::Settle { member, verdict, deliveries, .. } => {
                out.put_u64_le(*member);
                put_verdict(&mut out, *verdict);
                put_settlements(&mut out, deliveries);
            }
            Self::Tick { id, wheel, round, .. } => {
                out.put_u64_le(*id);
                out.put_u8(wheel.number());
                out.put_u64_le(*round);
            }
        }
        out.freeze()
    }

    /// Decodes a command.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the input is malformed, or a name, option or count is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        let mut input = bytes;
        let command = read_command(&mut input).and_then(|command| input.end().map(|()| command));
        let command = command.map_err(|Malformed| Refusal::Malformed)?;
        command.check()?;
        Ok(command)
    }

    fn check(&self) -> Result<(), Refusal> {
        check_name(self.group())?;
        match self {
            Self::Create { options, .. } => options.check(),
            Self::Drop { offsets, .. } | Self::Requeue { offsets, .. } => check_count(offsets),
            Self::Join { name, .. } => check_name(name),
            Self::Settle { verdict, deliveries, .. } => {
                verdict.check()?;
                check_count(deliveries)
            }
            Self::Delete { .. }
            | Self::Fetch { .. }
            | Self::KeepAlive { .. }
            | Self::Leave { .. }
            | Self::Tick { .. } => Ok(()),
        }
    }

    const fn number(&self) -> u8 {
        match self {
            Self::Create { .. } => 0,
            Self::Delete { .. } => 1,
            Self::Join { .. } => 2,
            Self::Leave { .. } => 3,
            Self::KeepAlive { .. } => 4,
            Self::Fetch { .. } => 5,
            Self::Settle { .. } => 6,
            Self::Requeue { .. } => 7,
            Self::Drop { .. } => 8,
            Self::Tick { .. } => 9,
        }
    }
}

impl GroupQuery {
    /// Encodes the query.
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Groups { after, max } => {
                out.put_u8(0);
                put_text(&mut out, after);
                out.put_u32_le(*max);
            }
            Self::Status { group } => {
                out.put_u8(1);
                put_text(&mut out, group);
            }
            Self::Members { group, from, max } | Self::Dead { group, from, max } => {
                out.put_u8(if matches!(self, Self::Members { .. }) { 2 } else { 3 });
                put_text(&mut out, group);
                out.put_u64_le(*from);
                out.put_u32_le(*max);
            }
            Self::Ready { group, member } => {
                out.put_u8(4);
                put_text(&mut out, group);
                out.put_u64_le(*member);
            }
        }
        out.freeze()
    }

    /// Decodes a query.
    ///
    /// # Errors
    ///
    /// [`Refusal`]: the input is malformed, or a name is invalid.
    pub fn decode(bytes: &[u8]) -> Result<Self, Refusal> {
        let mut input = bytes;
        let query = read_query(&mut input).and_then(|query| input.end().map(|()| query));
        let query = query.map_err(|Malformed| Refusal::Malformed)?;
        match &query {
            // An empty name requests the first page.
            Self::Groups { after, .. } if after.is_empty() => {}
            Self::Groups { after: name, .. }
            | Self::Dead { group: name, .. }
            | Self::Members { group: name, .. }
            | Self::Ready { group: name, .. }
            | Self::Status { group: name } => check_name(name)?,
        }
        Ok(query)
    }
}

impl Verdict {
    fn check(self) -> Result<(), Refusal> {
        match self {
            Self::Again { after } if after > TIMEOUT_MAX => Err(Refusal::InvalidOptions),
            Self::Ack | Self::Again { .. } | Self::Bury | Self::Extend | Self::Release => Ok(()),
        }
    }
}

fn check_count<T>(items: &[T]) -> Result<(), Refusal> {
    if items.len() <= BATCH_MAX { Ok(()) } else { Err(Refusal::Malformed) }
}

fn read_command(input: &mut &[u8]) -> Result<GroupCommand, Malformed> {
    let number = input.u8()?;
    let group = input.text()?;
    Ok(match number {
        0 => {
            GroupCommand::Create { group, start: read_start(input)?, options: read_options(input)? }
        }
        1 => GroupCommand::Delete { group },
        2 => GroupCommand::Join { group, name: input.text()? },
        3 => GroupCommand::Leave { group, member: input.u64()? },
        4 => GroupCommand::KeepAlive { group, member: input.u64()? },
        5 => GroupCommand::Fetch { group, member: input.u64()?, max: input.u32()? },
        6 => GroupCommand::Settle {
            group,
            member: input.u64()?,
            verdict: read_verdict(input)?,
            deliveries: read_settlements(input)?,
        },
        7 => GroupCommand::Requeue { group, offsets: input.list(Reader::u64)? },
        8 => GroupCommand::Drop { group, offsets: input.list(Reader::u64)? },
        9 => GroupCommand::Tick {
            group,
            id: input.u64()?,
            wheel: read_wheel(input)?,
            round: input.u64()?,
        },
        _ => return Err(Malformed),
    })
}

fn read_query(input: &mut &[u8]) -> Result<GroupQuery, Malformed> {
    let number = input.u8()?;
    let group = input.text()?;
    Ok(match number {
        0 => GroupQuery::Groups { after: group, max: input.u32()? },
        1 => GroupQuery::Status { group },
        2 => GroupQuery::Members { group, from: input.u64()?, max: input.u32()? },
        3 => GroupQuery::Dead { group, from: input.u64()?, max: input.u32()? },
        4 => GroupQuery::Ready { group, member: input.u64()? },
        _ => return Err(Malformed),
    })
}

fn read_wheel(input: &mut &[u8]) -> Result<WheelKind, Malformed> {
    let number = input.u8()?;
    WheelKind::ALL.into_iter().find(|kind| kind.number() == number).ok_or(Malformed)
}

pub(super) fn put_settlements(out: &mut BytesMut, deliveries: &[Settlement]) {
    out.put_list(deliveries, |out, settled| {
        out.put_u64_le(settled.offset);
        out.put_u64_le(settled.delivery);
    });
}

pub(super) fn read_settlements(input: &mut &[u8]) -> Result<Vec<Settlement>, Malformed> {
    input.list(|input| Ok(Settlement { offset: input.u64()?, delivery: input.u64()? }))
}

pub(super) fn put_start(out: &mut BytesMut, start: Start) {
    match start {
        Start::First => out.put_u8(0),
        Start::End => out.put_u8(1),
        Start::Offset(offset) => {
            out.put_u8(2);
            out.put_u64_le(offset);
        }
    }
}

pub(super) fn read_start(input: &mut &[u8]) -> Result<Start, Malformed> {
    match input.u8()? {
        0 => Ok(Start::First),
        1 => Ok(Start::End),
        2 => input.u64().map(Start::Offset),
        _ => Err(Malformed),
    }
}

fn put_verdict(out: &mut BytesMut, verdict: Verdict) {
    match verdict {
        Verdict::Ack => out.put_u8(0),
        Verdict::Again { after } => {
            out.put_u8(1);
            // Round up, so that the record is not redelivered early.
            put_millis(out, after.saturating_add(Duration::from_nanos(999_999)));
        }
        Verdict::Bury => out.put_u8(2),
        Verdict::Extend => out.put_u8(3),
        Verdict::Release => out.put_u8(4),
    }
}

fn read_verdict(input: &mut &[u8]) -> Result<Verdict, Malformed> {
    match input.u8()? {
        0 => Ok(Verdict::Ack),
        1 => Ok(Verdict::Again { after: Duration::from_millis(input.u64()?) }),
        2 => Ok(Verdict::Bury),
        3 => Ok(Verdict::Extend),
        4 => Ok(Verdict::Release),
        _ => Err(Malformed),
    }
}
