//! Shell: The threads on which a server runs the log's Raft groups, away from the node's links.
//!
//! The store stays on the thread of the links: a read would pass between two threads four times,
//! which costs more than its lookup.
//!
//! Each has a current-thread runtime. A shared multi-thread runtime would wake a second worker for
//! most messages, and the node could not busy-poll on it.

use std::io;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;
use zmesh_node::Node;

use crate::service::Service;

/// Time that a stopping replica has to sync and close its WAL.
pub const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The running threads. Dropping this ends them, with the replicas that have not stopped yet.
#[derive(Debug)]
pub struct RaftThreads {
    /// A thread ends when its sender is dropped.
    stops: Vec<oneshot::Sender<()>>,
    /// Disconnects when all threads have ended. The lock only makes it `Sync`.
    ended: Mutex<mpsc::Receiver<()>>,
}

impl RaftThreads {
    /// Starts the threads beyond the first of `threads`, and assigns the node's future replicas of
    /// the log to them. `log_groups` is `None` if the node is no member.
    ///
    /// # Errors
    ///
    /// The operating system has refused a thread or its runtime.
    pub fn start(node: &Node, threads: Option<u16>, log_groups: Option<u16>) -> io::Result<Self> {
        let log_groups = log_groups.unwrap_or(0);
        let cores = std::thread::available_parallelism().map_or(1, usize::from);
        let count = raft_threads(threads, cores, log_groups);
        tracing::info!(threads = 1 + count, "cpu");
        let (running, ended) = mpsc::channel();
        let started: io::Result<Vec<_>> =
            (0..count).map(|number| spawn(number, running.clone())).collect();
        let (runtimes, stops): (Vec<_>, _) = started?.into_iter().unzip();
        for (group, runtime) in (0..log_groups).zip(runtimes.iter().cycle()) {
            zmesh_member::place_replica(node, Service::Log(group).name(), runtime.clone());
        }
        Ok(Self { stops, ended: Mutex::new(ended) })
    }
}

impl Drop for RaftThreads {
    fn drop(&mut self) {
        self.stops.clear();
        // Let writes in flight finish, but a hung disk must not keep the process from exiting.
        let _ = self.ended.get_mut().map(|ended| ended.recv_timeout(CLOSE_TIMEOUT));
    }
}

/// Starts a thread that holds `running` until it ends. Returns its runtime and its stop signal.
fn spawn(number: usize, running: mpsc::Sender<()>) -> io::Result<(Handle, oneshot::Sender<()>)> {
    let (stop, stopped) = oneshot::channel();
    let (report, reported) = mpsc::channel();
    // The thread builds its runtime, because a runtime must not be dropped within another.
    std::thread::Builder::new().name(format!("zmesh-raft{number}")).spawn(move || {
        let _running = running;
        let runtime = Builder::new_current_thread().enable_time().thread_name("zmesh-disk").build();
        match runtime {
            Ok(runtime) => {
                drop(report.send(Ok(runtime.handle().clone())));
                let _ = runtime.block_on(stopped);
            }
            Err(error) => drop(report.send(Err(error))),
        }
    })?;
    Ok((reported.recv().map_err(io::Error::other)??, stop))
}

/// How many threads run Raft groups and nothing else. By default, half of the cores are left to
/// the ports, the disk writes and the kernel.
fn raft_threads(configured: Option<u16>, cores: usize, log_groups: u16) -> usize {
    configured.map_or(cores / 2, usize::from).saturating_sub(1).min(log_groups.into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_groups_get_the_threads_beyond_the_first() {
        assert_eq!([1, 3, 64].map(|it| raft_threads(Some(it), 8, 4)), [0, 2, 4]);
        assert_eq!(raft_threads(Some(3), 8, 0), 0, "the node is not a member");
    }

    #[test]
    fn default_takes_half_of_the_cores() {
        let threads = [1, 2, 3, 4, 8, 64].map(|cores| 1 + raft_threads(None, cores, 4));
        assert_eq!(threads, [1, 1, 1, 2, 4, 5]);
    }
}
