//! Shell: Graceful shutdown: stops a node without losing its in-flight requests.

use std::future::IntoFuture;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;

use super::Node;
use super::core::{Core, DRAINING_LABEL};
use super::lifecycle::{Phase, Stage};

/// A subject that no node handles: the response proves that a peer has read all earlier messages.
const BARRIER_SUBJECT: &str = "_drain";
/// How long a peer may take to respond to the barrier request.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for requests that were in transit when their sender learned of the drain.
const TRANSIT_GRACE: Duration = Duration::from_millis(50);

impl Node {
    /// Stops the node gracefully: refuses new requests, finishes and answers the requests in
    /// flight, and then [stops](Self::stop). Waits at most `limit` for them.
    ///
    /// Peers are notified first, and choose other nodes for [`request_any`](Self::request_any).
    /// From then on, peers see only this node's system labels. A request that still arrives is
    /// refused with [`SHUTTING_DOWN`](crate::error::ErrorCode::ShuttingDown) and has no effect.
    /// Ticks are still handled. Handlers can use the node until they are done.
    ///
    /// Returns the number of messages that were unfinished when `limit` expired. Their callers
    /// cannot know whether they had an effect. 0 means that nothing was interrupted.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node continues to refuse requests. Call `drain` again, or call
    /// [`stop`](Self::stop).
    ///
    /// # Examples
    ///
    /// ```
    /// # async fn example(node: zmesh::Node, stop: tokio::sync::oneshot::Receiver<()>) {
    /// stop.await.ok();
    /// node.drain(std::time::Duration::from_secs(20)).await;
    /// # }
    /// ```
    pub async fn drain(&self, limit: Duration) -> usize {
        let stages = [Stage::Intake, Stage::Work, Stage::Output, Stage::Claims];
        let left = self.run_stages(&stages, limit).await;
        self.stop().await;
        left
    }

    /// Runs the first phase of [`drain`](Self::drain), without stopping the node. The node stays
    /// linked, so that the program can release the resources that its handlers used before it calls
    /// [`stop`](Self::stop).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`drain`](Self::drain).
    pub async fn finish(&self, limit: Duration) -> usize {
        self.run_stages(&[Stage::Intake, Stage::Output], limit).await
    }

    /// Runs `stages` for at most `limit`, and returns how much of their work is unfinished.
    async fn run_stages(&self, stages: &[Stage], limit: Duration) -> usize {
        let shared = &self.handle.shared;
        shared.lifecycle.advance(Phase::Draining);
        let finish = async {
            self.announce_drain();
            for &stage in stages {
                let mut tasks = JoinSet::new();
                for participant in shared.lifecycle.participants() {
                    tasks.spawn_on(participant.drain(stage), self.runtime());
                }
                if stage == Stage::Intake {
                    self.barrier().await;
                    shared.refuses.store(true, Ordering::SeqCst);
                    tokio::time::sleep(TRANSIT_GRACE).await;
                }
                while tasks.join_next().await.is_some() {}
                shared.unfinished.idle().await;
            }
            // Wait for replies queued for slow readers, and for forwarded requests.
            let is_done = |core: &Core<_>| core.forwarded() == 0 && core.is_drained();
            shared.until(|core, _| (is_done(core) || core.is_stopped()).then_some(())).await;
        };
        if tokio::time::timeout(limit, finish).await.is_err() {
            tracing::warn!(?limit, "timed out waiting for in-flight requests to finish");
        }
        shared.refuses.store(true, Ordering::SeqCst);
        let participants = shared.lifecycle.participants();
        let of_stage = |&stage: &Stage| participants.iter().map(move |it| it.unfinished(stage));
        shared.unfinished.messages() + stages.iter().flat_map(of_stage).sum::<usize>()
    }

    /// Withdraws the application labels, so that even peers without drain support stop choosing
    /// this node.
    fn announce_drain(&self) {
        self.handle.shared.with(|core, now| {
            let mut labels = core.identity().labels.clone();
            labels.retain(|name, _| name.starts_with('_'));
            if labels.insert(DRAINING_LABEL.to_owned(), "yes".to_owned()).is_none() {
                core.set_labels(now, labels);
            }
        });
    }

    /// Waits until the peers have read the new labels, so that none of them loses a request.
    async fn barrier(&self) {
        let mut peers = JoinSet::new();
        for peer in self.peers() {
            let request = self.system_request(&peer.node, BARRIER_SUBJECT, bytes::Bytes::new());
            peers.spawn(request.timeout(BARRIER_TIMEOUT).into_future());
        }
        // It does not matter whether the response is a reply or an error.
        while peers.join_next().await.is_some() {}
    }
}
