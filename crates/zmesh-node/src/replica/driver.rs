//! Shell: Drives one replica: one turn for everything that has arrived, one write, one sync.

use std::collections::HashMap;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::bootstrap;
use super::core::{Core, Event};
use super::disk::promise;
use super::disk::scrub::{Pace, Scrubber, Step};
use super::disk::snapshot::JobDone;
use super::disk::store::Store;
use super::disk::writer::{Begun, Syncing, Waiting, Written, aside};
use super::machine::Machine;
use super::operation;
use super::options::{Options, SyncMode};
use super::shared::{Input, Leadership, Shared};
use super::status::Status;
use super::throttle::throttled;
use super::ticket::Ticket;
use super::turn::{Next, Task, TaskDone, Work};
use super::{announce, labels};
use crate::consensus::membership::Member;
use crate::consensus::{Persist, Role, StartError};
use crate::id::NodeId;
use crate::node::Node;
use crate::replica::error::{StopCause, Stopped};
use crate::replica::setup::Setup;
use crate::replica::status::InSync;
use crate::time::{Time, earliest};

mod inputs;

/// Bytes of a consensus message besides its command, with a margin.
const FRAME_BYTES: usize = 8 * 1024;

/// How often a leader looks whether all members announce a newer feature level.
const LEVELS_INTERVAL: Duration = Duration::from_secs(1);

/// How often a replica answers status requests while it waits for its disk, and how old the status may be.
const SILENCE_MAX: Duration = Duration::from_millis(200);
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a replica until its handle or its node is gone, or its disk fails.
pub(super) async fn run<M: Machine>(
    node: Node,
    name: &'static str,
    mut options: Options,
    store: Store,
    mut machine: M,
    shared: &Arc<Shared>,
) -> Result<(), Stopped> {
    store.restore(&mut machine).map_err(|error| {
        // A disk that does not answer is not damaged.
        let error = bootstrap::BootstrapError::Store(error);
        Stopped::new(error.cause(), &error)
    })?;
    fit(&mut options, node.system_bytes_max());
    let pace = Pace::new(&options, shared.clock.now());
    let blocks = store.files().blocks();
    let waiting = Waiting::new(shared.clock, blocks, options.write_aside_from);
    let tick_interval = options.consensus.tick_interval;
    let promise = options.consensus.election_timeout_min / 2;
    let (disk, dir) = store.place();
    let former = promise::begin(disk, dir, promise)
        .inspect_err(|error| tracing::warn!(%error, "no read lease will rest on this replica"))
        .ok();
    let setup = Setup {
        raft_id: store.identity().raft_id,
        incarnation: node.incarnation(),
        bootstrap: store.bootstrap().clone(),
        snapshot: store.snapshot().cloned(),
        older_snapshots: store.older_snapshots().to_vec(),
        hard_state: store.hard_state(),
        log: store.log(),
        machine,
        options,
        // Every incarnation is random, so election timeouts are too.
        rng: fastrand::Rng::with_seed(node.incarnation().0),
        // All replicas of a node step at the same moments, so that their messages for the same peer can leave
        // together.
        now: step_before(shared.clock.now(), tick_interval),
    };
    let mut core = Core::new(setup).map_err(|error| Stopped::new(cause(&error), &error))?;
    core.set_synced(store.mode() == SyncMode::Always);
    core.recall_promise(former);
    core.be_thrifty();
    let known = (core.status(), Time::ZERO);
    let subject = operation::frames_subject(name);
    // Each replica has only one driver, so nothing was set before.
    let _ = shared.bootstrap.set(store.bootstrap().encode());
    let _ = shared.raft_id.set(core.raft_id());
    let _ = shared.timings.syncs.set(store.syncs());
    shared.run();
    let mut driver = Driver {
        node,
        name,
        subject,
        core,
        store,
        shared: Arc::clone(shared),
        inputs: Vec::new(),
        unwritten: None,
        waiting,
        known,
        syncing: None,
        written: None,
        job: None,
        pace,
        pass: Pass::Quiet,
        membership_changes: 0,
        promise,
        former_over: shared.clock.now() + former.unwrap_or_default(),
        resigning: Vec::new(),
        names: HashMap::new(),
        agreed: 0,
        levels_due: Time::ZERO,
    };
    driver.read_members();
    let ended = driver.run().await;
    driver.end_write().await;
    driver.end_job().await;
    ended
}

/// Waits for the disk. If that takes long, the replica still answers questions, with its last status: the
/// thread that writes holds the log, without which there is no newer one.
async fn answering<D>(status: &Status, shared: &Shared, done: impl Future<Output = D>) -> D {
    let mut done = pin!(done);
    loop {
        if let Ok(done) = tokio::time::timeout(SILENCE_MAX, &mut done).await {
            return done;
        }
        for reply in shared.take_questions() {
            // The caller may have stopped waiting.
            drop(reply.send(Box::new(status.clone())));
        }
    }
}

/// Limits commands and messages to the payload size of the node. An entry that fits into no message would
/// never be committed, nor would any entry after it.
fn fit(options: &mut Options, payload_bytes_max: usize) {
    let bytes = payload_bytes_max.saturating_sub(FRAME_BYTES).max(1);
    options.command_bytes_max = options.command_bytes_max.min(bytes);
    let message_bytes_max = &mut options.consensus.message_bytes_max;
    *message_bytes_max = (*message_bytes_max).min(u64::try_from(bytes).unwrap_or(u64::MAX));
}

/// The last whole interval before `now`.
fn step_before(now: Time, interval: Duration) -> Time {
    let into_step = now.since_start().as_nanos() % interval.as_nanos().max(1);
    let into_step = Duration::from_nanos(u64::try_from(into_step).unwrap_or(u64::MAX));
    Time::from_start(now.since_start().saturating_sub(into_step))
}

/// The cause to report when the consensus does not start.
fn cause(error: &StartError) -> StopCause {
    match error {
        StartError::Inconsistent { .. } => StopCause::Corrupt,
        StartError::Options(_) => StopCause::Configuration,
        StartError::Raft { .. } | _ => StopCause::Failed,
    }
}

/// The state of a pass over the files.
enum Pass {
    /// A pass is in progress, between two steps.
    Between(Box<Scrubber>),
    /// No pass is in progress.
    Quiet,
    /// A step runs in another thread, which keeps the directory locked until it ends.
    Reading(tokio::task::JoinHandle<(Box<Scrubber>, Step)>),
}

struct Driver<M> {
    node: Node,
    name: &'static str,
    subject: String,
    core: Core<M, Ticket>,
    store: Store,
    shared: Arc<Shared>,
    inputs: Vec<Input>,
    /// The writes for which a full disk had no room.
    unwritten: Option<Persist>,
    waiting: Waiting,
    /// The last status, and when it is updated next.
    known: (Status, Time),
    /// A write that a slow disk is still syncing, or one that has ended since the last turn.
    syncing: Option<Syncing>,
    written: Option<Written>,
    /// Work on snapshots in another thread, which keeps the directory locked until it ends.
    job: Option<tokio::task::JoinHandle<JobDone>>,
    /// When and how fast the files are read again, and the state of that.
    pace: Pace,
    pass: Pass,
    /// The number of membership changes when the members were last read.
    membership_changes: u64,
    /// For how long this replica votes for nobody else after it has answered a leader, and until when it
    /// keeps promises from before its start.
    promise: Duration,
    former_over: Time,
    /// Callers that wait until this replica can stop.
    resigning: Vec<oneshot::Sender<()>>,
    /// Members by raft id and by name; read again when one is missing.
    names: HashMap<u64, NodeId>,
    /// The feature level that was announced as agreed on.
    agreed: u32,
    /// When a leader next checks which levels the others announce.
    levels_due: Time,
}

impl<M> Drop for Driver<M> {
    /// From here on another process may vote with the directory.
    fn drop(&mut self) {
        self.shared.term.store(0, Ordering::SeqCst);
    }
}

impl<M: Machine> Driver<M> {
    async fn run(&mut self) -> Result<(), Stopped> {
        self.turn().await;
        let mut timer = pin!(tokio::time::sleep(Duration::ZERO));
        while !self.shared.is_closed() && !self.node.is_stopped() {
            let due = earliest(self.core.poll_timeout(), self.store.poll_timeout());
            let due = earliest(due, self.scrub_due());
            // Setting the timer costs a system call, which is more than an idle turn now and then.
            if let Some(due) = due.map(|due| self.shared.clock.instant(due))
                && (timer.is_elapsed() || due < timer.deadline())
            {
                timer.as_mut().reset(due);
            }
            let job = async {
                match &mut self.job {
                    Some(job) => job.await,
                    None => std::future::pending().await,
                }
            };
            let scrub = async {
                match &mut self.pass {
                    Pass::Reading(job) => job.await,
                    Pass::Between(_) | Pass::Quiet => std::future::pending().await,
                }
            };
            let write = async {
                match &mut self.syncing {
                    Some(syncing) => self.waiting.finish(syncing).await,
                    None => std::future::pending().await,
                }
            };
            // Finished work comes first: it is rare, and keeps the directory locked. The order is always the
            // same, so that a simulation can be repeated.
            tokio::select! {
                biased;
                read = scrub => {
                    self.pass = Pass::Quiet;
                    let (scrubber, step) =
                        read.map_err(|error| Stopped::new(StopCause::Failed, &error))?;
                    self.scrubbed(scrubber, &step);
                }
                done = job => {
                    self.job = None;
                    // An image that panics would do so at every attempt.
                    let done = done.map_err(|error| Stopped::new(StopCause::Failed, &error))?;
                    self.core.job_done(done);
                }
                written = write => (self.syncing, self.written) = (None, Some(written)),
                () = self.shared.wake.notified() => {}
                () = &mut timer, if due.is_some() => {}
            }
            self.scrub();
            self.turn().await;
            if self.core.has_more() {
                tokio::task::yield_now().await;
            }
            if let Some(failure) = self.core.failure() {
                return Err(self.failed(failure));
            }
        }
        self.end_write().await;
        if self.shared.clock.now() > self.former_over {
            let (disk, dir) = self.store.place();
            if let Err(error) = promise::end(disk, dir, self.promise) {
                tracing::debug!(%error, "the next start keeps an old promise once more");
            }
        }
        let commit = self.core.durable_commit();
        self.store.close(commit).map_err(|error| Stopped::new(StopCause::Failed, &error))
    }

    /// Notes in the directory why the replica stops, for the next start.
    fn failed(&self, failure: &str) -> Stopped {
        let (cause, told) = match self.core.is_condemned() {
            true => (StopCause::Corrupt, self.store.condemn(failure).map_err(|it| it.to_string())),
            false => (StopCause::Failed, self.store.doubt().map_err(|it| it.to_string())),
        };
        if let Err(error) = told {
            tracing::error!(%error, ?cause, "the directory takes no word of what happened");
        }
        Stopped::new(cause, &failure)
    }

    async fn turn(&mut self) {
        self.take_inputs();
        self.look_at_levels();
        let now = self.shared.clock.now();
        self.core.turn(now);
        if self.known.1 <= now {
            self.known = (self.status(), now + STATUS_INTERVAL);
            self.core.prefer_as_leader(&labels::preferred_leaders(&self.node));
        }
        let mut work = Work::beside(self.syncing.is_some());
        // After a long sync there is much to apply at once. Nobody waits for that, so others come first.
        work.pause = self.waiting.is_slow().then_some(std::thread::yield_now);
        if let Some(written) = self.written.take() {
            self.written(&mut work, written);
            // With a slow disk, the next write would otherwise always come before the work on files.
            work.files_first();
        }
        loop {
            if self.give_out() && self.core.is_busy() {
                // The node sends while this task rests.
                tokio::task::yield_now().await;
            }
            match work.next(&mut self.core, &mut self.store, &mut self.unwritten) {
                Next::Done => break,
                Next::More => {}
                Next::OnDisk(Task::Write(persist)) => {
                    self.node.expect_pause(self.waiting.worth_polling());
                    match self.waiting.write(self.store.writer(), persist).await {
                        Begun::Done(written) => self.written(&mut work, written),
                        Begun::Syncing(mut syncing) => {
                            answering(&self.known.0, &self.shared, syncing.readable()).await;
                            self.syncing = Some(syncing);
                            work.writing();
                        }
                    }
                }
                Next::OnDisk(task) => {
                    let writer = self.store.writer();
                    let done = self.waiting.until_done(move || task.run(&writer));
                    let done = answering(&self.known.0, &self.shared, done).await;
                    work.done(&mut self.core, &self.store, &mut self.unwritten, done);
                }
            }
        }
        if self.syncing.is_none() && self.store.sync_due(self.shared.clock.now()) {
            let writer = self.store.writer();
            let synced = self.waiting.until_done(move || writer.sync());
            if let Err(error) = answering(&self.known.0, &self.shared, synced).await {
                self.core.fail(error.to_string());
            }
        }
        if self.syncing.is_none() && self.store.begin_again(self.shared.clock.now()) {
            self.core.set_synced(self.store.mode() == SyncMode::Always);
        }
        self.give_out();
        self.begin_job();
        if self.core.may_leave() {
            for resigned in self.resigning.drain(..) {
                // The caller may have stopped waiting.
                let _ = resigned.send(());
            }
        }
    }

    fn written(&mut self, work: &mut Work, (persist, result): Written) {
        self.node.expect_pause(Duration::ZERO);
        let done = TaskDone::Written(persist, result);
        work.done(&mut self.core, &self.store, &mut self.unwritten, done);
    }

    /// Sends frames, announces changes and answers operations. Returns whether there was anything for others.
    fn give_out(&mut self) -> bool {
        let changes = self.core.consensus().membership_changes();
        if changes != self.membership_changes {
            self.membership_changes = changes;
            self.read_members();
        }
        if self.core.level() != self.agreed {
            self.announce_level();
        }
        if self.core.machine().is_long_ago(self.shared.applied.load(Ordering::Relaxed)) {
            self.announce_applied();
        }
        // Before a vote leaves: parallel reads rely on it.
        self.shared.term.store(self.core.consensus().term(), Ordering::SeqCst);
        let frames = self.core.take_frames();
        let mut is_awaited = !frames.is_empty();
        for (to, frame) in frames {
            self.send(to, frame);
        }
        for event in self.core.take_events() {
            self.announce(event);
        }
        if let Some(in_sync) = self.core.take_in_sync() {
            self.announce_in_sync(in_sync);
        }
        for answer in self.core.take_done() {
            is_awaited = true;
            answer.ticket.answer(answer.result);
        }
        is_awaited
    }

    fn send(&mut self, to: u64, frame: Bytes) {
        let sent =
            self.names.get(&to).map(|name| self.node.system_tick(name, &self.subject, frame));
        if matches!(sent, Some(Ok(()))) {
            return;
        }
        // A member that joined since the names were read is reached with the next message.
        if sent.is_none() {
            self.read_members();
        }
        self.core.unreachable(to);
    }

    /// Makes the members agree on a newer feature level as soon as all of them announce it. A new leader
    /// checks at once.
    fn look_at_levels(&mut self) {
        let now = self.shared.clock.now();
        if !self.core.may_raise_level() {
            self.levels_due = now;
        } else if self.levels_due <= now {
            self.levels_due = now + LEVELS_INTERVAL;
            let cluster = self.core.consensus().cluster().to_string();
            self.core.announced(&labels::announced_levels(&self.node, self.name, &cluster));
        }
    }

    fn announce_level(&mut self) {
        self.agreed = self.core.level();
        self.shared.agreed.store(self.agreed, Ordering::Relaxed);
        announce::announce_agreed(&self.node, self.name, self.agreed);
    }

    /// Tells clients how far the log has come, so that what they begin now is not taken for something old.
    fn announce_applied(&self) {
        let applied = self.core.applied();
        self.shared.applied.store(applied, Ordering::Relaxed);
        announce::announce_applied(&self.node, self.name, Some(applied));
    }

    /// Starts work that should not hold up a turn.
    fn begin_job(&mut self) {
        if self.job.is_some() {
            return;
        }
        if let Some(job) = self.core.take_job() {
            let (files, log) = (self.store.files().clone(), self.store.log());
            let job = if files.blocks() { job.with_image(throttled) } else { job };
            self.job = Some(aside(files.blocks(), move || {
                let done = job.run(&files);
                // Until here the log holds the lock of the directory.
                drop(log);
                done
            }));
        }
    }

    /// When the next step of reading the files again begins.
    fn scrub_due(&self) -> Option<Time> {
        match self.pass {
            Pass::Reading(_) => None,
            Pass::Between(_) | Pass::Quiet => self.pace.due(),
        }
    }

    /// Begins the next step, if it is time.
    fn scrub(&mut self) {
        if self.scrub_due().is_none_or(|due| due > self.shared.clock.now()) {
            return;
        }
        let mut scrubber = match std::mem::replace(&mut self.pass, Pass::Quiet) {
            Pass::Between(scrubber) => scrubber,
            Pass::Quiet | Pass::Reading(_) => Box::new(self.store.scrubber()),
        };
        let (bytes, log) = (self.pace.step_bytes(), self.store.log());
        self.pass = Pass::Reading(aside(self.store.files().blocks(), move || {
            let step = scrubber.step(bytes);
            // Until here the log holds the lock of the directory.
            drop(log);
            (scrubber, step)
        }));
    }

    fn scrubbed(&mut self, scrubber: Box<Scrubber>, step: &Step) {
        self.core.scrubbed(step);
        let now = self.shared.clock.now();
        match step {
            Step::Ended => self.pace.ended(now),
            Step::Damaged { .. } | Step::Failed { .. } => {
                self.pace.stepped(now, self.pace.step_bytes() as u64);
                self.pass = Pass::Between(scrubber);
            }
            Step::Read(bytes) => {
                self.pace.stepped(now, *bytes);
                self.pass = Pass::Between(scrubber);
            }
        }
    }

    /// Waits for the write that is under way.
    async fn end_write(&mut self) {
        if let Some(mut syncing) = self.syncing.take() {
            match self.waiting.finish(&mut syncing).await {
                (persist, Ok(())) => self.core.persisted(persist.number),
                (_, Err(error)) => self.core.fail(error.to_string()),
            }
        }
    }

    /// Waits until no thread uses the directory any more.
    async fn end_job(&mut self) {
        if let Pass::Reading(job) = std::mem::replace(&mut self.pass, Pass::Quiet) {
            drop(job.await);
        }
        if let Some(job) = self.job.take() {
            self.store.files().cancel();
            drop(job.await);
        }
    }

    fn read_members(&mut self) {
        let members: Vec<Member> = self.core.consensus().membership().members().collect();
        if members.iter().any(|member| member.raft_id == self.core.raft_id()) {
            announce::announce_member(&self.node, self.name);
        }
        let names = members.into_iter().map(|m| (m.raft_id, m.node)).collect();
        // Admitted replicas stay admitted until their joining, or their removal, has been applied.
        for (raft_id, node) in std::mem::replace(&mut self.names, names) {
            if self.core.consensus().is_admitted(raft_id) {
                self.names.entry(raft_id).or_insert(node);
            }
        }
    }

    fn status(&self) -> Status {
        let mut status = self.core.status();
        status.acks.unanswered_dropped = self.shared.unanswered_dropped.load(Ordering::Relaxed);
        status
    }

    fn announce_in_sync(&self, in_sync: InSync) {
        let (members, lagging) = (&in_sync.members, &in_sync.lagging);
        match in_sync.is_under_replicated() {
            true => tracing::warn!(?members, ?lagging, "under-replicated"),
            // Another replica leads.
            false if members.is_empty() => {}
            false => tracing::info!(?members, "all voters are in sync"),
        }
        self.shared.in_sync.send_replace(in_sync);
    }

    fn announce(&self, event: Event) {
        tracing::info!(role = ?event.role, term = event.term, leader = ?event.leader, "leadership");
        let role = match event.role {
            Role::Leader => Some("leader".to_owned()),
            Role::Candidate | Role::Follower => None,
        };
        self.node.set_system_label(&labels::role_label(self.name), role);
        let role = Some(event.role);
        let leadership = Leadership { role, term: event.term, leader: event.leader };
        self.shared.set_leadership(leadership);
    }
}
