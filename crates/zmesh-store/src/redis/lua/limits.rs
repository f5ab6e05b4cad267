//! Shell: The limits of a running script, and its state outside Lua.
//!
//! A hook reads the clock every few instructions, and native functions that loop do the same. The
//! limit is on CPU time, so that a script which ends on an idle leader also ends on a busy one.
//!
//! Invariant: once a limit is exceeded, every check fails, and so does catching an error. The script
//! cannot continue.

use std::sync::Arc;
use std::time::{Duration, Instant};

use mlua::{AppDataRefMut, HookTriggers, Lua, Table, Value, VmState};
use zmesh_base::feature::Feature;
use zmesh_base::limit::{LUA_BYTES_MIN, SCRIPT_TIME_PER_MILLION};
use zmesh_base::memory::{Exhausted, Reservation};

use super::super::reply::Error;
use super::super::switch::{KILLED, Switch};
use super::{Invocation, Rand48};
use crate::draft::Draft;

/// The limit below feature level 5, where two attempts must fit into the timeout of a request.
const FIXED_TIME_MAX: Duration = Duration::from_secs(2);
/// The memory that a script takes without asking the budget, so that small ones run on a busy node.
const UNCOUNTED_BYTES: usize = 1 << 20;
/// One instruction can copy or compare many megabytes, so the hook runs often.
const HOOK_INSTRUCTIONS: u32 = 100;

const TIME: Error = Error::new(
    "ERR the script exceeded its time limit: do less at a time, or raise it with CONFIG SET \
     work-limit (nothing was changed)",
);
pub(super) const MEMORY: Error = Error::new(
    "ERR the script exceeded its memory limit: do less at a time, or raise --memory-max (nothing \
     was changed)",
);
pub(super) const STACK: Error =
    Error::new("ERR the script's recursion caused a stack overflow (nothing was changed)");
/// Ends a trial. No client sees this error.
pub(in super::super) const INTERRUPTED: Error = Error::new("ERR the script must wait for its turn");

/// The start of the time that scripts may take.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct Stopwatch {
    started: Instant,
    /// The CPU time of the thread then.
    cpu_time: Duration,
}

/// The CPU time and the memory of a script.
#[derive(Clone, Copy, Debug)]
pub(in super::super) struct ScriptLimits {
    time: Duration,
    bytes: usize,
    /// What it may use although the node's budget could never cover it. Scripts run one at a time, and
    /// share the memory for a second copy of the store with the other commands.
    spare_bytes: usize,
}

/// The state of the running script.
pub(super) struct ScriptRun {
    stopwatch: Stopwatch,
    limits: ScriptLimits,
    trial_end: Option<tokio::time::Instant>,
    switch: Arc<Switch>,
    /// The script's part of the node's budget, and the size up to which that covers the interpreter.
    memory: Option<Reservation>,
    covered: usize,
    pub(super) exceeded: Option<Error>,
    /// The protocol of the replies to its calls.
    pub(super) is_resp3: bool,
    pub(super) rng: Rand48,
}

impl Stopwatch {
    #[expect(clippy::disallowed_methods, reason = "the limit must also hold while time is paused")]
    pub(in super::super) fn start() -> Self {
        Self { started: Instant::now(), cpu_time: cpu_time() }
    }

    /// Reading the CPU time is a system call, so that is done only once the limit is within reach.
    fn has_passed(&self, limit: Duration) -> bool {
        self.started.elapsed() > limit && cpu_time().saturating_sub(self.cpu_time) > limit
    }
}

fn cpu_time() -> Duration {
    rustix::time::clock_gettime(rustix::time::ClockId::ThreadCPUTime).try_into().unwrap_or_default()
}

impl ScriptLimits {
    pub(in super::super) fn of(draft: &Draft<'_>) -> Self {
        if draft.supports(Feature::LargeRedis) {
            let half = usize::try_from(draft.store.limits.bytes_max / 2).unwrap_or(usize::MAX / 2);
            let bytes = half.max(LUA_BYTES_MIN);
            // Without a ceiling, the store's limit says nothing about the members' memory.
            let spare_bytes = if draft.store.ceiling.is_some() { half } else { 0 };
            Self { time: SCRIPT_TIME_PER_MILLION * draft.index.work_limit(), bytes, spare_bytes }
        } else {
            Self { time: FIXED_TIME_MAX, bytes: LUA_BYTES_MIN, spare_bytes: 0 }
        }
    }
}

/// Whether a script has ended for lack of time or memory.
pub(in super::super) fn is_limit(error: &Error) -> bool {
    [TIME, MEMORY, Error::NO_BUDGET].contains(error)
}

impl ScriptRun {
    pub(super) fn new(invocation: &Invocation<'_>, memory: Option<Reservation>, lua: &Lua) -> Self {
        invocation.switch.begin(invocation.id);
        let _always_supported = lua.set_memory_limit(invocation.limits.bytes);
        Self {
            stopwatch: invocation.stopwatch,
            limits: invocation.limits,
            trial_end: invocation.trial_end,
            switch: Arc::clone(invocation.switch),
            memory,
            covered: lua.used_memory() + UNCOUNTED_BYTES,
            exceeded: None,
            is_resp3: false,
            rng: Rand48(invocation.seed),
        }
    }

    /// Reserves what the interpreter has grown by.
    fn cover(&mut self, used: usize) -> Result<(), Exhausted> {
        let growth = used.saturating_sub(self.covered);
        self.covered += growth;
        let memory = self.memory.as_mut().filter(|_| growth > 0);
        match memory.map_or(Ok(()), |memory| memory.try_grow(growth)) {
            Err(lack) if !lack.is_temporary() && used <= self.limits.spare_bytes => Ok(()),
            reserved => reserved,
        }
    }
}

impl Drop for ScriptRun {
    fn drop(&mut self) {
        self.switch.end();
    }
}

pub(super) fn register(lua: &Lua, native: &Table) -> mlua::Result<()> {
    native.set("caught", lua.create_function(caught)?)?;
    let clock = |lua: &Lua, ()| Ok(run_of(lua)?.stopwatch.started.elapsed().as_secs_f64());
    native.set("clock", lua.create_function(clock)?)
}

/// Starts to limit the memory and time of everything that runs, including coroutines.
pub(super) fn enforce(lua: &Lua) -> mlua::Result<()> {
    lua.set_memory_limit(LUA_BYTES_MIN)?;
    let triggers = HookTriggers::new().every_nth_instruction(HOOK_INSTRUCTIONS);
    lua.set_global_hook(triggers, |lua, _| check(lua).map(|()| VmState::Continue))
}

pub(super) fn run_of(lua: &Lua) -> mlua::Result<AppDataRefMut<'_, ScriptRun>> {
    lua.app_data_mut().ok_or_else(|| mlua::Error::runtime("no script is running"))
}

/// Fails if the script must end.
pub(super) fn check(lua: &Lua) -> mlua::Result<()> {
    let mut run = run_of(lua)?;
    if run.exceeded.is_none() && run.switch.ends_run() {
        run.exceeded = Some(KILLED);
    } else if run.stopwatch.has_passed(run.limits.time) {
        run.exceeded.get_or_insert(TIME);
    } else if run.trial_end.is_some_and(|end| tokio::time::Instant::now() > end) {
        run.exceeded.get_or_insert(INTERRUPTED);
    } else if let Err(lack) = run.cover(lua.used_memory()) {
        let limit = if lack.is_temporary() { Error::NO_BUDGET } else { MEMORY };
        run.exceeded.get_or_insert(limit);
    }
    run.exceeded.as_ref().map_or(Ok(()), |limit| Err(mlua::Error::runtime(limit.text())))
}

/// Fails if a native buffer of this size is too large.
pub(super) fn check_size(lua: &Lua, bytes: usize) -> mlua::Result<()> {
    let is_large = bytes > LUA_BYTES_MIN / 2 && bytes > run_of(lua)?.limits.bytes / 2;
    if is_large { Err(exceed(lua, MEMORY)) } else { Ok(()) }
}

/// Ends the script. Returns the error that unwinds it.
pub(super) fn exceed(lua: &Lua, limit: Error) -> mlua::Error {
    let error = mlua::Error::runtime(limit.text());
    if let Ok(mut run) = run_of(lua) {
        run.exceeded.get_or_insert(limit);
    }
    error
}

/// Returns an error as a script may see it, or fails if it cannot be caught.
pub(super) fn caught(lua: &Lua, error: Value) -> mlua::Result<Value> {
    check(lua)?;
    let error = match error.as_error() {
        Some(native) => Value::String(lua.create_string(message(native))?),
        None => error,
    };
    if error.as_string().is_some_and(|text| *text.as_bytes() == *NO_MEMORY.as_bytes()) {
        Err(exceed(lua, MEMORY))
    } else {
        Ok(error)
    }
}

/// How Lua reports a failed allocation.
const NO_MEMORY: &str = "not enough memory";

/// The message of a native error, without a traceback.
pub(super) fn message(error: &mlua::Error) -> String {
    if let mlua::Error::CallbackError { cause, .. } = error {
        message(cause)
    } else if let mlua::Error::RuntimeError(message) | mlua::Error::SyntaxError { message, .. } =
        error
    {
        message.clone()
    } else if let mlua::Error::MemoryError(_) = error {
        NO_MEMORY.to_owned()
    } else {
        error.to_string()
    }
}

/// The reply for an error of the interpreter itself.
pub(super) fn failure(error: &mlua::Error) -> Error {
    match message(error).as_str() {
        NO_MEMORY => MEMORY,
        message => format!("ERR the script failed: {message} (nothing was changed)").into(),
    }
}
