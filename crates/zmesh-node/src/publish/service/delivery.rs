//! Shell: A task, started by the first subscriber, that sends the ticks which had to wait and asks
//! for acknowledgements; and the flush that waits for those.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{NodeId, Time, buffers};
use zmesh_mesh::internals::*;
use zmesh_mesh::relay::remote_nodes::SpreadHead;
use zmesh_mesh::{Mesh, RequestError, TickError};
use zmesh_protocol::headers::Headers;

use super::{LinkedNodes, Publishing, Service};
use crate::publish::publisher::{AckFailure, AckRequest, FlushOf, OutgoingTick, SentTick};
use crate::publish::screening::Screening;
use crate::publish::wire::{Acknowledgement, NOTICE, PublishEnvelope, RECEIPT};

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

    /// Does the work that is due, and returns the next wake-up time, and whether a link is full.
    fn deliver(self: &Arc<Self>, node: &Mesh) -> (Option<Time>, bool) {
        let mut publishing = self.publishing.lock();
        let now = self.clock.now();
        if publishing.table.awaits_capacity || publishing.table.due().is_some_and(|due| due <= now)
        {
            self.refresh(node, now, &mut publishing);
            let Publishing { table, links, .. } = &mut *publishing;
            table.deliver(
                now,
                |ticks| self.send_alike(node, links, ticks),
                |request| self.ask(node, links, request),
            );
            self.changed.notify_waiters();
        }
        publishing.wakes_at = publishing.table.due();
        (publishing.wakes_at, publishing.table.awaits_capacity)
    }

    /// Sends ticks with the same content, and returns the result for each.
    pub(super) fn send_alike(
        &self,
        node: &Mesh,
        links: &LinkedNodes,
        ticks: &[OutgoingTick<'_>],
    ) -> Vec<SentTick> {
        let nothing = (Bytes::new(), Headers::new());
        let (subject, tail, headers) = match ticks.first().and_then(|it| it.tick.shared.as_ref()) {
            Some(shared) => (shared.content.subject, &shared.content.tail, &shared.content.headers),
            None => (NOTICE, &nothing.0, &nothing.1),
        };
        let mut results = vec![SentTick::Gone; ticks.len()];
        let mut heads = Vec::with_capacity(ticks.len());
        let mut remote = Vec::with_capacity(ticks.len());
        for (OutgoingTick { node: to, position, tick }, result) in ticks.iter().zip(&mut results) {
            let head = tick.head(self.incarnation, *position);
            if **to == self.own {
                let envelope = PublishEnvelope::decode_burst(buffers::joined(&head.into(), tail));
                self.receive(
                    to,
                    envelope.expect("this node has written it"),
                    &Screening::default(),
                );
                *result = SentTick::Yes;
            } else if let Some(announced) = links.announced.get(*to) {
                heads.push(SpreadHead { node: to, announced, head });
                remote.push(result);
            }
        }
        for (result, sent) in
            remote.into_iter().zip(node.system_spread(subject, &heads, tail, headers))
        {
            *result = match sent {
                Ok(()) => SentTick::Yes,
                Err(TickError::Full { .. }) => SentTick::Full,
                Err(_) => SentTick::Gone,
            };
        }
        results
    }

    fn ask(self: &Arc<Self>, node: &Mesh, links: &LinkedNodes, request: AckRequest) {
        let AckRequest { node: to, position, timeout, .. } = &request;
        let asked = PublishEnvelope::head(self.incarnation, *position, &[], None).freeze();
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
            service.sealed(&mut publishing).answered(service.clock.now(), &request, reply);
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
        let moved = node.queues_moved();
        let (until, is_full) = service.deliver(&node);
        let moved = is_full.then_some(moved);
        let woken = async {
            match moved {
                Some(moved) => tokio::select! {
                    biased;
                    () = woken => {}
                    () = moved => {}
                },
                None => woken.await,
            }
        };
        match until {
            Some(until) => drop(tokio::time::timeout_at(service.clock.instant(until), woken).await),
            None => woken.await,
        }
    }
}
