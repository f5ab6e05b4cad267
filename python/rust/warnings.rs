//! Shell: Queues the library's warnings and errors, for a Python thread to pass to `logging`.
//!
//! Each process has its own queue: an inherited one has the parent's warnings, and may be locked by
//! a thread that the fork left behind.

use std::fmt::{Debug, Write};
use std::sync::OnceLock;

use parking_lot::Mutex;
use pyo3::prelude::*;
use tokio::sync::Notify;
use tracing::field::Field;
use tracing::level_filters::LevelFilter;
use tracing::{Event, Level, Metadata, Subscriber, span};

/// The most text that waits for Python. Further warnings are only counted.
const QUEUED_BYTES_MAX: usize = 256 << 10;

static FIRST: OnceLock<Box<Queue>> = OnceLock::new();

struct Queue {
    batch: Mutex<Batch>,
    filled: Notify,
    process: forkguard::Guard,
    /// The queue of a forked child, which can thus be found without a lock.
    next: OnceLock<Box<Self>>,
}

#[derive(Default)]
struct Batch {
    /// Whether it is an error, and its text.
    lines: Vec<(bool, String)>,
    bytes: usize,
    dropped: u64,
}

/// The place of this process's queue.
fn place() -> &'static OnceLock<Box<Queue>> {
    let mut place = &FIRST;
    while let Some(inherited) = place.get().filter(|it| it.process.clone().detected_fork()) {
        place = &inherited.next;
    }
    place
}

/// Starts to collect in this process. Holding the GIL excludes a concurrent fork.
pub(crate) fn collect(_: Python<'_>) {
    if FIRST.get().is_none() && tracing::subscriber::set_global_default(Collector).is_ok() {
        log_closed_descriptors();
    }
    place().get_or_init(|| {
        let (batch, filled, next) = Default::default();
        Box::new(Queue { batch, filled, process: forkguard::new(), next })
    });
}

/// tokio panics if its descriptors are closed. A uWSGI master does that just before it executes
/// itself again, and runs no hook in which the runtime could stop.
fn log_closed_descriptors() {
    let print = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        let text = panic.to_string();
        if text.contains("I/O driver") && text.contains("Bad file descriptor") {
            tracing::error!("the program has closed the descriptors of zmesh, so no node works");
        } else {
            print(panic);
        }
    }));
}

/// Waits until there may be warnings to take.
pub(crate) async fn queued() {
    place().get().expect("the engine has started the collection").filled.notified().await;
}

/// Returns the queued warnings, and how many were dropped after them.
#[pyfunction]
pub(crate) fn take_warnings() -> (Vec<(bool, String)>, u64) {
    let batch = place().get().map(|it| std::mem::take(&mut *it.batch.lock())).unwrap_or_default();
    (batch.lines, batch.dropped)
}

struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        metadata.is_event() && *metadata.level() <= Level::WARN
    }

    fn max_level_hint(&self) -> Option<LevelFilter> {
        Some(LevelFilter::WARN)
    }

    fn event(&self, event: &Event<'_>) {
        let Some(queue) = place().get() else { return };
        let mut text = String::new();
        event.record(&mut |field: &Field, value: &dyn Debug| {
            let _infallible = match field.name() {
                "message" => write!(text, "{value:?}"),
                name => write!(text, " {name}={value:?}"),
            };
        });
        // Text from other nodes must not forge a line, or control a terminal.
        let text = text.replace(char::is_control, " ");
        let mut batch = queue.batch.lock();
        if batch.bytes + text.len() > QUEUED_BYTES_MAX {
            batch.dropped += 1;
        } else {
            batch.bytes += text.len();
            batch.lines.push((*event.metadata().level() == Level::ERROR, text));
        }
        drop(batch);
        queue.filled.notify_one();
    }

    fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
        span::Id::from_u64(1)
    }

    fn record(&self, _: &span::Id, _: &span::Record<'_>) {}

    fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}

    fn enter(&self, _: &span::Id) {}

    fn exit(&self, _: &span::Id) {}
}
