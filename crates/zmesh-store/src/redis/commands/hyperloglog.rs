//! HyperLogLog commands. The value is a string in Redis's format, so it can be copied between the
//! two systems:
//!
//! ```text
//! value    "HYLL" | encoding (1) | unused (3) | cached count (8) | registers
//! dense    6 bits per register, least significant bit first
//! sparse   runs of registers: 00nnnnnn zeros | 01nnnnnn nnnnnnnn zeros | 1vvvvvnn equal values
//! ```
//!
//! The cached count is ignored and always written as stale, which keeps `PFCOUNT` a read.
//!
//! Pure. The estimate uses only operations whose results IEEE 754 specifies exactly, so it is the
//! same on every platform.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::{Answer, Error, OK, require};
use super::command::{Command, EventRule, read, write};
use super::needs::{Keys, Next, READ_ALL, Read, Rest, Update, WRITE};

pub(super) const COMMANDS: &[Command] = &[
    write("pfadd", -2, WRITE, add).quick().extended(),
    read("pfcount", -2, READ_ALL, |db, args| Ok(union(db, args.rest())?.estimate().into()))
        .events(EventRule::None)
        .extended(),
    write("pfmerge", -2, Keys(&[(Next, Update), (Rest, Read)]), merge).event("pfadd").extended(),
];

const INDEX_BITS: u32 = 14;
const REGISTERS: usize = 1 << INDEX_BITS;
/// The largest value that an element gives to a register.
const RANK_MAX: usize = (u64::BITS - INDEX_BITS + 1) as usize;
const HEADER_BYTES: usize = 16;
const DENSE: u8 = 0;
const DENSE_BYTES: usize = REGISTERS / 4 * 3;
const SPARSE: u8 = 1;
const SPARSE_BYTES_MAX: usize = 3_000 - HEADER_BYTES;
const SPARSE_RANK_MAX: u8 = 32;

const OTHER_STRING: Error = Error::new("WRONGTYPE Key is not a valid HyperLogLog string value.");
const CORRUPT: Error = Error::new("INVALIDOBJ Corrupted HLL object detected");

/// The registers of a HyperLogLog, one byte each.
struct Sketch(Vec<u8>);

impl Sketch {
    fn new() -> Self {
        Self(vec![0; REGISTERS])
    }

    fn load(db: &mut Db<'_>, key: &Bytes) -> Answer<Option<Self>> {
        let may_continue = db.draft.spend(REGISTERS);
        db.string(key)?.filter(|_| may_continue).map(Self::decode).transpose()
    }

    fn decode(value: &[u8]) -> Answer<Self> {
        match value.split_at_checked(HEADER_BYTES) {
            Some(([b'H', b'Y', b'L', b'L', DENSE, ..], bytes)) if bytes.len() == DENSE_BYTES => {
                let unpack = |&[a, b, c]: &[u8; 3]| {
                    [a, a >> 6 | b << 2, b >> 4 | c << 4, c >> 2].map(|bits| bits & 63)
                };
                Ok(Self(bytes.as_chunks().0.iter().flat_map(unpack).collect()))
            }
            Some(([b'H', b'Y', b'L', b'L', SPARSE, ..], runs)) => Self::from_runs(runs),
            _ => Err(OTHER_STRING),
        }
    }

    fn from_runs(mut runs: &[u8]) -> Answer<Self> {
        let mut registers = Vec::with_capacity(REGISTERS);
        while let Some(&code) = runs.split_off_first() {
            let (rank, more) = match code >> 6 {
                0 => (0, code.into()),
                1 => (0, u16::from_be_bytes([code & 63, *runs.split_off_first().ok_or(CORRUPT)?])),
                _ => ((code >> 2 & 31) + 1, (code & 3).into()),
            };
            let end = registers.len() + usize::from(more) + 1;
            require(end <= REGISTERS, CORRUPT)?;
            registers.resize(end, rank);
        }
        require(registers.len() == REGISTERS, CORRUPT).map(|()| Self(registers))
    }

    /// Adds an element. Returns whether a register changed.
    fn add(&mut self, element: &[u8]) -> bool {
        let hash = murmur(element);
        let rank = (hash >> INDEX_BITS | 1 << (RANK_MAX - 1)).trailing_zeros() + 1;
        let [rank, ..] = rank.to_le_bytes();
        let [low, high, ..] = hash.to_le_bytes();
        let register = &mut self.0[usize::from(u16::from_le_bytes([low, high])) % REGISTERS];
        let is_greater = rank > *register;
        *register = rank.max(*register);
        is_greater
    }

    fn encode(&self) -> Bytes {
        let (encoding, registers) =
            self.runs().map_or_else(|| (DENSE, self.dense()), |it| (SPARSE, it));
        let stale = (1_u64 << 63).to_le_bytes();
        [&b"HYLL"[..], &[encoding, 0, 0, 0], &stale, &registers].concat().into()
    }

    fn dense(&self) -> Vec<u8> {
        let pack = |&[a, b, c, d]: &[u8; 4]| [a | b << 6, b >> 2 | c << 4, c >> 4 | d << 2];
        self.0.as_chunks().0.iter().flat_map(pack).collect()
    }

    /// The sparse encoding, if the registers fit it.
    fn runs(&self) -> Option<Vec<u8>> {
        let mut runs = Vec::new();
        for equal in self.0.chunk_by(|left, right| left == right) {
            let rank = equal[0];
            if rank > SPARSE_RANK_MAX || runs.len() > SPARSE_BYTES_MAX {
                return None;
            }
            for run in equal.chunks(if rank == 0 { REGISTERS } else { 4 }) {
                match (rank, u16::try_from(run.len() - 1).ok()?.to_be_bytes()) {
                    (0, [0, more @ 0..64]) => runs.push(more),
                    (0, [high, low]) => runs.extend([0x40 | high, low]),
                    (_, [_, more]) => runs.push(0x80 | (rank - 1) << 2 | more),
                }
            }
        }
        Some(runs).filter(|runs| runs.len() <= SPARSE_BYTES_MAX)
    }

    /// Estimates the number of distinct elements, by Otmar Ertl's "New cardinality estimation
    /// algorithms for HyperLogLog sketches" (2017), as Redis does.
    #[allow(clippy::cast_possible_truncation, reason = "only corrupt registers saturate the cast")]
    fn estimate(&self) -> u64 {
        const ALPHA: f64 = std::f64::consts::LOG2_E / 2.0;
        let all = REGISTERS as f64;
        let mut counts = [0.0; 64];
        self.0.iter().for_each(|rank| counts[usize::from(*rank)] += 1.0);
        let saturated = all * tau((all - counts[RANK_MAX]) / all);
        let sum = counts[1..RANK_MAX].iter().rfold(saturated, |sum, count| (sum + count) * 0.5);
        (ALPHA * all * all / (sum + all * sigma(counts[0] / all))).round() as u64
    }
}

/// Ertl's correction for the share `x` of empty registers.
fn sigma(mut x: f64) -> f64 {
    if x == 1.0 {
        return f64::INFINITY;
    }
    let mut sum = x;
    let mut weight = 1.0;
    loop {
        x *= x;
        let next = sum + x * weight;
        if next == sum {
            return sum;
        }
        sum = next;
        weight *= 2.0;
    }
}

/// Ertl's correction for the share `1 - x` of saturated registers.
fn tau(mut x: f64) -> f64 {
    if x == 0.0 {
        return 0.0;
    }
    let mut sum = 1.0 - x;
    let mut weight = 0.5;
    loop {
        x = x.sqrt();
        let next = sum - (1.0 - x) * (1.0 - x) * weight;
        if next == sum {
            return sum / 3.0;
        }
        sum = next;
        weight *= 0.5;
    }
}

/// MurmurHash64A with Redis's seed.
fn murmur(bytes: &[u8]) -> u64 {
    let scaled = |it: u64| it.wrapping_mul(0xc6a4_a793_5bd1_e995);
    let folded = |it: u64| it ^ it >> 47;
    let (words, tail) = bytes.as_chunks();
    let mut hash = words.iter().fold(0xadc8_3b19 ^ scaled(bytes.len() as u64), |hash, word| {
        scaled(hash ^ scaled(folded(scaled(u64::from_le_bytes(*word)))))
    });
    if !tail.is_empty() {
        hash = scaled(hash ^ tail.iter().rfold(0, |word, byte| word << 8 | u64::from(*byte)));
    }
    folded(scaled(folded(hash)))
}

fn union(db: &mut Db<'_>, keys: &[Bytes]) -> Answer<Sketch> {
    let mut union = Sketch::new();
    for key in keys {
        if let Some(Sketch(ranks)) = Sketch::load(db, key)? {
            union.0.iter_mut().zip(ranks).for_each(|(own, rank)| *own = rank.max(*own));
        }
    }
    Ok(union)
}

fn add(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let found = Sketch::load(db, key)?;
    let mut has_changed = found.is_none();
    let mut sketch = found.unwrap_or_else(Sketch::new);
    args.rest().iter().for_each(|element| has_changed |= sketch.add(element));
    if has_changed {
        db.draft.put(key, &sketch.encode());
    }
    Ok(has_changed.into())
}

fn merge(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let target = args.clone().word()?;
    let union = union(db, args.rest())?;
    db.draft.put(target, &union.encode());
    Ok(OK)
}
