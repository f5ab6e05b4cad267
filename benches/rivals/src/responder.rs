//! The other process, which prints one line when it listens, and one for each batch of publications.

use std::io::{BufRead, BufReader};
use std::net::TcpListener;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use crate::measure::Sample;

pub(crate) const BATCH: usize = 10_000;

/// A running responder, which ends when this is dropped.
pub(crate) struct Responder {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Responder {
    pub(crate) fn start(system: &str, address: &str) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        let mut child = command.args([system, address]).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut responder = Self { child, output };
        responder.await_lines(1);
        responder
    }

    /// Publishes batches for half of `length`, and waits until they are counted.
    pub(crate) fn count(&mut self, length: Duration, mut publish: impl FnMut()) -> Sample {
        let began = Instant::now();
        let mut batches = 0;
        while began.elapsed() < length / 2 {
            publish();
            batches += 1;
        }
        self.await_lines(batches);
        Sample::new(batches * BATCH, began, Vec::new())
    }

    pub(crate) fn await_lines(&mut self, count: usize) {
        assert_eq!((&mut self.output).lines().take(count).count(), count, "the responder ended");
    }
}

impl Drop for Responder {
    fn drop(&mut self) {
        self.child.kill().and_then(|()| self.child.wait()).unwrap();
    }
}

/// Returns a host and a port on loopback.
pub(crate) fn free_address() -> String {
    TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().to_string()
}

pub(crate) fn report_ready() {
    println!("ready");
}

pub(crate) fn count_publication() {
    static COUNT: AtomicUsize = AtomicUsize::new(1);
    if COUNT.fetch_add(1, Ordering::Relaxed).is_multiple_of(BATCH) {
        println!("counted");
    }
}
