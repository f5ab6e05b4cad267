//! The library `struct`: binary records, with the sizes and byte order of x86-64 as the default.
//!
//! Pure.

use mlua::{FromLua, Lua, LuaString, MultiValue, Table, Value};

use super::{VALUES_MAX, limits, raise};

/// The largest integer, in bytes.
const INTEGER_BYTES_MAX: usize = 32;

/// The options of a format that are still to be read.
struct StructFormat<'a> {
    rest: &'a [u8],
    is_big_endian: bool,
    alignment: usize,
}

/// An option that stands for data.
struct StructField {
    kind: u8,
    size: usize,
    /// The padding before it.
    padding: usize,
}

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set("pack", lua.create_function(pack)?)?;
    library.set("size", lua.create_function(size)?)?;
    library.set("unpack", lua.create_function(unpack)?)?;
    Ok(library)
}

impl<'a> StructFormat<'a> {
    fn new(rest: &'a [u8]) -> Self {
        Self { rest, is_big_endian: false, alignment: 1 }
    }

    /// The next field, if it follows `offset` bytes.
    fn next(&mut self, offset: usize) -> mlua::Result<Option<StructField>> {
        while let Some(&kind) = self.rest.split_off_first() {
            let size = match kind {
                b' ' => continue,
                b'<' | b'>' => {
                    self.is_big_endian = kind == b'>';
                    continue;
                }
                b'!' => {
                    self.alignment = self.number(8)?;
                    if !self.alignment.is_power_of_two() {
                        return raise(format!("alignment {} is not a power of 2", self.alignment));
                    }
                    continue;
                }
                b's' => 0,
                b'b' | b'B' | b'x' => 1,
                b'h' | b'H' => 2,
                b'f' => 4,
                b'd' | b'l' | b'L' | b'T' => 8,
                b'c' => self.number(1)?,
                b'i' | b'I' => match self.number(4)? {
                    size @ ..=INTEGER_BYTES_MAX => size,
                    size => {
                        return raise(format!("integral size {size} is larger than limit of 32"));
                    }
                },
                _ => return raise(format!("invalid format option '{}'", char::from(kind))),
            };
            let unit = if kind == b'c' { 1 } else { size.clamp(1, self.alignment) };
            return Ok(Some(StructField {
                kind,
                size,
                padding: offset.wrapping_neg() & (unit - 1),
            }));
        }
        Ok(None)
    }

    fn number(&mut self, default: usize) -> mlua::Result<usize> {
        let count = self.rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
        match self.rest.split_off(..count).unwrap_or_default() {
            [] => Ok(default),
            digits => match super::super::args::parsed::<i32>(digits) {
                Some(number) => Ok(number.unsigned_abs() as usize),
                None => raise("integral size overflow"),
            },
        }
    }

    /// Converts between little endian and the current byte order.
    fn ordered(&self, bytes: &[u8]) -> Vec<u8> {
        if self.is_big_endian { bytes.iter().rev().copied().collect() } else { bytes.to_vec() }
    }
}

#[expect(clippy::cast_possible_truncation, reason = "the format chooses the width")]
fn pack(lua: &Lua, (format, mut values): (LuaString, MultiValue)) -> mlua::Result<LuaString> {
    let format = format.as_bytes();
    let mut out = Vec::new();
    let mut format = StructFormat::new(&format);
    while let Some(StructField { kind, size, padding }) = format.next(out.len())? {
        limits::check_size(lua, out.len())?;
        out.resize(out.len() + padding + usize::from(kind == b'x'), 0);
        let mut value = || values.pop_front().unwrap_or_default();
        match kind {
            b'x' => {}
            b'c' | b's' => {
                let text = LuaString::from_lua(value(), lua)?;
                let text = text.as_bytes();
                let part = text.get(..if size == 0 { text.len() } else { size });
                out.extend(part.map_or_else(|| raise("string too short"), Ok)?);
                out.extend((kind == b's').then_some(0));
            }
            b'd' => out.extend(format.ordered(&f64::from_lua(value(), lua)?.to_le_bytes())),
            b'f' => out.extend(format.ordered(&f32::from_lua(value(), lua)?.to_le_bytes())),
            _ => {
                let mut bytes =
                    (f64::from_lua(value(), lua)? as i128 as u64).to_le_bytes().to_vec();
                bytes.resize(size, 0);
                out.extend(format.ordered(&bytes));
            }
        }
    }
    lua.create_string(out)
}

fn size(_: &Lua, format: LuaString) -> mlua::Result<usize> {
    let format = format.as_bytes();
    let mut total = 0_usize;
    let mut format = StructFormat::new(&format);
    while let Some(StructField { kind, size, padding }) = format.next(total)? {
        if size == 0 && matches!(kind, b'c' | b's') {
            return raise("options 'c0' - 's' have undefined sizes");
        }
        total = total.saturating_add(padding + size);
    }
    Ok(total)
}

fn unpack(
    lua: &Lua,
    (format, data, start): (LuaString, LuaString, Option<usize>),
) -> mlua::Result<MultiValue> {
    let format = format.as_bytes();
    let data = data.as_bytes();
    let mut values = MultiValue::new();
    let mut format = StructFormat::new(&format);
    let Some(mut at) = start.unwrap_or(1).checked_sub(1) else {
        return raise("offset must be 1 or greater");
    };
    while let Some(StructField { kind, mut size, padding }) = format.next(at)? {
        at = at.saturating_add(padding);
        let rest = data.get(at..).map_or_else(|| raise("data string too short"), Ok)?;
        if kind == b's' {
            let end = rest.iter().position(|byte| *byte == 0);
            size = end.map_or_else(|| raise("unfinished string in data"), Ok)?;
        } else if kind == b'c' && size == 0 {
            let previous = values.pop_back().and_then(|value| value.as_usize());
            size = previous.map_or_else(|| raise("format 'c0' needs a previous size"), Ok)?;
        }
        let bytes = rest.get(..size).map_or_else(|| raise("data string too short"), Ok)?;
        at += size + usize::from(kind == b's');
        match kind {
            _ if values.len() == VALUES_MAX => return raise("too many results"),
            b'x' => {}
            b'c' | b's' => values.push_back(Value::String(lua.create_string(bytes)?)),
            _ => values.push_back(number(kind, &format.ordered(bytes))),
        }
    }
    values.push_back(number(b'L', &(at as u64 + 1).to_le_bytes()));
    Ok(values)
}

/// Decodes a little-endian number. Whole ones are integers, so that `c0` can use them.
#[expect(clippy::cast_possible_truncation, reason = "a float has four bytes")]
fn number(kind: u8, bytes: &[u8]) -> Value {
    let bits = bytes.iter().take(8).rev().fold(0, |bits, byte| bits << 8 | u64::from(*byte));
    let unused = 64 - 8 * bytes.len().clamp(1, 8);
    match kind {
        b'd' => Value::Number(f64::from_bits(bits)),
        b'f' => Value::Number(f32::from_bits(bits as u32).into()),
        b'a'..=b'z' => Value::Integer((bits << unused).cast_signed() >> unused),
        _ => bits.try_into().map_or(Value::Number(bits as f64), Value::Integer),
    }
}
