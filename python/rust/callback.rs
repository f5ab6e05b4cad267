//! Shell: Runs Python code from Rust, safely during the exit of the interpreter.
//!
//! Once CPython finalizes, it ends any daemon thread that asks for the GIL, by unwinding its stack.
//! That crashes the process if the stack has Rust frames, as it has during a callback. So the exit
//! waits for running callbacks, and a daemon thread that begins another one sleeps instead.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread::{self, ThreadId};
use std::time::Duration;

use pyo3::prelude::*;

/// How long the exit waits for callbacks, in steps of a millisecond.
const STEPS_MAX: usize = 1_000;

static RUNNING: AtomicUsize = AtomicUsize::new(0);
/// The thread that finalizes the interpreter.
static EXITING: OnceLock<ThreadId> = OnceLock::new();

thread_local! {
    static IS_NESTED: Cell<bool> = const { Cell::new(false) };
}

/// Calls `call`, which may run Python code.
pub(crate) fn run<T>(py: Python<'_>, call: impl FnOnce() -> T) -> T {
    if IS_NESTED.get() {
        return call();
    }
    while EXITING.get().is_some_and(|exiting| *exiting != thread::current().id()) {
        py.detach(thread::park);
    }
    RUNNING.fetch_add(1, Ordering::SeqCst);
    IS_NESTED.set(true);
    let result = call();
    IS_NESTED.set(false);
    RUNNING.fetch_sub(1, Ordering::SeqCst);
    result
}

/// Ends the callbacks of other threads. The package calls this after the last exit handler.
#[pyfunction]
pub(crate) fn exiting(py: Python<'_>) {
    EXITING.get_or_init(|| thread::current().id());
    for _ in (0..STEPS_MAX).take_while(|_| RUNNING.load(Ordering::SeqCst) > 0) {
        py.detach(|| thread::park_timeout(Duration::from_millis(1)));
    }
}
