//! Shell: Stops a node without losing what it has in hand.

use std::future::IntoFuture;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;

use super::Node;
use super::core::{Core, DRAINING_LABEL};

/// A request that no node handles: its answer says that a peer has read what was sent before.
const HEARD_SUBJECT: &str = "_drain";
/// How long a peer may take to answer it.
const HEARD_MAX: Duration = Duration::from_millis(250);
/// How long a request may have been on its way when its sender heard that the node drains.
const ON_THE_WAY: Duration = Duration::from_millis(50);

impl Node {
    /// Stops the node in order: it takes no more requests, finishes and answers those that it has, and then
    /// [stops](Self::stop), after `limit` at the latest.
    ///
    /// Peers are told first, and choose others for requests to [any](Self::request_any) node. To them the node has no
    /// labels left but those of the system. A request that comes nevertheless is refused with
    /// [`SHUTTING_DOWN`](crate::error::ErrorCode::ShuttingDown), which had no effect. Ticks that come are still handled.
    /// Handlers can use the node until they are done.
    ///
    /// Returns how many messages were not done when the time was up; their callers do not know whether they had an
    /// effect. With 0 nothing was cut off.
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node goes on refusing requests. Call it again, or [`stop`](Self::stop).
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
        let left = self.finish(limit).await;
        self.stop().await;
        left
    }

    /// The first part of [`drain`](Self::drain): afterwards the node is still linked, so that the program can put
    /// away what its handlers have used, and then [`stop`](Self::stop) it.
    ///
    /// # Cancel safety
    ///
    /// As [`drain`](Self::drain).
    pub async fn finish(&self, limit: Duration) -> usize {
        let (shared, end) = (&self.handle.shared, Instant::now() + limit);
        let finish = async {
            self.announce_drain();
            self.be_heard().await;
            shared.refuses.store(true, Ordering::SeqCst);
            tokio::time::sleep(ON_THE_WAY).await;
            shared.in_hand.idle().await;
            // Answers that wait for a slow reader, and those that are passed on.
            let is_done = |core: &Core<_>| core.forwarded() == 0 && core.is_drained();
            shared.until(|core, _| (is_done(core) || core.is_stopped()).then_some(())).await;
        };
        if tokio::time::timeout_at(end, finish).await.is_err() {
            tracing::warn!(?limit, "the time to finish what is in hand is up");
        }
        shared.refuses.store(true, Ordering::SeqCst);
        shared.in_hand.messages()
    }

    /// Takes back the labels by which peers choose this node, also those that do not know what draining is.
    fn announce_drain(&self) {
        self.handle.shared.with(|core, now| {
            let mut labels = core.identity().labels.clone();
            labels.retain(|name, _| name.starts_with('_'));
            if labels.insert(DRAINING_LABEL.to_owned(), "yes".to_owned()).is_none() {
                core.set_labels(now, labels);
            }
        });
    }

    /// Waits until the peers have read the labels, so that none of them loses a request.
    async fn be_heard(&self) {
        let mut peers = JoinSet::new();
        for peer in self.peers() {
            let question = self.system_request(&peer.node, HEARD_SUBJECT, bytes::Bytes::new());
            peers.spawn(question.timeout(HEARD_MAX).into_future());
        }
        // Whether it is an answer or an error says nothing else.
        while peers.join_next().await.is_some() {}
    }
}
