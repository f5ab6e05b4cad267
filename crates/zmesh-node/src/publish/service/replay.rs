//! Shell: Sends the messages that were held for subscribers that have returned.

use bytes::Bytes;

use super::{Publishing, Service, sent};
use crate::node::{Node, TickError};
use crate::publish::publisher::{RecentTick, SentBatch, TickContent};
use crate::publish::wire::PublishEnvelope;
use crate::time::Time;

impl Service {
    /// Sends what the links accept now, and leaves the rest to a task.
    pub(super) fn start_replay(&self, node: &Node, now: Time, publishing: &mut Publishing) {
        if self.replay(node, now, publishing).is_some()
            && !std::mem::replace(&mut publishing.has_replay_task, true)
        {
            node.spawn_task(finish_replay(node.weak().itself()));
        }
    }

    fn replay(&self, node: &Node, now: Time, publishing: &mut Publishing) -> Option<Time> {
        let Publishing { table, links, .. } = publishing;
        table.replay(now, |to, RecentTick { targets, content, .. }| {
            let TickContent { subject, from, tail, headers, .. } = content;
            let Some(announced) = links.announced.get(to) else { return SentBatch::Gone };
            let head = PublishEnvelope::head(self.incarnation, targets, from.as_ref());
            let bytes = Bytes::from([&head[..], tail].concat());
            match node.itself().system_tick_with(to, subject, &bytes, headers, Some(announced)) {
                // It will never fit this link, and the subscriber reports it as lost.
                Err(TickError::Invalid(_) | TickError::NoHeaders { .. }) => SentBatch::Yes,
                result => sent(result).unwrap_or(SentBatch::Gone),
            }
        })
    }
}

async fn finish_replay(node: Node) {
    let service = Service::of(&node);
    let step = || {
        let mut publishing = service.publishing.lock();
        let now = service.clock.now();
        service.refresh(&node, now, &mut publishing);
        let next = service.replay(&node, now, &mut publishing);
        publishing.has_replay_task = next.is_some();
        next.map_or(Ok(()), Err)
    };
    service.wait(step).await;
}
