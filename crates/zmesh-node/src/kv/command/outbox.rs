//! The commands of the outbox: transactions that also append and acknowledge, feeds, and the
//! relay's progress.
//!
//! ```text
//! command  17 | source u64 | checked u64 | edit | output | other output          TRANSACT
//!          18 | 0 | source u64 | feed                                             CREATE a feed
//!          18 | 1 | name                                                          DELETE a feed
//!          18 | 2 | topic                                                         COPY current keys
//!          19 | 0 | lane | through u128 | count u32 | (group | runs)...          CONFIRM
//!          19 | 1 | lane | reason                                                 BLOCK
//!          19 | 2 | group                                                         FORGET
//!          20 | 0 | topic | revision u64                                          DISCARD
//!          20 | 1 | source u64 | origin u64 | sequence u128 | parcel              RESTORE
//!          20 | 2 | group | runs                                                  PROCESSED
//! output   count u32 | parcel... | count u32 | job...
//! parcel   topic | must exist u8 | records u32 | bytes u32 | record...
//! job      group | epoch u64 | offset u64
//! group    topic | name | id u64
//! lane     topic | 0 records, 1 acknowledgements
//! feed     name | topic | prefix | record bytes max u32 | is copying u8 | next key if so
//! ```
//!
//! `source` is a random number, which becomes the store's id in the log if it has none yet. Names
//! have a length of one byte, and `reason` is encoded like a key. Pure.

mod query;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::edit::Edit;
use super::{InvalidCommand, KEY_BYTES_MAX};
use crate::codec::{Malformed, Reader, Writer};
use crate::log::is_name;
use crate::log::relayed::{Parcel, Run, name};
pub use crate::log::{GroupId, Job};
pub use query::{Backlog, Entry, Item, OutboxQuery, OutboxResponse};

/// Maximum topics per branch of a transaction, and maximum deliveries.
pub const OUTPUTS_MAX: usize = 1_024;
/// Maximum feeds per store.
pub const FEEDS_MAX: usize = 256;
/// Maximum bytes of the reason why a lane is blocked.
pub const REASON_BYTES_MAX: usize = 512;

const TRANSACT: u8 = 17;
const FEED: u8 = 18;
const PROGRESS: u8 = 19;
const REPAIR: u8 = 20;

#[derive(Clone, Debug, Eq, PartialEq)]
pub enum OutboxCommand {
    Transact {
        source: u64,
        /// A revision after which the consumer groups of the jobs were seen to exist, or 0.
        checked: u64,
        edit: Edit,
        outputs: [Output; 2],
    },
    CreateFeed {
        source: u64,
        feed: Feed,
    },
    /// Fails if the feed could not be created, and changes nothing.
    CheckFeed {
        feed: Feed,
    },
    DeleteFeed {
        name: Bytes,
    },
    /// Adds the next current keys of the topic's feeds to the outbox.
    CopyKeys {
        topic: Bytes,
    },
    /// Removes the entries that the log has accepted.
    Confirm {
        lane: Lane,
        through: u128,
        settled: Vec<(GroupId, Vec<Run>)>,
    },
    /// Records why the log does not accept the lane's first entry.
    Block {
        lane: Lane,
        reason: String,
    },
    /// Removes some of a topic's records up to a revision.
    Discard {
        topic: Bytes,
        revision: u64,
    },
    /// Adds the parcel that had this sequence number in the store `origin`, unless it or a later
    /// one for its topic was added before.
    Restore {
        source: u64,
        origin: u64,
        sequence: u128,
        parcel: Parcel,
    },
    /// Removes some of what a deleted consumer group has processed.
    Forget {
        group: GroupId,
    },
    /// Adds what a consumer group has processed in the cluster that it was copied from.
    Processed {
        group: GroupId,
        runs: Vec<Run>,
    },
}

/// What one branch of a transaction adds to the outbox.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub struct Output {
    pub parcels: Vec<Parcel>,
    pub jobs: Vec<Job>,
}

/// One queue of the outbox. Lanes do not wait for each other.
#[derive(Clone, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Lane {
    pub topic: Bytes,
    /// Whether it holds acknowledgements instead of records.
    pub is_acks: bool,
}

/// A feed, which appends every change of the keys with a prefix to a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Feed {
    /// The name of the feed.
    pub name: String,
    /// The topic.
    pub topic: String,
    /// The prefix of the keys.
    pub prefix: Bytes,
    /// The topic's record limit when the feed was created. A value that would exceed it is
    /// described instead of copied.
    pub record_bytes_max: u32,
    /// While the feed still copies the keys that existed at its creation, the next of them.
    pub copying: Option<Bytes>,
}

impl OutboxCommand {
    /// Whether the bytes start like one of these commands.
    pub fn is_one(bytes: &[u8]) -> bool {
        matches!(bytes.first(), Some(TRANSACT..=REPAIR))
    }

    /// Whether the bytes start like a transaction, which may start a TTL.
    pub fn starts_ttl(bytes: &[u8]) -> bool {
        bytes.first() == Some(&TRANSACT)
    }

    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        self.check()?;
        let mut out = BytesMut::new();
        match self {
            Self::Transact { source, checked, edit, outputs } => {
                out.put_u8(TRANSACT);
                out.put_u64_le(*source);
                out.put_u64_le(*checked);
                edit.write(&mut out);
                for Output { parcels, jobs } in outputs {
                    out.put_list(parcels, |out, parcel| parcel.write(out));
                    out.put_list(jobs, put_job);
                }
            }
            Self::CreateFeed { source, feed } => {
                out.put_slice(&[FEED, 0]);
                out.put_u64_le(*source);
                feed.write(&mut out);
            }
            Self::CheckFeed { feed } => {
                out.put_slice(&[FEED, 3]);
                feed.write(&mut out);
            }
            Self::DeleteFeed { name } => {
                out.put_slice(&[FEED, 1]);
                out.put_name(name);
            }
            Self::CopyKeys { topic } => {
                out.put_slice(&[FEED, 2]);
                out.put_name(topic);
            }
            Self::Confirm { lane, through, settled } => {
                out.put_slice(&[PROGRESS, 0]);
                lane.write(&mut out);
                out.put_u128_le(*through);
                out.put_list(settled, |out, (group, runs)| put_runs(out, group, runs));
            }
            Self::Block { lane, reason } => {
                out.put_slice(&[PROGRESS, 1]);
                lane.write(&mut out);
                out.put_key(reason.as_bytes());
            }
            Self::Discard { topic, revision } => {
                out.put_slice(&[REPAIR, 0]);
                out.put_name(topic);
                out.put_u64_le(*revision);
            }
            Self::Restore { source, origin, sequence, parcel } => {
                out.put_slice(&[REPAIR, 1]);
                out.put_u64_le(*source);
                out.put_u64_le(*origin);
                out.put_u128_le(*sequence);
                parcel.write(&mut out);
            }
            Self::Forget { group } => {
                out.put_slice(&[PROGRESS, 2]);
                put_group(&mut out, group);
            }
            Self::Processed { group, runs } => {
                out.put_slice(&[REPAIR, 2]);
                put_runs(&mut out, group, runs);
            }
        }
        Ok(out.freeze())
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let input = &mut bytes.clone();
        let kind = input.u8()?;
        let command = match (kind, if kind == TRANSACT { 0 } else { input.u8()? }) {
            (TRANSACT, _) => {
                let (source, checked, edit) = (input.u64()?, input.u64()?, Edit::read(input)?);
                let mut output = || -> Result<Output, Malformed> {
                    Ok(Output { parcels: input.list(Parcel::read)?, jobs: input.list(read_job)? })
                };
                Self::Transact { source, checked, edit, outputs: [output()?, output()?] }
            }
            (FEED, 0) => Self::CreateFeed { source: input.u64()?, feed: Feed::read(input)? },
            (FEED, 1) => Self::DeleteFeed { name: name(input)? },
            (FEED, 2) => Self::CopyKeys { topic: name(input)? },
            (FEED, 3) => Self::CheckFeed { feed: Feed::read(input)? },
            (PROGRESS, 0) => Self::Confirm {
                lane: Lane::read(input)?,
                through: input.try_get_u128_le().map_err(Malformed::from)?,
                settled: input.list(|it| Ok((read_group(it)?, Run::read_all(it)?)))?,
            },
            (PROGRESS, 1) => Self::Block { lane: Lane::read(input)?, reason: read_reason(input)? },
            (PROGRESS, 2) => Self::Forget { group: read_group(input)? },
            (REPAIR, 2) => {
                Self::Processed { group: read_group(input)?, runs: Run::read_all(input)? }
            }
            (REPAIR, 0) => Self::Discard { topic: name(input)?, revision: input.u64()? },
            (REPAIR, 1) => Self::Restore {
                source: input.u64()?,
                origin: input.u64()?,
                sequence: input.try_get_u128_le().map_err(Malformed::from)?,
                parcel: Parcel::read(input)?,
            },
            _ => return Err(InvalidCommand::Unknown),
        };
        input.end()?;
        command.check().map(|()| command)
    }

    fn check(&self) -> Result<(), InvalidCommand> {
        let named = |name: &[u8]| if is_name(name) { Ok(()) } else { Err(InvalidCommand::Name) };
        match self {
            Self::Transact { edit, outputs, .. } => {
                if outputs.iter().any(|it| it.parcels.len().max(it.jobs.len()) > OUTPUTS_MAX) {
                    return Err(InvalidCommand::Outputs);
                }
                outputs.iter().flat_map(|it| &it.parcels).try_for_each(|it| named(&it.topic))?;
                edit.check()
            }
            Self::CheckFeed { feed } | Self::CreateFeed { feed, .. } => {
                let mut keys = feed.copying.iter().chain([&feed.prefix]);
                if keys.any(|key| key.len() > KEY_BYTES_MAX) {
                    return Err(InvalidCommand::Key);
                }
                named(feed.name.as_bytes()).and_then(|_| named(feed.topic.as_bytes()))
            }
            Self::Block { reason, .. } if reason.len() > REASON_BYTES_MAX => {
                Err(InvalidCommand::Value)
            }
            Self::Block { lane, .. } | Self::Confirm { lane, .. } => named(&lane.topic),
            Self::Forget { group } | Self::Processed { group, .. } => {
                named(&group.topic).and_then(|()| named(group.name.as_bytes()))
            }
            Self::CopyKeys { topic: name }
            | Self::DeleteFeed { name }
            | Self::Discard { topic: name, .. }
            | Self::Restore { parcel: Parcel { topic: name, .. }, .. } => named(name),
        }
    }
}

impl Lane {
    pub fn records(topic: Bytes) -> Self {
        Self { topic, is_acks: false }
    }

    pub fn write(&self, out: &mut BytesMut) {
        out.put_name(&self.topic);
        out.put_u8(u8::from(self.is_acks));
    }

    pub fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        Ok(Self { topic: name(input)?, is_acks: input.flag()? })
    }
}

impl Feed {
    /// Creates a feed that copies no keys.
    #[doc(hidden)]
    pub fn new(name: String, topic: String, prefix: Bytes, record_bytes_max: u32) -> Self {
        Self { name, topic, prefix, record_bytes_max, copying: None }
    }

    #[doc(hidden)]
    pub fn write(&self, out: &mut BytesMut) {
        out.put_name(self.name.as_bytes());
        out.put_name(self.topic.as_bytes());
        out.put_key(&self.prefix);
        out.put_u32_le(self.record_bytes_max);
        out.put_u8(u8::from(self.copying.is_some()));
        self.copying.iter().for_each(|key| out.put_key(key));
    }

    #[doc(hidden)]
    pub fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let feed = Self::new(input.text()?, input.text()?, input.key()?, input.u32()?);
        let copying = input.flag()?.then(|| input.key()).transpose()?;
        let is_valid = is_name(feed.name.as_bytes()) && is_name(feed.topic.as_bytes());
        is_valid.then_some(Self { copying, ..feed }).ok_or(Malformed)
    }
}

pub fn put_group(out: &mut BytesMut, group: &GroupId) {
    out.put_name(&group.topic);
    out.put_name(group.name.as_bytes());
    out.put_u64_le(group.id);
}

pub fn read_group(input: &mut Bytes) -> Result<GroupId, Malformed> {
    Ok(GroupId { topic: name(input)?, name: input.text()?, id: input.u64()? })
}

fn put_runs(out: &mut BytesMut, group: &GroupId, runs: &[Run]) {
    put_group(out, group);
    Run::write_all(out, runs);
}

fn put_job(out: &mut BytesMut, job: &Job) {
    put_group(out, &job.group);
    out.put_u64_le(job.epoch);
    out.put_u64_le(job.offset);
}

fn read_job(input: &mut Bytes) -> Result<Job, Malformed> {
    Ok(Job { group: read_group(input)?, epoch: input.u64()?, offset: input.u64()? })
}

fn read_reason(input: &mut Bytes) -> Result<String, Malformed> {
    String::from_utf8(input.key()?.into()).map_err(|_| Malformed)
}
