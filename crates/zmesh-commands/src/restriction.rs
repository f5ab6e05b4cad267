//! The part of a caller's rights that a state machine needs for one command or query.
//!
//! ```text
//! restricted   30 | restriction: value | command or query        of feature level 4
//! restriction  owner u64 | readable | writable | topics | list of: bytes u64, ranges | publishers
//! publishers   nothing or, from feature level 6 on, a list of values
//! ranges       list of: start: value, end: value
//! ```
//!
//! The replica that checks an operation attaches only what that operation needs. A command carries
//! it in the log, so all replicas decide alike, whichever policy they have. Restricted callers cannot
//! send this envelope themselves.
//!
//! Pure. A list begins with its count (4 bytes), a value with its length (4 bytes).

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_protocol::access::{AUDIT_TOPIC, ByteQuota, Ranges, Rights, Span, Verb};
use zmesh_protocol::internals::*;

use crate::codec::{Malformed, Reader, Row, Writer};
use crate::kv::KeyRange;
use crate::kv::table::RestrictedCommand;

/// What a caller may see and change. The default allows nothing.
#[derive(Clone, Debug, Default)]
pub struct Restriction {
    /// Marks the caller's leases.
    pub owner: u64,
    pub readable: Ranges,
    pub writable: Ranges,
    pub topics: Ranges,
    pub quotas: Vec<ByteAllowance>,
    /// The names of the identities whose rules apply to the messages of a batch.
    pub publishers: Option<Vec<Bytes>>,
}

/// A quota of bytes.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct ByteAllowance {
    pub keys: Ranges,
    pub bytes_max: u64,
}

impl Restriction {
    pub fn attach(&self, operation: &[u8]) -> Bytes {
        let mut own = BytesMut::new();
        own.put_u64_le(self.owner);
        for ranges in [&self.readable, &self.writable, &self.topics] {
            put_ranges(&mut own, ranges);
        }
        own.put_list(&self.quotas, |out, quota| {
            out.put_u64_le(quota.bytes_max);
            put_ranges(out, &quota.keys);
        });
        if let Some(publishers) = &self.publishers {
            own.put_list(publishers, |out, name| out.put_value(name));
        }
        let mut out = BytesMut::with_capacity(5 + own.len() + operation.len());
        out.put_slice(RestrictedCommand::OPCODE);
        out.put_value(&own);
        out.put_slice(operation);
        out.freeze()
    }

    /// Separates a restriction from its operation. Returns `None` if there is no valid one.
    pub fn detach(bytes: &Bytes) -> Option<(Self, Bytes)> {
        let (own, operation) = split(bytes)?;
        Some((Self::read(own).ok()?, bytes.slice(bytes.len() - operation.len()..)))
    }

    /// The operation behind a restriction, or `bytes` if there is none.
    pub fn skip(bytes: &[u8]) -> &[u8] {
        split(bytes).map_or(bytes, |(_, operation)| operation)
    }

    fn read(mut input: &[u8]) -> Result<Self, Malformed> {
        let restriction = Self {
            owner: input.u64()?,
            readable: read_ranges(&mut input)?,
            writable: read_ranges(&mut input)?,
            topics: read_ranges(&mut input)?,
            quotas: input
                .list(|it| Ok(ByteAllowance { bytes_max: it.u64()?, keys: read_ranges(it)? }))?,
            publishers: (!input.is_empty()).then(|| input.list(Reader::value)).transpose()?,
        };
        input.end().map(|()| restriction)
    }
}

impl From<&ByteQuota> for ByteAllowance {
    fn from(quota: &ByteQuota) -> Self {
        Self { keys: Ranges::new(quota.spans.clone()), bytes_max: quota.bytes_max }
    }
}

/// All keys for which the caller has `verb`.
pub fn keys(rights: &Rights, verb: Verb) -> Ranges {
    Ranges::new(rights.parts(verb, b"", b""))
}

/// All topics for which the caller has one of `verbs`. A prefix does not include the audit topics.
pub fn topics(rights: &Rights, verbs: &[Verb]) -> Ranges {
    let audit = KeyRange::prefix(AUDIT_TOPIC);
    let mut spans = Vec::new();
    for &verb in verbs {
        spans.extend(rights.parts(verb, b"", &audit.start));
        spans.extend(rights.parts(verb, &audit.end, b""));
        if rights.allows(verb, AUDIT_TOPIC) {
            spans.push(Span { start: audit.start.clone(), end: audit.end.clone() });
        }
    }
    Ranges::new(spans)
}

/// The parts of `range` that are in `keys`.
pub fn within(keys: &Ranges, range: &KeyRange) -> Vec<KeyRange> {
    keys.within(&range.start, &range.end).map(|it| KeyRange::between(it.start, it.end)).collect()
}

fn split(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let mut input = bytes.strip_prefix(RestrictedCommand::OPCODE)?;
    let length = usize::try_from(input.u32().ok()?).ok()?;
    input.split_at_checked(length)
}

fn put_ranges(out: &mut BytesMut, ranges: &Ranges) {
    out.put_list(ranges.spans(), |out, span| {
        out.put_value(&span.start);
        out.put_value(&span.end);
    });
}

fn read_ranges(input: &mut &[u8]) -> Result<Ranges, Malformed> {
    let spans = input.list(|input| Ok(Span { start: input.value()?, end: input.value()? }))?;
    let is_valid = spans.iter().all(|span| span.end.is_empty() || span.start < span.end);
    is_valid.then(|| Ranges::new(spans)).ok_or(Malformed)
}
