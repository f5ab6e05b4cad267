//! Shell: Shares the deliveries of a push consumer that has subscribers at several ports.
//!
//! Each of those ports takes records, so none has to be elected. It sends their offsets to the
//! consumer's mailbox: to all the others, or to one member of the queue group. The recipient reads
//! the messages with the rights of its own subscribers, and at their pace. Like a delivery to a
//! client, this happens at most once, and `ack_wait` repairs a loss.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::backend::StreamTopic;
use super::consumer_config::ConsumerConfig;
use crate::codec::Wire;
use crate::log::groups::BATCH_MAX;
use crate::log::subjects::{FilteredGroup, TakenRecord, TakenRecords};
use crate::memory::Reservation;
use crate::nats::router::{MailboxAddress, PortMail, PortMailbox};
use crate::time::Time;

/// How long deliveries wait for earlier ones, whose port may have died.
const GAP_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) struct PushRelay {
    pub(super) mailbox: PortMailbox,
    /// What this port has yet to deliver, by the number of the delivery.
    backlog: BTreeMap<u64, (TakenRecord, Option<Arc<Reservation>>)>,
    /// The number of the last delivery that has had its turn.
    last: u64,
    /// When it stops waiting for the next one.
    pub(super) gap_ends: Option<Time>,
}

impl PushRelay {
    pub(super) fn new(mailbox: PortMailbox, deliveries: u64) -> Self {
        Self { mailbox, backlog: BTreeMap::new(), last: deliveries, gap_ends: None }
    }

    /// Announces the number of subscribers at this port. Without any, it returns the records that
    /// nobody else will deliver.
    pub(super) fn tend(&mut self, subscribers: usize) -> Vec<TakenRecord> {
        self.mailbox.set_members(subscribers);
        while let Ok(mail) = self.mailbox.received.try_recv() {
            self.accept(mail);
        }
        if subscribers > 0 {
            return Vec::new();
        }
        let is_own = self.mailbox.is_queue() || !self.mailbox.is_shared();
        let left = std::mem::take(&mut self.backlog).into_values();
        left.filter(|_| is_own).map(|it| it.0).collect()
    }

    pub(super) fn accept(&mut self, mail: PortMail) {
        let records = Vec::<TakenRecord>::from_bytes(mail.0).unwrap_or_default();
        self.keep(&records, Some(&Arc::new(mail.1)));
    }

    /// Takes over the records of an exchange, unless they are for this port only.
    pub(super) async fn share(&mut self, taken: &mut TakenRecords, takes_acks: bool) {
        // Without acknowledgements, nothing would keep a fast port from flooding a slow one.
        let is_bulk = self.mailbox.is_queue() && !takes_acks && (taken.has_more || taken.is_cut);
        let Some(last) = taken.records.last() else { return };
        if is_bulk || !self.mailbox.is_shared() {
            self.last = last.delivery;
        } else if self.mailbox.is_queue() {
            for record in std::mem::take(&mut taken.records) {
                if !self.mailbox.send(vec![record].to_bytes()).await {
                    taken.records.push(record);
                }
            }
        } else {
            self.mailbox.send(taken.records.to_bytes()).await;
            self.keep(&std::mem::take(&mut taken.records), None);
        }
    }

    /// Returns the deliveries whose turn it is.
    pub(super) fn ready(&mut self, now: Time) -> Vec<TakenRecord> {
        let is_queue = self.mailbox.is_queue();
        let follows =
            |last: u64, it: &TakenRecord| is_queue || it.delivery.saturating_sub(1) <= last;
        let mut ready = Vec::<TakenRecord>::new();
        let gap_ends = self.gap_ends.take();
        for (record, _) in self.backlog.values().take(BATCH_MAX) {
            match ready.last() {
                Some(it) if !follows(it.delivery, record) => break,
                None if !follows(self.last, record) && gap_ends.is_none_or(|it| now < it) => {
                    self.gap_ends = gap_ends.or(Some(now + GAP_TIMEOUT));
                    break;
                }
                Some(_) | None => ready.push(*record),
            }
        }
        self.last = self.last.max(ready.first().map_or(0, |it| it.delivery));
        ready
    }

    pub(super) fn finish(&mut self, records: &[TakenRecord]) {
        for record in records {
            self.backlog.remove(&record.delivery);
            self.last = self.last.max(record.delivery);
        }
    }

    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    fn keep(&mut self, records: &[TakenRecord], memory: Option<&Arc<Reservation>>) {
        self.backlog.extend(records.iter().map(|it| (it.delivery, (*it, memory.cloned()))));
    }
}

/// Returns the mailbox of a consumer, if its subscribers can be at several ports.
pub(super) fn address(
    topic: &StreamTopic,
    group: &FilteredGroup,
    config: &ConsumerConfig,
) -> Option<MailboxAddress> {
    let name = format!("push.{}-{}-{}", topic.raft_group, group.id, group.created);
    (config.is_push() && !config.is_watcher())
        .then(|| MailboxAddress::new(&name, !config.deliver_group.is_empty()))
}
