//! Converts between RESP and Lua values, by the rules of Redis.
//!
//! Pure. Tables are read without their metatables, so no script code runs.

use bytes::{Bytes, BytesMut};
use mlua::{Lua, LuaString, Table, Value};
use zmesh_base::limit::SCRIPT_NESTING;

use super::super::args::parsed;
use super::super::reply::{Reply, double};
use super::{limits, number, raise};

/// Returns the words of a call, or the error reply to it.
pub(super) fn command(
    lua: &Lua,
    arguments: &Table,
    count: usize,
) -> mlua::Result<Result<Vec<Bytes>, &'static str>> {
    if count == 0 {
        return Ok(Err("ERR Please specify at least one argument for this call"));
    }
    let mut words = Vec::with_capacity(count);
    let mut bytes = 0;
    for position in 1..=count {
        let value: Value = arguments.raw_get(position)?;
        let word: Bytes = match (value.as_string(), number(&value)) {
            (Some(text), _) => Bytes::copy_from_slice(&text.as_bytes()),
            (None, Some(number)) => double(number).into(),
            (None, None) => return Ok(Err("ERR Command arguments must be strings or integers")),
        };
        bytes += word.len();
        limits::check_size(lua, bytes)?;
        words.push(word);
    }
    Ok(Ok(words))
}

/// Consumes one reply of the store.
pub(super) fn to_lua(lua: &Lua, input: &mut &[u8]) -> mlua::Result<Value> {
    let malformed = || mlua::Error::runtime("malformed reply");
    let end = input.iter().position(|byte| *byte == b'\r').ok_or_else(malformed)?;
    let line = input.split_off(..end + 2).ok_or_else(malformed)?;
    let (kind, text) = line[..end].split_first().ok_or_else(malformed)?;
    let tagged = |tag: &str, value: Value| lua.create_table_from([(tag, value)]).map(Value::Table);
    let numeric = || parsed(text).map(Value::Number).ok_or_else(malformed);
    match (kind, parsed::<usize>(text)) {
        (b'+', _) => tagged("ok", Value::String(lua.create_string(text)?)),
        (b'-', _) => tagged("err", Value::String(lua.create_string(text)?)),
        (b':', _) => numeric(),
        (b',', _) => tagged("double", numeric()?),
        (b'_', _) => Ok(Value::Nil),
        (b'$' | b'*', None) => Ok(Value::Boolean(false)),
        (b'$', Some(length)) => {
            let bulk = input.split_off(..length + 2).ok_or_else(malformed)?;
            // Lua 5.1 hashes a sample of a long string, so many similar ones take quadratic time.
            limits::check(lua)?;
            lua.create_string(&bulk[..length]).map(Value::String)
        }
        (b'*', Some(count)) => {
            let array = lua.create_table_with_capacity(count, 0)?;
            (1..=count).try_for_each(|at| array.raw_seti(at, to_lua(lua, input)?))?;
            Ok(Value::Table(array))
        }
        (b'%' | b'~', Some(count)) => {
            let table = lua.create_table()?;
            let is_map = *kind == b'%';
            for _ in 0..count {
                let key = to_lua(lua, input)?;
                table.raw_set(
                    key,
                    if is_map { to_lua(lua, input)? } else { Value::Boolean(true) },
                )?;
            }
            tagged(if is_map { "map" } else { "set" }, Value::Table(table))
        }
        _ => raise("malformed reply"),
    }
}

/// Encodes the result of a script.
pub(super) fn from_lua(lua: &Lua, value: &Value, is_resp3: bool) -> mlua::Result<Bytes> {
    let has_booleans = limits::run_of(lua)?.is_resp3;
    let mut encoder = RespEncoder { lua, is_resp3, has_booleans, out: BytesMut::new() };
    encoder.value(value, 0)?;
    Ok(encoder.out.freeze())
}

struct RespEncoder<'a> {
    lua: &'a Lua,
    is_resp3: bool,
    /// Whether the script has selected RESP3, in which `false` is not a null.
    has_booleans: bool,
    out: BytesMut,
}

impl RespEncoder<'_> {
    #[expect(clippy::cast_possible_truncation, reason = "Redis drops the fraction")]
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        limits::check_size(self.lua, self.out.len())?;
        if let Some(table) = value.as_table() {
            return self.table(table, depth);
        }
        match (value.as_string(), value.as_boolean()) {
            (Some(text), _) => self.bulk(b'$', &[&text.as_bytes()]),
            (_, Some(holds)) if self.has_booleans && self.is_resp3 => {
                self.line(b'#', if holds { b"t" } else { b"f" });
            }
            (_, Some(holds)) if self.has_booleans || holds => self.reply(holds.into()),
            _ => self.reply(number(value).map(|number| number as i64).into()),
        }
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        limits::check(self.lua)?;
        let text = |table: &Table, field| -> mlua::Result<Option<LuaString>> {
            Ok(table.raw_get::<Value>(field)?.as_string().cloned())
        };
        let inner = |field| table.raw_get(field).map(|value: Value| value.as_table().cloned());
        if depth == SCRIPT_NESTING {
            self.line(b'-', b"ERR reached lua stack limit");
        } else if let Some(error) = text(table, "err")? {
            self.line(b'-', &error.as_bytes());
        } else if let Some(status) = text(table, "ok")? {
            self.line(b'+', &status.as_bytes());
        } else if let Some(number) = number(&table.raw_get("double")?) {
            self.reply(number.into());
        } else if let Some(digits) = text(table, "big_number")? {
            if self.is_resp3 {
                self.line(b'(', &digits.as_bytes())
            } else {
                self.bulk(b'$', &[&one_line(&digits.as_bytes())])
            }
        } else if let Some(verbatim) = inner("verbatim_string")?
            && let (Some(format), Some(string)) =
                (text(&verbatim, "format")?, text(&verbatim, "string")?)
        {
            let format = [&format.as_bytes()[..], b"   "].concat();
            if self.is_resp3 {
                self.bulk(b'=', &[&format[..3], b":", &string.as_bytes()])
            } else {
                self.bulk(b'$', &[&string.as_bytes()])
            }
        } else if let Some(map) = inner("map")? {
            self.entries(&map, true, depth)?;
        } else if let Some(set) = inner("set")? {
            self.entries(&set, false, depth)?;
        } else {
            let count = table.sequence_values::<Value>().count();
            self.line(b'*', count.to_string().as_bytes());
            (1..=count).try_for_each(|at| self.value(&table.raw_get(at)?, depth + 1))?;
        }
        Ok(())
    }

    fn entries(&mut self, table: &Table, is_map: bool, depth: usize) -> mlua::Result<()> {
        let count = table.pairs::<Value, Value>().count();
        let (kind, count) = match (self.is_resp3, is_map) {
            (true, true) => (b'%', count),
            (true, false) => (b'~', count),
            (false, true) => (b'*', 2 * count),
            (false, false) => (b'*', count),
        };
        self.line(kind, count.to_string().as_bytes());
        for entry in table.pairs::<Value, Value>() {
            let (key, value) = entry?;
            self.value(&key, depth + 1)?;
            if is_map {
                self.value(&value, depth + 1)?;
            }
        }
        Ok(())
    }

    fn reply(&mut self, reply: Reply) {
        reply.write(self.is_resp3, &mut self.out);
    }

    fn line(&mut self, kind: u8, text: &[u8]) {
        [&[kind], &one_line(text)[..], b"\r\n"]
            .iter()
            .for_each(|it| self.out.extend_from_slice(it));
    }

    fn bulk(&mut self, kind: u8, parts: &[&[u8]]) {
        self.line(kind, parts.iter().map(|part| part.len()).sum::<usize>().to_string().as_bytes());
        parts.iter().for_each(|part| self.out.extend_from_slice(part));
        self.out.extend_from_slice(b"\r\n");
    }
}

/// Replaces line breaks, which would start another reply.
fn one_line(text: &[u8]) -> Vec<u8> {
    text.iter().map(|&byte| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte }).collect()
}
