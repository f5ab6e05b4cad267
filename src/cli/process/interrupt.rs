//! SIGINT and SIGTERM for the commands that end in order when they are interrupted.
//!
//! A command runs on one thread, which blocks while nobody reads its output. So another thread
//! receives the signals, and ends the process if the output keeps the command from ending.

use std::io;
use std::sync::{OnceLock, mpsc};
use std::time::Duration;

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;

use crate::cli::output::terminal;

/// How long the output of an interrupted command may accept nothing.
const STALL_MAX: Duration = Duration::from_secs(1);
/// The interval between two checks of the output.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);

/// Waits for SIGINT or SIGTERM; never returns if the handlers cannot be installed.
///
/// Until this function is first called, a signal terminates the process. From then on, signals are
/// remembered: if one has already arrived, the call returns immediately.
pub(crate) async fn interrupted() {
    if install().wait_for(|received| *received).await.is_err() {
        std::future::pending().await
    }
}

/// Installs the handlers once. Returns whether a signal has arrived.
pub(crate) fn install() -> watch::Receiver<bool> {
    static RECEIVED: OnceLock<watch::Receiver<bool>> = OnceLock::new();
    RECEIVED.get_or_init(start).clone()
}

/// Starts the thread, and returns once it has installed the handlers or has failed.
fn start() -> watch::Receiver<bool> {
    let (sender, received) = watch::channel(false);
    let (starting, started) = mpsc::channel();
    let run = move || {
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
        runtime.block_on(listen(&sender, starting))
    };
    drop(std::thread::Builder::new().name("signals".to_owned()).spawn(run));
    let _closed = started.recv();
    received
}

/// Reports the first signal, and then watches the output for the rest of the process's life.
async fn listen(received: &watch::Sender<bool>, starting: mpsc::Sender<()>) -> io::Result<()> {
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    drop(starting);
    let kind = tokio::select! {
        _ = interrupt.recv() => SignalKind::interrupt(),
        _ = terminate.recv() => SignalKind::terminate(),
    };
    received.send_replace(true);
    while tokio::time::timeout(STALL_MAX, terminal::writable()).await.is_ok() {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    // The code that a shell reports for a process that the signal has killed.
    std::process::exit(128 + kind.as_raw_value())
}
