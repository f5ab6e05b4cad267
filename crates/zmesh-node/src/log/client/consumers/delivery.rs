//! Shell: The records that a member is working on, and what becomes of them.
//!
//! All acknowledgements of a member go through one task, which sends several at once when they come faster
//! than they are replicated.
//!
//! Invariant: every delivery is settled once, by its holder or by being dropped.

use std::time::Duration;

use tokio::sync::{mpsc, oneshot};

use super::error::GroupError;
use super::group::Group;
use crate::log::consumers::BATCH_MAX;
use crate::log::consumers::GroupCommand;
use crate::log::consumers::{Outcome, Settlement, Verdict};
use crate::log::{Record, Stored};
use crate::protocol::headers::Headers;
use crate::time::Time;

/// A record that this member has to work on.
///
/// Dropping it means that the work failed: the record is delivered again at once, to the next member that
/// asks, unless it was tried too often.
#[derive(Debug)]
pub struct Delivery {
    /// The record.
    pub record: Record,
    /// Its offset in the topic.
    pub offset: u64,
    /// When its writer appended it, by the writer's clock, in milliseconds since 1970.
    pub timestamp: u64,
    /// The number of this try, from 1.
    pub tries: u32,
    headers: Headers,
    ticket: Ticket,
}

/// The right to settle a delivery.
#[derive(Debug)]
pub(crate) struct Ticket {
    settlement: Settlement,
    /// None once the delivery is settled.
    settler: Option<Settler>,
    /// The verdict if it is dropped.
    unused: Verdict,
    /// The id of the member that got it, which changes when it joins again.
    member: u64,
    /// Until when the record certainly belongs to the member.
    ends: Time,
}

/// The queue of settlements. It needs no limit: there is one settlement for each delivery at a time, and
/// deliveries are limited.
pub(crate) type Settler = mpsc::UnboundedSender<Statement>;

/// A verdict about a delivery.
#[derive(Debug)]
pub(crate) struct Statement {
    settlement: Settlement,
    member: u64,
    verdict: Verdict,
    reply: Option<oneshot::Sender<Result<(), GroupError>>>,
}

impl Delivery {
    pub(crate) fn new(stored: Stored, headers: Headers, tries: u32, ticket: Ticket) -> Self {
        let Stored { offset, timestamp, record } = stored;
        Self { record, offset, timestamp, tries, headers, ticket }
    }

    /// The headers of the record.
    pub fn headers(&self) -> &Headers {
        &self.headers
    }

    /// The work is done. Returns once a quorum has this on disk, so that the record is never delivered again.
    ///
    /// # Errors
    ///
    /// [`GroupError`]; [`GroupError::Stale`] if this member was too slow, and the record was given to another
    /// one meanwhile. With [`Effect::Unknown`](crate::error::Effect::Unknown) it may count or not; if not, the
    /// record is delivered again when its time is up.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future after it was polled does not cancel this.
    pub async fn ack(self) -> Result<(), GroupError> {
        self.ticket.settle(Verdict::Ack).await
    }

    /// The work failed and is to be tried again, at once or after `after`. If it was tried as often as the
    /// group allows, the record becomes a dead letter.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack); a delay of more than a day is refused.
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn nack(self, after: Duration) -> Result<(), GroupError> {
        self.ticket.settle(Verdict::Again { after }).await
    }

    /// Trying again is useless: the record becomes a dead letter.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn bury(self) -> Result<(), GroupError> {
        self.ticket.settle(Verdict::Bury).await
    }

    /// The work takes longer: the time for it begins anew.
    ///
    /// # Errors
    ///
    /// As [`ack`](Self::ack).
    ///
    /// # Cancel safety
    ///
    /// As [`ack`](Self::ack).
    pub async fn extend(&self) -> Result<(), GroupError> {
        self.ticket.extend().await
    }

    /// The id of the member that got it.
    pub(crate) fn member(&self) -> u64 {
        self.ticket.member
    }

    /// Until when the record certainly belongs to the member, unless that is [extended](Self::extend).
    pub(crate) fn ends(&self) -> Time {
        self.ticket.ends
    }

    /// The application has received it: from here on, dropping it counts as a failure.
    pub(crate) fn seen(mut self) -> Self {
        self.ticket.unused = Verdict::Again { after: Duration::ZERO };
        self
    }
}

impl Ticket {
    /// For a record that the application has not received yet: dropping it does not count as a try.
    pub(crate) fn new(settlement: Settlement, member: u64, ends: Time, settler: Settler) -> Self {
        Self { settlement, settler: Some(settler), unused: Verdict::Release, member, ends }
    }

    /// The topic does not have the record any more, so there is nothing left to do.
    pub(crate) fn gone(mut self) {
        self.unused = Verdict::Ack;
    }

    /// The verdict is sent when this is first polled; the rest waits for the answer.
    async fn settle(mut self, verdict: Verdict) -> Result<(), GroupError> {
        let settler = self.settler.take().ok_or(GroupError::Left)?;
        self.say(&settler, verdict).await
    }

    async fn extend(&self) -> Result<(), GroupError> {
        let settler = self.settler.as_ref().ok_or(GroupError::Left)?;
        self.say(settler, Verdict::Extend).await
    }

    async fn say(&self, settler: &Settler, verdict: Verdict) -> Result<(), GroupError> {
        let (reply, answer) = oneshot::channel();
        let (settlement, member) = (self.settlement, self.member);
        let statement = Statement { settlement, member, verdict, reply: Some(reply) };
        settler.send(statement).map_err(|_| GroupError::Left)?;
        answer.await.unwrap_or(Err(GroupError::Left))
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        if let Some(settler) = self.settler.take() {
            let (settlement, member, verdict) = (self.settlement, self.member, self.unused);
            // If the queue is closed, the member leaves or its time is up.
            let _ignored = settler.send(Statement { settlement, member, verdict, reply: None });
        }
    }
}

/// Sends settlements to the group, until there are no deliveries left, and no member to get more.
pub(crate) async fn pass_on(group: Group, mut said: mpsc::UnboundedReceiver<Statement>) {
    let mut waiting = Vec::new();
    while said.recv_many(&mut waiting, BATCH_MAX).await > 0 {
        // The settlements of one delivery stay in order, so that the last one wins.
        while let Some(first) = waiting.first() {
            let (verdict, member) = (first.verdict, first.member);
            let same = |other: &Statement| other.verdict == verdict && other.member == member;
            let end = waiting.iter().position(|other| !same(other)).unwrap_or(waiting.len());
            let batch: Vec<_> = waiting.drain(..end).collect();
            settle(&group, member, verdict, batch).await;
        }
    }
}

async fn settle(group: &Group, member: u64, verdict: Verdict, batch: Vec<Statement>) {
    let deliveries: Vec<_> = batch.iter().map(|statement| statement.settlement).collect();
    let name = group.name().to_owned();
    let command = GroupCommand::Settle { group: name, member, verdict, deliveries };
    let outcomes = group.settled(&command).await;
    for (number, statement) in batch.into_iter().enumerate() {
        let Statement { settlement: Settlement { offset, .. }, reply: Some(reply), .. } = statement
        else {
            continue;
        };
        let outcome = match &outcomes {
            Ok(outcomes) if outcomes.get(number) == Some(&Outcome::Done) => Ok(()),
            Ok(_) => Err(GroupError::Stale { offset }),
            Err(error) => Err(error.clone()),
        };
        // The caller may have stopped waiting.
        let _ignored = reply.send(outcome);
    }
}
