//! Shell: Stops starting the requests of a peer while replies to it wait for its link.
//!
//! Its messages stay in their handler queues, and leave the slots to other peers.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use zmesh_base::RequestId;
use zmesh_base::future::boxed;

use super::job::HandlerJob;
use super::{QueuedJob, run_queue, start_next};
use crate::handler::queue::HandlerQueue;
use crate::shared::Shared;

#[inline]
pub(super) fn must_wait(shared: &Shared, job: &HandlerJob) -> bool {
    shared.holds_replies.load(Ordering::Relaxed)
        && job.reply_to.request != RequestId::NONE
        && !job.is_system()
        && shared.read(|core| core.holds_replies_for(job.reply_to.route))
}

/// Puts a message back, and pauses its sender. The caller still has to give up the slot.
#[cold]
pub(super) fn pause(
    shared: &Arc<Shared>,
    queue: &Arc<HandlerQueue<QueuedJob>>,
    message: QueuedJob,
) {
    let peer = message.job.call.peer.node.clone();
    let route = message.job.reply_to.route;
    if !queue.pause(&peer, message) {
        return;
    }
    let shared = Arc::clone(shared);
    let queue = Arc::clone(queue);
    tokio::spawn(boxed(async move {
        shared.until(|core, _| (!core.holds_replies_for(route)).then_some(())).await;
        for message in queue.resume(&peer) {
            let shared = Arc::clone(&shared);
            let queue = Arc::clone(&queue);
            tokio::spawn(boxed(async move {
                if let Some(started) = start_next(&shared, &queue, message) {
                    run_queue(shared, queue, started).await;
                }
            }));
        }
    }));
}
