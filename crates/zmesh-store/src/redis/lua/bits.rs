//! The library `bit`: operations on 32-bit integers, as in LuaBitOp.
//!
//! Pure.

use mlua::{Lua, Table, Variadic};

type Unary = fn(i32) -> i32;
type Binary<T> = fn(i32, T) -> i32;

pub(super) fn library(lua: &Lua) -> mlua::Result<Table> {
    let library = lua.create_table()?;
    let unary: [(_, Unary); 3] =
        [("bnot", |it| !it), ("bswap", i32::swap_bytes), ("tobit", |it| it)];
    for (name, apply) in unary {
        library.set(name, lua.create_function(move |_, number: f64| Ok(apply(bits(number))))?)?;
    }
    let folds: [(_, Binary<i32>); 3] =
        [("band", |a, b| a & b), ("bor", |a, b| a | b), ("bxor", |a, b| a ^ b)];
    for (name, apply) in folds {
        let fold = move |_: &Lua, (first, rest): (f64, Variadic<f64>)| {
            Ok(rest.iter().copied().map(bits).fold(bits(first), apply))
        };
        library.set(name, lua.create_function(fold)?)?;
    }
    let shifts: [(_, Binary<u32>); 5] = [
        ("arshift", i32::wrapping_shr),
        ("lshift", i32::wrapping_shl),
        ("rol", i32::rotate_left),
        ("ror", i32::rotate_right),
        ("rshift", |it, by| it.cast_unsigned().wrapping_shr(by).cast_signed()),
    ];
    for (name, apply) in shifts {
        let shift = move |_: &Lua, (number, by): (f64, f64)| {
            Ok(apply(bits(number), bits(by).cast_unsigned()))
        };
        library.set(name, lua.create_function(shift)?)?;
    }
    let to_hex = |_: &Lua, (number, digits): (f64, Option<f64>)| {
        let digits = digits.map_or(8, bits);
        let text = format!("{:08x}", bits(number));
        let text = &text[8 - digits.unsigned_abs().min(8) as usize..];
        Ok(if digits < 0 { text.to_ascii_uppercase() } else { text.to_owned() })
    };
    library.set("tohex", lua.create_function(to_hex)?)?;
    Ok(library)
}

#[expect(clippy::cast_possible_truncation, reason = "numbers wrap around")]
fn bits(number: f64) -> i32 {
    number.round_ties_even() as i64 as i32
}
