//! Lua's pattern matching, in a form that a time limit can interrupt.
//!
//! A pattern can backtrack for hours, and no hook runs inside Lua's own matcher. The sandbox builds
//! `gmatch` and `gsub` on these functions.
//!
//! Pure, except that it checks the limits.

use mlua::{IntoLua, Lua, LuaString, MultiValue, Table, Value};

use super::{limits, raise};

const CAPTURES_MAX: usize = 32;
/// Maximum recursion, as in Lua 5.2.
const DEPTH_MAX: usize = 200;
/// The work, in bytes compared, between two checks of the limits.
const STEPS_PER_CHECK: usize = 16_384;

type Arguments = (LuaString, LuaString, Option<i64>, bool);

struct PatternMatcher<'a> {
    lua: &'a Lua,
    text: &'a [u8],
    pattern: &'a [u8],
    captures: Vec<Capture>,
    steps: usize,
}

#[derive(Clone, Copy)]
enum Capture {
    Closed(usize, usize),
    Open(usize),
    Position(usize),
}

pub(super) fn register(lua: &Lua, native: &Table) -> mlua::Result<()> {
    native.set("find", lua.create_function(|lua, arguments| search(lua, arguments, true))?)?;
    native.set("match", lua.create_function(|lua, arguments| search(lua, arguments, false))?)
}

/// `string.find` or `string.match`.
fn search(lua: &Lua, arguments: Arguments, is_find: bool) -> mlua::Result<MultiValue> {
    let text = arguments.0.as_bytes();
    let pattern = arguments.1.as_bytes();
    let distance = |init: i64| usize::try_from(init.unsigned_abs()).unwrap_or(usize::MAX);
    let first = match arguments.2.unwrap_or(1) {
        init @ ..0 => text.len().saturating_sub(distance(init)),
        init => distance(init).saturating_sub(1).min(text.len()),
    };
    let is_special = |byte: &u8| b"^$*+?.([%-".contains(byte);
    let is_plain = is_find && (arguments.3 || !pattern.iter().any(is_special));
    let is_anchored = !is_plain && pattern.starts_with(b"^");
    let mut matcher =
        PatternMatcher { lua, text: &text, pattern: &pattern, captures: vec![], steps: 0 };
    for start in first..=if is_anchored { first } else { text.len() } {
        let end = if is_plain {
            matcher.literal(start, &pattern)?
        } else {
            matcher.matches(start, is_anchored.into(), 0)?
        };
        let Some(end) = end else { continue };
        let mut values = MultiValue::new();
        if is_find {
            values.extend([(start + 1).into_lua(lua)?, end.into_lua(lua)?]);
        } else if matcher.captures.is_empty() {
            matcher.captures.push(Capture::Closed(start, end));
        }
        for capture in matcher.captures {
            values.push_back(match capture {
                Capture::Closed(start, end) => Value::String(lua.create_string(&text[start..end])?),
                Capture::Open(_) => return raise("unfinished capture"),
                Capture::Position(at) => (at + 1).into_lua(lua)?,
            });
        }
        return Ok(values);
    }
    Ok(MultiValue::from_vec(vec![Value::Nil]))
}

impl PatternMatcher<'_> {
    /// Matches the pattern from `item` against the text from `at`. Returns the end of the match.
    fn matches(
        &mut self,
        mut at: usize,
        mut item: usize,
        depth: usize,
    ) -> mlua::Result<Option<usize>> {
        if depth > DEPTH_MAX {
            return raise("pattern too complex");
        }
        loop {
            self.spend(1)?;
            let pattern = self.pattern;
            let (end, next) = match pattern[item..] {
                [] => return Ok(Some(at)),
                [b'$'] => return Ok((at == self.text.len()).then_some(at)),
                [b'(', b')', ..] => return self.open(Capture::Position(at), at, item + 2, depth),
                [b'(', ..] => return self.open(Capture::Open(at), at, item + 1, depth),
                [b')', ..] => return self.close(at, item + 1, depth),
                [b'%', b'b', open, close, ..] => (self.balanced(at, open, close)?, item + 4),
                [b'%', b'b', ..] => return raise("unbalanced pattern"),
                [b'%', b'f', b'[', ..] => {
                    let next = self.class_end(item + 2)?;
                    let has =
                        |byte: Option<&u8>| has(&pattern[item + 2..next], *byte.unwrap_or(&0));
                    let is_frontier = !has(self.text[..at].last()) && has(self.text.get(at));
                    (is_frontier.then_some(at), next)
                }
                [b'%', b'f', ..] => return raise("missing '[' after '%f' in pattern"),
                [b'%', digit @ b'0'..=b'9', ..] => (self.repeated(at, digit)?, item + 2),
                _ => {
                    let next = self.class_end(item)?;
                    let class = &pattern[item..next];
                    match pattern.get(next) {
                        Some(&times @ (b'*' | b'+' | b'-' | b'?')) => {
                            return self.several(at, class, times, next + 1, depth);
                        }
                        _ => (self.accepts(at, class)?.then_some(at + 1), next),
                    }
                }
            };
            let Some(end) = end else { return Ok(None) };
            at = end;
            item = next;
        }
    }

    /// Matches a class with a quantifier, and then the pattern from `item`.
    fn several(
        &mut self,
        at: usize,
        class: &[u8],
        times: u8,
        item: usize,
        depth: usize,
    ) -> mlua::Result<Option<usize>> {
        let mut end = at;
        if times == b'-' {
            loop {
                match self.matches(end, item, depth + 1)? {
                    None if self.accepts(end, class)? => end += 1,
                    found => return Ok(found),
                }
            }
        }
        while (times != b'?' || end == at) && self.accepts(end, class)? {
            end += 1;
        }
        for end in (at + usize::from(times == b'+')..=end).rev() {
            if let Some(found) = self.matches(end, item, depth + 1)? {
                return Ok(Some(found));
            }
        }
        Ok(None)
    }

    fn open(
        &mut self,
        capture: Capture,
        at: usize,
        item: usize,
        depth: usize,
    ) -> mlua::Result<Option<usize>> {
        if self.captures.len() == CAPTURES_MAX {
            return raise("too many captures");
        }
        self.captures.push(capture);
        let found = self.matches(at, item, depth + 1)?;
        if found.is_none() {
            self.captures.pop();
        }
        Ok(found)
    }

    fn close(&mut self, at: usize, item: usize, depth: usize) -> mlua::Result<Option<usize>> {
        let open = self.captures.iter().enumerate().rev().find_map(|(number, it)| match it {
            Capture::Open(start) => Some((number, *start)),
            Capture::Closed(..) | Capture::Position(_) => None,
        });
        let Some((number, start)) = open else { return raise("invalid pattern capture") };
        self.captures[number] = Capture::Closed(start, at);
        let found = self.matches(at, item, depth + 1)?;
        if found.is_none() {
            self.captures[number] = Capture::Open(start);
        }
        Ok(found)
    }

    fn balanced(&mut self, at: usize, open: u8, close: u8) -> mlua::Result<Option<usize>> {
        if self.text.get(at) != Some(&open) {
            return Ok(None);
        }
        let mut level = 1_usize;
        let length = self.text[at + 1..].iter().position(|&byte| {
            level = if byte == close { level - 1 } else { level + usize::from(byte == open) };
            level == 0
        });
        self.spend(length.unwrap_or(self.text.len()))?;
        Ok(length.map(|length| at + length + 2))
    }

    /// Matches the text of an earlier capture.
    fn repeated(&mut self, at: usize, digit: u8) -> mlua::Result<Option<usize>> {
        let text = self.text;
        match self.captures.get(usize::from(digit.wrapping_sub(b'1'))).copied() {
            Some(Capture::Closed(start, end)) => self.literal(at, &text[start..end]),
            Some(Capture::Position(_)) => Ok(None),
            Some(Capture::Open(_)) | None => raise("invalid capture index"),
        }
    }

    fn literal(&mut self, at: usize, literal: &[u8]) -> mlua::Result<Option<usize>> {
        self.spend(literal.len())?;
        Ok(self.text[at..].starts_with(literal).then_some(at + literal.len()))
    }

    fn accepts(&mut self, at: usize, class: &[u8]) -> mlua::Result<bool> {
        self.spend(class.len())?;
        Ok(self.text.get(at).is_some_and(|byte| has(class, *byte)))
    }

    /// The end of the single-character class that starts at `item`.
    fn class_end(&mut self, item: usize) -> mlua::Result<usize> {
        let mut end = match self.pattern[item..] {
            [b'%'] => return raise("malformed pattern (ends with '%')"),
            [b'%', ..] => return Ok(item + 2),
            [b'[', b'^', ..] => item + 2,
            [b'[', ..] => item + 1,
            _ => return Ok(item + 1),
        };
        loop {
            let Some(byte) = self.pattern.get(end) else {
                return raise("malformed pattern (missing ']')");
            };
            end += 1 + usize::from(*byte == b'%');
            if self.pattern.get(end) == Some(&b']') {
                return self.spend(end - item).map(|()| end + 1);
            }
        }
    }

    fn spend(&mut self, steps: usize) -> mlua::Result<()> {
        self.steps += steps;
        if self.steps < STEPS_PER_CHECK {
            return Ok(());
        }
        self.steps = 0;
        limits::check(self.lua)
    }
}

/// Whether a single-character class contains a byte.
fn has(class: &[u8], byte: u8) -> bool {
    match class {
        [b'.'] => true,
        [b'%', name] => has_named(*name, byte),
        [b'[', b'^', set @ .., b']'] => !has_in_set(set, byte),
        [b'[', set @ .., b']'] => has_in_set(set, byte),
        _ => class == [byte],
    }
}

fn has_in_set(mut set: &[u8], byte: u8) -> bool {
    loop {
        let (is_found, rest) = match set {
            [] => return false,
            [b'%', name, rest @ ..] => (has_named(*name, byte), rest),
            [low, b'-', high, rest @ ..] => ((*low..=*high).contains(&byte), rest),
            [only, rest @ ..] => (*only == byte, rest),
        };
        if is_found {
            return true;
        }
        set = rest;
    }
}

fn has_named(name: u8, byte: u8) -> bool {
    let is_member = match name.to_ascii_lowercase() {
        b'a' => byte.is_ascii_alphabetic(),
        b'c' => byte.is_ascii_control(),
        b'd' => byte.is_ascii_digit(),
        b'l' => byte.is_ascii_lowercase(),
        b'p' => byte.is_ascii_punctuation(),
        b's' => matches!(byte, b' ' | 9..=13),
        b'u' => byte.is_ascii_uppercase(),
        b'w' => byte.is_ascii_alphanumeric(),
        b'x' => byte.is_ascii_hexdigit(),
        b'z' => byte == 0,
        _ => return name == byte,
    };
    is_member != name.is_ascii_uppercase()
}
