//! Shell: Runs Python code and releases the GIL, safely during the exit of the interpreter.
//!
//! Once CPython finalizes, it ends any daemon thread that asks for the GIL, by unwinding its stack.
//! That crashes the process if the stack has Rust frames, as it has during a callback and after a wait.
//! So the exit waits for the threads that are at such a point, and a later one sleeps instead.

use std::cell::Cell;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering, fence};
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
    if is_outlived() {
        detach(py, || ());
    }
    RUNNING.fetch_add(1, Ordering::SeqCst);
    IS_NESTED.set(true);
    let result = call();
    IS_NESTED.set(false);
    RUNNING.fetch_sub(1, Ordering::SeqCst);
    result
}

/// Calls `call` without the GIL. Never returns if another thread finalizes the interpreter by then.
pub(crate) fn detach<T: Send>(py: Python<'_>, call: impl FnOnce() -> T + Send) -> T {
    let result = py.detach(|| {
        let result = call();
        RUNNING.fetch_add(1, Ordering::SeqCst);
        // Either this thread sees the exit, or the exit sees this thread.
        fence(Ordering::SeqCst);
        if is_outlived() {
            RUNNING.fetch_sub(1, Ordering::SeqCst);
            loop {
                thread::park();
            }
        }
        result
    });
    RUNNING.fetch_sub(1, Ordering::SeqCst);
    result
}

fn is_outlived() -> bool {
    EXITING.get().is_some_and(|exiting| *exiting != thread::current().id())
}

/// Ends the callbacks of other threads. The package calls this after the last exit handler.
#[pyfunction]
pub(crate) fn exiting(py: Python<'_>) {
    EXITING.get_or_init(|| thread::current().id());
    fence(Ordering::SeqCst);
    for _ in (0..STEPS_MAX).take_while(|_| RUNNING.load(Ordering::SeqCst) > 0) {
        py.detach(|| thread::park_timeout(Duration::from_millis(1)));
    }
}
