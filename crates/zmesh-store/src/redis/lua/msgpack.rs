//! The library `cmsgpack`.
//!
//! Pure.

use mlua::{Lua, LuaString, MultiValue, Table, Value};
use rmp::{Marker, encode};
use zmesh_base::limit::SCRIPT_NESTING;

use super::{VALUES_MAX, limits, number, positions, raise};

/// As in Redis, tables that are nested deeper are packed as nil.
const PACKED_DEPTH_MAX: usize = 16;

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set("pack", lua.create_function(pack)?)?;
    let all = |lua: &Lua, packed: LuaString| Ok(unpack(lua, &packed, usize::MAX, 0)?.1);
    library.set("unpack", lua.create_function(all)?)?;
    let some = |lua: &Lua, (packed, count, offset): (LuaString, usize, Option<usize>)| {
        unpack(lua, &packed, count, offset.unwrap_or(0))
    };
    library.set("unpack_limit", lua.create_function(some)?)?;
    let one = move |lua: &Lua, (packed, offset)| some(lua, (packed, 1, offset));
    library.set("unpack_one", lua.create_function(one)?)?;
    Ok(library)
}

fn pack(lua: &Lua, values: MultiValue) -> mlua::Result<LuaString> {
    if values.is_empty() {
        return raise("bad argument #0 to 'pack' (MessagePack pack needs input.)");
    }
    let mut out = Vec::new();
    values.iter().try_for_each(|value| write(lua, &mut out, value, 0))?;
    lua.create_string(out)
}

#[expect(clippy::cast_possible_truncation, reason = "a cast is used only if it is exact")]
fn write(lua: &Lua, out: &mut Vec<u8>, value: &Value, depth: usize) -> mlua::Result<()> {
    limits::check_size(lua, out.len())?;
    // Writing to memory does not fail, and the memory limit keeps lengths below 2^32.
    if let Some(table) = value.as_table().filter(|_| depth < PACKED_DEPTH_MAX) {
        limits::check(lua)?;
        if let Some((count, _)) = positions(table)?.filter(|(count, last)| count == last) {
            drop(encode::write_array_len(out, count as u32));
            return (1..=count).try_for_each(|at| write(lua, out, &table.raw_get(at)?, depth + 1));
        }
        drop(encode::write_map_len(out, table.pairs::<Value, Value>().count() as u32));
        for entry in table.pairs::<Value, Value>() {
            let (key, value) = entry?;
            write(lua, out, &key, depth + 1)?;
            write(lua, out, &value, depth + 1)?;
        }
    } else if let Some(text) = value.as_string() {
        drop(encode::write_str_len(out, text.as_bytes().len() as u32));
        out.extend_from_slice(&text.as_bytes());
    } else if let Some(number) = number(value) {
        // The cast saturates, and `i64::MAX` converts back to 2^63.
        let is_integer = number as i64 as f64 == number && number as i64 != i64::MAX;
        match number {
            _ if is_integer => drop(encode::write_sint(out, number as i64)),
            _ if f64::from(number as f32) == number => drop(encode::write_f32(out, number as f32)),
            _ => drop(encode::write_f64(out, number)),
        }
    } else {
        let marker = |holds| if holds { Marker::True } else { Marker::False };
        out.push(value.as_boolean().map_or(Marker::Null, marker).to_u8());
    }
    Ok(())
}

/// Returns the offset after the values, or -1 at the end, and up to `count` values.
fn unpack(
    lua: &Lua,
    packed: &LuaString,
    count: usize,
    offset: usize,
) -> mlua::Result<(f64, MultiValue)> {
    let packed = packed.as_bytes();
    let mut values = MultiValue::new();
    let Some(input) = packed.get(offset..) else {
        return raise(format!("Start offset {offset} greater than input length {}.", packed.len()));
    };
    let mut reader = MsgpackReader { lua, input };
    while !reader.input.is_empty() && values.len() < count {
        if values.len() == VALUES_MAX {
            return raise(
                "too many return values at once; use unpack_one or unpack_limit instead.",
            );
        }
        values.push_back(reader.value(0)?);
    }
    let left = reader.input.len();
    Ok((if left == 0 { -1.0 } else { (packed.len() - left) as f64 }, values))
}

struct MsgpackReader<'a> {
    lua: &'a Lua,
    input: &'a [u8],
}

#[expect(clippy::wildcard_enum_match_arm, reason = "the markers of MessagePack are fixed")]
impl<'a> MsgpackReader<'a> {
    fn value(&mut self, depth: usize) -> mlua::Result<Value> {
        let marker = Marker::from_u8(self.array::<1>()?[0]);
        match marker {
            Marker::FixArray(count) => self.table(count.into(), false, depth),
            Marker::FixMap(count) => self.table(count.into(), true, depth),
            Marker::Array16 | Marker::Map16 => {
                let count = self.length(2)?;
                self.table(count, marker == Marker::Map16, depth)
            }
            Marker::Array32 | Marker::Map32 => {
                let count = self.length(4)?;
                self.table(count, marker == Marker::Map32, depth)
            }
            _ => self.scalar(marker),
        }
    }

    fn scalar(&mut self, marker: Marker) -> mlua::Result<Value> {
        Ok(Value::Number(match marker {
            Marker::Null => return Ok(Value::Nil),
            Marker::False | Marker::True => return Ok(Value::Boolean(marker == Marker::True)),
            Marker::FixStr(length) => return self.string(length.into()),
            Marker::Bin8 | Marker::Str8 => return self.length(1).and_then(|it| self.string(it)),
            Marker::Bin16 | Marker::Str16 => return self.length(2).and_then(|it| self.string(it)),
            Marker::Bin32 | Marker::Str32 => return self.length(4).and_then(|it| self.string(it)),
            Marker::FixNeg(number) => number.into(),
            Marker::FixPos(number) => number.into(),
            Marker::F32 => f32::from_be_bytes(self.array()?).into(),
            Marker::F64 => f64::from_be_bytes(self.array()?),
            Marker::I8 => i8::from_be_bytes(self.array()?).into(),
            Marker::I16 => i16::from_be_bytes(self.array()?).into(),
            Marker::I32 => i32::from_be_bytes(self.array()?).into(),
            Marker::I64 => i64::from_be_bytes(self.array()?) as f64,
            Marker::U8 => u8::from_be_bytes(self.array()?).into(),
            Marker::U16 => u16::from_be_bytes(self.array()?).into(),
            Marker::U32 => u32::from_be_bytes(self.array()?).into(),
            Marker::U64 => u64::from_be_bytes(self.array()?) as f64,
            _ => return raise("Bad data format in input."),
        }))
    }

    fn table(&mut self, count: usize, is_map: bool, depth: usize) -> mlua::Result<Value> {
        if depth == SCRIPT_NESTING {
            return raise("Found too many nested data structures");
        }
        let table = self.lua.create_table()?;
        for at in 1..=count {
            limits::check(self.lua)?;
            let key = if is_map { self.value(depth + 1)? } else { Value::Number(at as f64) };
            table.raw_set(key, self.value(depth + 1)?)?;
        }
        Ok(Value::Table(table))
    }

    fn string(&mut self, length: usize) -> mlua::Result<Value> {
        let text = self.take(length)?;
        self.lua.create_string(text).map(Value::String)
    }

    fn length(&mut self, bytes: usize) -> mlua::Result<usize> {
        Ok(self.take(bytes)?.iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
    }

    fn array<const N: usize>(&mut self) -> mlua::Result<[u8; N]> {
        self.take(N)?.try_into().or_else(raise)
    }

    fn take(&mut self, bytes: usize) -> mlua::Result<&'a [u8]> {
        self.input.split_off(..bytes).map_or_else(|| raise("Missing bytes in input."), Ok)
    }
}
