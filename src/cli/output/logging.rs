//! Log output of the process, on standard error.
//!
//! Logging never blocks or fails the caller, because a dedicated thread does the writes. If the
//! disk is full, or the reader has closed or stalled, lines are dropped. The number of lines that
//! found the queue full is logged as soon as the reader has caught up.

use std::fmt;
use std::io::{self, Write};
use std::sync::OnceLock;
use std::sync::atomic::{AtomicUsize, Ordering};

use anstream::ColorChoice;
use parking_lot::Mutex;
use tracing_appender::non_blocking::{ErrorCounter, NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};
use zmesh::config::LogFormat;

use super::failure::{Exit, Failure};
use super::terminal;

/// The lines that may wait for a blocked standard error; further lines are dropped. The queue can
/// only count lines, so this stands for 1 MiB of memory at 256 bytes per line.
const QUEUED_LINES_MAX: usize = 4_096;

/// The thread that writes the lines.
static WORKER: Mutex<Option<WorkerGuard>> = Mutex::new(None);
/// The count of the lines that found the queue full.
static DROPPED: OnceLock<ErrorCounter> = OnceLock::new();
/// How many of those lines a warning has reported.
static REPORTED: AtomicUsize = AtomicUsize::new(0);

/// The layer that receives the spans of this process.
pub(crate) type Spans = Box<dyn Layer<Registry> + Send + Sync>;

/// Starts writing log output to standard error.
///
/// # Errors
///
/// Fails if the filter is invalid; nothing is logged then.
pub(crate) fn start(
    level: &str,
    format: LogFormat,
    ansi: bool,
    spans: Option<Spans>,
) -> Result<(), Failure> {
    let filter = check(level)?;
    let stderr: Box<dyn Write + Send> = match format {
        LogFormat::Json => Box::new(terminal::stderr()),
        // The fields are escaped already, and the colours of the rest follow `ansi`.
        LogFormat::Text => Box::new(terminal::styled_stderr(ColorChoice::AlwaysAnsi)),
    };
    let stderr = ReportingDrops(stderr);
    let (queue, worker) = NonBlockingBuilder::default()
        .buffered_lines_limit(QUEUED_LINES_MAX)
        .lossy(true)
        .thread_name("log")
        .finish(stderr);
    *WORKER.lock() = Some(worker);
    DROPPED.get_or_init(|| queue.error_counter());
    // Disable reporting of internal errors, which uses a macro that panics if the write to standard
    // error fails.
    let lines = tracing_subscriber::fmt::layer().log_internal_errors(false).with_writer(queue);
    let lines = match format {
        LogFormat::Json => lines.json().boxed(),
        LogFormat::Text => lines.fmt_fields(EscapedFields).with_ansi(ansi).boxed(),
    };
    tracing_subscriber::registry().with(spans).with(lines.with_filter(filter)).init();
    Ok(())
}

/// Writes the queued lines. Waits at most a second, in case the reader has stalled.
pub(crate) fn finish() {
    let Some(worker) = WORKER.lock().take() else { return };
    if report_drops() < dropped_lines() {
        // The queue is still full. Dropping the guard would complain on standard output, which may
        // be the same stalled pipe.
        std::mem::forget(worker);
    }
}

fn dropped_lines() -> usize {
    DROPPED.get().map_or(0, ErrorCounter::dropped_lines)
}

/// Logs how many lines were dropped since the last report. Returns the total before that line.
fn report_drops() -> usize {
    let dropped = dropped_lines();
    let lines = dropped.saturating_sub(REPORTED.fetch_max(dropped, Ordering::Relaxed));
    if lines > 0 {
        tracing::warn!(lines, "dropped log lines that could not be written");
    }
    dropped
}

/// Reports drops whenever the thread has emptied the queue, which is when it flushes.
struct ReportingDrops(Box<dyn Write + Send>);

impl Write for ReportingDrops {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        report_drops();
        self.0.flush()
    }
}

/// Parses a filter such as `info,zmesh=debug`.
pub(crate) fn check(filter: &str) -> Result<EnvFilter, Failure> {
    let refused = |reason: String| {
        Failure::new(Exit::Usage, format!("log level {filter:?}: {reason}"))
            .next("use error, warn, info, debug, trace, or a filter such as info,zmesh=debug")
    };
    let directives = Vec::from_iter(filter.split(',').map(str::trim));
    if let Some(word) = directives.iter().find(|directive| is_misspelt_level(directive)) {
        let reason = format!("{word} is not a log level; to select a module, use {word}=trace");
        return Err(refused(reason));
    }
    EnvFilter::try_new(directives.join(",")).map_err(|error| refused(error.to_string()))
}

/// `EnvFilter` takes a word such as `warning` for a target, and then logs nothing at all.
fn is_misspelt_level(directive: &str) -> bool {
    let is_word = !directive.contains(['=', ':', '[', ']']);
    is_word && directive != "zmesh" && directive.parse::<LevelFilter>().is_err()
}

/// Formats the message and fields of a line with control characters escaped. This is done for files
/// too, because log files are read on terminals.
struct EscapedFields;

impl<'a> FormatFields<'a> for EscapedFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'a>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        write!(writer, "{}", terminal::one_line(&text))
    }
}

#[cfg(test)]
mod tests {
    use tracing::Level;

    use super::*;

    #[test]
    fn misspelt_level_is_refused() {
        for valid in ["warn", "WARN", "info, zmesh=debug,", "error,raft::log=trace"] {
            check(valid).unwrap();
        }
        for invalid in ["warning", "info,chatty", "zmesh=loud", "5s"] {
            assert_eq!(check(invalid).unwrap_err().exit(), Exit::Usage, "{invalid}");
        }
    }

    /// The manual shows only this target, so modules can move between crates.
    #[test]
    fn target_zmesh_selects_every_crate_of_the_workspace() {
        let filter = check("info,zmesh=debug").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(tracing::enabled!(target: "zmesh::serve", Level::DEBUG));
            assert!(tracing::enabled!(target: "zmesh_storage::wal", Level::DEBUG));
            assert!(!tracing::enabled!(target: "rustls", Level::DEBUG));
        });
    }
}
