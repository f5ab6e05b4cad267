//! The library `cjson`.
//!
//! `serde_json` parses. It cannot encode as cjson does, which passes on any bytes, escapes `/` and
//! rounds numbers.
//!
//! Pure.

use std::fmt;

use mlua::{AppDataRefMut, IntoLua, Lua, LuaString, Table, Value};
use serde::de::{self, DeserializeSeed, MapAccess, SeqAccess, Visitor};
use zmesh_base::limit::SCRIPT_NESTING;

use super::{limits, number, raise};

/// What a script can configure, until it ends.
#[derive(Clone, Copy, Debug)]
pub(super) struct CjsonSettings {
    decode_depth: usize,
    encode_depth: usize,
    precision: usize,
    encodes_invalid_numbers: bool,
    /// Whether a sparse array becomes an object, and what counts as sparse.
    sparse: (bool, usize, usize),
}

impl Default for CjsonSettings {
    fn default() -> Self {
        Self {
            decode_depth: SCRIPT_NESTING,
            encode_depth: SCRIPT_NESTING,
            precision: 14,
            encodes_invalid_numbers: false,
            sparse: (false, 2, 10),
        }
    }
}

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    library.set("_NAME", "cjson")?;
    library.set("_VERSION", "2.1.0")?;
    library.set("new", lua.create_function(|lua, ()| self::library(lua))?)?;
    library.set("null", Value::NULL)?;
    library.set("decode", lua.create_function(decode)?)?;
    library.set("encode", lua.create_function(encode)?)?;
    type Field = fn(&mut CjsonSettings) -> &mut usize;
    let numbers: [(_, usize, Field); 3] = [
        ("decode_max_depth", SCRIPT_NESTING, |it| &mut it.decode_depth),
        ("encode_max_depth", SCRIPT_NESTING, |it| &mut it.encode_depth),
        ("encode_number_precision", 14, |it| &mut it.precision),
    ];
    for (name, max, field) in numbers {
        let configure = move |lua: &Lua, new: Option<usize>| {
            let mut settings = settings_of(lua)?;
            let setting = field(&mut settings);
            *setting = new.unwrap_or(*setting).clamp(1, max);
            Ok(*setting)
        };
        library.set(name, lua.create_function(configure)?)?;
    }
    let invalid_numbers = |lua: &Lua, new: Option<bool>| {
        let mut settings = settings_of(lua)?;
        settings.encodes_invalid_numbers = new.unwrap_or(settings.encodes_invalid_numbers);
        Ok(settings.encodes_invalid_numbers)
    };
    library.set("encode_invalid_numbers", lua.create_function(invalid_numbers)?)?;
    let sparse = |lua: &Lua, new: (Option<bool>, Option<usize>, Option<usize>)| {
        let mut settings = settings_of(lua)?;
        let old = settings.sparse;
        settings.sparse = (new.0.unwrap_or(old.0), new.1.unwrap_or(old.1), new.2.unwrap_or(old.2));
        Ok(settings.sparse)
    };
    library.set("encode_sparse_array", lua.create_function(sparse)?)?;
    // There is no buffer to keep.
    library.set("encode_keep_buffer", lua.create_function(|_, keeps: bool| Ok(keeps))?)?;
    Ok(library)
}

fn settings_of(lua: &Lua) -> mlua::Result<AppDataRefMut<'_, CjsonSettings>> {
    lua.app_data_mut().map_or_else(|| raise("no script is running"), Ok)
}

fn decode(lua: &Lua, text: LuaString) -> mlua::Result<Value> {
    limits::check(lua)?;
    let text = text.as_bytes();
    let depth_left = settings_of(lua)?.decode_depth;
    let mut parser = serde_json::Deserializer::from_slice(&text);
    let value = CjsonDecoder { lua, depth_left }.deserialize(&mut parser);
    value.and_then(|value| parser.end().map(|()| value)).or_else(raise)
}

#[derive(Clone, Copy)]
struct CjsonDecoder<'a> {
    lua: &'a Lua,
    depth_left: usize,
}

impl CjsonDecoder<'_> {
    /// Only allocation can fail.
    fn allocated<T, E: de::Error>(self, result: mlua::Result<T>) -> Result<T, E> {
        result.map_err(|_| E::custom(limits::exceed(self.lua, limits::MEMORY)))
    }

    fn nest<E: de::Error>(self) -> Result<(Self, Table), E> {
        let too_deep = || E::custom("Found too many nested data structures");
        let depth_left = self.depth_left.checked_sub(1).ok_or_else(too_deep)?;
        Ok((Self { depth_left, ..self }, self.allocated(self.lua.create_table())?))
    }
}

impl<'de> DeserializeSeed<'de> for CjsonDecoder<'_> {
    type Value = Value;

    fn deserialize<D: de::Deserializer<'de>>(self, input: D) -> Result<Value, D::Error> {
        input.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for CjsonDecoder<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value")
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::NULL)
    }

    fn visit_bool<E>(self, holds: bool) -> Result<Value, E> {
        Ok(Value::Boolean(holds))
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(Value::Number(number as f64))
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(Value::Number(number))
    }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<Value, E> {
        self.allocated(text.into_lua(self.lua))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let (inner, table) = self.nest::<A::Error>()?;
        while let Some(item) = items.next_element_seed(inner)? {
            self.allocated::<_, A::Error>(table.raw_push(item))?;
        }
        Ok(Value::Table(table))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let (inner, table) = self.nest::<A::Error>()?;
        while let Some((key, value)) = entries.next_entry_seed(inner, inner)? {
            // Keys can be chosen to collide, which makes each insertion slow.
            limits::check(self.lua).map_err(de::Error::custom)?;
            self.allocated::<_, A::Error>(table.raw_set(key, value))?;
        }
        Ok(Value::Table(table))
    }
}

fn encode(lua: &Lua, value: Value) -> mlua::Result<LuaString> {
    let settings = *settings_of(lua)?;
    let mut encoder = CjsonEncoder { lua, settings, out: Vec::new() };
    encoder.value(&value, 1)?;
    lua.create_string(encoder.out)
}

struct CjsonEncoder<'a> {
    lua: &'a Lua,
    settings: CjsonSettings,
    out: Vec<u8>,
}

impl CjsonEncoder<'_> {
    fn value(&mut self, value: &Value, depth: usize) -> mlua::Result<()> {
        limits::check_size(self.lua, self.out.len())?;
        if let Some(table) = value.as_table() {
            return self.table(table, depth);
        } else if let Some(text) = value.as_string() {
            return self.string(&text.as_bytes());
        } else if let Some(number) = number(value) {
            return self.number(number);
        }
        self.out.extend_from_slice(match value.as_boolean() {
            Some(true) => b"true",
            Some(false) => b"false",
            None if value.is_nil() || value.is_null() => b"null",
            None => {
                return raise(format!(
                    "Cannot serialise {}: type not supported",
                    value.type_name()
                ));
            }
        });
        Ok(())
    }

    fn table(&mut self, table: &Table, depth: usize) -> mlua::Result<()> {
        limits::check(self.lua)?;
        if depth > self.settings.encode_depth {
            return raise(format!("Cannot serialise, excessive nesting ({depth})"));
        }
        if let Some(length) = self.array_length(table)? {
            for at in 1..=length {
                self.out.push(if at == 1 { b'[' } else { b',' });
                self.value(&table.raw_get(at)?, depth + 1)?;
            }
            self.out.push(b']');
            return Ok(());
        }
        self.out.push(b'{');
        for (position, entry) in table.pairs::<Value, Value>().enumerate() {
            let (key, value) = entry?;
            self.out.extend((position > 0).then_some(b','));
            match (key.as_string(), number(&key)) {
                (Some(key), _) => self.string(&key.as_bytes())?,
                (_, Some(key)) => self.string(general(key, self.settings.precision).as_bytes())?,
                (None, None) => {
                    let kind = key.type_name();
                    return raise(format!(
                        "Cannot serialise {kind}: table key must be a number or string"
                    ));
                }
            }
            self.out.push(b':');
            self.value(&value, depth + 1)?;
        }
        self.out.push(b'}');
        Ok(())
    }

    /// The length of a table that is encoded as an array. An empty table is an object.
    fn array_length(&self, table: &Table) -> mlua::Result<Option<usize>> {
        let Some((count, last)) = super::positions(table)? else { return Ok(None) };
        let (converts, ratio, safe) = self.settings.sparse;
        let is_sparse = ratio > 0 && last > count.saturating_mul(ratio) && last > safe;
        if !is_sparse {
            Ok((last > 0).then_some(last))
        } else if converts {
            Ok(None)
        } else {
            raise("Cannot serialise table: excessively sparse array")
        }
    }

    fn number(&mut self, number: f64) -> mlua::Result<()> {
        if !number.is_finite() && !self.settings.encodes_invalid_numbers {
            return raise("Cannot serialise number: must not be NaN or Inf");
        }
        self.out.extend(general(number, self.settings.precision).bytes());
        Ok(())
    }

    fn string(&mut self, text: &[u8]) -> mlua::Result<()> {
        self.out.push(b'"');
        for &byte in text {
            limits::check_size(self.lua, self.out.len())?;
            match byte {
                b'"' | b'\\' | b'/' => self.out.extend([b'\\', byte]),
                8..=10 | 12 | 13 => self.out.extend([b'\\', b"btn fr"[usize::from(byte - 8)]]),
                ..b' ' | 0x7f => self.out.extend(format!("\\u{byte:04x}").bytes()),
                _ => self.out.push(byte),
            }
        }
        self.out.push(b'"');
        Ok(())
    }
}

/// Formats a number as C's `%g` does.
fn general(number: f64, precision: usize) -> String {
    let scientific = format!("{number:.*e}", precision - 1);
    let Some((digits, exponent)) = scientific.split_once('e') else {
        return scientific.to_ascii_lowercase();
    };
    let trimmed = |text: &str| {
        if text.contains('.') {
            text.trim_end_matches('0').trim_end_matches('.').to_owned()
        } else {
            text.to_owned()
        }
    };
    let exponent: isize = exponent.parse().unwrap_or(0);
    match (precision - 1).checked_add_signed(-exponent).filter(|_| exponent >= -4) {
        Some(decimals) => trimmed(&format!("{number:.decimals$}")),
        None => format!("{}e{exponent:+03}", trimmed(digits)),
    }
}
