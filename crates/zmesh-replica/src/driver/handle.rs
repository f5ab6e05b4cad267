//! Shell: What others hold of a [driver](super): its inbox, and what it publishes, such as the
//! current leader and the replica's phase.

use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::futures::Notified;
use tokio::sync::{Notify, oneshot};
use uuid::Uuid;
use zmesh_base::watch;

use super::pulse::DriverPulse;
use super::ticket::ReplyTicket;
use crate::ack::Acks;
use crate::consensus::Role;
use crate::core::DiskShortage;
use crate::core::Reply;
use crate::error::{ReplicaError, StopCause, Stopped, stopped_by};
use crate::id::NodeId;
use crate::operation::MemberVerb;
use crate::status::{InSync, Status};
use crate::submission::CommandId;
use crate::time::histogram::Histogram;
use crate::time::{Clock, Time};

/// Maximum number of operations in the inbox. The core has separate limits for operations that it
/// has accepted.
const INBOX_MAX: usize = 65_536;
/// Maximum number of frames in the inbox. Excess frames are dropped, which Raft treats like a slow
/// network.
const FRAMES_MAX: usize = 4_096;
/// Maximum total size of the frames in the inbox, in bytes.
const FRAME_BYTES_MAX: usize = 64 * 1024 * 1024;
/// How often a status request checks whether the driver is blocked.
const BLOCKED_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The current leader, as seen by this replica.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Leadership {
    /// The role of this replica; `None` until the cluster has formed.
    pub role: Option<Role>,
    /// The current term.
    pub term: u64,
    /// The leader, if known.
    pub leader: Option<NodeId>,
}

/// The phase that a replica is in.
#[derive(Clone, Debug, PartialEq, serde::Serialize)]
#[serde(rename_all = "lowercase", tag = "phase")]
pub enum Progress {
    /// The replica is waiting for the other initial members to form the cluster.
    Forming {
        /// Members that have not been seen.
        missing: Vec<NodeId>,
    },
    /// The replica may have lost acknowledged writes, and does not participate until the others
    /// have a leader. It then rejoins as a learner. If all members crashed together, an operator
    /// must [recover](crate::recover()) one of the directories.
    Doubtful,
    /// The replica is participating in the cluster.
    Running(Box<Status>),
    /// The replica has stopped, for this reason.
    Stopped(Stopped),
}

/// An input for the driver.
#[expect(missing_docs, reason = "each is the method of the core with its arguments")]
pub enum DriverInput {
    Frame { from: NodeId, frame: Bytes },
    Inquire { id: CommandId, owner: Bytes, deadline: Time, reply: ReplyTicket },
    Member { verb: MemberVerb, name: Bytes, deadline: Time, reply: ReplyTicket },
    Propose { command: Bytes, acks: Acks, deadline: Time, reply: ReplyTicket },
    Read { query: Bytes, deadline: Time, reply: ReplyTicket },
    ReadInParallel { followers: Vec<u64>, query: Bytes, deadline: Time, reply: ReplyTicket },
    ReadStale { query: Bytes, reply: ReplyTicket },
    Resign { reply: oneshot::Sender<()> },
    Status { reply: oneshot::Sender<Box<Status>> },
    Wait { query: Bytes, deadline: Time, reply: ReplyTicket },
}

impl DriverInput {
    /// Rejects an operation that has had no effect.
    fn refuse(self, error: ReplicaError) {
        match self {
            Self::Inquire { reply, .. }
            | Self::Member { reply, .. }
            | Self::Propose { reply, .. }
            | Self::Read { reply, .. }
            | Self::ReadInParallel { reply, .. }
            | Self::ReadStale { reply, .. }
            | Self::Wait { reply, .. } => reply.answer(Err(error)),
            Self::Frame { .. } | Self::Resign { .. } | Self::Status { .. } => {}
        }
    }
}

/// The inbox of a driver, and the state that it publishes.
pub struct DriverHandle {
    /// The clock of all deadlines.
    pub clock: Clock,
    inbox: Mutex<DriverInbox>,
    /// Wakes the driver.
    pub wake: Notify,
    /// The current leader. Only [`set_leadership`](Self::set_leadership) changes it.
    pub leadership: watch::Sender<Leadership>,
    leadership_changed: Notify,
    /// The in-sync set.
    pub in_sync: watch::Sender<InSync>,
    pub(super) pulse: DriverPulse,
    /// A recent status, for when the driver cannot answer.
    cached_status: Mutex<Option<Box<Status>>>,
    /// The number of fire-and-forget commands dropped on this replica.
    pub unanswered_dropped: AtomicU64,
    /// The phase.
    pub progress: Mutex<ReplicaPhase>,
    /// The agreed feature level; zero until known.
    pub agreed: AtomicU32,
    /// How far the wall clock is ahead of the other voters' clocks, in milliseconds.
    pub clock_skew: Mutex<Option<i64>>,
    /// A recent moment, and the cluster's time then, in milliseconds since the Unix epoch.
    pub cluster_time: Mutex<Option<(Time, u64)>>,
    /// What the members' disks ask of a leader.
    pub shortage: Mutex<DiskShortage>,
    /// The applied index that was last announced.
    pub applied: AtomicU64,
    /// The Raft id, once the driver runs.
    pub raft_id: OnceLock<u64>,
    /// An upper bound on the terms in which this replica has sent votes, served to parallel reads.
    /// Zero while no driver owns the directory.
    pub term: AtomicU64,
    /// The initial members, once the cluster has formed.
    pub bootstrap: OnceLock<Bytes>,
    /// The cluster that the directory belongs to, once known.
    pub cluster: OnceLock<Uuid>,
    /// The cluster that superseded this replica's cluster, if any.
    pub successor: OnceLock<Uuid>,
    /// The latency histograms.
    pub timings: Timings,
}

/// Latency histograms.
#[derive(Default)]
pub struct Timings {
    /// The time from submitting a command to its commit, while this replica is the leader.
    pub commits: Histogram,
    /// The time from losing a leader to having a new one.
    pub elections: Histogram,
    /// When the last leader was lost.
    leaderless: Mutex<Option<Time>>,
    /// Disk sync latency, once the store is open.
    pub syncs: OnceLock<Arc<Histogram>>,
}

/// The internal form of [`Progress`], without the status.
pub enum ReplicaPhase {
    /// See [`Progress::Doubtful`].
    Doubtful,
    /// The cluster is forming, and these members have not been seen.
    Forming(Vec<NodeId>),
    /// The driver runs.
    Running,
    /// The replica has stopped.
    Stopped(Stopped),
}

#[derive(Default)]
struct DriverInbox {
    state: InboxState,
    inputs: Vec<DriverInput>,
    frames: usize,
    frame_bytes: usize,
    frame_bytes_max: usize,
}

/// Whether a driver is reading the inbox. Without one, queued operations would wait forever.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
enum InboxState {
    #[default]
    NotYet,
    Open,
    Closed,
}

impl DriverHandle {
    /// Creates the handle of a driver that does not run yet, because these members are `missing`.
    pub fn new(clock: Clock, missing: Vec<NodeId>) -> Self {
        let no_leader = Leadership { role: None, term: 0, leader: None };
        Self {
            clock,
            inbox: Mutex::default(),
            wake: Notify::new(),
            leadership: watch::Sender::new(no_leader),
            leadership_changed: Notify::new(),
            in_sync: watch::Sender::new(InSync::default()),
            pulse: DriverPulse::new(),
            cached_status: Mutex::new(None),
            unanswered_dropped: AtomicU64::new(0),
            progress: Mutex::new(ReplicaPhase::Forming(missing)),
            agreed: AtomicU32::new(0),
            clock_skew: Mutex::new(None),
            cluster_time: Mutex::new(None),
            shortage: Mutex::default(),
            applied: AtomicU64::new(0),
            raft_id: OnceLock::new(),
            term: AtomicU64::new(0),
            bootstrap: OnceLock::new(),
            cluster: OnceLock::new(),
            successor: OnceLock::new(),
            timings: Timings::default(),
        }
    }

    /// The current leader, as seen by this replica.
    pub fn leadership(&self) -> Leadership {
        self.leadership.borrow().clone()
    }

    /// Whether this replica considers itself the leader.
    pub fn leads(&self) -> bool {
        self.leadership.borrow().role == Some(Role::Leader)
    }

    /// Whether the driver has stopped taking its inputs, because its disk or its thread is blocked.
    pub fn is_blocked(&self) -> bool {
        self.pulse.is_blocked(self.clock.now())
    }

    /// Whether the driver is blocked, or still answers but cannot write.
    pub fn is_stalled(&self) -> bool {
        self.pulse.is_stalled(self.clock.now())
    }

    /// Whether this replica follows a leader whose committed entries it has yet to catch up with.
    pub fn is_catching_up(&self) -> bool {
        self.leadership.borrow().leader.is_some()
            && self.pulse.is_catching_up.load(Ordering::Relaxed)
    }

    /// Sets the current leader.
    pub fn set_leadership(&self, leadership: Leadership) {
        let has_leader = leadership.leader.is_some();
        let had_leader = self.leadership.send_replace(leadership).leader.is_some();
        let now = self.clock.now();
        let mut leaderless = self.timings.leaderless.lock();
        if has_leader {
            let since = leaderless.take();
            since.into_iter().for_each(|since| self.timings.elections.record(now - since));
        } else if had_leader {
            *leaderless = Some(now);
        }
        drop(leaderless);
        self.leadership_changed.notify_waiters();
    }

    /// Completes at the next leader change. Waiting operations resume in arrival order, which a
    /// `watch` does not guarantee.
    pub fn leadership_changed(&self) -> Notified<'_> {
        self.leadership_changed.notified()
    }

    /// Puts an input into the inbox, or refuses it.
    pub fn push(&self, input: DriverInput) {
        match self.inbox_for(&input) {
            Ok(mut inbox) => inbox.inputs.push(input),
            Err(error) => return input.refuse(error),
        }
        self.wake.notify_one();
    }

    /// Locks the inbox, if it accepts this input.
    fn inbox_for(&self, input: &DriverInput) -> Result<MutexGuard<'_, DriverInbox>, ReplicaError> {
        let mut inbox = self.inbox.lock();
        match inbox.state {
            InboxState::NotYet => {
                drop(inbox);
                return Err(self.not_formed());
            }
            InboxState::Open => {}
            InboxState::Closed => return Err(self.why_stopped()),
        }
        match input {
            DriverInput::Frame { frame, .. } => {
                let frame_bytes = inbox.frame_bytes.saturating_add(frame.len());
                if inbox.frames >= FRAMES_MAX || frame_bytes > inbox.frame_bytes_max {
                    return Err(ReplicaError::ProposalsFull);
                }
                inbox.frames += 1;
                inbox.frame_bytes = frame_bytes;
            }
            // These are exempt from the limit: an overloaded replica must still report its status
            // and shut down.
            DriverInput::Resign { .. } | DriverInput::Status { .. } => {}
            DriverInput::Inquire { .. }
            | DriverInput::Member { .. }
            | DriverInput::Propose { .. }
            | DriverInput::Read { .. }
            | DriverInput::ReadInParallel { .. }
            | DriverInput::ReadStale { .. }
            | DriverInput::Wait { .. } => {
                if inbox.inputs.len() >= INBOX_MAX {
                    return Err(ReplicaError::ProposalsFull);
                }
            }
        }
        Ok(inbox)
    }

    /// The error for an operation that arrives after the replica has stopped.
    pub fn why_stopped(&self) -> ReplicaError {
        match (self.cluster.get(), self.successor.get()) {
            (Some(&was), Some(&by)) => ReplicaError::Superseded { was, by },
            (Some(_) | None, _) => ReplicaError::Stopped,
        }
    }

    /// Since when this replica has had no leader; zero if it has never had one.
    pub fn leaderless_since(&self) -> Time {
        self.timings.leaderless.lock().unwrap_or_default()
    }

    fn not_formed(&self) -> ReplicaError {
        match &*self.progress.lock() {
            ReplicaPhase::Forming(missing) => ReplicaError::NotFormed { missing: missing.clone() },
            // The replica is waiting for the others to elect a leader, or has just started or
            // stopped.
            ReplicaPhase::Doubtful | ReplicaPhase::Running | ReplicaPhase::Stopped(_) => {
                ReplicaError::NoQuorum
            }
        }
    }

    /// Takes all inputs that have arrived.
    pub(super) fn take(&self, into: &mut Vec<DriverInput>) {
        let mut inbox = self.inbox.lock();
        inbox.frames = 0;
        inbox.frame_bytes = 0;
        std::mem::swap(&mut inbox.inputs, into);
    }

    pub(super) fn cache_status(&self, status: Status) {
        *self.cached_status.lock() = Some(Box::new(status));
    }

    /// Answers the status requests in the inbox with the cached status, and returns that. A blocked
    /// driver neither leads nor follows, whatever it last believed.
    pub(super) fn answer_from_cache(&self) -> Option<Box<Status>> {
        let mut status = self.cached_status.lock().clone()?;
        if self.is_blocked() {
            status.role = Role::Follower;
            status.leader = None;
            status.followers = Vec::new();
            status.acks.in_sync = InSync::default();
            status.acks.under_replicated_ms = None;
        }
        for input in self.take_where(|input| matches!(input, DriverInput::Status { .. })) {
            if let DriverInput::Status { reply } = input {
                // The caller may have stopped waiting.
                drop(reply.send(status.clone()));
            }
        }
        Some(status)
    }

    /// Refuses the operations in the inbox that another replica can serve.
    pub(super) fn refuse_operations(&self) {
        use DriverInput::{Frame, ReadStale, Resign, Status};
        let stays = |input: &DriverInput| {
            matches!(input, Frame { .. } | ReadStale { .. } | Resign { .. } | Status { .. })
        };
        for input in self.take_where(|input| !stays(input)) {
            input.refuse(ReplicaError::NoQuorum);
        }
    }

    fn take_where(&self, is_taken: impl Fn(&DriverInput) -> bool) -> Vec<DriverInput> {
        self.inbox.lock().inputs.extract_if(.., |input| is_taken(input)).collect()
    }

    /// Whether the replica has stopped, or is about to.
    pub fn is_closed(&self) -> bool {
        self.inbox.lock().state == InboxState::Closed
    }

    /// Closes the inbox, which makes the driver stop.
    pub fn close(&self) {
        self.inbox.lock().state = InboxState::Closed;
        self.wake.notify_one();
    }

    /// Opens the inbox, which a driver now reads until it is closed. The inbox holds at most
    /// `frame_bytes_max` bytes of frames.
    pub(super) fn run(&self, frame_bytes_max: usize, status: Status) {
        self.cache_status(status);
        let mut inbox = self.inbox.lock();
        inbox.frame_bytes_max = frame_bytes_max.min(FRAME_BYTES_MAX);
        if inbox.state == InboxState::NotYet {
            inbox.state = InboxState::Open;
        }
        drop(inbox);
        *self.progress.lock() = ReplicaPhase::Running;
    }

    /// Closes the inbox and rejects the operations still in it, which had no effect.
    pub fn stop(&self, stopped: Stopped) {
        let mut inbox = self.inbox.lock();
        inbox.state = InboxState::Closed;
        let inputs = std::mem::take(&mut inbox.inputs);
        drop(inbox);
        self.pulse.end();
        // Set the reason first, because callers woken by the leadership change read it.
        *self.progress.lock() = ReplicaPhase::Stopped(stopped);
        let no_leader = Leadership { role: None, term: 0, leader: None };
        self.set_leadership(no_leader);
        self.in_sync.send_replace(InSync::default());
        inputs.into_iter().for_each(|input| input.refuse(self.why_stopped()));
    }

    /// Performs one operation on this replica, which must be the leader.
    ///
    /// The input is queued immediately, which keeps the future small.
    pub fn operate(
        &self,
        input: impl FnOnce(ReplyTicket) -> DriverInput,
    ) -> impl Future<Output = Reply> {
        let (ticket, answer) = ReplyTicket::awaited();
        self.push(input(ticket));
        answer
    }

    /// Runs a blocking query.
    ///
    /// # Errors
    ///
    /// The replica has stopped, its disk hangs, or it refuses the query.
    pub async fn wait(&self, query: Bytes, deadline: Time) -> Reply {
        self.operate(|reply| DriverInput::Wait { query, deadline, reply }).await
    }

    /// The replica's phase and status.
    pub async fn status(&self) -> Progress {
        match &*self.progress.lock() {
            ReplicaPhase::Doubtful => return Progress::Doubtful,
            ReplicaPhase::Forming(missing) => {
                return Progress::Forming { missing: missing.clone() };
            }
            ReplicaPhase::Stopped(stopped) => return Progress::Stopped(stopped.clone()),
            ReplicaPhase::Running => {}
        }
        let (reply, mut answer) = oneshot::channel();
        self.push(DriverInput::Status { reply });
        let answer = loop {
            match tokio::time::timeout(BLOCKED_POLL_INTERVAL, &mut answer).await {
                Ok(answer) => break answer.ok(),
                Err(_) if self.is_blocked() => break self.answer_from_cache(),
                Err(_) => {}
            }
        };
        match answer {
            Some(status) => Progress::Running(status),
            None => Progress::Stopped(stopped_by(StopCause::Asked, &"the replica is stopping")),
        }
    }
}
