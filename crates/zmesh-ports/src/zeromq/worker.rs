//! Shell: Offers the subjects of a worker to the mesh, and passes calls to it.

use std::future::poll_fn;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep_until;
use zmesh_base::SmallSet;
use zmesh_mesh::internals::*;
use zmesh_protocol::payload::Format;

use super::assignments::{
    AnsweredItem, Assignments, DeadlineAction, HEARTBEAT, QUESTION, parse_reply, parse_subjects,
    request_frames, split_reply,
};
use super::decoder::ZmtpInput;
use super::peer::ZmqPeer;
use super::pools::{PatternPool, PoolJob, Reply};
use super::shared::{Shared, outcome};
use crate::access::Verb;
use crate::call::{Answer, Offer};
use crate::error::{Effect, ErrorCode};
use crate::port::problem::Problem;
use crate::port::socket::Ended;
use crate::time::{Clock, Time};

/// One worker. Dropping it withdraws its offers, and fails the calls that were sent to it.
struct ZmqWorker<'a> {
    shared: &'a Shared,
    clock: Clock,
    /// The worker's patterns, of which the first has priority for the next call.
    served: Vec<ServedPattern>,
    assignments: Assignments<SentCall>,
    is_stopping: bool,
}

struct ServedPattern {
    pattern: String,
    _offer: Offer,
    pool: Arc<PatternPool>,
}

/// A call that was sent to the worker.
struct SentCall {
    subject: Bytes,
    at: Time,
    reply: Reply,
}

/// Serves the socket until it disconnects, or until the port stops and no reply is outstanding.
pub(super) async fn serve(
    shared: &Shared,
    peer: &mut ZmqPeer<'_>,
    mut stop: watch::Receiver<()>,
) -> Result<(), Ended> {
    let clock = peer.caller.clock();
    let assignments = Assignments::new(clock.now(), shared.node.unique_id());
    let mut worker =
        ZmqWorker { shared, clock, served: Vec::new(), assignments, is_stopping: false };
    let mut changes = peer.caller.changes();
    while !(worker.is_stopping && worker.assignments.is_idle()) {
        let deadline = worker.assignments.deadline();
        let expired = async {
            match deadline {
                Some(deadline) => sleep_until(clock.instant(deadline)).await,
                None => std::future::pending().await,
            }
        };
        // Input is first, so that no call goes to a worker whose disconnect has arrived.
        tokio::select! {
            biased;
            // A pool also holds the calls that have reached the offers of other identities.
            () = changes.arrival() => {
                changes.take();
                let rights = peer.caller.credentials().rights();
                worker.served.retain(|it| rights.allows(Verb::Serve, &it.pattern));
            }
            decoded = peer.next() => {
                if let ZmtpInput::Message(frames) = decoded?
                    && let Err(problem) = worker.receive(peer, &frames)
                {
                    shared.warn(peer, "ignored a message of a ZeroMQ worker", &problem);
                }
            }
            _ = stop.changed(), if !worker.is_stopping => {
                (worker.served, worker.is_stopping) = (Vec::new(), true);
            }
            () = expired => worker.expire(peer)?,
            taken = take(&worker.served, || worker.assignments.may_be_busy(clock.now())),
                if worker.assignments.has_capacity() =>
            {
                if let Some((job, reply)) = taken {
                    worker.send(peer, job, reply);
                } else {
                    let id = worker.assignments.probe(clock.now());
                    peer.put(&request_frames(id, QUESTION, Bytes::new()))?;
                }
            }
        }
    }
    Ok(())
}

impl ZmqWorker<'_> {
    fn send(&mut self, peer: &mut ZmqPeer<'_>, job: PoolJob, reply: Reply) {
        self.served.rotate_left(1);
        let PoolJob { subject, format, message, deadline, .. } = job;
        let now = self.clock.now();
        let id = self
            .assignments
            .assign(deadline, SentCall { subject: subject.clone(), at: now, reply });
        let [id_frame, delimiter, subject, _] = request_frames(id, subject, Bytes::new());
        if let Err(problem) =
            peer.put_converted(&[id_frame, delimiter, subject], format, message.body)
            && let Some(AnsweredItem::Request(unsent)) = self.assignments.answer(now, id)
        {
            let _caller_left = unsent.reply.send(Err(problem));
        }
    }

    fn receive(&mut self, peer: &ZmqPeer<'_>, frames: &[Bytes]) -> Result<(), Problem> {
        let now = self.clock.now();
        let (id, reply) = split_reply(frames)?;
        match self.assignments.answer(now, id) {
            Some(AnsweredItem::Request(sent)) => {
                let result = parse_reply(&sent.subject, reply);
                peer.caller.traffic().count(
                    "serve",
                    outcome(&result),
                    now.saturating_since(sent.at),
                );
                let _caller_left = sent.reply.send(result.map(|it| Answer::new(Format::Raw, it)));
                Ok(())
            }
            Some(AnsweredItem::Question) if !self.is_stopping => {
                self.enroll(peer, reply).inspect_err(|_| self.served.clear())
            }
            Some(AnsweredItem::Question) | None => Ok(()),
        }
    }

    fn expire(&mut self, peer: &mut ZmqPeer<'_>) -> Result<(), Problem> {
        match self.assignments.expire(self.clock.now()) {
            DeadlineAction::Ask(id) => peer.put(&request_frames(id, QUESTION, Bytes::new())),
            DeadlineAction::Withdraw => {
                self.served.clear();
                let message = format!("it has not answered zmesh.subjects within {HEARTBEAT:?}");
                let problem = Problem::new(ErrorCode::RequestTimeout, Effect::None, message);
                self.shared.warn(peer, "a ZeroMQ worker gets no calls", &problem);
                Ok(())
            }
        }
    }

    /// Changes the offers to the patterns that the worker has named.
    fn enroll(&mut self, peer: &ZmqPeer<'_>, reply: &[Bytes]) -> Result<(), Problem> {
        let answer = parse_reply(&QUESTION, reply)?;
        let (patterns, concurrency) = parse_subjects(&answer)?;
        self.assignments.concurrency = concurrency;
        if patterns == self.served.iter().map(|it| &*it.pattern).collect::<SmallSet<_>>() {
            return Ok(());
        }
        // The old offers last until the new ones exist, so that waiting calls keep their pool.
        self.served = patterns.iter().map(|it| self.offer(it)).collect::<Result<_, _>>()?;
        tracing::info!(address = peer.address, ?patterns, concurrency, "a ZeroMQ worker serves");
        Ok(())
    }

    fn offer(&self, pattern: &str) -> Result<ServedPattern, Problem> {
        let pool = self.shared.pools.join(pattern);
        let offer = pool.offer(&self.shared.node, pattern, Duration::MAX)?;
        Ok(ServedPattern { pattern: pattern.to_owned(), _offer: offer, pool })
    }
}

/// Waits for a call in any of the pools. Cancel safe.
async fn take(
    served: &[ServedPattern],
    may_be_busy: impl Fn() -> bool,
) -> Option<(PoolJob, Reply)> {
    let mut takes: Vec<_> = served.iter().map(|it| Box::pin(it.pool.take(&may_be_busy))).collect();
    poll_fn(|cx| {
        let mut polled = takes.iter_mut().map(|take| take.as_mut().poll(cx));
        polled.find(Poll::is_ready).unwrap_or(Poll::Pending)
    })
    .await
}
