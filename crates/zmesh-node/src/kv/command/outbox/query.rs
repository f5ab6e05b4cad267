//! The queries and responses of the outbox.
//!
//! ```text
//! query     17 | after u64                                       BACKLOGS that grew after a revision
//!           18 | lane | after u128                               ENTRIES
//!           19                                                   FEEDS
//!           19 | 1                                               consumer GROUPS
//! response  17 | 0 | revision u64 | count u32 | backlog...       backlogs
//!           17 | 1 | source u64 | is copying u8 | reason | count u32 | (sequence u128 | entry)...
//!           17 | 2 | count u32 | feed...                         feeds
//!           17 | 3 | count u32 | group...                        consumer groups
//!           18 | source u64 | response to a transaction          committed
//!           19 | 0 | revision u64 | count u32 | position u32...  processed before
//!           19 | 1 | count u64                                   removed
//!           19 | 2 | revision u64                                unchecked
//! backlog   topic | records u64 | acknowledgements u64 | bytes u64 | oldest ms u64
//!           | is copying u8 | reason, empty for none
//! entry     time ms u64 | 0 transaction, 1 feed | parcel, or time ms u64 | 2 | job
//! ```
//!
//! Pure. See the [parent module](super) for the other fields.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Feed, GroupId, Job, Lane, put_group, put_job, read_group, read_job, read_reason};
use crate::codec::{Malformed, Reader, Writer};
use crate::kv::command::{Response, Settled};
use crate::log::relayed::Parcel;

const BACKLOGS: u8 = 17;
const ENTRIES: u8 = 18;
const FEEDS: u8 = 19;

const FOUND: u8 = 17;
const COMMITTED: u8 = 18;
const SKIPPED: u8 = 19;

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OutboxQuery {
    /// The topics that got work after a revision. As a waiting query, it waits for one.
    Backlogs {
        after: u64,
    },
    /// The next entries of a lane after a sequence number: as many as one append should hold.
    Entries {
        lane: Lane,
        after: u128,
    },
    Feeds,
    /// The consumer groups that have processed a job.
    Groups,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OutboxResponse {
    Backlogs {
        revision: u64,
        backlogs: Vec<Backlog>,
    },
    Entries {
        source: u64,
        is_copying: bool,
        reason: String,
        entries: Vec<(u128, Entry)>,
    },
    Feeds(Vec<Feed>),
    Committed {
        source: u64,
        settled: Settled,
    },
    /// The transaction did not run, because the jobs at these positions were processed before.
    /// Positions count the jobs of both branches.
    Processed {
        revision: u64,
        positions: Vec<u32>,
    },
    /// The number of records, feeds or rows that were removed.
    Removed(u64),
    Groups(Vec<GroupId>),
    /// The transaction did not run, because the consumer group of a job may have been deleted and
    /// forgotten. Look it up again, and repeat the transaction with this revision as `checked`.
    Unchecked {
        revision: u64,
    },
}

/// What the outbox holds for one topic.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct Backlog {
    /// The topic.
    pub topic: String,
    /// The number of records that wait to be appended.
    pub records: u64,
    /// The number of acknowledgements that wait to reach the topic's consumer groups.
    pub acks: u64,
    /// The size of both, as counted against the store's limit.
    pub bytes: u64,
    /// When the oldest of them was committed, in milliseconds since the Unix epoch, or 0.
    pub oldest_ms: u64,
    /// Whether a feed is still copying its initial keys to the topic.
    pub is_copying: bool,
    /// Why the log does not accept the oldest record or acknowledgement, if it has refused it.
    pub blocked: Option<String>,
}

/// One element of a lane.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Entry {
    /// When it was committed, in milliseconds since the Unix epoch.
    pub time: u64,
    pub item: Item,
}

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Item {
    /// All records of one transaction for the topic.
    Records(Parcel),
    /// One record of a feed.
    Change(Parcel),
    Ack(Job),
}

impl OutboxQuery {
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Backlogs { after } => {
                out.put_u8(BACKLOGS);
                out.put_u64_le(*after);
            }
            Self::Entries { lane, after } => {
                out.put_u8(ENTRIES);
                lane.write(&mut out);
                out.put_u128_le(*after);
            }
            Self::Feeds => out.put_u8(FEEDS),
            Self::Groups => out.put_slice(&[FEEDS, 1]),
        }
        out.freeze()
    }

    /// Decodes a query, or returns `None` if it is not one of these.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        match &bytes[..] {
            [BACKLOGS, after @ ..] => {
                Some(Self::Backlogs { after: u64::from_le_bytes(after.try_into().ok()?) })
            }
            [ENTRIES, ..] => {
                let mut input = bytes.slice(1..);
                let lane = Lane::read(&mut input).ok()?;
                Some(Self::Entries { lane, after: u128::from_le_bytes(input[..].try_into().ok()?) })
            }
            [FEEDS] => Some(Self::Feeds),
            [FEEDS, 1] => Some(Self::Groups),
            _ => None,
        }
    }
}

impl OutboxResponse {
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Backlogs { revision, backlogs } => {
                out.put_slice(&[FOUND, 0]);
                out.put_u64_le(revision);
                out.put_list(&backlogs, |out, backlog| backlog.write(out));
            }
            Self::Entries { source, is_copying, reason, entries } => {
                out.put_slice(&[FOUND, 1]);
                out.put_u64_le(source);
                out.put_u8(u8::from(is_copying));
                out.put_key(reason.as_bytes());
                out.put_list(&entries, |out, (sequence, entry)| {
                    out.put_u128_le(*sequence);
                    entry.write(out);
                });
            }
            Self::Feeds(feeds) => {
                out.put_slice(&[FOUND, 2]);
                out.put_list(&feeds, |out, feed| feed.write(out));
            }
            Self::Committed { source, settled } => {
                out.put_u8(COMMITTED);
                out.put_u64_le(source);
                Response::Transaction(settled).write(&mut out);
            }
            Self::Processed { revision, positions } => {
                out.put_slice(&[SKIPPED, 0]);
                out.put_u64_le(revision);
                out.put_list(&positions, |out, position| out.put_u32_le(*position));
            }
            Self::Groups(groups) => {
                out.put_slice(&[FOUND, 3]);
                out.put_list(&groups, put_group);
            }
            Self::Unchecked { revision } => {
                out.put_slice(&[SKIPPED, 2]);
                out.put_u64_le(revision);
            }
            Self::Removed(count) => {
                out.put_slice(&[SKIPPED, 1]);
                out.put_u64_le(count);
            }
        }
        out.freeze()
    }

    /// Decodes a response. Any other response of the store, such as a failure, is malformed.
    pub fn decode(bytes: &Bytes) -> Result<Self, Malformed> {
        let input = &mut bytes.clone();
        let kind = input.u8()?;
        if kind == COMMITTED {
            let source = input.u64()?;
            let Ok(Response::Transaction(settled)) = Response::decode(input) else {
                return Err(Malformed);
            };
            return Ok(Self::Committed { source, settled });
        }
        let response = match (kind, input.u8()?) {
            (FOUND, 0) => {
                Self::Backlogs { revision: input.u64()?, backlogs: input.list(Backlog::read)? }
            }
            (FOUND, 1) => Self::Entries {
                source: input.u64()?,
                is_copying: input.flag()?,
                reason: read_reason(input)?,
                entries: input.list(|it| Ok((it.try_get_u128_le()?, Entry::read(it)?)))?,
            },
            (FOUND, 2) => Self::Feeds(input.list(Feed::read)?),
            (FOUND, 3) => Self::Groups(input.list(read_group)?),
            (SKIPPED, 0) => {
                Self::Processed { revision: input.u64()?, positions: input.list(Bytes::u32)? }
            }
            (SKIPPED, 1) => Self::Removed(input.u64()?),
            (SKIPPED, 2) => Self::Unchecked { revision: input.u64()? },
            _ => return Err(Malformed),
        };
        input.end().map(|()| response)
    }
}

impl Backlog {
    fn write(&self, out: &mut BytesMut) {
        out.put_name(self.topic.as_bytes());
        for number in [self.records, self.acks, self.bytes, self.oldest_ms] {
            out.put_u64_le(number);
        }
        out.put_u8(u8::from(self.is_copying));
        out.put_key(self.blocked.as_deref().unwrap_or_default().as_bytes());
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self {
            topic: input.text()?,
            records: input.u64()?,
            acks: input.u64()?,
            bytes: input.u64()?,
            oldest_ms: input.u64()?,
            is_copying: input.flag()?,
            blocked: Some(read_reason(input)?).filter(|reason| !reason.is_empty()),
        })
    }
}

impl Entry {
    pub fn write(&self, out: &mut BytesMut) {
        out.put_u64_le(self.time);
        match &self.item {
            Item::Records(parcel) | Item::Change(parcel) => {
                out.put_u8(u8::from(matches!(self.item, Item::Change(_))));
                parcel.write(out);
            }
            Item::Ack(job) => {
                out.put_u8(2);
                put_job(out, job);
            }
        }
    }

    pub fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let time = input.u64()?;
        let item = match input.u8()? {
            0 => Item::Records(Parcel::read(input)?),
            1 => Item::Change(Parcel::read(input)?),
            2 => Item::Ack(read_job(input)?),
            _ => return Err(Malformed),
        };
        Ok(Self { time, item })
    }

    /// The number of records or acknowledgements in an encoded entry, without decoding it.
    pub fn count(encoded: &[u8]) -> u64 {
        let count = || {
            let (&kind, parcel) = encoded.get(size_of::<u64>()..)?.split_first()?;
            let mut count = parcel.get(usize::from(*parcel.first()?) + 2..).filter(|_| kind < 2)?;
            count.u32().ok()
        };
        count().unwrap_or(1).into()
    }

    pub fn parcel(&self) -> Option<&Parcel> {
        match &self.item {
            Item::Records(parcel) | Item::Change(parcel) => Some(parcel),
            Item::Ack(_) => None,
        }
    }
}
