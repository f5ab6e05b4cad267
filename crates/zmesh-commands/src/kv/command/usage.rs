//! How much of its capacity the store uses, and what it does when it is full.
//!
//! Pure.

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::internals;

use super::attributes::LogTime;
use super::ceiling::Ceiling;
use super::encodings::OptionalCeiling;
use super::{InvalidResponse, Limits, State};
use crate::codec::{Encoding, Malformed, Plain, Reader, Tagged, Wire};

/// The tags of the parts of an encoded [`Usage`]. Only the last is required.
const CEILING: u8 = 15;
const COUNTS: u8 = 14;
const STATE: u8 = 9;

/// What a full store does with a write that needs space.
#[derive(
    Clone, Copy, Debug, Default, Eq, PartialEq, serde::Deserialize, serde::Serialize, Wire,
)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum Eviction {
    /// It rejects the write.
    #[default]
    #[wire(tag = 0)]
    Off = 0,
    /// It deletes keys that have an expiry, least recently written first.
    #[wire(tag = 1)]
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
    #[serde(skip)]
    pub expired: u64,
    /// The bytes beyond the limit that only locks, leased keys and queue consumers may use.
    pub reserve_bytes: u64,
    /// Whether the store rejects ordinary writes for lack of space, or is about to.
    pub is_full: bool,
    /// The eviction policy.
    pub eviction: Eviction,
    /// A reading of the store's replicated clock.
    #[serde(skip)]
    pub time: LogTime,
    /// How much the smallest member can hold, if that is known.
    #[serde(skip)]
    pub ceiling: Option<Ceiling>,
    /// Set exactly if `ceiling` is.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub configured_limits: Option<Limits>,
}

#[internals]
impl Eviction {
    /// The policy with this stored number.
    #[internal]
    pub(crate) fn from_number(number: u8) -> Result<Self, Malformed> {
        [Self::Off, Self::Expiring].get(usize::from(number)).copied().ok_or(Malformed)
    }
}

#[internals]
impl Usage {
    /// The limits as they were set with `Kv::limits`. Those in [`state`](Self::state) are in
    /// force, and are lower if a member has too little memory.
    pub fn configured(&self) -> Limits {
        self.configured_limits.unwrap_or(self.state.limits)
    }

    /// Milliseconds since the Unix epoch on the store's replicated clock, or `None` until that
    /// clock has started.
    pub fn unix_ms(&self) -> Option<u64> {
        (self.time.now > 0).then(|| self.time.to_wall(self.time.now))
    }

    #[internal]
    pub(crate) fn encode(&self) -> Bytes {
        self.to_bytes()
    }

    /// Decodes the usage, or the state from a member of an earlier release.
    #[internal]
    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, InvalidResponse> {
        Ok(Self::from_bytes(bytes.clone())?)
    }
}

impl Wire for Usage {
    type Error = Malformed;

    fn size(&self) -> usize {
        size_of::<Self>()
    }

    fn write(&self, out: &mut BytesMut) {
        if self.ceiling.is_some() {
            Tagged::<CEILING, OptionalCeiling>::write(&self.ceiling, out);
            self.configured().write(out);
        }
        Tagged::<COUNTS>::write(&self.time, out);
        for number in [self.expiring, self.leases, self.evicted, self.expired, self.reserve_bytes] {
            out.put_u64_le(number);
        }
        <(Plain, Plain)>::write(&(self.is_full, self.eviction), out);
        Tagged::<STATE>::write(&self.state, out);
    }

    fn read(input: &mut Bytes) -> Result<Self, Malformed> {
        let mut usage = Self::default();
        if input.starts_with(&[CEILING]) {
            let ceiling = Tagged::<CEILING, OptionalCeiling>::read(input)?;
            usage.ceiling = Some(ceiling.ok_or(Malformed)?);
            usage.configured_limits = Some(Limits::read(input)?);
        }
        if input.starts_with(&[COUNTS]) {
            usage.time = Tagged::<COUNTS>::read(input)?;
            usage.expiring = input.u64()?;
            usage.leases = input.u64()?;
            usage.evicted = input.u64()?;
            usage.expired = input.u64()?;
            usage.reserve_bytes = input.u64()?;
            (usage.is_full, usage.eviction) = (input.flag()?, Eviction::read(input)?);
        }
        Ok(Self { state: Tagged::<STATE>::read(input)?, ..usage })
    }
}
