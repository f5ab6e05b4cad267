//! Shell: The orders that a process of `zmesh-worker` gets from its supervisor.
//!
//! They arrive on standard input: a byte drains the worker, and the end of the input interrupts it, so
//! no process outlives its supervisor. Native threads act on them, because a handler may hold the GIL.

use std::fs::File;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use pyo3::prelude::*;
use tokio::sync::watch;
use zmesh::log::groups::Worker;

/// How long the process tries to return its jobs before it ends.
const RETURN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the exit handlers of C libraries may wait for a handler that is stuck.
const EXIT_TIMEOUT: Duration = Duration::from_secs(1);
/// The exit status after a handler has not ended at its time limit. `_supervisor.py` knows it.
const STUCK_STATUS: i32 = 75;

/// The connection to the supervisor.
#[pyclass(frozen, module = "zmesh._native")]
pub(crate) struct Supervisor(pub(super) Arc<Supervision>);

pub(super) struct Supervision {
    orders: watch::Sender<SupervisorOrder>,
    #[cfg(unix)]
    supervisor: Option<rustix::process::Pid>,
}

#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
enum SupervisorOrder {
    Run,
    Drain,
    /// Return the running jobs, and end the process with this status.
    Exit(i32),
}

#[pymethods]
impl Supervisor {
    /// Duplicates standard input, which the caller then replaces, so that no handler reads an order.
    #[new]
    fn new() -> PyResult<Self> {
        #[cfg(unix)]
        let input = std::os::fd::AsFd::as_fd(&io::stdin()).try_clone_to_owned()?;
        #[cfg(windows)]
        let input = std::os::windows::io::AsHandle::as_handle(&io::stdin()).try_clone_to_owned()?;
        let supervision = Arc::new(Supervision {
            orders: watch::Sender::new(SupervisorOrder::Run),
            #[cfg(unix)]
            supervisor: rustix::process::getppid(),
        });
        let orders = Arc::clone(&supervision);
        std::thread::Builder::new().name("zmesh supervisor".to_owned()).spawn(move || {
            let mut input = File::from(input);
            while input.read_exact(&mut [0]).is_ok() {
                orders.give(SupervisorOrder::Drain);
            }
            orders.give(SupervisorOrder::Exit(0));
            // The worker may not have started.
            #[expect(clippy::disallowed_methods, reason = "the process ends during the wait")]
            std::thread::sleep(RETURN_TIMEOUT + EXIT_TIMEOUT);
            orders.exit(0)
        })?;
        Ok(Self(supervision))
    }

    /// The seconds of a duration with the units of the `zmesh` command, such as `1h30m`.
    #[staticmethod]
    fn parse_duration(text: &str) -> Option<f64> {
        humantime::parse_duration(text).ok().map(|duration| duration.as_secs_f64())
    }

    fn drain(&self) {
        self.0.give(SupervisorOrder::Drain);
    }

    fn end_if_orphaned(&self) {
        self.0.end_if_orphaned();
    }
}

impl Supervision {
    /// Ends the process, because nothing else ends one of its handlers.
    pub(super) fn end_stuck(&self) {
        self.give(SupervisorOrder::Exit(STUCK_STATUS));
    }

    pub(super) async fn follow(self: Arc<Self>, worker: Arc<Worker>) {
        let mut orders = self.orders.subscribe();
        drop(orders.wait_for(|it| *it != SupervisorOrder::Run).await);
        tokio::select! {
            biased;
            _ = orders.wait_for(|it| *it != SupervisorOrder::Drain) => {}
            _reported_to_python = worker.drain() => return,
        }
        let order = *orders.borrow();
        drop(tokio::time::timeout(RETURN_TIMEOUT, worker.shutdown(Duration::ZERO)).await);
        self.exit(if let SupervisorOrder::Exit(status) = order { status } else { 0 })
    }

    fn give(&self, order: SupervisorOrder) {
        self.orders.send_modify(|it| *it = order.max(*it));
    }

    /// Ends the process, which Python cannot do while a handler holds the GIL.
    #[expect(clippy::disallowed_methods, reason = "the process ends during the wait")]
    fn exit(&self, status: i32) -> ! {
        self.end_if_orphaned();
        drop(std::thread::Builder::new().spawn(|| {
            std::thread::sleep(EXIT_TIMEOUT);
            std::process::abort();
        }));
        std::process::exit(status)
    }

    /// A supervisor that was killed no longer ends the programs that the handlers have started.
    fn end_if_orphaned(&self) {
        #[cfg(unix)]
        {
            use rustix::process::{Signal, getpgrp, getpid, getppid, kill_current_process_group};
            if getppid() != self.supervisor && getpgrp() == getpid() {
                kill_current_process_group(Signal::KILL).ok();
            }
        }
    }
}
