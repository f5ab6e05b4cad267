//! Redis batches and outcomes that are larger than a message, while they travel in parts.
//!
//! A port, or the leader for a prepared script, sends a batch in several entries and then runs it with
//! a short one. An outcome is kept here until its port has read it, so that it survives a failover.
//!
//! ```text
//! in a snapshot   count u64 | for each: id u64 | owner u64 | expiry u64 | bytes u64 | content
//! ```
//!
//! Pure and part of the replicated state. Invariant: no response depends on how a content is divided.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};

use bytes::Bytes;
use zmesh_base::limit::SPOOL_TTL;

use super::store::KeyStore;
use crate::kv::command::{Limits, VALUE_BYTES_MAX};
use crate::replica::InvalidSnapshot;

/// The size of the parts in which a batch or an outcome travels if it is larger than a message.
pub const PART_BYTES: usize = 1 << 20;
/// The largest outcome that needs no spool: one maximum-size value plus overhead.
pub(super) const REPLIES_BYTES_MAX: usize = VALUE_BYTES_MAX + (32 << 10);
/// How many contents of the largest size fit.
const CONTENTS_MAX: usize = 2;
/// The memory of a content without its bytes.
const CONTENT_BYTES: usize = 1 << 10;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Spool(BTreeMap<u64, SpooledContent>);

#[derive(Clone, Debug, Default)]
struct SpooledContent {
    owner: u64,
    /// In log time.
    expiry: u64,
    parts: Vec<Bytes>,
    bytes: usize,
}

/// The largest batch or outcome.
pub(super) fn content_bytes_max(store: &KeyStore) -> usize {
    content_bytes_within(store.limits)
}

pub(super) fn content_bytes_within(limits: Limits) -> usize {
    usize::try_from(limits.bytes_max / 4).unwrap_or(usize::MAX / 4).max(REPLIES_BYTES_MAX)
}

impl Spool {
    /// Adds a part at the end of a content, or starts one at the offset 0. Returns false if the part
    /// does not continue one of this owner's.
    pub(super) fn append(
        &mut self,
        id: u64,
        owner: u64,
        offset: u64,
        part: Bytes,
        now: u64,
    ) -> bool {
        if offset == 0 && self.0.get(&id).is_none_or(|it| it.owner == owner) {
            self.0.insert(id, SpooledContent { owner, ..SpooledContent::default() });
        }
        let content =
            self.0.get_mut(&id).filter(|it| (it.owner, it.bytes as u64) == (owner, offset));
        let Some(content) = content else { return false };
        content.expiry = now + SPOOL_TTL.as_secs() * 1_000;
        content.bytes += part.len();
        content.parts.push(part);
        true
    }

    pub(super) fn remove(&mut self, id: u64, owner: u64) {
        if self.owned(id, owner).is_some() {
            self.0.remove(&id);
        }
    }

    pub(super) fn expire(&mut self, now: u64) {
        if !self.is_empty() {
            self.0.retain(|_, content| content.expiry >= now);
        }
    }

    pub(super) fn next_expiry(&self, after: u64) -> Option<u64> {
        self.0.values().map(|content| content.expiry + 1).filter(|at| *at > after).min()
    }

    pub(super) fn get(&self, id: u64, owner: u64) -> Option<Bytes> {
        Some(self.owned(id, owner)?.parts.concat().into())
    }

    /// Up to one part of an outcome, from an offset.
    pub(super) fn read(&self, id: u64, owner: u64, offset: u64) -> Bytes {
        let Some([whole]) = self.owned(id, owner).map(|it| &it.parts[..]) else {
            return Bytes::new();
        };
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(whole.len());
        whole.slice(start..whole.len().min(start + PART_BYTES))
    }

    /// How many more bytes fit, for a content that has `used` bytes.
    pub(super) fn free_bytes(&self, store: &KeyStore, used: u64) -> usize {
        let largest = content_bytes_max(store);
        let own = largest.saturating_sub(usize::try_from(used).unwrap_or(usize::MAX));
        own.min((CONTENTS_MAX * (largest + CONTENT_BYTES)).saturating_sub(self.bytes()))
    }

    pub(super) fn bytes(&self) -> usize {
        self.0.values().map(|content| CONTENT_BYTES + content.bytes).sum()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        write_numbers(out, &[self.0.len() as u64])?;
        self.0.iter().try_for_each(|(id, SpooledContent { owner, expiry, parts, bytes })| {
            write_numbers(out, &[*id, *owner, *expiry, *bytes as u64])?;
            parts.iter().try_for_each(|part| out.write_all(part))
        })
    }

    pub(super) fn restore(input: &mut dyn Read) -> Result<Self, InvalidSnapshot> {
        let mut spool = Self::default();
        for _ in 0..number(input)? {
            let (id, owner, expiry) = (number(input)?, number(input)?, number(input)?);
            let (length, mut whole) = (number(input)?, Vec::new());
            let bytes = (&mut *input).take(length).read_to_end(&mut whole)?;
            let is_next = spool.0.last_key_value().is_none_or(|(last, _)| *last < id);
            if bytes as u64 != length || !is_next || expiry >= 1 << 48 {
                return Err(InvalidSnapshot::new("invalid spool"));
            }
            spool.0.insert(id, SpooledContent { owner, expiry, parts: vec![whole.into()], bytes });
        }
        if spool.is_empty() { Err(InvalidSnapshot::new("empty spool")) } else { Ok(spool) }
    }

    fn owned(&self, id: u64, owner: u64) -> Option<&SpooledContent> {
        self.0.get(&id).filter(|content| content.owner == owner)
    }
}

fn write_numbers(out: &mut dyn Write, numbers: &[u64]) -> io::Result<()> {
    out.write_all(&Vec::from_iter(numbers.iter().flat_map(|number| number.to_le_bytes())))
}

fn number(input: &mut dyn Read) -> io::Result<u64> {
    let mut bytes = [0; 8];
    input.read_exact(&mut bytes).map(|()| u64::from_le_bytes(bytes))
}

impl Eq for SpooledContent {}

impl PartialEq for SpooledContent {
    fn eq(&self, other: &Self) -> bool {
        (self.owner, self.expiry) == (other.owner, other.expiry)
            && self.parts.iter().flatten().eq(other.parts.iter().flatten())
    }
}
