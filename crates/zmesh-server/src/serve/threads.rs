//! Shell: The threads on which a server runs its Raft groups, away from the node's links.
//!
//! Each has a current-thread runtime. A shared multi-thread runtime would wake a second worker for
//! most messages, and the node could not busy-poll on it.

use std::io;
use std::sync::{Mutex, mpsc};
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::sync::oneshot;

use crate::node::Node;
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
    /// Starts the threads beyond the first of `threads`, and assigns the node's future replicas to
    /// them. `log_groups` is `None` if the node is no member.
    ///
    /// # Errors
    ///
    /// The operating system has refused a thread or its runtime.
    pub fn start(node: &Node, threads: Option<u16>, log_groups: Option<u16>) -> io::Result<Self> {
        let services = log_groups.into_iter().flat_map(Service::all);
        let count = raft_threads(threads, services.clone().count());
        tracing::info!(threads = 1 + count, "cpu");
        let (running, ended) = mpsc::channel();
        let started: io::Result<Vec<_>> =
            (0..count).map(|number| spawn(number, running.clone())).collect();
        let (runtimes, stops): (Vec<_>, _) = started?.into_iter().unzip();
        for service in services {
            if let Some(runtime) = runtimes.get(thread_of(service, count)) {
                node.place_replica(service.name(), runtime.clone());
            }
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

/// How many threads run Raft groups and nothing else.
fn raft_threads(configured: Option<u16>, raft_groups: usize) -> usize {
    configured.map_or(1, usize::from).saturating_sub(1).min(raft_groups)
}

/// The thread of a Raft group. The store has its own if there are several, because it cannot be
/// split, whereas topics are spread over the log's Raft groups.
fn thread_of(service: Service, threads: usize) -> usize {
    match service {
        Service::Log(group) if threads > 1 => 1 + usize::from(group) % (threads - 1),
        Service::Log(_) | Service::Store => 0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn raft_groups_get_the_threads_beyond_the_first() {
        let threads = [None, Some(1), Some(3), Some(64)].map(|it| raft_threads(it, 5));
        assert_eq!(threads, [0, 0, 2, 5]);
        assert_eq!(raft_threads(Some(3), 0), 0, "the node is not a member");
    }

    #[test]
    fn store_gets_its_own_thread_first_and_no_thread_is_unused() {
        let placed = |threads| Vec::from_iter(Service::all(4).map(|it| thread_of(it, threads)));
        assert_eq!(placed(1), [0, 0, 0, 0, 0]);
        assert_eq!(placed(3), [0, 1, 2, 1, 2]);
        assert_eq!(placed(5), [0, 1, 2, 3, 4]);
    }
}
