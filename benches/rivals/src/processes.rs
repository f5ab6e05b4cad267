//! Starts the processes of one system for one shape, and makes them exchange messages.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;
use std::path::Path;
use std::process::{Child, ChildStdout, Command, Stdio};
use std::time::{Duration, Instant};

use crate::System;
use crate::shape::{Kind, Shape};

/// The processes, which end when this is dropped.
pub(crate) struct Processes {
    shape: Shape,
    sender: Process,
    receiver: Process,
    _middle: Option<Process>,
}

struct Process {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Processes {
    /// With `profiles`, each runs under callgrind, and leaves a file with the name of its role
    /// there.
    pub(crate) fn start(system: &System, shape: &Shape, profiles: Option<&Path>) -> Self {
        let addresses = free_addresses(shape.receivers()).join(",");
        let start = |role: &str| {
            let program = std::env::current_exe().unwrap();
            let mut command =
                Command::new(if profiles.is_some() { "valgrind".as_ref() } else { &*program });
            if let Some(profiles) = profiles {
                command.args(["--quiet", "--tool=callgrind", "--fair-sched=yes"]);
                command.arg(format!("--callgrind-out-file={}", profiles.join(role).display()));
                command.arg(&program);
            }
            Process::start(command.args(["--child", role, system.name, &shape.name, &addresses]))
        };
        let middle = (system.needs_middle)(shape).then(|| start("middle"));
        let receiver = start("receiver");
        Self { shape: shape.clone(), sender: start("sender"), receiver, _middle: middle }
    }

    /// Sends batches of messages, and returns how long it took until all had arrived.
    pub(crate) fn exchange(&mut self, batches: usize) -> Duration {
        let began = Instant::now();
        writeln!(self.sender.child.stdin.as_ref().unwrap(), "{batches}").unwrap();
        if self.shape.kind() != Kind::Call {
            self.receiver.await_lines(batches);
        }
        self.sender.await_lines(1);
        began.elapsed()
    }
}

impl Process {
    fn start(command: &mut Command) -> Self {
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let output = BufReader::new(child.stdout.take().unwrap());
        let mut process = Self { child, output };
        process.await_lines(1);
        process
    }

    fn await_lines(&mut self, count: usize) {
        assert_eq!((&mut self.output).lines().take(count).count(), count, "a process has ended");
    }
}

impl Drop for Process {
    /// Waiting closes the input first.
    fn drop(&mut self) {
        self.child.wait().unwrap();
    }
}

/// Returns hosts and ports on loopback.
fn free_addresses(count: usize) -> Vec<String> {
    let listeners = Vec::from_iter((0..count).map(|_| TcpListener::bind("127.0.0.1:0").unwrap()));
    listeners.iter().map(|listener| listener.local_addr().unwrap().to_string()).collect()
}
