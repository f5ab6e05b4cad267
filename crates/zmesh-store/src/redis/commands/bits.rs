//! Bitmap commands. Bit 0 is the most significant bit of the first byte.
//!
//! Pure.

use std::ops::Range;

use zmesh_base::feature::Feature;

use super::super::args::{Args, parsed};
use super::super::db::Db;
use super::super::reply::{Answer, Error, Reply, require};
use super::command::{Command, read, write};
use super::needs::{Keys, READ, Read, Rest, Second, UPDATE, Write};
use super::strings::part;
use crate::kv::command::VALUE_BYTES_MAX;

pub(super) const COMMANDS: &[Command] = &[
    read("getbit", 3, READ, get).quick(),
    write("setbit", 4, UPDATE, set).quick(),
    read("bitcount", -2, READ, count).quick(),
    read("bitpos", -3, READ, position),
    write("bitop", -4, Keys(&[(Second, Write), (Rest, Read)]), combine).event("set"),
    write("bitfield", -2, UPDATE, |db, args| fields(db, args, true)).quick().event("setbit"),
    read("bitfield_ro", -2, READ, |db, args| fields(db, args, false)),
];

fn offset(word: &[u8], unit: usize) -> Answer<usize> {
    let at = parsed(word)
        .and_then(|at: usize| at.checked_mul(unit))
        .filter(|at| at / 8 < VALUE_BYTES_MAX);
    Ok(at.ok_or("ERR bit offset is not an integer or out of range")?)
}

fn bit(value: &[u8], at: usize) -> bool {
    value.get(at / 8).is_some_and(|byte| byte & 0x80 >> (at % 8) != 0)
}

fn put_bit(value: &mut Vec<u8>, at: usize, is_set: bool) {
    value.resize(value.len().max(at / 8 + 1), 0);
    if bit(value, at) != is_set {
        value[at / 8] ^= 0x80 >> (at % 8);
    }
}

fn get(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let at = offset(args.word()?, 1)?;
    if let Some(string) = db.chunked(key) {
        return Ok(bit(&db.read_chunks(&string, at / 8..at / 8 + 1), at % 8).into());
    }
    Ok(bit(db.string(key)?.unwrap_or_default(), at).into())
}

fn set(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let at = offset(args.word()?, 1)?;
    let new = args.option(&["0", "1"]).ok_or("ERR bit is not an integer or out of range")?;
    // Of a string with chunks, only one byte is read.
    let chunked = db.chunked(key);
    let (start, mut value) = match &chunked {
        Some(string) => (at / 8, db.read_chunks(string, at / 8..at / 8 + 1)),
        None => (0, db.string(key)?.unwrap_or_default().to_vec()),
    };
    let at = at - 8 * start;
    let old = bit(&value, at);
    let is_unchanged = at / 8 < value.len() && old == (new == "1");
    if !(is_unchanged && db.draft.supports(Feature::ExtendedRedis)) {
        put_bit(&mut value, at, new == "1");
        match chunked {
            Some(string) => db.write_chunks(string, start, &value),
            None => db.put_edited(key, value),
        }
    }
    Ok(old.into())
}

/// Parses `[first [last [BYTE | BIT]]]` into a function from a value's length to the selected bit
/// range.
fn bounds(args: &mut Args<'_>) -> Answer<impl Fn(usize) -> Range<usize> + use<>> {
    let first = args.optional(Args::integer)?.unwrap_or(0);
    let last = args.optional(Args::integer)?.unwrap_or(-1);
    let unit = if args.option(&["BYTE", "BIT"]) == Some("BIT") { 1 } else { 8 };
    args.end()?;
    Ok(move |bytes: usize| {
        let Range { start, end } = part(first, last, bytes * 8 / unit);
        start * unit..end * unit
    })
}

/// The index of each byte that overlaps `bits`, with a mask of the overlap.
fn masks(bits: &Range<usize>) -> impl Iterator<Item = (usize, u8)> {
    let from = |bit: usize, at: usize| match bit.saturating_sub(at * 8) {
        skipped @ 0..8 => u8::MAX >> skipped,
        _ => 0,
    };
    (bits.start / 8..bits.end.div_ceil(8))
        .map(move |at| (at, from(bits.start, at) & !from(bits.end, at)))
}

fn count(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let bounds = bounds(args)?;
    let value = db.string(key)?.unwrap_or_default();
    let bits = bounds(value.len());
    Ok(masks(&bits)
        .map(|(at, mask)| u64::from((value[at] & mask).count_ones()))
        .sum::<u64>()
        .into())
}

fn position(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let key = args.word()?;
    let wanted = args.integer()?;
    require(matches!(wanted, 0 | 1), "ERR The bit argument must be 1 or 0.")?;
    if db.draft.supports(Feature::ExtendedRedis) && args.len() > 2 {
        // Redis checks the unit before the range.
        let mut unit = args.clone();
        unit.words(2)?;
        unit.option(&["BYTE", "BIT"]).ok_or(Error::SYNTAX)?;
    }
    let has_end = args.len() > 1;
    let bounds = bounds(args)?;
    let Some(value) = db.string(key)? else { return Ok((-wanted).into()) };
    let bits = bounds(value.len());
    let found = masks(&bits).find_map(|(at, mask)| {
        let hits = mask & if wanted == 1 { value[at] } else { !value[at] };
        (hits != 0).then(|| at * 8 + hits.leading_zeros() as usize)
    });
    // A string is treated as padded with zeros.
    let padding = (wanted == 0 && !has_end && !bits.is_empty()).then_some(bits.end);
    Ok(found.or(padding).map_or(Reply::Integer(-1), Reply::from))
}

fn combine(db: &mut Db<'_>, args: &mut Args<'_>) -> Answer {
    let name = args.option(&["AND", "OR", "XOR", "NOT"]).ok_or(Error::SYNTAX)?;
    let target = args.word()?;
    let first = args.word()?;
    require(
        name != "NOT" || args.is_empty(),
        "ERR BITOP NOT must be called with a single source key.",
    )?;
    let mut result = db.string(first)?.unwrap_or_default().to_vec();
    for key in args.rest() {
        if !db.draft.spend(result.len()) {
            break;
        }
        let value = db.string(key)?.unwrap_or_default();
        result.resize(result.len().max(value.len()), 0);
        let both = result.iter_mut().zip(value.iter().chain(std::iter::repeat(&0)));
        match name {
            "AND" => both.for_each(|(byte, other)| *byte &= other),
            "OR" => both.for_each(|(byte, other)| *byte |= other),
            _ => both.for_each(|(byte, other)| *byte ^= other),
        }
    }
    if name == "NOT" {
        result.iter_mut().for_each(|byte| *byte = !*byte);
    }
    let length = result.len();
    db.delete(target);
    if length > 0 {
        db.set(target, &result, None);
    }
    Ok(length.into())
}

/// A `BITFIELD` integer field within a string.
struct BitField {
    bits: Range<usize>,
    values: Range<i128>,
}

impl BitField {
    fn read(args: &mut Args<'_>) -> Answer<Self> {
        let kind = args
            .word()?
            .split_first()
            .map(|(sign, width)| (sign.to_ascii_lowercase(), parsed::<usize>(width)));
        let (width, least) = match kind {
            Some((b'i', Some(width @ 1..=64))) => (width, -1 << (width - 1)),
            Some((b'u', Some(width @ 1..=63))) => (width, 0),
            _ => return Err("ERR Invalid bitfield type. Use i1 to i64, or u1 to u63".into()),
        };
        let start = match &args.word()?[..] {
            [b'#', number @ ..] => offset(number, width)?,
            number => offset(number, 1)?,
        };
        Ok(Self { bits: start..start + width, values: least..least + (1 << width) })
    }

    fn wrapped(&self, number: i128) -> i128 {
        (number - self.values.start).rem_euclid(1 << self.bits.len()) + self.values.start
    }

    fn get(&self, value: &[u8]) -> i128 {
        self.wrapped(
            self.bits.clone().fold(0, |number, at| number << 1 | i128::from(bit(value, at))),
        )
    }

    fn put(&self, value: &mut Vec<u8>, number: i128) {
        self.bits
            .clone()
            .rev()
            .enumerate()
            .for_each(|(shift, at)| put_bit(value, at, number >> shift & 1 == 1));
    }
}

fn fields(db: &mut Db<'_>, args: &mut Args<'_>, may_write: bool) -> Answer {
    let key = args.word()?;
    let mut value = db.string(key)?.unwrap_or_default().to_vec();
    let mut overflow = "WRAP";
    let mut has_written = false;
    let mut results = Vec::new();
    while let Some(name) = args.option(&["GET", "SET", "INCRBY", "OVERFLOW"]) {
        if name == "OVERFLOW" {
            overflow = args
                .option(&["WRAP", "SAT", "FAIL"])
                .ok_or("ERR Invalid OVERFLOW type specified")?;
            continue;
        }
        let field = BitField::read(args)?;
        let old = field.get(&value);
        if name == "GET" {
            results.push(Some(old));
            continue;
        }
        require(may_write, "ERR BITFIELD_RO only supports the GET subcommand")?;
        let mut exact = i128::from(args.integer()?) + if name == "SET" { 0 } else { old };
        // Redis reads the value of an unsigned field as an unsigned number.
        if name == "SET" && field.values.start == 0 && db.draft.supports(Feature::ExactRedis) {
            exact = exact.rem_euclid(1 << u64::BITS);
        }
        let new = match overflow {
            "WRAP" => Some(field.wrapped(exact)),
            "SAT" => Some(exact.clamp(field.values.start, field.values.end - 1)),
            _ => field.values.contains(&exact).then_some(exact),
        };
        db.draft.spend((field.bits.end / 8).saturating_sub(value.len()));
        field.put(&mut value, new.unwrap_or(old));
        has_written = true;
        results.push(new.map(|new| if name == "SET" { old } else { new }));
    }
    args.end()?;
    if has_written {
        db.put_edited(key, value);
    }
    Ok(Reply::array(results.into_iter().map(|number| i64::try_from(number?).ok())))
}
