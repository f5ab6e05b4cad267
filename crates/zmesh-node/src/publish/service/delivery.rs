//! Shell: A task, started by the first subscriber, that sends the ticks which had to wait and asks
//! for acknowledgements; and the flush that waits for those.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time};
use zmesh_mesh::internals::*;
use zmesh_mesh::{Mesh, RequestError, TickError};
use zmesh_protocol::headers::Headers;

use super::{LinkedNodes, Publishing, Service, sent};
use crate::publish::publisher::{AckFailure, AckRequest, FlushOf, KeptTick, SentBatch};
use crate::publish::screening::Screening;
use crate::publish::wire::{Acknowledgement, NOTICE, PublishEnvelope, RECEIPT, TickPosition};

impl Service {
    /// Starts the task, unless it runs.
    pub(super) fn start_delivery(node: &Mesh, publishing: &mut Publishing) {
        if !std::mem::replace(&mut publishing.has_task, true) {
            node.spawn_task(run(node.weak().itself()));
        }
    }

    /// Wakes the task if work has become due before its timer.
    #[inline]
    pub(super) fn schedule_delivery(&self, publishing: &mut Publishing) {
        let due = publishing.table.due();
        if due.is_some_and(|due| publishing.wakes_at.is_none_or(|at| due < at)) {
            publishing.wakes_at = due;
            self.deliverable.notify_one();
        }
    }

    /// Does the work that is due, and returns the next wake-up time.
    fn deliver(self: &Arc<Self>, node: &Mesh) -> Option<Time> {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        if publishing.table.due().is_some_and(|due| due <= now) {
            self.refresh(node, now, &mut publishing);
            let Publishing { table, links, .. } = &mut *publishing;
            table.deliver(
                now,
                |to, position, tick| self.send_kept(node, links, to, position, tick),
                |request| self.ask(node, links, request),
            );
            self.changed.notify_waiters();
        }
        publishing.wakes_at = publishing.table.due();
        publishing.wakes_at
    }

    /// Returns `None` if the link will never take the tick.
    fn send_kept(
        &self,
        node: &Mesh,
        links: &LinkedNodes,
        to: &NodeId,
        position: TickPosition,
        tick: &KeptTick,
    ) -> Option<SentBatch> {
        let no_headers = Headers::new();
        let content = tick.shared.as_ref().map(|it| &it.content);
        let from = content.and_then(|it| it.from.as_ref());
        let head = PublishEnvelope::head(self.incarnation, position, &tick.targets, from);
        if *to == self.own {
            // Only a notice waits for this node itself.
            self.receive(to, PublishEnvelope::decode_burst(head).ok()?, &Screening::default());
            return Some(SentBatch::Yes);
        }
        let (subject, bytes, headers) = match content {
            Some(it) => (it.subject, Bytes::from([&head[..], &it.tail].concat()), &it.headers),
            None => (NOTICE, head, &no_headers),
        };
        let Some(announced) = links.announced.get(to) else { return Some(SentBatch::Gone) };
        match node.system_tick_with(to, subject, &bytes, headers, Some(announced)) {
            Err(TickError::Invalid(_)) => None,
            result => Some(sent(result).unwrap_or(SentBatch::Gone)),
        }
    }

    fn ask(self: &Arc<Self>, node: &Mesh, links: &LinkedNodes, request: AckRequest) {
        let AckRequest { node: to, position, timeout, .. } = &request;
        let asked = PublishEnvelope::head(self.incarnation, *position, &[], None);
        let response = (*to != self.own).then(|| {
            let request = node.system_request(to, RECEIPT, asked).timeout(*timeout);
            request.provided(links.announced.get(to).cloned()).into_future()
        });
        let service = Arc::clone(self);
        node.spawn_task(async move {
            let reply = match response {
                Some(response) => acknowledgement(response.await),
                None => Err(AckFailure::Unsupported),
            };
            let mut publishing = service.publishing.lock();
            publishing.counted().answered(service.clock.now(), &request, reply);
            service.schedule_delivery(&mut publishing);
            service.changed.notify_waiters();
        });
    }

    /// See [`Node::flush`](crate::Node::flush).
    pub(in crate::publish) async fn flush(&self, node: &Mesh, limit: Duration) -> Vec<NodeId> {
        let unconfirmed = self.acknowledged(node, FlushOf::All, limit).await;
        let mut nodes = self.publishing.lock().table.take_incomplete();
        nodes.extend(unconfirmed);
        Vec::from_iter(nodes)
    }

    /// Returns the nodes that have not acknowledged the messages so far within `limit`.
    pub(super) async fn acknowledged(
        &self,
        node: &Mesh,
        of: FlushOf,
        limit: Duration,
    ) -> Vec<NodeId> {
        let mut flush = None;
        let waiting = self.retry(|| {
            let mut publishing = self.publishing.lock();
            let now = self.clock.now();
            self.refresh(node, now, &mut publishing);
            let table = &mut publishing.table;
            let flush = flush.get_or_insert_with(|| table.begin_flush(now, &self.own, of, limit));
            // A node that has stopped gets no more replies.
            let until = table.poll_flush(if node.is_stopped() { now + limit } else { now }, flush);
            self.schedule_delivery(&mut publishing);
            until.map_or_else(|| Ok(std::mem::take(&mut flush.unconfirmed)), Err)
        });
        waiting.await
    }
}

fn acknowledgement(reply: Result<Bytes, RequestError>) -> Result<Acknowledgement, AckFailure> {
    match reply {
        Ok(reply) => Acknowledgement::decode(reply).map_err(|_| AckFailure::Failed),
        Err(error) if error.code() == ErrorCode::NoHandler => Err(AckFailure::Unsupported),
        Err(error) if matches!(error.code(), ErrorCode::Expired | ErrorCode::RequestTimeout) => {
            Err(AckFailure::TimedOut)
        }
        Err(_) => Err(AckFailure::Failed),
    }
}

async fn run(node: Mesh) {
    let service = Service::of(&node);
    loop {
        let woken = service.deliverable.notified();
        match service.deliver(&node) {
            Some(until) => drop(tokio::time::timeout_at(service.clock.instant(until), woken).await),
            None => woken.await,
        }
    }
}
