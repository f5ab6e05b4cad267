//! The consumer group operations that need the replicated clock of feature level 4.
//!
//! ```text
//! command   16 | group | start | options | policy                       create
//!           17 | group | member u64 | settlements                       retry
//!           18 | group | member u64 | settlements | from u64 | until u64   skip
//! query     16                                                          policies
//! response  16 | (group | policy | blocked keys u64 | blocked records u64
//!                | repeats u64) list
//! ```
//!
//! The fields are those of [commands](super::command) and [policies](super::policy). Earlier
//! releases refuse all of these as malformed. Pure; decoding never panics.

use std::collections::BTreeMap;
use std::ops::Range;

use bytes::{BufMut, Bytes, BytesMut};

use super::command::{put_settlements, put_start, read_settlements, read_start};
use super::fields::{put_options, put_text, read_options};
use super::options::{BATCH_MAX, GroupOptions, Start, check_name};
use super::policy::{GroupPolicy, PolicyStatus};
use super::refusal::Refusal;
use super::response::Settlement;
use crate::codec::{Malformed, Reader, Writer};

/// The query for the [`Policies`] of a topic.
pub const POLICIES_QUERY: &[u8] = &[POLICIES];

const CREATE: u8 = 16;
const RETRY: u8 = 17;
const SKIP: u8 = 18;
const POLICIES: u8 = 16;

/// The policy status of each consumer group of a topic, by name.
pub type Policies = BTreeMap<String, PolicyStatus>;

/// A command that a released [`GroupCommand`](super::GroupCommand) cannot express.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ExtendedCommand {
    /// Creates a consumer group with a policy.
    Create { group: String, start: Start, options: GroupOptions, policy: GroupPolicy },
    /// Reports failed deliveries, which are redelivered after the backoff.
    Retry { group: String, member: u64, deliveries: Vec<Settlement> },
    /// Reports deliveries whose records were compacted away, and a range without any record.
    Skip { group: String, member: u64, deliveries: Vec<Settlement>, gap: Range<u64> },
}

impl ExtendedCommand {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Create { group, start, options, policy } => {
                out.put_u8(CREATE);
                put_text(&mut out, group);
                put_start(&mut out, *start);
                put_options(&mut out, options);
                policy.put(&mut out);
            }
            Self::Retry { group, member, deliveries } => {
                out.put_u8(RETRY);
                put_text(&mut out, group);
                out.put_u64_le(*member);
                put_settlements(&mut out, deliveries);
            }
            Self::Skip { group, member, deliveries, gap } => {
                out.put_u8(SKIP);
                put_text(&mut out, group);
                out.put_u64_le(*member);
                put_settlements(&mut out, deliveries);
                out.put_u64_le(gap.start);
                out.put_u64_le(gap.end);
            }
        }
        out.freeze()
    }

    /// Decodes a command, or returns `None` if it is of another kind.
    pub fn decode(bytes: &[u8]) -> Option<Result<Self, Refusal>> {
        let (&number @ (CREATE | RETRY | SKIP), mut input) = bytes.split_first()? else {
            return None;
        };
        let command = Self::read(number, &mut input).and_then(|it| input.end().map(|()| it));
        Some(command.map_err(|Malformed| Refusal::Malformed).and_then(Self::checked))
    }

    fn read(number: u8, input: &mut &[u8]) -> Result<Self, Malformed> {
        let group = input.text()?;
        if number == CREATE {
            let (start, options) = (read_start(input)?, read_options(input)?);
            return Ok(Self::Create { group, start, options, policy: GroupPolicy::read(input)? });
        }
        let (member, deliveries) = (input.u64()?, read_settlements(input)?);
        let is_in_limit = deliveries.len() <= BATCH_MAX;
        if number == RETRY {
            return is_in_limit
                .then_some(Self::Retry { group, member, deliveries })
                .ok_or(Malformed);
        }
        let gap = input.u64()?..input.u64()?;
        let is_valid = is_in_limit && !gap.is_empty();
        is_valid.then_some(Self::Skip { group, member, deliveries, gap }).ok_or(Malformed)
    }

    fn checked(self) -> Result<Self, Refusal> {
        match &self {
            Self::Create { group, options, policy, .. } => {
                check_name(group)?;
                options.check()?;
                policy.check()?;
            }
            Self::Retry { group, .. } | Self::Skip { group, .. } => check_name(group)?,
        }
        Ok(self)
    }
}

/// Encodes the response to [`POLICIES_QUERY`].
pub fn encode_policies(policies: &[(&str, PolicyStatus)]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(POLICIES);
    out.put_list(policies, |out, (group, status)| {
        put_text(out, group);
        status.policy.put(out);
        out.put_u64_le(status.blocked_keys);
        out.put_u64_le(status.blocked_records);
        out.put_u64_le(status.repeats);
    });
    out.freeze()
}

/// Decodes the response to [`POLICIES_QUERY`], or returns `None` if it is anything else.
pub fn decode_policies(bytes: &[u8]) -> Option<Policies> {
    let mut input = bytes.strip_prefix(&[POLICIES])?;
    let policies = input.list(|input| {
        let (group, policy) = (input.text()?, GroupPolicy::read(input)?);
        let blocked = (input.u64()?, input.u64()?);
        Ok((group, PolicyStatus::new(policy, blocked, input.u64()?)))
    });
    policies.ok().filter(|_| input.is_empty()).map(Policies::from_iter)
}
