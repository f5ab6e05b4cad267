//! Shell: The runtime on which a replica runs: its node's, unless the program has chosen another.

use std::future::poll_fn;
use std::task::Poll;

use tokio::runtime;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;

/// Makes the replica with this name, when it is started, run on `runtime` instead of the node's.
/// That runtime needs timers, and must keep running until the replica has stopped.
pub fn place_replica(node: &Mesh, name: &'static str, runtime: runtime::Handle) {
    node.replica_runtimes().lock().insert(name, runtime);
}

/// Spawns the task of a replica.
///
/// Its first poll opens the directory. That always happens on the node's thread, so a caller
/// that yields once knows whether the directory was accepted, wherever the replica runs.
pub(crate) fn spawn_replica(
    node: &Mesh,
    name: &'static str,
    task: impl Future<Output = ()> + Send + 'static,
) {
    let mut task = Box::pin(task);
    let runtime = node.replica_runtimes().lock().get(name).cloned();
    let Some(runtime) = runtime else { return drop(node.spawn(task)) };
    node.spawn(async move {
        let first = poll_fn(|cx| {
            // The timers and threads that the task starts belong to its own runtime.
            let _context = runtime.enter();
            Poll::Ready(task.as_mut().poll(cx))
        });
        if first.await.is_pending() {
            runtime.spawn(task);
        }
    });
}
