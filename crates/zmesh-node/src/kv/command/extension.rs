//! The commands and queries of feature level 4, which the exhaustive [`Command`](super::Command)
//! and [`Query`](super::Query) cannot hold.
//!
//! ```text
//! command   12 | edit                                    EDIT
//!           13 | id u64                                  PIN the current state, or renew the pin
//!           14 | id u64                                  UNPIN
//!           15 | eviction u8                             EVICTION
//!           16 | ceiling                                 CEILING
//! query     13 | events query without its number         ROW EVENTS of the keys in its range
//!           14                                           USAGE
//!           15 | entries query without its number        ENTRIES
//! response  13 | revision u64 | clock                    pinned
//!           14 | clock | expiring u64 | leases u64 | evicted u64 | expired u64 | reserve u64
//!              | is full u8 | eviction u8 | response to STATE        usage
//!           15 | ceiling | configured limits | usage     usage under a ceiling
//! ceiling   0 none, 1, or 2 explicit: u64 | bytes u64
//! ```
//!
//! Pure. See the [parent module](super) for the encoding of lengths and numbers.

use bytes::{BufMut, Bytes, BytesMut};

use super::attributes::LogTime;
use super::ceiling::Ceiling;
use super::edit::Edit;
use super::entries::EntriesQuery;
use super::{EventQuery, InvalidCommand, InvalidResponse, Limits, Response, State};
use crate::codec::{Malformed, Reader};

const EDIT: u8 = 12;
const PIN: u8 = 13;
const UNPIN: u8 = 14;
const EVICTION: u8 = 15;
const CEILING: u8 = 16;

const ROW_EVENTS: u8 = 13;
const USAGE: u8 = 14;
const ENTRIES: u8 = 15;

const PINNED: u8 = 13;
const CAPPED_USAGE: u8 = 15;

/// A command of feature level 4.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ExtendedCommand {
    Edit(Edit),
    Eviction(Eviction),
    Pin { id: u64 },
    Unpin { id: u64 },
    Ceiling(Option<Ceiling>),
}

/// A query that members of earlier releases refuse.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum ExtendedQuery {
    /// The changes of the rows that store the keys in the query's range.
    RowEvents(EventQuery),
    Usage,
    Entries(EntriesQuery),
}

/// What a full store does with a write that needs space.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Eviction {
    /// It rejects the write.
    #[default]
    Off = 0,
    /// It deletes keys that have an expiry, least recently written first.
    Expiring = 1,
}

/// How much of its capacity the store uses.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq, serde::Serialize)]
#[non_exhaustive]
pub struct Usage {
    /// The size and the limits.
    #[serde(flatten)]
    pub state: State,
    /// The number of keys that have an expiry.
    pub expiring: u64,
    /// The number of leases.
    pub leases: u64,
    /// The number of keys that the responding replica has evicted since it started.
    pub evicted: u64,
    /// The number of expired keys that the responding replica has deleted since it started.
    #[doc(hidden)]
    #[serde(skip)]
    pub expired: u64,
    /// The bytes beyond the limit that only locks, leased keys and queue consumers may use.
    pub reserve_bytes: u64,
    /// Whether the store rejects ordinary writes for lack of space, or is about to.
    pub is_full: bool,
    /// The eviction policy.
    pub eviction: Eviction,
    #[doc(hidden)]
    #[serde(skip)]
    pub time: LogTime,
    #[doc(hidden)]
    #[serde(skip)]
    pub ceiling: Option<Ceiling>,
    /// Set exactly if `ceiling` is.
    #[doc(hidden)]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configured_limits: Option<Limits>,
}

/// The response to [`ExtendedCommand::Pin`].
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Pinned {
    pub revision: u64,
    pub time: LogTime,
}

impl ExtendedCommand {
    /// Whether the bytes start like one of these commands.
    pub fn is_one(bytes: &[u8]) -> bool {
        matches!(bytes.first(), Some(EDIT..=CEILING))
    }

    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::Ceiling(ceiling) => {
                out.put_u8(CEILING);
                Ceiling::numbers(*ceiling).into_iter().for_each(|number| out.put_u64_le(number));
            }
            Self::Edit(edit) => {
                edit.check()?;
                out.put_u8(EDIT);
                edit.write(&mut out);
            }
            Self::Eviction(eviction) => out.put_slice(&[EVICTION, *eviction as u8]),
            Self::Pin { id } => {
                out.put_u8(PIN);
                out.put_u64_le(*id);
            }
            Self::Unpin { id } => {
                out.put_u8(UNPIN);
                out.put_u64_le(*id);
            }
        }
        Ok(out.freeze())
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let mut input = bytes.clone();
        let command = match input.u8()? {
            CEILING => Self::Ceiling(Ceiling::from_numbers([input.u64()?, input.u64()?])?),
            EDIT => Self::Edit(Edit::read(&mut input)?),
            EVICTION => Self::Eviction(Eviction::from_number(input.u8()?)?),
            PIN => Self::Pin { id: input.u64()? },
            UNPIN => Self::Unpin { id: input.u64()? },
            _ => return Err(InvalidCommand::Unknown),
        };
        input.end()?;
        Ok(command)
    }
}

impl ExtendedQuery {
    pub fn encode(&self) -> Result<Bytes, InvalidCommand> {
        let mut out = BytesMut::new();
        match self {
            Self::Entries(entries) => {
                entries.check()?;
                out.put_u8(ENTRIES);
                entries.write(&mut out);
            }
            Self::RowEvents(events) => {
                events.range.check()?;
                out.put_u8(ROW_EVENTS);
                events.write(&mut out);
            }
            Self::Usage => out.put_u8(USAGE),
        }
        Ok(out.freeze())
    }

    /// Decodes a query, or returns `None` if it is not one of these.
    pub fn decode(bytes: &Bytes) -> Option<Self> {
        match &bytes[..] {
            [ENTRIES, ..] => EntriesQuery::read(bytes.slice(1..)).ok().map(Self::Entries),
            [ROW_EVENTS, ..] => EventQuery::read(bytes.slice(1..)).ok().map(Self::RowEvents),
            [USAGE] => Some(Self::Usage),
            _ => None,
        }
    }
}

impl Eviction {
    /// The policy with this stored number.
    #[doc(hidden)]
    pub fn from_number(number: u8) -> Result<Self, Malformed> {
        [Self::Off, Self::Expiring].get(usize::from(number)).copied().ok_or(Malformed)
    }
}

impl Usage {
    /// The limits as they were [set](crate::kv::Kv::limits). Those in [`state`](Self::state) are in
    /// force, and are lower if a member has too little memory.
    pub fn configured(&self) -> Limits {
        self.configured_limits.unwrap_or(self.state.limits)
    }

    /// Milliseconds since the Unix epoch on the store's replicated clock, or `None` while a member
    /// runs a release without that clock.
    pub fn unix_ms(&self) -> Option<u64> {
        (self.time.now > 0).then(|| self.time.to_wall(self.time.now))
    }

    #[doc(hidden)]
    pub fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        if self.ceiling.is_some() {
            out.put_u8(CAPPED_USAGE);
            let numbers = Ceiling::numbers(self.ceiling).into_iter();
            numbers.chain(self.configured().numbers()).for_each(|number| out.put_u64_le(number));
        }
        out.put_u8(USAGE);
        self.time.write(&mut out);
        for number in [self.expiring, self.leases, self.evicted, self.expired, self.reserve_bytes] {
            out.put_u64_le(number);
        }
        out.put_slice(&[u8::from(self.is_full), self.eviction as u8]);
        Response::State(self.state).write(&mut out);
        out.freeze()
    }

    /// Decodes the response to `USAGE`, or to `STATE` from a member of an earlier release.
    #[doc(hidden)]
    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidResponse> {
        let (mut input, mut usage) = (bytes.clone(), Self::default());
        if input.first() == Some(&CAPPED_USAGE) {
            input.u8()?;
            let ceiling = Ceiling::from_numbers([input.u64()?, input.u64()?])?;
            usage.ceiling = Some(ceiling.ok_or(InvalidResponse)?);
            usage.configured_limits = Some(Limits::read(&mut input)?);
        }
        if input.first() == Some(&USAGE) {
            input.u8()?;
            usage.time = LogTime::read(&mut input)?;
            (usage.expiring, usage.leases) = (input.u64()?, input.u64()?);
            (usage.evicted, usage.expired) = (input.u64()?, input.u64()?);
            usage.reserve_bytes = input.u64()?;
            (usage.is_full, usage.eviction) = (input.flag()?, Eviction::from_number(input.u8()?)?);
        }
        let Response::State(state) = Response::decode(&input)? else { return Err(InvalidResponse) };
        Ok(Self { state, ..usage })
    }
}

impl Pinned {
    pub fn encode(self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u8(PINNED);
        out.put_u64_le(self.revision);
        self.time.write(&mut out);
        out.freeze()
    }

    pub fn decode(bytes: &Bytes) -> Result<Self, InvalidResponse> {
        let mut input = bytes.clone();
        let PINNED = input.u8()? else { return Err(InvalidResponse) };
        Ok(Self { revision: input.u64()?, time: LogTime::read(&mut input)? })
    }
}
