//! What must survive a failover while a Redis command is under way.
//!
//! A port, or the leader for a prepared script, sends a batch that is larger than a message in several
//! entries, and then runs it with a short one. An outcome that its session cannot pin is kept until
//! its port has it, because it may be the only copy of what a pop took. The name of a killed script
//! is kept for as long as its port may repeat it.
//!
//! # Example
//!
//! In a store with a limit of 1 GiB, `LPOP jobs 20` takes 20 elements of 1 MiB.
//!
//! 1. Before the batch runs, [`Spool::outcome_bytes_max`] limits its replies: to two fifths of
//!    the limit, or about 410 MiB, if
//!    the spool is empty. If other contents left too little, the pop would be rolled back, and its
//!    port would send it again.
//! 2. Every replica commits the pop and keeps the outcome under the same id. The response has only
//!    that id and the size.
//! 3. The port reads 21 parts of up to [`PART_BYTES`], since the encoding adds a few bytes. If the
//!    leader fails meanwhile, the next one has the same outcome.
//! 4. The port removes the outcome. If the port has failed, it expires after [`SPOOL_TTL`].
//!
//! # Format
//!
//! ```text
//! in a snapshot   count u64 | for each: id u64 | kind u64 | owner u64 | expiry u64 | bytes u64 | content
//! kind            0 in parts | 1 an outcome that fits a message | 2 a killed script
//! ```
//!
//! Pure and part of the replicated state. Invariant: no response depends on how a content is divided.

use std::collections::BTreeMap;
use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::limit::{OUTAGE_MAX, SPOOL_RESERVE_BYTES, SPOOL_TTL};

use crate::kv::command::{Limits, VALUE_BYTES_MAX};
use crate::replica::InvalidSnapshot;

/// The size of the parts in which a batch or an outcome travels if it is larger than a message.
pub const PART_BYTES: usize = 1 << 20;
/// The largest outcome that fits a message: one maximum-size value plus overhead.
pub(crate) const REPLIES_BYTES_MAX: usize = VALUE_BYTES_MAX + (32 << 10);
/// How long a killed script is remembered. Its port may repeat it throughout an outage.
pub(crate) const ENDING_TTL: Duration = OUTAGE_MAX.saturating_mul(2);
/// The time in which a port usually removes an outcome.
const RECENT: Duration = Duration::from_secs(2);
/// The outcomes up to each of these sizes have a reserve, so that larger ones do not hold them up.
const RESERVED_SIZES: [usize; 3] = [64 << 10, 8 << 10, 1 << 10];
/// The memory of a content without its bytes.
const CONTENT_BYTES: usize = 1 << 10;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(crate) struct Spool(BTreeMap<u64, SpooledContent>);

#[derive(Clone, Debug, Default)]
struct SpooledContent {
    kind: SpooledKind,
    owner: u64,
    /// In log time.
    expiry: u64,
    parts: Vec<Bytes>,
    bytes: usize,
}

/// Each kind has its own memory, so that a pop does not wait for a large transfer, nor refuse one.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum SpooledKind {
    #[default]
    InParts,
    WholeOutcome,
    KilledScript,
}

/// What the spool of a store may hold.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpoolSize {
    /// The largest batch or outcome.
    pub(crate) content: usize,
    /// A quarter of the store's limit. The contents in parts have two of those together.
    quarter: usize,
}

impl SpoolSize {
    /// The record of a script that moves and returns a third of the store needs more than a quarter.
    /// So with [`ExactRedis`](zmesh_base::feature::Feature), one content may take most of the spool.
    pub(crate) fn new(limits: Limits, is_exact: bool) -> Self {
        let size =
            |bytes: u64| usize::try_from(bytes).unwrap_or(usize::MAX / 4).max(REPLIES_BYTES_MAX);
        let quarter = size(limits.bytes_max / 4);
        let content = if is_exact { size(limits.bytes_max / 5 * 2) } else { quarter };
        debug_assert!(content.div_ceil(2) <= quarter, "the largest content fits an empty spool");
        Self { content, quarter }
    }
}

impl Spool {
    /// Adds a part at the end of a content, or starts one at the offset 0. Returns false if the part
    /// does not continue one of this owner's.
    pub(crate) fn append(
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
        content.expiry = after(now, SPOOL_TTL);
        content.bytes += part.len();
        content.parts.push(part);
        true
    }

    /// Keeps an outcome for which there is [space](Self::outcome_bytes_max).
    pub(crate) fn keep_outcome(&mut self, id: u64, owner: u64, outcome: Bytes, now: u64) {
        let is_whole = outcome.len() <= REPLIES_BYTES_MAX;
        if self.append(id, owner, 0, outcome, now) && is_whole {
            self.0.entry(id).and_modify(|it| it.kind = SpooledKind::WholeOutcome);
        }
    }

    pub(crate) fn keep_killed(&mut self, script: u64, now: u64) {
        let kind = SpooledKind::KilledScript;
        let expiry = after(now, ENDING_TTL);
        self.0.entry(script).or_insert(SpooledContent {
            kind,
            expiry,
            ..SpooledContent::default()
        });
    }

    pub(crate) fn killed(&self) -> impl Iterator<Item = u64> {
        self.0.iter().filter(|(_, it)| it.kind == SpooledKind::KilledScript).map(|(id, _)| *id)
    }

    pub(crate) fn remove(&mut self, id: u64, owner: u64) {
        if self.owned(id, owner).is_some() {
            self.0.remove(&id);
        }
    }

    /// Leaves out a step of the clock, such as an outage, in which no port could fetch a content.
    pub(crate) fn postpone(&mut self, millis: u64) {
        self.0.values_mut().for_each(|content| content.expiry += millis);
    }

    pub(crate) fn expire(&mut self, now: u64) {
        if !self.is_empty() {
            self.0.retain(|_, content| content.expiry >= now);
        }
    }

    pub(crate) fn next_expiry(&self, after: u64) -> Option<u64> {
        self.0.values().map(|content| content.expiry + 1).filter(|at| *at > after).min()
    }

    pub(crate) fn get(&self, id: u64, owner: u64) -> Option<Bytes> {
        let content = self.owned(id, owner)?;
        let whole: Vec<u8> = content.parts.concat();
        debug_assert_eq!(whole.len(), content.bytes, "a content counts all its parts");
        Some(whole.into())
    }

    /// Up to one part of an outcome, from an offset.
    pub(crate) fn read(&self, id: u64, owner: u64, offset: u64) -> Bytes {
        let whole = match self.owned(id, owner).map(|it| &it.parts[..]).unwrap_or_default() {
            [whole] => whole.clone(),
            parts => parts.concat().into(),
        };
        debug_assert_eq!(
            whole.len(),
            self.owned(id, owner).map_or(0, |it| it.bytes),
            "a content counts all its parts"
        );
        let start = usize::try_from(offset).unwrap_or(usize::MAX).min(whole.len());
        whole.slice(start..whole.len().min(start + PART_BYTES))
    }

    /// How many more bytes fit, for a content that has `used` bytes.
    pub(crate) fn free_bytes(&self, size: SpoolSize, used: u64) -> usize {
        let own = size.content.saturating_sub(usize::try_from(used).unwrap_or(usize::MAX));
        let all = 2 * (size.quarter + CONTENT_BYTES);
        own.min(all.saturating_sub(self.bytes_where(|it| it.kind == SpooledKind::InParts)))
    }

    /// The largest outcome that can be kept now. The last one that fits may have any size, so
    /// that small ones cannot keep a large one waiting.
    ///
    /// A port that dies leaves its outcomes until they expire. It has removed all but the recent
    /// ones, so those get only half of the memory, and the other ports can go on.
    pub(crate) fn outcome_bytes_max(&self, size: SpoolSize, now: u64) -> usize {
        let half = (size.quarter / 2).max(REPLIES_BYTES_MAX);
        let is_whole = |it: &SpooledContent| it.kind == SpooledKind::WholeOutcome;
        // It was kept at `expiry - SPOOL_TTL`, and is recent until `RECENT` after that.
        let is_recent = |it: &SpooledContent| after(it.expiry, RECENT) > after(now, SPOOL_TTL);
        let recent = self.bytes_where(|it| is_whole(it) && is_recent(it));
        if recent < half && self.bytes_where(is_whole) < 2 * half {
            return self.free_bytes(size, 0).max(REPLIES_BYTES_MAX);
        }
        // Only the reserves are left: find the largest size whose reserve has space. An outcome is
        // somewhat larger than its replies, hence the factor.
        let used = |size: usize| self.bytes_where(|it| is_whole(it) && it.bytes <= 2 * size);
        RESERVED_SIZES.into_iter().find(|size| used(*size) < SPOOL_RESERVE_BYTES).unwrap_or(0)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes_where(|it| it.kind != SpooledKind::KilledScript)
    }

    fn bytes_where(&self, counts: impl Fn(&SpooledContent) -> bool) -> usize {
        self.0.values().filter(|it| counts(it)).map(|it| CONTENT_BYTES + it.bytes).sum()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn write(&self, out: &mut dyn Write) -> io::Result<()> {
        write_numbers(out, &[self.0.len() as u64])?;
        self.0.iter().try_for_each(|(id, SpooledContent { kind, owner, expiry, parts, bytes })| {
            write_numbers(out, &[*id, *kind as u64, *owner, *expiry, *bytes as u64])?;
            parts.iter().try_for_each(|part| out.write_all(part))
        })
    }

    pub(crate) fn restore(input: &mut dyn Read) -> Result<Self, InvalidSnapshot> {
        let mut spool = Self::default();
        for _ in 0..number(input)? {
            let id = number(input)?;
            let kind = match number(input)? {
                0 => SpooledKind::InParts,
                1 => SpooledKind::WholeOutcome,
                2 => SpooledKind::KilledScript,
                _ => return Err(InvalidSnapshot::new("unknown content in the spool")),
            };
            let owner = number(input)?;
            let expiry = number(input)?;
            let length = number(input)?;
            let mut whole = Vec::new();
            let bytes = (&mut *input).take(length).read_to_end(&mut whole)?;
            let is_next = spool.0.last_key_value().is_none_or(|(last, _)| *last < id);
            if bytes as u64 != length || !is_next || expiry >= 1 << 48 {
                return Err(InvalidSnapshot::new("invalid spool"));
            }
            let parts = vec![whole.into()];
            spool.0.insert(id, SpooledContent { kind, owner, expiry, parts, bytes });
        }
        if spool.is_empty() { Err(InvalidSnapshot::new("empty spool")) } else { Ok(spool) }
    }

    fn owned(&self, id: u64, owner: u64) -> Option<&SpooledContent> {
        self.0.get(&id).filter(|content| content.owner == owner)
    }
}

const fn after(now: u64, time: Duration) -> u64 {
    now + time.as_secs() * 1_000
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
        (self.kind, self.owner, self.expiry) == (other.kind, other.owner, other.expiry)
            && self.parts.iter().flatten().eq(other.parts.iter().flatten())
    }
}
