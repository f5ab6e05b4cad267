//! Shell: Drives one replica, batching all pending inputs into one turn, one write and one sync.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use handle::{DriverHandle, DriverInput, Leadership};
use mesh::{NodeAccess, Resources};
use throttle::throttled;
use ticket::ReplyTicket;
use tokio::sync::oneshot;
use tokio::time::Sleep;
use writes::ProgressPublisher;

use super::core::{Core, Event, SlowCommand, SlowReadDone};
use super::disk::scrub::{RateLimiter, ScrubStep, Scrubber};
use super::disk::snapshot::JobDone;
use super::disk::store::Store;
use super::disk::writer::{DiskWaiter, FinishedWrite, Syncing, spawn_background};
use super::disk::{promise, stop_cause};
use super::machine::StateMachine;
use super::options::{Options, SyncMode};
use super::preparation::Attempt;
use super::status::{InSync, Status};
use super::turn::{DiskTask, NextWork, TurnWork};
use crate::consensus::membership::Member;
use crate::consensus::{Persist, StartError};
use crate::error::{StopCause, Stopped, stopped_by};
use crate::id::NodeId;
use crate::setup::Setup;
use crate::time::{Time, earliest};

pub(super) mod handle;
mod inputs;
pub(super) mod mesh;
mod pulse;
mod slow_work;
mod throttle;
pub(super) mod ticket;
mod writes;

/// The overhead of a consensus message beyond its command, in bytes, with a margin.
const FRAME_BYTES: usize = 8 * 1024;

/// How often a leader checks whether all members announce a newer feature level.
const LEVELS_INTERVAL: Duration = Duration::from_secs(1);

/// How often the status is refreshed that a replica reports while it is blocked on disk.
const STATUS_INTERVAL: Duration = Duration::from_secs(1);

/// Runs a replica until its handle or its node is gone, or its disk fails.
///
/// # Errors
///
/// [`Stopped`]: why the replica ended without being asked to.
pub async fn run<M: StateMachine + Send + 'static>(
    mesh: impl NodeAccess,
    name: &'static str,
    mut options: Options,
    store: Store,
    mut machine: M,
    shared: &DriverHandle,
) -> Result<(), Stopped> {
    store.restore(&mut machine).map_err(|error| stopped_by(stop_cause(&error), &error))?;
    let resources = mesh.resources();
    fit(&mut options, &resources);
    let scrub_limiter = RateLimiter::new(&options, shared.clock.now());
    let waiting = DiskWaiter::new(shared.clock, store.files().blocks(), options.write_aside_from);
    let tick_interval = options.consensus.tick_interval;
    let promise = options.consensus.election_timeout_min / 2;
    let stall_timeout = pulse::stall_timeout(options.consensus.election_timeout_max);
    let former = begin_promise(&store, promise);
    let setup = Setup {
        raft_id: store.identity().raft_id,
        incarnation: resources.incarnation,
        bootstrap: store.bootstrap().clone(),
        snapshot: store.snapshot().cloned(),
        older_snapshots: store.older_snapshots().to_vec(),
        hard_state: store.hard_state(),
        log: store.log(),
        machine,
        options,
        // The incarnation is random, so the election timeouts are too.
        rng: fastrand::Rng::with_seed(resources.incarnation.0),
        // Align the ticks of all replicas on a node, so that their messages to the same peer can be
        // batched.
        now: step_before(shared.clock.now(), tick_interval),
    };
    let mut core = Core::new(setup).map_err(|error| stopped_by(cause(&error), &error))?;
    core.set_synced(store.mode() == SyncMode::Always);
    core.recall_promise(former);
    core.enable_thrifty();
    core.charge_responses_to(resources.responses);
    core.account_in(resources.account.open_entry());
    core.time_work_by(shared.clock);
    publish_identity(shared, &store);
    shared.run(resources.replication_bytes_max, core.status());
    let mut driver = ReplicaDriver {
        mesh,
        name,
        publisher: ProgressPublisher { name, shared, stall_timeout },
        status_due: Time::ZERO,
        core,
        store,
        shared,
        inputs: Vec::new(),
        unwritten: None,
        waiting,
        timer: Box::pin(tokio::time::sleep(Duration::ZERO)),
        syncing: None,
        written: None,
        job: None,
        preparation: None,
        slow_command: None,
        slow_read: None,
        threads: slow_work::SlowThreads::default(),
        scrub_limiter,
        pass: Pass::Idle,
        membership_changes: 0,
        promise,
        old_promise_expiry: shared.clock.now() + former.unwrap_or_default(),
        resigning: Vec::new(),
        names: HashMap::new(),
        builds: inputs::PeerBuilds::default(),
        agreed: 0,
        levels_due: Time::ZERO,
    };
    driver.read_members();
    let ended = driver.run().await;
    driver.end_write().await;
    driver.end_job().await;
    ended
}

/// Records how long this run promises not to vote, and returns the promise of the previous run.
fn begin_promise(store: &Store, promise: Duration) -> Option<Duration> {
    let (disk, dir) = store.place();
    promise::begin(disk, dir, promise)
        .inspect_err(|error| tracing::warn!(%error, "read leases cannot rely on this replica"))
        .ok()
}

fn publish_identity(shared: &DriverHandle, store: &Store) {
    // A replica has only one driver, so these cells are still empty.
    let _ = shared.bootstrap.set(store.bootstrap().encode());
    let _ = shared.raft_id.set(store.identity().raft_id);
    let _ = shared.timings.syncs.set(store.syncs());
}

/// Waits for background work, if there is any, and clears its handle.
async fn joined<D>(work: &mut Option<tokio::task::JoinHandle<D>>) -> Result<D, Stopped> {
    let Some(handle) = work else { return std::future::pending().await };
    let done = handle.await;
    *work = None;
    done.map_err(|error| stopped_by(StopCause::Failed, &error))
}

/// Caps commands and messages at the node's payload size. An entry too large for any message would
/// never be committed, nor would any later entry. Also caps the entries that wait for a quorum or
/// for the disk at their part of the node's memory.
fn fit(options: &mut Options, resources: &Resources) {
    let proposal_bytes_max = resources.replication_bytes_max;
    options.proposal_bytes_max = options.proposal_bytes_max.min(proposal_bytes_max);
    let unwritten = &mut options.consensus.uncommitted_bytes_max;
    *unwritten = (*unwritten).min((proposal_bytes_max as u64).saturating_mul(2));
    let bytes = resources.frame_bytes_max.saturating_sub(FRAME_BYTES).max(1);
    options.command_bytes_max = options.command_bytes_max.min(bytes);
    let message_bytes_max = &mut options.consensus.message_bytes_max;
    *message_bytes_max = (*message_bytes_max).min(u64::try_from(bytes).unwrap_or(u64::MAX));
}

/// Rounds `now` down to a multiple of `interval`.
fn step_before(now: Time, interval: Duration) -> Time {
    let into_step = now.since_start().as_nanos() % interval.as_nanos().max(1);
    let into_step = Duration::from_nanos(u64::try_from(into_step).unwrap_or(u64::MAX));
    Time::from_start(now.since_start().saturating_sub(into_step))
}

/// The stop cause to report when the consensus layer fails to start.
fn cause(error: &StartError) -> StopCause {
    match error {
        StartError::Inconsistent { .. } => StopCause::Corrupt,
        StartError::Options(_) => StopCause::Configuration,
        StartError::Raft { .. } | _ => StopCause::Failed,
    }
}

/// The state of a scrub pass.
enum Pass {
    /// A pass is in progress, between two steps.
    Between(Box<Scrubber>),
    /// No pass is in progress.
    Idle,
    /// A step is running on another thread, which keeps the directory locked until it finishes.
    Reading(tokio::task::JoinHandle<(Box<Scrubber>, ScrubStep)>),
}

struct ReplicaDriver<'a, M, N> {
    mesh: N,
    name: &'static str,
    core: Core<M, ReplyTicket>,
    store: Store,
    shared: &'a DriverHandle,
    inputs: Vec<DriverInput>,
    /// Writes that failed because the disk was full.
    unwritten: Option<Persist>,
    waiting: DiskWaiter,
    timer: Pin<Box<Sleep>>,
    publisher: ProgressPublisher<'a>,
    /// When the handle's copy of the status is next refreshed.
    status_due: Time,
    /// The write that the disk is still syncing. It moves to `written` on completion, for the
    /// next turn to process.
    syncing: Option<Syncing>,
    written: Option<FinishedWrite>,
    /// Snapshot work on another thread, which keeps the directory locked until it finishes.
    job: Option<tokio::task::JoinHandle<JobDone>>,
    /// The commands that another thread is preparing.
    preparation: Option<tokio::task::JoinHandle<Vec<Attempt>>>,
    /// The slow work on other threads. Each result comes with the time that it took.
    slow_command: Option<tokio::task::JoinHandle<(SlowCommand<M>, Duration)>>,
    slow_read: Option<tokio::task::JoinHandle<(SlowReadDone, Duration)>>,
    threads: slow_work::SlowThreads,
    /// The schedule and rate limit of scrubbing, and the state of the current pass.
    scrub_limiter: RateLimiter,
    pass: Pass,
    /// The number of membership changes when the members were last read.
    membership_changes: u64,
    /// How long this replica withholds its vote from other candidates after responding to a leader,
    /// and the time at which promises from before the restart expire.
    promise: Duration,
    old_promise_expiry: Time,
    /// Callers waiting until this replica can stop.
    resigning: Vec<oneshot::Sender<()>>,
    /// Node names by Raft id; reloaded on a miss.
    names: HashMap<u64, NodeId>,
    builds: inputs::PeerBuilds,
    /// The agreed feature level that was last announced.
    agreed: u32,
    /// When a leader next checks which levels the others announce.
    levels_due: Time,
}

impl<M, N> Drop for ReplicaDriver<'_, M, N> {
    /// Withdraws the published term, because another process may now open the directory and vote.
    fn drop(&mut self) {
        self.shared.term.store(0, Ordering::SeqCst);
    }
}

impl<M: StateMachine + Send + 'static, N: NodeAccess> ReplicaDriver<'_, M, N> {
    async fn run(&mut self) -> Result<(), Stopped> {
        self.turn().await;
        while !self.shared.is_closed() {
            let is_armed = self.arm_timer();
            let job = joined(&mut self.job);
            let preparation = joined(&mut self.preparation);
            let command = joined(&mut self.slow_command);
            let read = joined(&mut self.slow_read);
            let scrub = async {
                match &mut self.pass {
                    Pass::Reading(job) => job.await,
                    Pass::Between(_) | Pass::Idle => std::future::pending().await,
                }
            };
            let write = async {
                match &mut self.syncing {
                    Some(syncing) => self.waiting.finish(syncing).await,
                    None => std::future::pending().await,
                }
            };
            // Finished background work has priority: it is rare, and keeps the directory locked
            // until it is collected. The order is fixed so that simulations are reproducible.
            tokio::select! {
                biased;
                step = scrub => {
                    self.pass = Pass::Idle;
                    let (scrubber, step) =
                        step.map_err(|error| stopped_by(StopCause::Failed, &error))?;
                    self.scrubbed(scrubber, &step);
                }
                done = job => {
                    // A job that panicked would panic on every retry, so stop the replica.
                    self.core.job_done(done?);
                }
                attempts = preparation => self.core.prepared(self.shared.clock.now(), attempts?),
                done = command => self.switch_to_fork(done?),
                done = read => done.map(|(done, took)| self.core.slow_read_done(done, took))?,
                written = write => (self.syncing, self.written) = (None, Some(written)),
                () = self.shared.wake.notified() => {}
                () = &mut self.timer, if is_armed => {}
            }
            if self.written.is_none() && self.mesh.is_stopped() {
                break;
            }
            self.scrub();
            self.turn().await;
            if let Some(step) = self.core.take_failed_read().and_then(|it| self.store.reread(it)) {
                self.core.scrubbed(&step);
            }
            if self.core.has_more() {
                tokio::task::yield_now().await;
            }
            if let Some(failure) = self.core.failure() {
                return Err(self.failed(failure));
            }
        }
        self.end_write().await;
        if self.shared.clock.now() > self.old_promise_expiry {
            let (disk, dir) = self.store.place();
            if let Err(error) = promise::end(disk, dir, self.promise) {
                tracing::debug!(%error, "failed to update the promise file; the next start honours the old promise again");
            }
        }
        let commit = self.core.durable_commit();
        self.store.close(commit).map_err(|error| stopped_by(StopCause::Failed, &error))
    }

    /// Makes the timer fire no later than the next turn is due; returns whether one is.
    fn arm_timer(&mut self) -> bool {
        let due = earliest(self.core.poll_timeout(), self.store.poll_timeout());
        let Some(due) = earliest(due, self.scrub_due()) else { return false };
        let due = self.shared.clock.instant(due);
        // Resetting the timer takes a system call, which costs more than an occasional idle turn.
        if self.timer.is_elapsed() || due < self.timer.deadline() {
            self.timer.as_mut().reset(due);
        }
        true
    }

    /// Records the reason for the stop in the directory, for the next start.
    fn failed(&self, failure: &str) -> Stopped {
        let (cause, recorded) = if self.core.is_condemned() {
            (StopCause::Corrupt, self.store.condemn(failure).map_err(|it| it.to_string()))
        } else {
            (StopCause::Failed, self.store.doubt().map_err(|it| it.to_string()))
        };
        if let Err(error) = recorded {
            tracing::error!(%error, ?cause, "failed to record the failure in the data directory");
        }
        stopped_by(cause, &failure)
    }

    async fn turn(&mut self) {
        self.read_wall_clock();
        self.take_inputs();
        self.check_levels();
        let now = self.shared.clock.now();
        self.publisher.turned(now, self.syncing.as_ref());
        self.core.turn(now);
        *self.shared.shortage.lock() = self.core.shortage();
        if self.status_due <= now {
            self.status_due = now + STATUS_INTERVAL;
            self.shared.cache_status(self.status());
            *self.shared.clock_skew.lock() = self.core.clock_skew();
            *self.shared.cluster_time.lock() = self.core.cluster_time(now).map(|it| (now, it));
            self.core.observe_plans(|member| self.mesh.plan_of(member));
            self.core.prefer_as_leader(&self.mesh.preferred_leaders());
            self.core.spread_leaders(|voters| self.mesh.leader_candidates(voters));
        }
        let mut work = TurnWork::new(self.syncing.is_some());
        // A long sync leaves a backlog of entries to apply. On a follower no caller waits for them,
        // so yield to other threads while applying.
        work.pause = self.waiting.is_slow().then_some(std::thread::yield_now);
        if let Some(written) = self.written.take() {
            self.written(&mut work, written);
            // On a slow disk, writes would otherwise starve the file work.
            work.files_first();
        }
        loop {
            if self.flush_outputs() && self.core.is_busy() {
                // Yield so that the node can send the frames.
                tokio::task::yield_now().await;
            }
            match work.next(&mut self.core, &mut self.store, &mut self.unwritten) {
                NextWork::Done => break,
                NextWork::More => {}
                NextWork::OnDisk(DiskTask::Write(persist)) => self.write(&mut work, persist).await,
                NextWork::OnDisk(task) => {
                    let writer = self.store.writer();
                    let done = self.waiting.until_done(move || task.run(&writer));
                    let done = self.publisher.during(&mut self.core, &self.mesh, done).await;
                    work.done(&mut self.core, &self.store, &mut self.unwritten, done);
                }
            }
        }
        if self.syncing.is_none() && self.store.sync_due(self.shared.clock.now()) {
            let writer = self.store.writer();
            let synced = self.waiting.until_done(move || writer.sync());
            if let Err(error) = self.publisher.during(&mut self.core, &self.mesh, synced).await {
                self.core.fail(error.to_string());
            }
        }
        if self.syncing.is_none() && self.store.retry_sync_mode(self.shared.clock.now()) {
            self.core.set_synced(self.store.mode() == SyncMode::Always);
        }
        self.flush_outputs();
        self.begin_job();
        self.begin_slow_work();
        self.begin_preparation();
        if self.core.may_leave() {
            for resigned in self.resigning.drain(..) {
                // The caller may have stopped waiting.
                let _ = resigned.send(());
            }
        }
    }

    /// Reads the wall clock before the monotonic one: a pause in between then looks like a wall clock
    /// that is behind, which ends no key early.
    fn read_wall_clock(&mut self) {
        if self.core.machine().takes_stamps() {
            let wall = self.mesh.wall_ms();
            self.core.set_wall(self.shared.clock.now(), wall);
        }
    }

    /// Sends frames, announces changes and completes operations. Returns whether any frame or reply
    /// was sent.
    fn flush_outputs(&mut self) -> bool {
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
        // Publish the term before a vote is sent: parallel reads rely on this.
        self.shared.term.store(self.core.consensus().term(), Ordering::SeqCst);
        let frames = self.core.take_frames();
        let mut is_awaited = !frames.is_empty();
        for (to, frame) in frames {
            self.send(to, frame);
        }
        self.shared.pulse.is_catching_up.store(self.core.is_catching_up(), Ordering::Relaxed);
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
        let sent = self.names.get(&to).map(|name| self.mesh.send(name, frame));
        if sent == Some(true) {
            return;
        }
        // The recipient may have joined after the names were loaded. Reload them for the next
        // message.
        if sent.is_none() {
            self.read_members();
        }
        self.core.unreachable(to);
    }

    /// Raises the agreed feature level as soon as all members announce a newer one. A new leader
    /// checks immediately. One below the floor checks in every turn, to skip the floor if it can.
    fn check_levels(&mut self) {
        let now = self.shared.clock.now();
        if !self.core.may_raise_level() {
            self.levels_due = now;
        } else if self.levels_due <= now || self.core.awaits_floor() {
            self.levels_due = now + LEVELS_INTERVAL;
            self.core.announced(&self.mesh.announced_levels());
        }
    }

    fn announce_level(&mut self) {
        self.agreed = self.core.level();
        self.shared.agreed.store(self.agreed, Ordering::Relaxed);
        self.mesh.announce_agreed(self.agreed);
    }

    /// Announces the applied index. Clients send it as the start index of their named commands,
    /// which are rejected as possibly evicted if that index is too old.
    fn announce_applied(&self) {
        let applied = self.core.applied();
        self.shared.applied.store(applied, Ordering::Relaxed);
        self.mesh.announce_applied(applied);
    }

    /// Starts background work that must not block a turn.
    fn begin_job(&mut self) {
        if self.job.is_some() {
            return;
        }
        if let Some(job) = self.core.take_job() {
            let files = self.store.files().clone();
            let log = self.store.log();
            // Beside another copy, the versions that a slow snapshot retains would be a third.
            let is_throttled = files.blocks() && !self.core.has_copies();
            let job = if is_throttled { job.with_image(throttled) } else { job };
            self.job = Some(spawn_background(files.blocks(), move || {
                let done = job.run(&files);
                // The log handle holds the directory lock, which must be kept until the job has
                // finished.
                drop(log);
                done
            }));
        }
    }

    /// When the next scrub step is due.
    fn scrub_due(&self) -> Option<Time> {
        match self.pass {
            Pass::Reading(_) => None,
            Pass::Between(_) | Pass::Idle => self.scrub_limiter.due(),
        }
    }

    /// Starts the next scrub step, if it is due.
    fn scrub(&mut self) {
        if self.scrub_due().is_none_or(|due| due > self.shared.clock.now()) {
            return;
        }
        let mut scrubber = match std::mem::replace(&mut self.pass, Pass::Idle) {
            Pass::Between(scrubber) => scrubber,
            Pass::Idle | Pass::Reading(_) => Box::new(self.store.scrubber()),
        };
        let bytes = self.scrub_limiter.step_bytes();
        let log = self.store.log();
        self.pass = Pass::Reading(spawn_background(self.store.files().blocks(), move || {
            let step = scrubber.step(bytes);
            // The log handle holds the directory lock, which must be kept until the step has
            // finished.
            drop(log);
            (scrubber, step)
        }));
    }

    fn scrubbed(&mut self, scrubber: Box<Scrubber>, step: &ScrubStep) {
        self.core.scrubbed(step);
        let now = self.shared.clock.now();
        match step {
            ScrubStep::Ended => self.scrub_limiter.ended(now),
            ScrubStep::Damaged { .. } | ScrubStep::Failed { .. } => {
                self.scrub_limiter.stepped(now, self.scrub_limiter.step_bytes() as u64);
                self.pass = Pass::Between(scrubber);
            }
            ScrubStep::Read(bytes) => {
                self.scrub_limiter.stepped(now, *bytes);
                self.pass = Pass::Between(scrubber);
            }
        }
    }

    /// Waits for the in-flight write.
    async fn end_write(&mut self) {
        if let Some(mut syncing) = self.syncing.take() {
            match self.waiting.finish(&mut syncing).await {
                (persist, Ok(())) => self.core.persisted(persist.number),
                (_, Err(error)) => self.core.fail(error.to_string()),
            }
        }
    }

    /// Waits until no thread is using the directory.
    async fn end_job(&mut self) {
        if let Pass::Reading(job) = std::mem::replace(&mut self.pass, Pass::Idle) {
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
            self.mesh.announce_member();
        }
        let names = members.into_iter().map(|m| (m.raft_id, m.node)).collect();
        // Keep the names of admitted non-members until their addition or removal has been applied.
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
        let members = &in_sync.members;
        let lagging = &in_sync.lagging;
        // The list of members is empty while another replica is the leader.
        if in_sync.is_under_replicated() {
            tracing::warn!(group = self.name, ?members, ?lagging, "under-replicated");
        } else if !members.is_empty() {
            tracing::info!(group = self.name, ?members, "all voters are in sync");
        }
        self.shared.in_sync.send_replace(in_sync);
    }

    fn announce(&self, event: Event) {
        let group = self.name;
        tracing::info!(group, role = ?event.role, term = event.term, leader = ?event.leader, "leadership");
        let Event { role, term, leader } = event;
        self.mesh.announce_leadership(Leadership { role: Some(role), term, leader });
    }
}
