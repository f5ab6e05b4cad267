//! Shell: The Lua 5.1 interpreter, with the libraries, conversions and error texts of Redis.
//!
//! It knows nothing about the store: a script reaches it through a callback that takes a command and
//! returns RESP. `lua/sandbox.lua` builds what scripts can see, and [`limits`] ends those that take
//! too long or too much memory.
//!
//! Invariant: nothing that one script does is visible to the next.

mod bits;
mod json;
mod limits;
mod msgpack;
mod patterns;
mod resp;
mod structs;

use std::collections::HashMap;
use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
pub(super) use limits::{INTERRUPTED, ScriptLimits, Stopwatch, is_limit};
use limits::{ScriptRun, run_of};
use mlua::chunk::ChunkMode;
use mlua::{Function, Lua, LuaOptions, LuaString, StdLib, Table, Value};
use zmesh_base::memory::{Budget, Priority};
use zmesh_lua as _;

use super::reply::{Answer, Error, require};
use super::script_cache::{NO_SCRIPT, name_of};
use super::switch::Switch;
use crate::kv::command::ceiling::Ceiling;

/// The chunk name of a script, as in Redis.
const CHUNK: &str = "@user_script";
/// The memory that the interpreter may keep between scripts, mostly for compiled ones.
const IDLE_BYTES_MAX: usize = 16 << 20;
/// Maximum number of compiled scripts.
const COMPILED_MAX: usize = 2_048;
/// Maximum number of values that a library function returns; Lua's stack holds 8,000.
const VALUES_MAX: usize = 7_000;
const FLAGS: [&str; 5] =
    ["allow-cross-slot-keys", "allow-oom", "allow-stale", "no-cluster", "no-writes"];

/// Runs a command for a script, in RESP3 if the flag is set. `Err` ends the script.
pub(super) type ScriptCall<'a> = dyn FnMut(Vec<Bytes>, bool) -> Answer<Bytes> + 'a;

/// A Lua state that is created when it is first needed.
#[derive(Default)]
pub(crate) struct Interpreter {
    state: Mutex<Option<LuaState>>,
    budget: Option<Budget>,
    /// What this member can hold, if that is known.
    pub(crate) ceiling: Option<Ceiling>,
}

struct LuaState {
    compiled: HashMap<String, Compiled>,
    /// The function of the sandbox that runs a script.
    run: Function,
    lua: Lua,
}

/// A script that is ready to run, until the interpreter's next [`run`](Interpreter::run) ends.
#[derive(Clone)]
pub(super) struct Compiled {
    name: Arc<str>,
    function: Function,
    is_one_line: bool,
    /// What its shebang declares, if it has one.
    pub(super) may_write: Option<bool>,
}

/// The inputs of a script.
pub(super) struct Invocation<'a> {
    pub(super) keys: &'a [Bytes],
    pub(super) args: &'a [Bytes],
    /// The protocol of the script's own reply.
    pub(super) is_resp3: bool,
    pub(super) seed: u64,
    /// Its name at the switch.
    pub(super) id: u64,
    pub(super) switch: &'a Arc<Switch>,
    pub(super) stopwatch: Stopwatch,
    pub(super) limits: ScriptLimits,
    /// When the script is [interrupted](INTERRUPTED), if it is on trial.
    pub(super) trial_end: Option<tokio::time::Instant>,
}

impl Interpreter {
    /// Creates an interpreter whose running script counts against a budget.
    pub(crate) fn within(budget: Budget, ceiling: Option<Ceiling>) -> Self {
        Self { budget: Some(budget), ceiling, ..Self::default() }
    }

    /// Returns the script with this name, and compiles its source if necessary.
    pub(super) fn compile(
        &self,
        name: &str,
        source: impl FnOnce() -> Option<Bytes>,
    ) -> Answer<Compiled> {
        let mut slot = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(compiled) = slot.as_ref().and_then(|state| state.compiled.get(name)) {
            return Ok(compiled.clone());
        }
        let source = source().ok_or(NO_SCRIPT)?;
        let (may_write, code) = split_shebang(&source)?;
        slot.take_if(|state| state.is_full());
        let state = match &mut *slot {
            Some(state) => state,
            empty => empty.insert(LuaState::new().map_err(|error| limits::failure(&error))?),
        };
        let function = load(&state.lua, code, CHUNK).map_err(|error| {
            format!("ERR Error compiling script (new function): {}", limits::message(&error))
        })?;
        let is_one_line = !code.trim_ascii_end().contains(&b'\n');
        let compiled = Compiled { name: name.into(), function, is_one_line, may_write };
        state.compiled.insert(name.to_owned(), compiled.clone());
        Ok(compiled)
    }

    /// Runs a script and returns its reply in RESP, which may be an error. `Err` means that it
    /// reached a limit, and its calls must be undone.
    pub(super) fn run(
        &self,
        script: &Compiled,
        invocation: &Invocation<'_>,
        call: &mut ScriptCall<'_>,
    ) -> Answer<Bytes> {
        let mut slot = self.state.lock().unwrap_or_else(PoisonError::into_inner);
        let state = slot.take().ok_or(NO_SCRIPT)?;
        let memory = self.budget.as_ref().and_then(|it| it.try_reserve(0, Priority::Reply).ok());
        state.lua.set_app_data(ScriptRun::new(invocation, memory, &state.lua));
        state.lua.set_app_data(json::CjsonSettings::default());
        // mlua panics if a script exhausts its references. That must not stop the replica.
        let reply = catch_unwind(AssertUnwindSafe(|| state.run(script, invocation, call)));
        let exceeded =
            state.lua.remove_app_data::<ScriptRun>().and_then(|mut run| run.exceeded.take());
        let reply = match (exceeded, reply) {
            (Some(limit), _) => Err(limit),
            (None, Ok(reply)) => reply.map_err(|error| limits::failure(&error)),
            (None, Err(_)) => Err(limits::MEMORY),
        };
        *slot = Some(state).filter(|state| reply.is_ok() && !state.is_full());
        reply
    }
}

impl fmt::Debug for Interpreter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Interpreter").finish_non_exhaustive()
    }
}

impl LuaState {
    fn new() -> mlua::Result<Self> {
        let lua = Lua::new_with(StdLib::MATH | StdLib::STRING | StdLib::TABLE, LuaOptions::new())?;
        let native = lua.create_table()?;
        native.set("bit", bits::library(&lua)?)?;
        native.set("cjson", json::library(&lua)?)?;
        native.set("cmsgpack", msgpack::library(&lua)?)?;
        native.set("struct", structs::library(&lua)?)?;
        patterns::register(&lua, &native)?;
        limits::register(&lua, &native)?;
        register(&lua, &native)?;
        let (globals, run): (Table, Function) =
            load(&lua, include_bytes!("lua/sandbox.lua"), "=sandbox")?.call(native)?;
        lua.set_named_registry_value(GLOBALS, globals)?;
        limits::enforce(&lua)?;
        Ok(Self { compiled: HashMap::new(), run, lua })
    }

    /// Whether the state should be replaced, because its compiled scripts take too much memory.
    fn is_full(&self) -> bool {
        let is_large = || self.lua.used_memory() > IDLE_BYTES_MAX;
        self.compiled.len() > COMPILED_MAX
            || is_large() && (self.lua.gc_collect().is_err() || is_large())
    }

    fn run(
        &self,
        script: &Compiled,
        invocation: &Invocation<'_>,
        call: &mut ScriptCall<'_>,
    ) -> mlua::Result<Bytes> {
        let lua = &self.lua;
        let keys = strings(lua, invocation.keys)?;
        let args = strings(lua, invocation.args)?;
        let (is_ok, value, line): (bool, Value, Option<usize>) = lua.scope(|scope| {
            let dispatch = scope.create_function_mut(|lua, (words, count): (Table, usize)| {
                limits::check(lua)?;
                let reply = match resp::command(lua, &words, count)? {
                    Ok(words) => {
                        let is_resp3 = run_of(lua)?.is_resp3;
                        call(words, is_resp3).map_err(|limit| limits::exceed(lua, limit))?
                    }
                    Err(refusal) => format!("-{refusal}\r\n").into(),
                };
                Ok((resp::to_lua(lua, &mut &reply[..])?, reply.starts_with(b"-")))
            })?;
            self.run.call((&script.function, dispatch, keys, args))
        })?;
        if is_ok {
            return resp::from_lua(lua, &value, invocation.is_resp3);
        }
        let text = error_text(lua, limits::caught(lua, value)?)?;
        if text.ends_with("stack overflow") {
            return Err(limits::exceed(lua, limits::STACK));
        }
        // A tail call leaves no trace of its line.
        let line = line.or_else(|| script.is_one_line.then_some(1));
        let line = line.map_or_else(|| "?".to_owned(), |line| line.to_string());
        let text = text.replace(['\r', '\n'], " ");
        Ok(format!("-{text} script: {}, on {CHUNK}:{line}.\r\n", script.name).into())
    }
}

/// The registry key of the table that scripts see as `_G`.
const GLOBALS: &str = "globals";

/// Compiles source code, but never bytecode. It runs in the sandbox, once that exists.
fn load(lua: &Lua, code: &[u8], name: &str) -> mlua::Result<Function> {
    let chunk = lua.load(code).set_name(name).set_mode(ChunkMode::Text);
    match lua.named_registry_value::<Option<Table>>(GLOBALS)? {
        Some(globals) => chunk.set_environment(globals).into_function(),
        None => chunk.into_function(),
    }
}

/// Adds the native parts of the libraries `redis` and `math`, and of `loadstring`.
fn register(lua: &Lua, native: &Table) -> mlua::Result<()> {
    let compile = |lua: &Lua, (code, name): (LuaString, Option<String>)| {
        limits::check(lua)?;
        match load(lua, &code.as_bytes(), name.as_deref().unwrap_or("=(load)")) {
            Ok(function) => Ok((Some(function), None)),
            Err(error @ mlua::Error::MemoryError(_)) => Err(error),
            Err(error) => Ok((None, Some(limits::message(&error)))),
        }
    };
    native.set("compile", lua.create_function(compile)?)?;
    let line = |lua: &Lua, ()| {
        let line = |frame: &mlua::debug::Debug<'_>| {
            frame.current_line().filter(|_| frame.source().source.as_deref() == Some(CHUNK))
        };
        Ok((0..16).find_map(|level| lua.inspect_stack(level, line).flatten()))
    };
    native.set("line", lua.create_function(line)?)?;
    let log = |_: &Lua, (level, text): (u8, LuaString)| {
        let text = text.as_bytes();
        let text = text[..text.len().min(1_024)].escape_ascii();
        match level {
            0 | 1 => tracing::debug!(%text, "a script logged"),
            2 => tracing::info!(%text, "a script logged"),
            _ => tracing::warn!(%text, "a script logged"),
        }
        Ok(())
    };
    native.set("log", lua.create_function(log)?)?;
    native.set("random", lua.create_function(|lua, ()| Ok(run_of(lua)?.rng.fraction()))?)?;
    let seed = |lua: &Lua, seed: f64| run_of(lua).map(|mut run| run.rng = Rand48::seeded(seed));
    native.set("randomseed", lua.create_function(seed)?)?;
    let set_resp3 = |lua: &Lua, is_resp3: bool| run_of(lua).map(|mut it| it.is_resp3 = is_resp3);
    native.set("set_resp3", lua.create_function(set_resp3)?)?;
    native.set("sha1hex", lua.create_function(|_, text: LuaString| Ok(name_of(&text.as_bytes())))?)
}

fn strings(lua: &Lua, words: &[Bytes]) -> mlua::Result<Table> {
    let table = lua.create_table_with_capacity(words.len(), 0)?;
    (1..).zip(words).try_for_each(|(at, word)| table.raw_seti(at, lua.create_string(word)?))?;
    Ok(table)
}

/// The text of an error that a script has raised.
fn error_text(lua: &Lua, error: Value) -> mlua::Result<String> {
    let (prefix, text) = match error.as_table() {
        Some(table) => ("", table.raw_get("err")?),
        None => ("ERR ", error),
    };
    Ok(match lua.coerce_string(text)? {
        Some(text) => format!("{prefix}{}", text.to_string_lossy()),
        None => "ERR unknown error".to_owned(),
    })
}

/// Returns whether the shebang allows writes, if there is one, and the code after it.
fn split_shebang(source: &[u8]) -> Answer<(Option<bool>, &[u8])> {
    if !source.starts_with(b"#!") {
        return Ok((None, source));
    }
    let end = source.iter().position(|byte| *byte == b'\n').ok_or("ERR Invalid script shebang")?;
    let line = String::from_utf8_lossy(&source[..end.min(1_024)]);
    let mut parts = line.split_ascii_whitespace();
    let mut may_write = true;
    let engine = parts.next().unwrap_or_default().trim_start_matches("#!");
    require(engine == "lua", format!("ERR Could not find scripting engine '{engine}'"))?;
    for part in parts {
        let unknown = || Error::from(format!("ERR Unknown lua shebang option: {part}"));
        for flag in part.strip_prefix("flags=").ok_or_else(unknown)?.split_terminator(',') {
            let unexpected = format!("ERR Unexpected flag in script shebang: {flag}");
            require(FLAGS.contains(&flag), unexpected)?;
            may_write &= flag != "no-writes";
        }
    }
    // The line break stays, so that line numbers are right.
    Ok((Some(may_write), &source[end..]))
}

/// The value of a number. Lua 5.1 has only doubles, but mlua reports whole ones as integers.
fn number(value: &Value) -> Option<f64> {
    value.as_number().or_else(|| value.as_integer().map(|whole| whole as f64))
}

/// An error that a script can catch.
fn raise<T>(message: impl fmt::Display) -> mlua::Result<T> {
    Err(mlua::Error::runtime(message))
}

/// The number of keys and the largest one, if all keys of a table are positive integers.
fn positions(table: &Table) -> mlua::Result<Option<(usize, usize)>> {
    let mut count = 0;
    let mut last = 0;
    for entry in table.pairs::<Value, Value>() {
        let Some(key) = entry?.0.as_usize().filter(|key| *key > 0) else { return Ok(None) };
        count += 1;
        last = key.max(last);
    }
    Ok(Some((count, last)))
}

/// The state of the generator; only the low 48 bits matter.
#[derive(Debug)]
struct Rand48(u64);

impl Rand48 {
    /// As after `math.randomseed`, which takes the low 32 bits of the whole part.
    #[expect(clippy::cast_possible_truncation, reason = "Lua truncates too")]
    fn seeded(seed: f64) -> Self {
        Self((seed as i64).cast_unsigned() << 16 | 0x330e)
    }

    /// The next number, from 0 to below 1.
    fn fraction(&mut self) -> f64 {
        const MAX: u64 = (1 << 31) - 1;
        self.0 = self.0.wrapping_mul(0x0005_deec_e66d).wrapping_add(11);
        (((self.0 >> 17) & MAX) % MAX) as f64 / MAX as f64
    }
}
