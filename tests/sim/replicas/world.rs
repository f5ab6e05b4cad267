//! The simulated nodes and the network between them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use zmesh::Incarnation;
use zmesh::replica::{AckLevel, Acks, Applied, Options, Role};
use zmesh_base::Time;
use zmesh_commands::kv::table::GetValue;
use zmesh_protocol::codec::Row;
use zmesh_protocol::replica::submission::Submission;
use zmesh_replica::{
    Core, Job, Sessions, Setup, Snapshots, StateMachine, Store, do_file_work, image_bytes,
};
use zmesh_storage::consensus::membership::{Bootstrap, Member, Membership};
use zmesh_storage::consensus::{Log, wire};
use zmesh_storage::wal::{self, Disk, HardState, Keep, MemoryDisk};

use crate::replicas::history::History;
use crate::replicas::ledger::{Ledger, in_sessions};
use crate::replicas::lying_disk::LyingDisk;

mod faults;
mod invariants;
mod journals;
mod mistakes;
mod names;
mod sessions;
mod unsynced;

/// The parameters of a run.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) nodes: usize,
    pub(crate) voters: usize,
    pub(crate) changes: bool,
    /// Whether to run clients that retry unanswered commands.
    pub(crate) sessions: bool,
    /// Whether syncing of entries is disabled.
    pub(crate) unsynced: bool,
    pub(crate) mutant: Option<Mutant>,
    /// The number of entries between snapshots.
    pub(crate) snapshot_entries: u64,
    /// How many commands the log must keep, in addition to those the replica needs.
    pub(crate) retained: usize,
}

impl Plan {
    pub(crate) fn voters(nodes: usize) -> Self {
        Self {
            nodes,
            voters: nodes,
            changes: false,
            sessions: false,
            unsynced: false,
            mutant: None,
            snapshot_entries: 6,
            retained: 0,
        }
    }

    /// Three of five replicas are the initial voters, and the membership changes randomly.
    pub(crate) fn changing() -> Self {
        Self { changes: true, voters: 3, ..Self::voters(5) }
    }

    /// The state machine refers to its most recent commands in the log.
    pub(crate) fn journal(plan: Self) -> Self {
        Self { retained: 60, ..plan }
    }

    /// No entry is synced, and nodes lose power.
    pub(crate) fn unsynced(nodes: usize) -> Self {
        Self { unsynced: true, ..Self::voters(nodes) }
    }

    /// Clients retry through sessions across leader changes.
    pub(crate) fn sessions() -> Self {
        Self { sessions: true, ..Self::voters(3) }
    }
}

/// A mistake that a driver could make.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Mutant {
    /// Omits the start index of a sessionless command, so a retry is applied again once its id is
    /// evicted.
    OmitStartIndex,
    /// Acknowledges entries before they are on disk.
    AcknowledgeBeforeSync,
    /// Commits what only the leader has.
    CommitWithoutQuorum,
    /// Compacts entries as soon as they are applied, before a snapshot covers them.
    CompactTooMuch,
    /// Runs a non-deterministic state machine on one node.
    Diverge,
    /// Does not report the state machine's low-water mark.
    ForgetLowWaterMark,
    /// Writes the initial membership into every snapshot.
    ForgetMembership,
    /// Writes snapshots without sessions.
    ForgetSessions,
    /// Does not persist the term and the vote.
    ForgetVote,
    /// Gives a retry a new sequence number, which defeats deduplication.
    RenumberRetries,
    /// Answers reads from the leader's own state.
    ReadWithoutQuorum,
    /// Keeps its identity after a power failure that may have lost unsynced entries.
    TrustUnsyncedLog,
    /// Lets leaders trust clocks that run at one eighth of real speed.
    SlowClocks,
}

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) struct Report {
    pub(crate) trace: u64,
    pub(crate) commits: u64,
    pub(crate) acks: u64,
    /// Writes acknowledged below the quorum level.
    pub(crate) accepted: u64,
    pub(crate) reads: u64,
    pub(crate) crashes: u64,
    pub(crate) terms: u64,
    /// Snapshots written, and snapshots installed.
    pub(crate) snapshots: u64,
    pub(crate) installs: u64,
    /// State hash comparisons.
    pub(crate) compared: u64,
    /// How often a replica read all entries that the log must keep.
    pub(crate) journals: u64,
    /// For clients with sessions: completed commands, retries, and expired sessions.
    pub(crate) done: u64,
    pub(crate) retries: u64,
    pub(crate) expired: u64,
    /// For sessionless clients: completed commands, and commands whose id was evicted.
    pub(crate) named: u64,
    pub(crate) forgotten: u64,
}

/// The duration of the fault phase, and the time limit for recovery.
const FAULTS: Duration = Duration::from_secs(6);
const HEALING: Duration = Duration::from_secs(6);
const KEYS: u64 = 4;
/// The interval between state hash comparisons.
const HASH_INTERVAL: Duration = Duration::from_millis(150);
/// The acknowledgement levels that clients request, weighted towards the default.
const LEVELS: [Acks; 8] = [
    Acks::None,
    Acks::Leader,
    Acks::Quorum,
    Acks::Quorum,
    Acks::Quorum,
    Acks::Quorum,
    Acks::All { min_insync: 1 },
    Acks::All { min_insync: 3 },
];
const DIR: &str = "/replica";

pub(crate) struct World {
    rng: fastrand::Rng,
    plan: Plan,
    bootstrap: Bootstrap,
    now: Time,
    step: u64,
    queue: BTreeMap<(Time, u64), Event>,
    nodes: Vec<Node>,
    /// Whether leaders serve reads locally under a read lease.
    read_leases: bool,
    net: Net,
    history: History,
    invariants: invariants::Invariants,
    /// Nodes that lost power and have not rejoined yet, with their former Raft ids.
    rejoining: BTreeMap<usize, Vec<u64>>,
    sessions: sessions::Sessions,
    names: names::Names,
    tickets: u64,
    trace: u64,
    crashes: u64,
    snapshots: u64,
    installs: u64,
    compared: u64,
    journals: u64,
    healed: bool,
}

struct Node {
    raft_id: u64,
    disk: MemoryDisk,
    running: Option<Running>,
    /// Received frames, to be handled in the next turn.
    inbox: Vec<(u64, Bytes)>,
    /// The process is paused until then, and frames are queued.
    paused_until: Time,
    /// The time of the next wake-up. Wake events before it are ignored.
    wake: Time,
    starts: u64,
    /// The latest persisted term and vote.
    written: HardState,
}

struct Running {
    clock: mistakes::Clock,
    core: Core<Sessions<Ledger>, u64>,
    store: Store,
    /// The highest index that the history has checked in this incarnation.
    checked: u64,
    progress: invariants::Progress,
    /// The core's snapshot counters at the last check.
    counted: Snapshots,
    /// The core's count of equal state hashes at the last check.
    compared: u64,
    /// Background work, which completes when its event fires.
    job: Option<Job>,
}

enum Event {
    Client,
    Deliver { from: usize, to: usize, frame: Bytes },
    Fault,
    Job { node: usize, start: u64 },
    NamedClient,
    Restart { node: usize },
    SessionClient,
    Wake { node: usize },
}

#[derive(Default)]
struct Net {
    loss: f64,
    duplicate_rate: f64,
    delay_max: u64,
    /// Directed links that are cut.
    cut: BTreeSet<(usize, usize)>,
}

type Checked = Result<(), String>;

impl World {
    /// Runs one seed. The error describes the violation and when it occurred.
    pub(crate) fn run(seed: u64, plan: Plan) -> Result<Report, String> {
        let mut world = Self::new(seed, plan);
        let result = world.phases();
        let step = world.step;
        let now = world.now;
        result.map_err(|error| format!("seed {seed}, step {step}, {now}: {error}"))?;
        Ok(Report {
            trace: world.trace,
            commits: world.history.commits(),
            acks: world.history.acks,
            accepted: world.history.accepted,
            reads: world.history.reads,
            crashes: world.crashes,
            terms: world.history.terms(),
            snapshots: world.snapshots,
            installs: world.installs,
            compared: world.compared,
            journals: world.journals,
            done: world.sessions.done().len() as u64,
            retries: world.sessions.retries,
            expired: world.sessions.expired,
            named: world.names.done.len() as u64,
            forgotten: world.names.forgotten,
        })
    }

    fn new(seed: u64, plan: Plan) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let raft_ids: Vec<u64> = (0..plan.nodes).map(|_| rng.u64(1..)).collect();
        let members = raft_ids.iter().take(plan.voters).enumerate();
        let members = members.map(|(at, &raft_id)| member(at, raft_id, true)).collect();
        let node = |raft_id| Node {
            raft_id,
            disk: MemoryDisk::new(),
            running: None,
            inbox: Vec::new(),
            paused_until: Time::ZERO,
            wake: Time::ZERO,
            starts: 0,
            written: HardState::default(),
        };
        Self {
            plan,
            bootstrap: Bootstrap::new(members).expect("distinct voters"),
            now: Time::ZERO,
            step: 0,
            queue: BTreeMap::new(),
            nodes: raft_ids.into_iter().map(node).collect(),
            read_leases: rng.bool(),
            net: Net { delay_max: 2_000, ..Net::default() },
            history: History::default(),
            invariants: invariants::Invariants::default(),
            rejoining: BTreeMap::new(),
            sessions: sessions::Sessions::new(),
            names: names::Names::default(),
            tickets: 0,
            trace: 0xcbf2_9ce4_8422_2325,
            crashes: 0,
            snapshots: 0,
            installs: 0,
            compared: 0,
            journals: 0,
            healed: false,
            rng,
        }
    }

    fn phases(&mut self) -> Checked {
        for node in 0..self.nodes.len() {
            self.start(node)?;
        }
        self.after_ms(0..20, Event::Client);
        if self.plan.sessions {
            self.after_ms(0..20, Event::SessionClient);
            self.after_ms(0..20, Event::NamedClient);
        }
        self.after_ms(500..900, Event::Fault);
        let faults_end = Time::from_start(FAULTS);
        self.run_until(faults_end, |_| false)?;
        self.heal()?;
        let last = self.last_write(faults_end + HEALING)?;
        self.run_until(self.now + HEALING, |world| world.all_applied(last))?;
        check(self.all_applied(last), || "not all members caught up after healing".into())?;
        // After this, every earlier operation must have completed or timed out.
        let is_client = |event: &Event| {
            matches!(event, Event::Client | Event::NamedClient | Event::SessionClient)
        };
        self.queue.retain(|_, event| !is_client(event));
        self.run_until(self.now + Duration::from_secs(2), |_| false)?;
        self.history.check_none_pending()?;
        self.history.check_end()?;
        self.done_once()?;
        self.same_state()?;
        self.all_read_their_journals(last)
    }

    fn run_until(&mut self, end: Time, done: impl Fn(&Self) -> bool) -> Checked {
        while let Some((&(time, _), _)) = self.queue.first_key_value() {
            if time > end || done(self) {
                break;
            }
            let Some(((time, sequence), event)) = self.queue.pop_first() else { break };
            self.now = time;
            self.step += 1;
            self.note(&[
                time.since_start().as_secs(),
                u64::from(time.since_start().subsec_nanos()),
                sequence,
            ]);
            self.handle(event)?;
        }
        Ok(())
    }

    fn handle(&mut self, event: Event) -> Checked {
        match event {
            Event::Client => {
                self.after_ms(0..40, Event::Client);
                self.rejoin_members()?;
                self.client()
            }
            Event::Deliver { from, to, frame } => {
                let sender = self.nodes[from].raft_id;
                self.nodes[to].inbox.push((sender, frame));
                // The turn is delayed slightly, so that it batches the frames that arrive until
                // then.
                let delay = Duration::from_micros(self.rng.u64(0..200));
                self.wake_at(to, self.now + delay);
                Ok(())
            }
            Event::Fault => {
                if !self.healed {
                    self.fault()?;
                    self.after_ms(100..500, Event::Fault);
                }
                Ok(())
            }
            Event::Job { node, start } => self.job(node, start),
            Event::NamedClient => self.named_client(),
            Event::Restart { node } if self.nodes[node].running.is_none() => self.start(node),
            Event::Restart { .. } => Ok(()),
            Event::SessionClient => self.session_client(),
            Event::Wake { node } => self.turn(node),
        }
    }

    /// Runs one turn of a driver, which may crash between any two steps.
    fn turn(&mut self, at: usize) -> Checked {
        let node = &mut self.nodes[at];
        if node.wake > self.now || node.running.is_none() {
            return Ok(());
        }
        if node.paused_until > self.now {
            let until = node.paused_until;
            self.wake_at(at, until);
            return Ok(());
        }
        let Some(mut running) = node.running.take() else { return Ok(()) };
        for (from, frame) in std::mem::take(&mut node.inbox) {
            for known in &self.nodes {
                running.core.admit(known.raft_id);
            }
            let refused = running.core.handle_frame(from, &frame);
            // Frames in flight from or to a former Raft id are rejected.
            check(refused.is_ok() || self.plan.unsynced, || {
                format!("valid frame rejected: {refused:?}")
            })?;
        }
        let trusts = self.plan.mutant == Some(Mutant::SlowClocks) && !self.healed;
        running.clock.update(self.now, trusts && running.core.is_leader());
        self.raise_level(&mut running);
        running.core.turn(running.clock.now);
        let mut survived = self.settle(at, &mut running)?;
        if survived && do_file_work(&mut running.core, &mut running.store) {
            survived = !self.dies() && self.settle(at, &mut running)?;
        }
        self.inspect(&mut running)?;
        if survived {
            self.begin_job(at, &mut running)?;
        }
        self.compared += running.core.status().hashes.equal - running.compared;
        running.compared = running.core.status().hashes.equal;
        if running.core.is_condemned() {
            let reason = running.core.failure().unwrap_or_default();
            return Err(format!("node {at} is condemned: {reason}"));
        }
        let timeout = running.core.poll_timeout();
        let failed = running.core.status().failure.is_some();
        let clock = running.clock;
        let due = |timeout: Time| clock.seen + timeout.saturating_since(clock.now) * clock.slowness;
        self.nodes[at].running = Some(running);
        match timeout {
            Some(timeout) if survived && !failed => {
                let due = due(timeout);
                self.nodes[at].wake = due;
                self.schedule(due, Event::Wake { node: at });
                Ok(())
            }
            _ => self.crash(at),
        }
    }

    /// Sends, persists and delivers. Returns whether the node is still running.
    fn settle(&mut self, at: usize, running: &mut Running) -> Result<bool, String> {
        loop {
            for (to, frame) in running.core.take_frames() {
                let envelope = self.envelope(at, to);
                if self.plan.mutant == Some(Mutant::CommitWithoutQuorum)
                    && let Some(forged) = mistakes::acknowledge(envelope, &frame)
                {
                    self.forge(at, to, forged);
                }
                self.send(at, to, frame);
            }
            self.deliver(running)?;
            if running.core.is_leader() && running.core.apply() {
                continue;
            }
            let Some(mut persist) = running.core.take_persist() else {
                if running.core.apply() {
                    continue;
                } else {
                    return Ok(true);
                }
            };
            if self.dies() {
                return Ok(false);
            }
            self.invariants.writes(&persist, &running.store.log())?;
            let hard_state = persist.hard_state;
            if self.plan.mutant == Some(Mutant::ForgetVote) {
                persist.hard_state = None;
            }
            let persisted = running.store.persist(&persist);
            if persisted.is_ok() {
                self.nodes[at].written = hard_state.unwrap_or(self.nodes[at].written);
            }
            match persisted {
                Ok(()) if self.dies() => return Ok(false),
                Ok(()) => running.core.persisted(persist.number),
                Err(error) => running.core.fail(error.to_string()),
            }
        }
    }

    /// Starts a snapshot job, which completes later.
    fn begin_job(&mut self, at: usize, running: &mut Running) -> Checked {
        if self.plan.mutant == Some(Mutant::CompactTooMuch) {
            running.store.compact(running.core.applied()).map_err(|error| error.to_string())?;
        }
        running.job = match running.core.take_job() {
            Some(Job::Write { point, mut membership, image }) => {
                if self.plan.mutant == Some(Mutant::ForgetMembership) {
                    membership = Membership::new(&self.bootstrap);
                }
                let image = image_bytes(image);
                // With this mutant, the replicas must detect the divergence themselves.
                if self.plan.mutant != Some(Mutant::Diverge) {
                    self.history.snapshot(point, &membership, &image)?;
                }
                let image = match self.plan.mutant {
                    Some(Mutant::ForgetSessions) => {
                        mistakes::without_sessions(&image, || ledger(&self.plan))
                    }
                    _ => image,
                };
                let image = move |out: &mut dyn std::io::Write| out.write_all(&image);
                Some(Job::Write { point, membership, image: Box::new(image) })
            }
            None if running.job.is_some() => return Ok(()),
            other => other,
        };
        if running.job.is_some() {
            let start = self.nodes[at].starts;
            self.after_ms(0..100, Event::Job { node: at, start });
        }
        Ok(())
    }

    /// Runs the pending job, if the incarnation that started it is still running.
    fn job(&mut self, at: usize, start: u64) -> Checked {
        let node = &mut self.nodes[at];
        let running = node.running.as_mut().filter(|_| node.starts == start);
        if let Some(running) = running
            && let Some(job) = running.job.take()
        {
            let done = job.run(running.store.files());
            if self.dies() {
                return self.crash(at);
            }
            let Some(running) = &mut self.nodes[at].running else { return Ok(()) };
            running.core.job_done(done);
            self.wake_at(at, self.now);
        }
        Ok(())
    }

    fn deliver(&mut self, running: &mut Running) -> Checked {
        self.inspect_log(running)?;
        for done in running.core.take_done() {
            self.note(&[done.ticket, u64::from(done.result.is_ok())]);
            if let Ok(applied) = &done.result {
                self.check_level(running, applied)?;
            }
            if self.sessions.has(done.ticket) {
                self.sessions.answered(done.ticket, &done.result)?;
            } else if self.names.has(done.ticket) {
                self.names.answered(done.ticket, &done.result)?;
            } else {
                self.history.answered(done.ticket, &done.result)?;
            }
        }
        let twice = running.core.machine().inner().twice();
        check(twice.is_none(), || format!("{twice:?} was applied twice"))
    }

    /// Checks that a response claims no more copies than exist. Nodes that are down are skipped.
    fn check_level(&self, running: &Running, applied: &Applied) -> Checked {
        let Applied { index, term, level, .. } = *applied;
        let has = |running: &Running| {
            let log = running.store.log();
            // Compacted entries are covered by a snapshot.
            log.term(index) == Some(term) || index < log.first_index()
        };
        let unsynced = [AckLevel::LeaderUnsynced, AckLevel::QuorumUnsynced, AckLevel::AllUnsynced];
        check(
            unsynced.contains(&level) == (self.plan.unsynced && level != AckLevel::None),
            || format!("level {level} does not match the sync mode"),
        )?;
        match level {
            AckLevel::Leader | AckLevel::LeaderUnsynced => {
                check(has(running), || format!("the leader lacks {index}"))
            }
            AckLevel::All | AckLevel::AllUnsynced => {
                let in_sync = running.core.status().acks.in_sync.members;
                let others =
                    self.nodes.iter().enumerate().filter(|(at, node)| {
                        in_sync.contains(&member(*at, node.raft_id, true).node)
                    });
                // A power failure may have destroyed a copy after it was counted.
                let others = others.filter(|(at, _)| !self.rejoining.contains_key(at));
                let mut others = others.filter_map(|(_, node)| node.running.as_ref());
                check(has(running) && others.all(has), || {
                    format!("an in-sync member lacks {index}")
                })
            }
            AckLevel::None | AckLevel::Quorum | AckLevel::QuorumUnsynced => Ok(()),
        }
    }

    /// Randomly decides whether the power fails at this point.
    fn dies(&mut self) -> bool {
        let odds = if self.plan.mutant.is_some() { 100 } else { 600 };
        !self.healed && self.rng.u32(0..odds) == 0
    }

    fn inspect(&mut self, running: &mut Running) -> Checked {
        self.deliver(running)?;
        let mut progress = running.progress;
        progress.check_monotonic(running)?;
        running.progress = progress;
        for event in running.core.take_events() {
            self.note(&[event.term, event.role as u64]);
            if event.role == Role::Leader {
                self.history.leads(event.term, running.core.raft_id())?;
                self.invariants.leads(event.term, &running.store.log())?;
            }
        }
        self.maybe_read_journal(running)
    }

    fn inspect_log(&mut self, running: &mut Running) -> Checked {
        let applied = running.core.applied();
        let counted = running.core.status().snapshots;
        self.snapshots += counted.taken - running.counted.taken;
        if counted.installed > running.counted.installed {
            self.installs += counted.installed - running.counted.installed;
            running.checked = running.checked.max(running.store.log().first_index() - 1);
        }
        running.counted = counted;
        if applied > running.checked {
            let low = running.checked + 1;
            let high = applied + 1;
            let entries = running.store.log().entries(low, high, u64::MAX);
            let entries = entries.map_err(|error| error.to_string())?;
            check(entries.len() as u64 == applied - running.checked, || {
                "the log lacks applied entries".into()
            })?;
            for entry in &entries {
                self.history.applied(entry)?;
            }
            if let Some(last) = entries.last() {
                self.is_on_quorum(running, last.index, last.term)?;
            }
            running.checked = applied;
        }
        Ok(())
    }

    fn envelope(&self, from: usize, to: u64) -> wire::Envelope {
        let cluster = self.bootstrap.cluster_id();
        wire::Envelope { cluster, from: self.nodes[from].raft_id, to }
    }

    /// Delivers a forged frame that appears to come from the replica `from`.
    fn forge(&mut self, at: usize, from: u64, frame: Bytes) {
        if let Some(from) = self.nodes.iter().position(|node| node.raft_id == from) {
            self.schedule(self.now, Event::Deliver { from, to: at, frame });
        }
    }

    fn send(&mut self, from: usize, raft_id: u64, frame: Bytes) {
        self.note(&[from as u64, raft_id, frame.len() as u64, hash(&frame)]);
        let Some(to) = self.nodes.iter().position(|node| node.raft_id == raft_id) else { return };
        if self.net.cut.contains(&(from, to)) {
            return;
        }
        let copies = if self.rng.f64() < self.net.loss {
            0
        } else {
            1 + usize::from(self.rng.f64() < self.net.duplicate_rate)
        };
        for _ in 0..copies {
            // Each copy has an independent delay, so that frames are reordered.
            let delay = Duration::from_micros(self.rng.u64(50..=self.net.delay_max));
            self.schedule(self.now + delay, Event::Deliver { from, to, frame: frame.clone() });
        }
    }

    fn client(&mut self) -> Checked {
        let node = self.contact();
        if self.nodes[node].paused_until > self.now {
            return Ok(());
        }
        self.tickets += 1;
        let ticket = self.tickets;
        let timeout = Duration::from_millis(self.rng.u64(30..1_500));
        let key = Bytes::from(format!("key-{}", self.rng.u64(0..KEYS)));
        let write = self.rng.bool();
        let mutant = self.plan.mutant;
        let Some(running) = &mut self.nodes[node].running else { return Ok(()) };
        let deadline = running.clock.read(self.now) + timeout;
        if write {
            let command = set(&key, ticket);
            self.history.writes(ticket, node, key, command.clone());
            let acks = LEVELS[self.rng.usize(..LEVELS.len())];
            running.core.propose_with(once(command), acks, deadline, ticket);
        } else {
            self.history.begin_read(ticket, node, key.clone());
            let query = GetValue { key }.request().expect("within the limits");
            let leads = running.core.consensus().role() == Role::Leader;
            if mutant == Some(Mutant::ReadWithoutQuorum) && leads {
                let (index, response) = running.core.read_stale(&query);
                let level = AckLevel::Quorum;
                let reply = Ok(Applied { index, term: 0, level, response });
                return self.history.answered(ticket, &reply);
            }
            running.core.read(query, deadline, ticket);
        }
        self.wake_at(node, self.now);
        Ok(())
    }

    /// Picks the node that a client contacts: usually one that believes it is the leader, sometimes
    /// a random one.
    fn contact(&mut self) -> usize {
        let leads = |node: &Node| {
            let running = node.running.as_ref();
            running.is_some_and(|running| running.core.consensus().role() == Role::Leader)
        };
        let leaders: Vec<_> = (0..self.nodes.len()).filter(|at| leads(&self.nodes[*at])).collect();
        match self.rng.choice(leaders) {
            Some(leader) if self.rng.u32(0..4) > 0 => leader,
            _ => self.rng.usize(0..self.nodes.len()),
        }
    }

    fn start(&mut self, at: usize) -> Checked {
        let node = &mut self.nodes[at];
        node.starts += 1;
        node.disk.heal();
        let disk: Arc<dyn Disk> = match self.plan.mutant {
            Some(Mutant::AcknowledgeBeforeSync) => Arc::new(LyingDisk(node.disk.clone())),
            _ => Arc::new(node.disk.clone()),
        };
        let options =
            wal::Options { segment_bytes: 1 << 14, reserve_bytes: 0, window_bytes_max: 4 << 10 };
        let store = Store::open(Arc::clone(&disk), Path::new(DIR), options);
        let mut store = match store.map_err(|error| format!("node {at} cannot start: {error}"))? {
            Some(store) => {
                invariants::check_hard_state(node.written, store.hard_state())?;
                store
            }
            None => {
                node.written = HardState::default();
                let name = member(at, node.raft_id, true).node;
                let dir = Path::new(DIR);
                let bootstrap = &self.bootstrap;
                let store = Store::create(disk, dir, options, name, node.raft_id, bootstrap);
                store.map_err(|error| error.to_string())?
            }
        };
        if self.must_rejoin(at, &mut store)? {
            return self.start(at);
        }
        let node = &mut self.nodes[at];
        let ledger = ledger(&self.plan);
        let divergent = self.plan.mutant == Some(Mutant::Diverge) && at == 0;
        let mut machine = in_sessions(if divergent { ledger.divergent() } else { ledger });
        store.restore(&mut machine).map_err(|error| error.to_string())?;
        let checked = store.snapshot().map_or(Bootstrap::INDEX, |snapshot| snapshot.point.index);
        let core = Core::new(Setup {
            raft_id: node.raft_id,
            incarnation: Incarnation(node.starts),
            bootstrap: store.bootstrap().clone(),
            snapshot: store.snapshot().cloned(),
            older_snapshots: store.older_snapshots().to_vec(),
            hard_state: store.hard_state(),
            log: store.log(),
            machine,
            options: Options {
                snapshot_entries: self.plan.snapshot_entries,
                snapshot_part_bytes: 64,
                hash_interval: HASH_INTERVAL,
                read_leases: self.read_leases,
                ..Options::default()
            },
            rng: self.rng.fork(),
            now: self.now,
        });
        let mut core = core.map_err(|error| format!("node {at} cannot start: {error}"))?;
        core.set_synced(!self.plan.unsynced);
        let counted = Snapshots::default();
        node.running = Some(Running {
            core,
            store,
            checked,
            clock: mistakes::Clock::at(self.now),
            progress: invariants::Progress::default(),
            counted,
            compared: 0,
            job: None,
        });
        node.paused_until = self.now;
        node.wake = self.now;
        self.schedule(self.now, Event::Wake { node: at });
        Ok(())
    }

    /// Cuts the power of a node and schedules its restart.
    fn crash(&mut self, at: usize) -> Checked {
        self.crashes += 1;
        let node = &mut self.nodes[at];
        node.running = None;
        node.inbox.clear();
        if self.loses_power(at) {
            let keep = if self.rng.bool() { Keep::Nothing } else { Keep::Torn };
            self.nodes[at].disk.crash(&mut self.rng, keep);
        }
        self.history.forget(at);
        self.after_ms(20..1_200, Event::Restart { node: at });
        Ok(())
    }

    fn heal(&mut self) -> Checked {
        self.healed = true;
        self.net = Net { delay_max: 2_000, ..Net::default() };
        for at in 0..self.nodes.len() {
            self.nodes[at].disk.heal();
            self.nodes[at].paused_until = self.now;
            if self.nodes[at].running.is_none() {
                self.start(at)?;
            }
            self.wake_at(at, self.now);
        }
        Ok(())
    }

    /// Writes until a write is committed, and returns its index.
    fn last_write(&mut self, end: Time) -> Result<u64, String> {
        let key = Bytes::from_static(b"last");
        while self.now < end {
            self.tickets += 1;
            let command = set(&key, self.tickets);
            let deadline = self.now + Duration::from_millis(500);
            for at in 0..self.nodes.len() {
                let Some(running) = &mut self.nodes[at].running else { continue };
                if running.core.consensus().role() == Role::Leader {
                    self.history.writes(self.tickets, at, key.clone(), command.clone());
                    running.core.propose(once(command.clone()), deadline, self.tickets);
                    self.wake_at(at, self.now);
                    break;
                }
            }
            self.run_until(deadline, |world| world.history.index_of(&command).is_some())?;
            if let Some(index) = self.history.index_of(&command) {
                return Ok(index);
            }
        }
        Err("no write succeeded after healing".into())
    }

    /// Whether every member has applied up to `index`.
    fn all_applied(&self, index: u64) -> bool {
        let running = self.nodes.iter().filter_map(|node| node.running.as_ref());
        let newest = running.clone().max_by_key(|running| running.core.applied());
        newest.is_some_and(|newest| {
            let members = newest.core.consensus().membership();
            let applied = |running: &Running| {
                !members.contains(running.core.raft_id()) || running.core.applied() >= index
            };
            newest.core.applied() >= index && running.clone().all(applied)
        })
    }

    /// Checks that replicas with the same applied index have the same state.
    fn same_state(&self) -> Checked {
        let mut states = BTreeMap::new();
        for running in self.nodes.iter().filter_map(|node| node.running.as_ref()) {
            let snapshot = image_bytes(running.core.machine().snapshot());
            let state = states.entry(running.core.applied()).or_insert_with(|| snapshot.clone());
            check(*state == snapshot, || "equal logs led to different states".into())?;
        }
        Ok(())
    }

    fn wake_at(&mut self, at: usize, time: Time) {
        self.nodes[at].wake = time.min(self.nodes[at].wake).max(self.now);
        self.schedule(time, Event::Wake { node: at });
    }

    fn after_ms(&mut self, range: std::ops::Range<u64>, event: Event) {
        let time = self.now + Duration::from_millis(self.rng.u64(range));
        self.schedule(time, event);
    }

    fn schedule(&mut self, time: Time, event: Event) {
        self.tickets += 1;
        self.queue.insert((time, self.tickets), event);
    }

    fn note(&mut self, words: &[u64]) {
        for word in words {
            self.trace = (self.trace ^ word).wrapping_mul(0x0000_0100_0000_01b3);
        }
    }
}

fn member(at: usize, raft_id: u64, voter: bool) -> Member {
    let node = format!("node-{at}").parse().expect("a short name");
    Member { raft_id, node, voter }
}

/// A unique write command.
fn set(key: &Bytes, ticket: u64) -> Bytes {
    super::history::write(key, &Bytes::from(format!("value-{ticket}")))
}

fn once(command: Bytes) -> Bytes {
    Submission::Once { command }.encode()
}

fn hash(bytes: &[u8]) -> u64 {
    bytes.iter().fold(0xcbf2_9ce4_8422_2325, |hash, byte| {
        (hash ^ u64::from(*byte)).wrapping_mul(0x0000_0100_0000_01b3)
    })
}

fn check(condition: bool, failure: impl FnOnce() -> String) -> Checked {
    if condition { Ok(()) } else { Err(failure()) }
}

/// The state machine that replicas run.
fn ledger(plan: &Plan) -> Ledger {
    Ledger::new(plan.sessions, plan.retained, plan.mutant == Some(Mutant::ForgetLowWaterMark))
}
