//! Shell: Graceful shutdown: stops a node without losing the work that it holds.
//!
//! Each step needs what the later ones give up: handlers and consumers take locks and write, and a
//! lock must outlast the writes that it guards.

use std::future::IntoFuture;
use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::task::JoinSet;

use crate::core::Core;
use crate::lifecycle::{Item, Phase, Stage};
use crate::mesh::Mesh;
use crate::message::recipients::DRAINING_LABEL;
use crate::shared::Shared;

/// A subject that no node handles: the response proves that a peer has read all earlier messages.
const BARRIER_SUBJECT: &str = "_drain";
/// How long a peer may take to respond to the barrier request.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(250);
/// How long to wait for requests that were in transit when their sender learned of the drain.
const TRANSIT_GRACE: Duration = Duration::from_millis(50);
/// How long a drain waits for the application to release its locks. A lock may be held for the life
/// of the program, even by the caller of the drain, so this cannot be the whole limit.
const GUARD_GRACE: Duration = Duration::from_secs(2);
/// How long a stop waits for dropped locks and consumers to be released, and for relayed messages to
/// be confirmed.
const RELEASE_LIMIT: Duration = Duration::from_millis(800);

impl Mesh {
    /// Completes the work that the node holds, and then [stops](Self::stop) it. Waits at most
    /// `limit` for these steps:
    ///
    /// 1. Peers are notified, and choose other nodes for [`request_any`](Self::request_any) and for
    ///    queue groups. From then on, they see only this node's system labels. A request that still
    ///    arrives is refused with [`SHUTTING_DOWN`](zmesh_base::error::ErrorCode::ShuttingDown) and has
    ///    no effect. Ticks are still handled.
    /// 2. Consumers stop fetching and return what they have prefetched. Handlers finish, and the
    ///    application processes the messages and deliveries that it has received.
    /// 3. Waits for locks fail. The application has up to 2 s to release the locks that it holds.
    /// 4. Pending writes, appends and publications complete. New writes fail without effect.
    /// 5. The remaining locks and elections are released, which their guards report as
    ///    lost. Consumers leave their consumer groups.
    ///
    /// Returns the number of messages, deliveries and writes that were unfinished when `limit`
    /// expired, plus the locks and elections that the application did not release in step 3. With
    /// 0, nothing was interrupted. A lock is not released while a handler, a message, a delivery or
    /// a write is unfinished; it then expires after its TTL.
    ///
    /// A queue group message is finished when its subscription is read again or dropped. A task
    /// that holds a lock indefinitely should release it when the node is
    /// [draining](Self::draining).
    ///
    /// # Cancel safety
    ///
    /// If the future is dropped, the node continues to refuse new work. Call `drain` again, or call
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
        let shared = &self.handle.shared;
        let lifecycle = &self.handle.shared.lifecycle;
        let deadline = shared.clock.now() + limit;
        let guards = lifecycle.tally(Item::Guard);
        let mut overdue = None;
        let steps = async {
            self.stop_intake().await;
            lifecycle.advance(Phase::Leaving);
            self.run_stage(Stage::Work).await;
            shared.unfinished.idle().await;
            lifecycle.tally(Item::Delivery).idle().await;

            lifecycle.advance(Phase::Releasing);
            let grace = GUARD_GRACE.min((deadline - shared.clock.now()) / 2);
            let _held = tokio::time::timeout(grace, guards.idle()).await;
            // Count them here: a holder drops its guard as soon as a later step interrupts it.
            overdue = Some(guards.count());

            lifecycle.advance(Phase::Closing);
            lifecycle.tally(Item::Write).idle().await;
            self.run_stage(Stage::Output).await;

            self.run_stage(Stage::Claims).await;
            lifecycle.tally(Item::Release).idle().await;
        };
        let left = self.run_steps(steps, &[Stage::Intake, Stage::Work, Stage::Output], limit).await;
        let items = [Item::Delivery, Item::Write, Item::Release];
        let items: usize = items.iter().map(|&item| lifecycle.tally(item).count()).sum();
        let left = left + items + overdue.unwrap_or_else(|| guards.count());
        self.settle(deadline - shared.clock.now()).await;
        shared.stop();
        self.stop().await;
        left
    }

    /// Runs the first step of [`drain`](Self::drain), and waits at most `limit` for handlers and
    /// pending publications. Returns the number of messages that are still unfinished.
    ///
    /// The node stays linked, and its consumers, locks and writes keep working, so that the program
    /// can end its own tasks before it calls `drain` or [`stop`](Self::stop).
    ///
    /// # Cancel safety
    ///
    /// The same as for [`drain`](Self::drain).
    pub async fn finish(&self, limit: Duration) -> usize {
        let steps = async {
            self.stop_intake().await;
            self.handle.shared.unfinished.idle().await;
            self.run_stage(Stage::Output).await;
        };
        self.run_steps(steps, &[Stage::Intake, Stage::Output], limit).await
    }

    /// Sends the queued messages and a goodbye to every peer, fails the requests in flight and
    /// closes every socket. Locks and consumers that were dropped before are released first.
    /// Requests that handlers are working on are not answered, and locks that are still held expire
    /// after their TTL: use [`drain`](Self::drain) to complete them.
    ///
    /// First waits until the subscribers have acknowledged what this node has published. It gives
    /// up on one that is away or acknowledges nothing for the ghost timeout, and logs a warning.
    ///
    /// Returns when everything is closed, within 2 s after that regardless of the peers. Idempotent.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future after it was polled does not cancel the stop.
    pub async fn stop(&self) {
        let stops = StopOnDrop(&self.handle.shared);
        let releases = self.handle.shared.lifecycle.tally(Item::Release);
        let shared = &self.handle.shared;
        let released = async {
            if releases.count() > 0 || shared.read(Core::has_unsettled_tunnels) {
                shared.with(Core::hurry_tunnels);
                let settled = shared.until(|core, _| (!core.has_unsettled_tunnels()).then_some(()));
                let both = async { tokio::join!(releases.idle(), settled) };
                let _late = tokio::time::timeout(RELEASE_LIMIT, both).await;
            }
        };
        tokio::join!(released, self.settle(Duration::MAX));
        drop(stops);
        let mut finished = self.handle.finished.clone();
        // An error means that the driver has ended, which is what we wait for.
        drop(finished.wait_for(|finished| *finished).await);
    }

    /// Lets the participants [settle](crate::lifecycle::Participant::settle), unless the node has
    /// stopped.
    async fn settle(&self, limit: Duration) {
        let mut tasks = JoinSet::new();
        let participants = self.handle.shared.lifecycle.participants();
        for participant in participants.into_iter().filter(|_| !self.is_stopped()) {
            if let Some(settling) = participant.settle(self.weak(), limit) {
                // The caller's runtime may have no timers.
                tasks.spawn_on(settling, self.runtime());
            }
        }
        let settled = async { while tasks.join_next().await.is_some() {} };
        self.until(Phase::Stopped, settled).await;
    }

    /// Runs `steps` and empties the send queues, for at most `limit`. Returns the number of
    /// unfinished messages, and of unfinished items of `stages`.
    async fn run_steps(
        &self,
        steps: impl Future<Output = ()>,
        stages: &[Stage],
        limit: Duration,
    ) -> usize {
        let shared = &self.handle.shared;
        shared.lifecycle.advance(Phase::Draining);
        let complete = async {
            steps.await;
            // Wait for replies queued for slow readers, for forwarded requests, and for the
            // handlers of ticks that have arrived in the meantime.
            let is_done = |core: &Core<_>| core.forwarded() == 0 && core.is_drained();
            loop {
                shared.until(|core, _| is_done(core).then_some(())).await;
                if shared.unfinished.messages() == 0 {
                    break;
                }
                shared.unfinished.idle().await;
            }
        };
        let completed = tokio::time::timeout(limit, self.until(Phase::Stopped, complete)).await;
        shared.refuses.store(true, Ordering::SeqCst);
        let messages = match completed {
            Ok(Some(())) => 0,
            Ok(None) => shared.unfinished.messages(),
            Err(_) => {
                tracing::warn!(?limit, "timed out waiting for in-flight work to finish");
                let queued = shared.read(|core| core.forwarded() + core.unsent_messages());
                shared.unfinished.messages() + queued
            }
        };
        let participants = shared.lifecycle.participants();
        let of_stage = |&stage: &Stage| {
            participants.iter().map(move |participant| participant.unfinished(stage))
        };
        messages + stages.iter().flat_map(of_stage).sum::<usize>()
    }

    /// Makes the peers send their work elsewhere, and receives what they have already sent.
    async fn stop_intake(&self) {
        self.announce_drain();
        let requests = async {
            self.barrier().await;
            self.handle.shared.refuses.store(true, Ordering::SeqCst);
            tokio::time::sleep(TRANSIT_GRACE).await;
        };
        tokio::join!(self.run_stage(Stage::Intake), requests);
    }

    /// Runs one stage of all participants concurrently.
    async fn run_stage(&self, stage: Stage) {
        let mut tasks = JoinSet::new();
        for participant in self.handle.shared.lifecycle.participants() {
            tasks.spawn_on(participant.drain(stage), self.runtime());
        }
        while tasks.join_next().await.is_some() {}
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
            peers.spawn_on(request.timeout(BARRIER_TIMEOUT).into_future(), self.runtime());
        }
        // It does not matter whether the response is a reply or an error.
        while peers.join_next().await.is_some() {}
    }
}

/// Stops the node even if the future of [`Mesh::stop`] is dropped.
struct StopOnDrop<'a>(&'a Shared);

impl Drop for StopOnDrop<'_> {
    fn drop(&mut self) {
        self.0.stop();
    }
}
