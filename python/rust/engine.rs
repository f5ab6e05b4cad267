//! Shell: The tokio runtime of the process, and which thread runs it.
//!
//! A background thread runs the runtime, so links stay up whatever the interpreter does. Waking
//! that thread, and being woken by it, takes longer than a request on loopback. So a Python thread
//! that is about to wait may [borrow](Engine::borrow) the runtime and do the I/O itself. The
//! background thread then stands by, and resumes once nobody has borrowed for [`STANDBY`].
//!
//! Waking the background thread for each message would also prevent batching. So while Python
//! [sends one-way messages](Owned::send) in rapid succession, that thread runs only every [`BURST_DELAY`].
//!
//! A forked child starts its own engine. It never uses or drops what it inherited: the locks may be
//! held by threads that it lacks, and the sockets belong to the parent. A fork is detected by the
//! C library, because servers such as uWSGI fork without running Python's hooks.

use std::future::Future;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread::{self, Thread};
use std::time::Duration;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::runtime::{Builder, EnterGuard, Handle, Runtime};
use tokio::sync::Notify;
use tokio::task::yield_now;
use tokio::time::Instant;
use zmesh::ErrorCode;

use crate::error::Failure;

/// How often the background thread checks whether the runtime is still being borrowed. A message
/// that arrives just after a loan is delayed by at most twice this.
const STANDBY: Duration = Duration::from_millis(1);
/// A burst begins with this many messages, each of which follows the previous one within the gap.
const BURST_MESSAGES: u32 = 8;
const BURST_GAP: Duration = Duration::from_micros(50);
/// How long the messages of a burst collect.
const BURST_DELAY: Duration = Duration::from_micros(100);

/// Locked only by threads that hold the GIL, so it is never locked during a fork.
static CURRENT: Mutex<Option<&'static Engine>> = Mutex::new(None);

/// The runtime on which all nodes of the process run. It lasts until the process ends.
pub(crate) struct Engine {
    runtime: Runtime,
    thread: OnceLock<Thread>,
    /// Asks the background thread to stand by.
    wanted: Notify,
    is_standing_by: AtomicBool,
    borrowers: AtomicUsize,
    /// Whether a loan has ended since the background thread last checked.
    was_borrowed: AtomicBool,
    /// Whether a burst has continued since the background thread last checked.
    has_burst: AtomicBool,
    /// The time of the last one-way message, and how many have followed each other closely.
    streak: Mutex<(Instant, u32)>,
    process: forkguard::Guard,
}

impl Engine {
    /// The engine of this process, started on first use.
    pub(crate) fn current(py: Python<'_>) -> PyResult<&'static Self> {
        let mut current = CURRENT.lock();
        if let Some(engine) = current.filter(|engine| engine.check().is_ok()) {
            return Ok(engine);
        }
        crate::warnings::collect(py);
        // The tasks that Python wakes are in the global queue. Unless all of them run before the
        // driver that the first one wakes, each reply takes a write of its own.
        let runtime =
            Builder::new_current_thread().global_queue_interval(1).enable_all().build()?;
        let engine: &Self = Box::leak(Box::new(Self {
            runtime,
            thread: OnceLock::new(),
            wanted: Notify::new(),
            is_standing_by: AtomicBool::new(false),
            borrowers: AtomicUsize::new(0),
            was_borrowed: AtomicBool::new(false),
            has_burst: AtomicBool::new(false),
            streak: Mutex::new((Instant::now(), 0)),
            process: forkguard::new(),
        }));
        let started = thread::Builder::new().name("zmesh".to_owned()).spawn(|| engine.run())?;
        engine.thread.get_or_init(|| started.thread().clone());
        Ok(*current.insert(engine))
    }

    /// Makes the runtime the current one of this thread, for timers and for spawning tasks.
    pub(crate) fn enter(&self) -> Option<EnterGuard<'_>> {
        has_thread_locals().then(|| self.runtime.enter())
    }

    /// Waits while the background thread runs `future`. Returns `None` if that panics.
    pub(crate) fn delegate<T: Send + 'static>(
        &self,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Option<T> {
        let (sender, receiver) = std::sync::mpsc::channel();
        self.runtime.spawn(async move { drop(sender.send(future.await)) });
        receiver.recv().ok()
    }

    /// Runs the runtime on this thread until `future` is complete, which must be soon. Of several
    /// borrowers, one runs it, and another takes over when that one leaves.
    pub(crate) fn borrow<T>(&self, future: impl Future<Output = T>) -> T {
        self.borrowers.fetch_add(1, Ordering::SeqCst);
        let _loan = Loan(self);
        self.streak.lock().1 = 0;
        self.request_standby();
        self.runtime.block_on(future)
    }

    /// Has a one-way message sent: immediately, unless it is part of a burst.
    fn note_message(&self) {
        let now = Instant::now();
        let mut streak = self.streak.lock();
        let count = if now - streak.0 < BURST_GAP { streak.1.saturating_add(1) } else { 1 };
        *streak = (now, count);
        drop(streak);
        if count < BURST_MESSAGES {
            self.end_standby();
        } else {
            self.has_burst.store(true, Ordering::SeqCst);
            self.request_standby();
        }
    }

    /// Ends the standby early, because there is work that no borrower is about to do.
    /// Messages with other operations between them may depend on each other, and form no burst.
    pub(crate) fn resume(&self) {
        self.streak.lock().1 = 0;
        self.end_standby();
    }

    fn end_standby(&self) {
        if self.is_standing_by.load(Ordering::SeqCst)
            && self.borrowers.load(Ordering::SeqCst) == 0
            && let Some(thread) = self.thread.get()
        {
            self.was_borrowed.store(false, Ordering::SeqCst);
            thread.unpark();
        }
    }

    /// Fails in a child process that inherited this engine.
    pub(crate) fn check(&self) -> Result<(), Failure> {
        if !self.process.clone().detected_fork() {
            return Ok(());
        }
        let message = "this object belongs to the parent process of a fork";
        let failure = Failure::new(ErrorCode::ShuttingDown, message).retry(false);
        Err(failure.next_step("open it again in this process"))
    }

    fn request_standby(&self) {
        if !self.is_standing_by.load(Ordering::SeqCst) {
            self.wanted.notify_one();
        }
    }

    /// After each yield, the runtime runs the tasks that are ready, and then polls the sockets.
    fn run_briefly(&self) {
        self.runtime.block_on(async {
            yield_now().await;
            yield_now().await;
        });
    }

    fn run(&self) {
        loop {
            self.runtime.block_on(self.wanted.notified());
            self.is_standing_by.store(true, Ordering::SeqCst);
            loop {
                if self.has_burst.swap(false, Ordering::SeqCst) {
                    self.run_briefly();
                    thread::park_timeout(BURST_DELAY);
                } else if self.was_borrowed.swap(false, Ordering::SeqCst)
                    || self.borrowers.load(Ordering::SeqCst) > 0
                {
                    thread::park_timeout(STANDBY);
                } else {
                    break;
                }
            }
            self.is_standing_by.store(false, Ordering::SeqCst);
        }
    }
}

/// Whether this thread can still enter a runtime. uWSGI finalizes Python from C's `exit`, which has
/// destroyed the thread's variables before the exit handlers of Python run.
pub(crate) fn has_thread_locals() -> bool {
    !Handle::try_current().is_err_and(|error| error.is_thread_local_destroyed())
}

/// Ends a loan, also after a panic.
struct Loan<'a>(&'a Engine);

impl Drop for Loan<'_> {
    fn drop(&mut self) {
        self.0.was_borrowed.store(true, Ordering::SeqCst);
        self.0.borrowers.fetch_sub(1, Ordering::SeqCst);
    }
}

/// A handle of the library that a Python object owns. It is dropped within the runtime, and is
/// neither usable nor dropped in a forked child.
pub(crate) struct Owned<T> {
    engine: &'static Engine,
    /// `None` only while it is being dropped.
    value: Option<T>,
}

impl<T> Owned<T> {
    pub(crate) fn new(engine: &'static Engine, value: T) -> Self {
        Self { engine, value: Some(value) }
    }

    pub(crate) fn engine(&self) -> &'static Engine {
        self.engine
    }

    pub(crate) fn get(&self) -> Result<&T, Failure> {
        self.engine.check()?;
        Ok(self.value.as_ref().expect("the value is present until it is dropped"))
    }

    pub(crate) fn get_mut(&mut self) -> Result<&mut T, Failure> {
        self.engine.check()?;
        Ok(self.value.as_mut().expect("the value is present until it is dropped"))
    }

    /// Calls `call` within the runtime, for a method that does not wait but may start work.
    pub(crate) fn with<R>(&self, call: impl FnOnce(&T) -> R) -> Result<R, Failure> {
        let value = self.get()?;
        let _entered = self.engine.enter();
        let result = call(value);
        self.engine.resume();
        Ok(result)
    }

    /// Like [`with`](Self::with), for a method that sends a one-way message.
    pub(crate) fn send<R>(&self, call: impl FnOnce(&T) -> R) -> Result<R, Failure> {
        let value = self.get()?;
        let _entered = self.engine.enter();
        let result = call(value);
        self.engine.note_message();
        Ok(result)
    }
}

impl<T> Drop for Owned<T> {
    fn drop(&mut self) {
        let value = self.value.take();
        if self.engine.check().is_err() || !has_thread_locals() {
            return std::mem::forget(value);
        }
        let _entered = self.engine.enter();
        drop(value);
    }
}
