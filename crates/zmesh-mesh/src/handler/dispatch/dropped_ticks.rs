//! Shell: Reports ticks that were dropped because a handler queue was full: as an event, in log
//! output, and to the sender.
//!
//! The first loss is reported immediately, and further losses once a second.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use zmesh_base::future::boxed;
use zmesh_base::{NodeId, SmallMap};
use zmesh_protocol::subject::Subject;

use crate::event::Event;
use crate::message::Message;
use crate::shared::Shared;

/// The subject of the tick that notifies a sender of dropped ticks. The payload is the number of
/// dropped ticks (8 bytes, little-endian), followed by the subject of the last dropped tick. Older
/// builds ignore this notification.
pub(super) const DROPPED_SUBJECT: &str = "_dropped";
/// Time between two reports.
const INTERVAL: Duration = Duration::from_secs(1);

/// Dropped ticks that have not been reported yet.
#[derive(Debug, Default)]
pub(super) struct Drops {
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    senders: SmallMap<NodeId, DroppedTicks>,
    /// Whether the reporting task is running.
    is_reported: bool,
}

/// The dropped ticks of one sender.
#[derive(Debug)]
struct DroppedTicks {
    ticks: u64,
    /// The subject of the last dropped tick.
    subject: Subject,
}

impl Drops {
    /// Records a dropped tick.
    pub(super) fn note(self: &Arc<Self>, shared: &Arc<Shared>, sender: &NodeId, subject: &Subject) {
        let mut state = self.state.lock();
        match state.senders.get_mut(sender) {
            Some(dropped) => {
                dropped.ticks += 1;
                dropped.subject = subject.clone();
            }
            None => {
                let dropped = DroppedTicks { ticks: 1, subject: subject.clone() };
                state.senders.insert(sender.clone(), dropped);
            }
        }
        if !std::mem::replace(&mut state.is_reported, true) {
            tokio::spawn(boxed(report(Arc::clone(self), Arc::clone(shared))));
        }
    }

    fn take(&self) -> SmallMap<NodeId, DroppedTicks> {
        let mut state = self.state.lock();
        state.is_reported = !state.senders.is_empty();
        std::mem::take(&mut state.senders)
    }
}

async fn report(drops: Arc<Drops>, shared: Arc<Shared>) {
    loop {
        let senders = drops.take();
        if senders.is_empty() || shared.with(|core, _| core.is_stopped()) {
            return;
        }
        let ticks: u64 = senders.values().map(|dropped| dropped.ticks).sum();
        if let Some((peer, DroppedTicks { subject, .. })) = senders.first() {
            tracing::warn!(ticks, %peer, %subject, "dropped ticks: their handlers are too slow");
        }
        for (peer, DroppedTicks { ticks, subject }) in senders {
            notify_sender(&shared, &peer, ticks, &subject);
            let subject = subject.as_str().to_owned();
            drop(shared.events.send(Event::TicksDropped { peer, subject, ticks }));
        }
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Notifies the sender, if it is another node and its send queue has capacity.
fn notify_sender(shared: &Shared, peer: &NodeId, ticks: u64, subject: &Subject) {
    let payload = [&ticks.to_le_bytes(), subject.as_str().as_bytes()].concat();
    let message = Message::of_system(DROPPED_SUBJECT, &payload);
    shared.with(|core, now| {
        if core.identity().node != *peer {
            drop(core.tick(now, peer.as_str(), message));
        }
    });
}

/// Decodes a peer's report of dropped ticks from this node.
pub(super) fn decode_report(peer: NodeId, payload: &[u8]) -> Option<Event> {
    let (ticks, subject) = payload.split_first_chunk::<8>()?;
    let subject = Subject::check(subject).is_ok().then(|| String::from_utf8_lossy(subject))?;
    let ticks = u64::from_le_bytes(*ticks);
    let subject = subject.into_owned();
    Some(Event::PeerDroppedTicks { peer, subject, ticks })
}
