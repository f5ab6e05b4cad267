//! Log output of the process, on standard error.
//!
//! Logging never blocks or fails the caller, because a dedicated thread does the writes. If the
//! disk is full, or the reader has closed or stalled, lines are dropped. The number of dropped
//! lines is logged once writes succeed again.

use std::collections::VecDeque;
use std::fmt;
use std::io::{self, ErrorKind, Write};
use std::thread;
use std::time::Duration;

use anstream::ColorChoice;
use parking_lot::{Condvar, Mutex};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};
use zmesh::config::LogFormat;

use super::failure::{Exit, Failure};
use super::terminal;

/// Maximum bytes queued for standard error; further lines are dropped.
const QUEUED_BYTES_MAX: usize = 1 << 20;
/// Time that an exiting process waits for its last lines to be written.
const LAST_LINES_TIMEOUT: Duration = Duration::from_secs(1);

/// The line queue of this process.
static LINES: LogLines = LogLines::new();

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
    let writer = thread::Builder::new().name("log".to_owned());
    let write = move || match format {
        LogFormat::Json => LINES.write_to(terminal::stderr()),
        // The fields are escaped already, and the colours of the rest follow `ansi`.
        LogFormat::Text => LINES.write_to(terminal::styled_stderr(ColorChoice::AlwaysAnsi)),
    };
    writer.spawn(write).map_err(|error| {
        Failure::new(Exit::Refused, format!("cannot start the logging thread: {error}"))
            .next("raise the process limit")
    })?;
    // Disable reporting of internal errors, which uses a macro that panics if the write to standard
    // error fails.
    let lines = tracing_subscriber::fmt::layer().log_internal_errors(false).with_writer(|| &LINES);
    let lines = match format {
        LogFormat::Json => lines.json().boxed(),
        LogFormat::Text => lines.fmt_fields(EscapedFields).with_ansi(ansi).boxed(),
    };
    tracing_subscriber::registry().with(spans).with(lines.with_filter(filter)).init();
    Ok(())
}

/// Flushes queued lines, with a timeout in case the reader has stalled.
pub(crate) fn finish() {
    LINES.finish(LAST_LINES_TIMEOUT);
}

/// Parses a filter such as `info,zmesh=debug`.
pub(crate) fn check(level: &str) -> Result<EnvFilter, Failure> {
    let refused = |reason: String| {
        Failure::new(Exit::Usage, format!("log level {level:?}: {reason}"))
            .next("use error, warn, info, debug, trace, or a filter such as info,zmesh=debug")
    };
    let directives = level.split(',').map(str::trim).filter(|directive| !directive.is_empty());
    let directives: Result<Vec<_>, _> = directives.map(directive).collect();
    let directives = directives.map_err(refused)?;
    let filter = directives.iter().flat_map(|it| in_every_crate(it)).collect::<Vec<_>>().join(",");
    EnvFilter::try_new(filter).map_err(|error| refused(error.to_string()))
}

/// Expands a directive for `zmesh::MODULE` to every crate of the workspace, so that a filter can
/// use a module's public path regardless of which crate defines it.
fn in_every_crate(directive: &str) -> Vec<String> {
    const CRATES: &[&str] = &[
        "base",
        "copies",
        "node",
        "node::client",
        "node::mesh",
        "ports",
        "protocol",
        "server",
        "storage",
        "transport",
    ];
    /// The starts of directives that also select what a release has logged under them.
    const MOVED: &[(&str, &str)] = &[
        ("zmesh::kv::machine", "zmesh_store"),
        ("zmesh::kv=", "zmesh_store="),
        ("zmesh::log", "zmesh_log"),
        ("zmesh_log::upkeep", "zmesh_server::log::upkeep"),
        ("zmesh_log=", "zmesh_server::log="),
        ("zmesh_node::", "zmesh_node::client::"),
        ("zmesh_node::", "zmesh_node::mesh::"),
        ("zmesh::copies", "zmesh_copies::cuts"),
        ("zmesh_server::", "zmesh_copies::"),
        ("zmesh_server::copies", "zmesh_copies::cuts"),
        ("zmesh_server=", "zmesh_copies="),
        ("zmesh_server=", "zmesh_log="),
        ("zmesh_server=", "zmesh_store="),
        ("zmesh_server::kv::machine", "zmesh_store"),
        ("zmesh_server::kv=", "zmesh_store="),
        ("zmesh_server::log", "zmesh_log"),
        ("zmesh::cli=", "zmesh::serve="),
        ("zmesh::cli::serve", "zmesh::cli::commands::node::serve"),
        ("zmesh::cli::serve", "zmesh::serve"),
        ("zmesh::replica", "zmesh_replica"),
        ("zmesh_node=", "zmesh_replica="),
        ("zmesh_node::replica", "zmesh_replica"),
    ];
    let module = directive.strip_prefix("zmesh::");
    let aliases = CRATES.iter().filter_map(|name| Some(format!("zmesh_{name}::{}", module?)));
    let moved = MOVED
        .iter()
        .filter_map(|(from, to)| Some(format!("{to}{}", directive.strip_prefix(from)?)));
    aliases.chain(moved).chain([directive.to_owned()]).collect()
}

/// Normalizes one filter directive. A single word that is not a level is rejected, because it would
/// be parsed as a target and disable logging for all other targets.
fn directive(text: &str) -> Result<String, String> {
    if text.contains(['[', '{']) {
        return Ok(text.to_owned());
    }
    if let Some((part, level)) = text.split_once('=') {
        return Ok(format!("{}={}", part.trim(), known_level(level.trim())));
    }
    let level = known_level(text);
    if level.parse::<LevelFilter>().is_ok() || text.contains("::") || text == "zmesh" {
        Ok(level)
    } else {
        Err(format!("{text} is not a log level; to select a module, use {text}=trace"))
    }
}

/// Maps level names used by other programs to those of `tracing`.
fn known_level(text: &str) -> String {
    let level = text.to_ascii_lowercase();
    match level.as_str() {
        "warning" => "warn".to_owned(),
        "err" | "critical" | "fatal" => "error".to_owned(),
        "verbose" => "debug".to_owned(),
        "none" => "off".to_owned(),
        _ if level.parse::<LevelFilter>().is_ok() => level,
        _ => text.to_owned(),
    }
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

/// A queue of lines for a writer. Each call of [`Write::write`] enqueues one line.
struct LogLines {
    queue: Mutex<LineQueue>,
    changed: Condvar,
}

struct LineQueue {
    waiting: VecDeque<Vec<u8>>,
    bytes: usize,
    /// Whether a line is being written.
    is_writing: bool,
    /// Lines dropped because the queue was full or the write failed.
    lost: u64,
}

impl LogLines {
    const fn new() -> Self {
        let queue = LineQueue { waiting: VecDeque::new(), bytes: 0, is_writing: false, lost: 0 };
        Self { queue: Mutex::new(queue), changed: Condvar::new() }
    }

    /// Writes queued lines forever.
    fn write_to(&self, mut writer: impl Write) {
        let mut is_truncated = false;
        loop {
            let mut line = self.take();
            if is_truncated {
                line.insert(0, b'\n');
            }
            let (written, result) = write(&mut writer, &line);
            is_truncated = (is_truncated && written == 0) || (written > 0 && written < line.len());
            if let Some(lost) = self.written(result.is_ok()) {
                tracing::warn!(lines = lost, "dropped log lines that could not be written");
            }
        }
    }

    fn take(&self) -> Vec<u8> {
        let mut queue = self.queue.lock();
        loop {
            if let Some(line) = queue.waiting.pop_front() {
                queue.bytes -= line.len();
                queue.is_writing = true;
                return line;
            }
            self.changed.wait(&mut queue);
        }
    }

    /// Records the result of a write. After a successful write, returns how many lines were dropped
    /// before it.
    fn written(&self, is_written: bool) -> Option<u64> {
        let mut queue = self.queue.lock();
        queue.is_writing = false;
        self.changed.notify_all();
        if !is_written {
            queue.lost += 1;
            return None;
        }
        Some(std::mem::take(&mut queue.lost)).filter(|lost| *lost > 0)
    }

    fn finish(&self, timeout: Duration) {
        let mut queue = self.queue.lock();
        let is_busy = |queue: &mut LineQueue| queue.is_writing || !queue.waiting.is_empty();
        self.changed.wait_while_for(&mut queue, is_busy, timeout);
    }
}

impl Write for &LogLines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut queue = self.queue.lock();
        if queue.bytes + line.len() > QUEUED_BYTES_MAX {
            queue.lost += 1;
        } else {
            queue.bytes += line.len();
            queue.waiting.push_back(line.to_vec());
            self.changed.notify_all();
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes as much of the line as possible, and returns the number of bytes written.
fn write(writer: &mut impl Write, line: &[u8]) -> (usize, io::Result<()>) {
    let mut written = 0;
    while written < line.len() {
        match writer.write(&line[written..]) {
            Ok(0) => return (written, Err(ErrorKind::WriteZero.into())),
            Ok(more) => written += more,
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            Err(error) => return (written, Err(error)),
        }
    }
    (written, Ok(()))
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::{self, Receiver, Sender};

    use super::*;

    /// Common aliases of a level are accepted.
    #[test]
    fn levels_are_understood_or_refused() {
        for (given, meant) in [
            ("warning", "warn"),
            ("WARN", "warn"),
            (" info \r", "info"),
            ("Warning, zmesh = DEBUG,", "zmesh=debug,warn"),
            ("error,raft::log=trace", "raft::log=trace,error"),
            ("zmesh=warning", "zmesh=warn"),
        ] {
            assert_eq!(check(given).unwrap().to_string(), meant, "{given}");
        }
        for bad in ["warnign", "info,chatty", "zmesh=loud", "5s"] {
            assert_eq!(check(bad).unwrap_err().exit(), Exit::Usage, "{bad}");
        }
    }

    /// A file on a disk with limited free space.
    struct Disk {
        capacity: Receiver<usize>,
        left: usize,
        written: Sender<Vec<u8>>,
    }

    impl Write for Disk {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            if self.left == 0 {
                // Block like a stalled reader until the test provides the next capacity.
                self.left = self.capacity.recv().unwrap();
                if self.left == 0 {
                    return Err(ErrorKind::StorageFull.into());
                }
            }
            let taken = bytes.len().min(self.left);
            self.left -= taken;
            self.written.send(bytes[..taken].to_vec()).unwrap();
            Ok(taken)
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    /// Only the line that does not fit is lost: the caller neither blocks nor fails, and the next
    /// line starts on a new line.
    #[test]
    fn failed_write_drops_only_that_line() {
        let lines: &'static LogLines = Box::leak(Box::new(LogLines::new()));
        let (more, capacity) = mpsc::channel();
        let (written, taken) = mpsc::channel();
        thread::spawn(move || lines.write_to(Disk { capacity, left: 0, written }));
        for line in ["first\n", "second\n", "third\n"] {
            (&mut &*lines).write_all(line.as_bytes()).unwrap();
        }
        lines.finish(Duration::from_millis(1));
        assert!(taken.try_recv().is_err(), "the writer is stalled and callers do not wait");
        for capacity in [9, 0, 7] {
            more.send(capacity).unwrap();
        }
        lines.finish(Duration::from_secs(60));
        assert_eq!(taken.try_iter().collect::<Vec<_>>().concat(), b"first\nsec\nthird\n");
    }

    /// Logging to a stalled reader uses bounded memory.
    #[test]
    fn line_queue_is_bounded() {
        let lines = LogLines::new();
        for _ in 0..100 {
            (&mut &lines).write_all(&[b'x'; QUEUED_BYTES_MAX / 50]).unwrap();
        }
        let queue = lines.queue.lock();
        assert_eq!((queue.waiting.len(), queue.lost), (50, 50));
    }

    #[test]
    fn filter_for_a_public_module_selects_the_crate_that_defines_it() {
        let filter = check("warn,zmesh::wal=debug,zmesh::replica=debug").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(
                tracing::enabled!(target: "zmesh_storage::wal::recovery", tracing::Level::DEBUG)
            );
            assert!(tracing::enabled!(target: "zmesh_replica::core", tracing::Level::DEBUG));
            assert!(!tracing::enabled!(target: "zmesh_storage::consensus", tracing::Level::DEBUG));
        });
    }

    #[test]
    fn filter_of_a_release_selects_the_modules_that_have_moved() {
        let filter = check("off,zmesh_node=info,zmesh::cli::serve=info").unwrap();
        tracing::subscriber::with_default(tracing_subscriber::registry().with(filter), || {
            assert!(tracing::enabled!(target: "zmesh_replica::driver", tracing::Level::INFO));
            assert!(tracing::enabled!(target: "zmesh::serve::memory", tracing::Level::INFO));
            assert!(!tracing::enabled!(target: "zmesh_storage::wal", tracing::Level::INFO));
        });
    }

    #[test]
    fn filter_for_the_server_selects_the_copies() {
        for directive in ["zmesh_server", "zmesh_server::mirror", "zmesh::mirror"] {
            let selected = in_every_crate(&format!("{directive}=info"));
            let is_selected = |target| selected.contains(&format!("{target}=info"));
            assert!(is_selected("zmesh_copies") || is_selected("zmesh_copies::mirror"));
        }
    }
}
