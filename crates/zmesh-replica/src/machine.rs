//! The replicated state machine: the trait that a service implements.
//!
//! Pure, and deterministic above all: every replica applies the same commands in the same order and
//! must reach the same state, byte for byte.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::time::Duration;

use bytes::Bytes;

use super::applied_log::AppliedLog;
use super::inspection::Inspector;
use super::preparation::{Attempt, Preparer, Stage};
use super::stamp::{Logged, Stamp};
use super::submission::CommandId;
use crate::account::{DiskUse, Footprint, Growth, Horizon};
use crate::feature::{Feature, LEVEL_FLOOR, LEVEL_MAX, LEVEL_MIN};

mod custom;
mod watchable;

use std::any::Any;

pub use custom::Machine;
pub use watchable::{Watch, Watchable};
use zmesh_base::internals;
use zmesh_protocol::replica::copy::CopyVerdict;

/// A [`Machine`] with all that a replica can ask of it: sessions, the replicated clock, access checks,
/// limits and copies. The store and the log implement this trait, and every [`Machine`] has it with
/// the defaults.
pub trait StateMachine {
    /// Applies a command, once per index and in order, and returns the response, which the replica
    /// that proposed the command passes to its caller.
    ///
    /// Time-dependent behaviour must also be driven by commands: see [`Effects::set_alarm`].
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes;

    /// Notifies the state machine that the command at `index` is not applied, because it is a
    /// duplicate or its session rejected it. State machines that reread the log need this; see
    /// [`AppliedLog`].
    fn skip(&mut self, _index: u64, _command: &Bytes) {}

    /// Answers a query against the current state. `past` provides the applied commands that are
    /// still in the log.
    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes;

    /// Polls a blocking query, returning `None` until its condition is met. It is polled again
    /// whenever commands are applied. On timeout, [`Self::query`] answers instead.
    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        Some(self.query(query, past))
    }

    /// Passes the upcoming commands so that the state machine can prefetch their data into the CPU
    /// cache in one batch. The bytes need not be valid commands.
    fn prefetch_commands(&self, _commands: &mut dyn Iterator<Item = Bytes>) {}

    /// Like [`prefetch_commands`](Self::prefetch_commands), for queries.
    fn prefetch_queries(&self, _queries: &mut dyn Iterator<Item = Bytes>) {}

    /// The log's low-water mark: the lowest index that the state still refers to, or `None` if the
    /// state is self-contained. The log retains entries from this index on, regardless of
    /// snapshots. It never decreases as commands are applied.
    fn log_floor(&self) -> Option<u64> {
        None
    }

    /// About how many bytes the log has from this index, or from the [low-water
    /// mark](Self::log_floor) if that is later. A replica spaces the snapshots that it keeps by it.
    fn log_bytes_since(&self, _index: u64) -> u64 {
        0
    }

    /// Whether applying this command may make it the [last barrier](Self::last_barrier). A replica
    /// asks before it writes the command, so the answer must not depend on the state.
    fn is_barrier(&self, _command: &Bytes) -> bool {
        false
    }

    /// The index of the last applied barrier. A replica starts a WAL segment and takes a snapshot
    /// there. It deletes all earlier ones once it has applied a later entry, and the [low-water
    /// mark](Self::log_floor) has passed the barrier.
    fn last_barrier(&self) -> Option<u64> {
        None
    }

    /// Whether a [blocking query](Self::poll_query) that had no result may have one now. If true,
    /// the query is polled. This is called for every blocking query that is no
    /// [watch](Self::watchable) whenever commands are applied, so it must be cheap.
    fn may_answer(&self, _query: &Bytes) -> bool {
        true
    }

    /// The state machine as one that has watches, which are polled only when their keys change.
    fn watchable(&self) -> Option<&dyn Watchable> {
        None
    }

    /// The id of a command, if it has one: all submissions of one command have the same id.
    fn command_id(&self, _command: &Bytes) -> Option<CommandId> {
        None
    }

    /// Whether a command may share its log entry with others. Such commands are applied with the same
    /// index, but each has its own [number](Effects::number). The leader neither prepares them nor
    /// asks for their [growth](Self::growth).
    fn is_mergeable(&self, _command: &[u8]) -> bool {
        false
    }

    /// The range of the ids in an entry that has several commands.
    fn merged_ids(&self, _entry: &[u8]) -> Option<RangeInclusive<CommandId>> {
        None
    }

    /// Reports the outcome of a command. `is_in_flight` is true if the leader has queued or
    /// proposed the command and it is still undecided. Only for state machines whose commands have
    /// ids; see [`Sessions`](super::Sessions).
    fn inquire(&self, _id: CommandId, _is_under_way: bool) -> Bytes {
        Bytes::new()
    }

    /// Like [`inquire`](Self::inquire), for a caller that sees only the commands of `owner`.
    fn inquire_as(&self, id: CommandId, _owner: u64, is_in_flight: bool) -> Bytes {
        self.inquire(id, is_in_flight)
    }

    /// Which rights the commands and queries need. Without an inspector, all need the right to call
    /// the service's name.
    fn inspector(&self) -> Option<&'static dyn Inspector> {
        None
    }

    /// All active timers. Called when the replica becomes the leader.
    fn alarms(&self) -> Vec<Alarm> {
        Vec::new()
    }

    /// The replicated clock as of the last applied [`Stamp`], or `None` if the state machine does
    /// not use it.
    fn log_time(&self) -> Option<Logged> {
        None
    }

    /// Whether [`apply`](Self::apply) detaches stamps from commands, and passes them to
    /// [`advance`](Self::advance) and [`tick`](Self::tick). Only then does a leader attach them.
    fn takes_stamps(&self) -> bool {
        false
    }

    /// Whether a command may start a TTL, which then runs from the command's stamp.
    fn may_start_ttl(&self, _command: &Bytes) -> bool {
        false
    }

    /// Sets the clock, before the stamped command is applied. The clock must never decrease.
    fn advance(&mut self, _stamp: Stamp, _effects: &mut Effects) {}

    /// Runs some of the timers that are due. The leader proposes ticks until none is left.
    fn tick(&mut self, _index: u64, _effects: &mut Effects) {}

    /// The first log time later than `after` at which a tick has work to do.
    fn next_timer(&self, _after: u64) -> Option<u64> {
        None
    }

    /// Whether the leader rewrites a command. Only for state machines that use the replicated clock.
    fn stage(&self, _command: &Bytes) -> Stage {
        Stage::Plain
    }

    /// Captures the current state for commands that run at the log time `now`. This must be cheap.
    /// A prepared command has at most `bytes_max` bytes, unless it can be [split](Self::split).
    fn preparer(&self, _now: u64, _bytes_max: usize) -> Preparer {
        Box::new(|command, _| Some(Attempt::Prepared(command.clone())))
    }

    /// Ends the command that a [preparer](Self::preparer) is running, because its result is not needed.
    fn interrupt_preparer(&self) {}

    /// The response to a command that the current state refuses before it runs. The leader sends
    /// that instead of preparing the command in vain.
    fn refusal(&self, _command: &Bytes) -> Option<Bytes> {
        None
    }

    /// Replaces a prepared command that is too large for one entry with a short one. Returns the
    /// commands that must precede that.
    fn split(&self, _prepared: &mut Bytes) -> Vec<Bytes> {
        Vec::new()
    }

    /// A no-op command that [marks](Effects::mark) its position in the log, if the state machine
    /// has one. The leader proposes it periodically.
    fn mark(&self) -> Option<Bytes> {
        None
    }

    /// A command that raises all later [numbers](Effects::number) far above those assigned up to
    /// `index`. `None` if the state machine assigns no numbers.
    fn leap(&self, _index: u64) -> Option<Bytes> {
        None
    }

    /// A command that tells the state machine of a forced recovery, which may have lost its latest
    /// commands.
    fn recovered(&self) -> Option<Bytes> {
        None
    }

    /// Whether the applied index announced to clients, `index`, should be refreshed. This is true
    /// when the state machine will soon evict its deduplication records for commands after that
    /// index.
    fn is_long_ago(&self, _index: u64) -> bool {
        false
    }

    /// The size of the state, for the member's memory account. This is called up to ten times a
    /// second while the state changes, and less often if it is slow.
    fn footprint(&self) -> Footprint {
        Footprint::default()
    }

    /// The memory that a command adds. The leader refuses it unless that fits into every member.
    fn growth(&self, _command: &Bytes) -> Option<Growth> {
        None
    }

    /// What a command does to the disk. This is called only while disk space is short.
    fn disk_use(&self, _command: &Bytes) -> DiskUse {
        DiskUse::Transient
    }

    /// A command that drops state which has become old, if there is any. The leader proposes it.
    fn expire(&self, _horizon: &Horizon) -> Option<Bytes> {
        None
    }

    /// Whether a command may take longer than a few milliseconds. It is then applied to a
    /// [fork](Self::fork) on another thread, and the leader proposes one such command at a time.
    /// An empty command stands for a step of the replicated clock.
    fn is_slow(&self, _command: &Bytes) -> bool {
        false
    }

    /// Whether a query may take longer than a few milliseconds. It is then answered by a
    /// [fork](Self::fork) on another thread, which cannot read the log.
    fn is_slow_query(&self, _query: &Bytes) -> bool {
        false
    }

    /// An independent copy of the state machine, if making one is cheap.
    fn fork(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// The state machine as part of a cluster that is copied as a whole. Only the store and
    /// the log implement this and the next two methods.
    fn copying(&self) -> Option<&dyn Copying> {
        None
    }

    /// Like [`copying`](Self::copying).
    fn copying_mut(&mut self) -> Option<&mut dyn Copying> {
        None
    }

    /// Whether [`apply`](Self::apply) takes the commands that pause the leader for a cut.
    fn takes_cuts(&self) -> bool {
        false
    }

    /// The format of the snapshots [default: 0]. If a new build encodes the same state differently,
    /// it must return another number: replicas only compare states of the same format.
    fn format(&self) -> u32 {
        0
    }

    /// Captures the current state. This is called between two commands, so it must be cheap: the
    /// [`Image`] does the slow work in the background while commands continue to be applied.
    fn snapshot(&self) -> Image;

    /// Replaces the state with one written by an [`Image`]. This runs on the replica's thread and
    /// blocks it.
    ///
    /// # Errors
    ///
    /// [`InvalidSnapshot`]: the bytes are corrupt or unreadable. The state is unchanged.
    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot>;
}

/// A captured state, as a closure that serializes it. Equal states must produce equal bytes.
pub type Image = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// A replicated timer: a command to propose after a delay.
///
/// Clocks differ between replicas, so the leader only proposes the command when the timer expires,
/// and repeats the proposal until the timer is cleared. The effect is decided when the command is
/// applied. The command must identify its target exactly, because the target may have changed in
/// the meantime.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Alarm {
    /// Identifies the timer within its state machine.
    pub id: u64,
    /// The delay. A new leader restarts it from zero, so a timer may fire late but never early.
    pub after: Duration,
    /// The command to propose when the timer fires.
    pub command: Bytes,
}

/// The newest feature level that this build supports.
///
/// The members of a cluster [agree](Effects::level) on a level when all of them announce it. New
/// commands are applied at level 7 or later. Lower levels occur only in stored entries.
pub const FEATURE_LEVEL: u32 = LEVEL_MAX;

thread_local! {
    static OWN_LEVEL: Cell<u32> = const { Cell::new(FEATURE_LEVEL) };
}

/// Limits the feature level that replicas on this thread support, for tests of clusters with
/// members of different builds.
///
/// # Panics
///
/// If no member can run at that level.
pub fn understand_only(level: u32) {
    assert!((LEVEL_FLOOR..=LEVEL_MAX).contains(&level), "no member runs at level {level}");
    OWN_LEVEL.set(level);
}

/// The newest feature level that replicas on this thread support.
pub fn own_level() -> u32 {
    OWN_LEVEL.get()
}

/// The context in which a command is applied, and the side effects it requests from the replica.
#[derive(Debug)]
pub struct Effects {
    pub(super) alarms: Vec<(u64, Option<Alarm>)>,
    pub(super) marked: bool,
    pub(super) is_stale: bool,
    pub(super) is_awaited: bool,
    /// What a session caches, if that is not the response.
    pub(super) cached_response: Option<Bytes>,
    pub(super) pinned_bytes_max: usize,
    pub(super) work: u64,
    pub(super) level: u32,
    /// The offset added to a log index to get the command's [number](Self::number).
    pub(super) lift: u64,
}

impl Default for Effects {
    /// Creates effects for a cluster at the first feature level.
    fn default() -> Self {
        Self::at_level(LEVEL_MIN)
    }
}

#[internals]
impl Effects {
    /// Creates effects for a cluster that has agreed on `level`, for callers that apply commands
    /// themselves.
    pub fn at_level(level: u32) -> Self {
        Self {
            alarms: Vec::new(),
            marked: false,
            is_stale: false,
            is_awaited: true,
            cached_response: None,
            pinned_bytes_max: crate::limit::PINNED_RESPONSE_BYTES,
            work: 0,
            level,
            lift: 0,
        }
    }

    /// The feature level that the cluster has agreed on; see [`FEATURE_LEVEL`].
    ///
    /// A command, field or rule from a later level must be treated as unknown, producing the same
    /// response and state as a build that does not support it. Other members may run such builds,
    /// and all must reach the same state.
    pub fn level(&self) -> u32 {
        self.level.min(own_level())
    }

    /// Whether the cluster has agreed on the level of a feature.
    pub(super) fn has(&self, feature: Feature) -> bool {
        feature.is_enabled_at(self.level())
    }

    /// The number that the command at `index` assigns to what it creates, such as a revision. It is
    /// higher than the numbers of all earlier commands, even if the state was taken over from
    /// another cluster. See [`Submission::Above`](crate::submission::Submission::Above).
    pub fn number(&self, index: u64) -> u64 {
        index.saturating_add(self.lift)
    }

    /// Sets a timer. An existing timer with the same id is replaced and restarted.
    pub fn set_alarm(&mut self, alarm: Alarm) {
        self.alarms.push((alarm.id, Some(alarm)));
    }

    /// Makes the replicas compare their states after this command.
    pub fn mark(&mut self) {
        self.marked = true;
    }

    /// Reports that the command has taken as long as applying `bytes` of ordinary commands. A
    /// restart repeats that work, so it brings the next snapshot forward.
    pub fn count_work(&mut self, bytes: u64) {
        self.work = self.work.saturating_add(bytes);
    }

    /// Reports that a prepared command has changed nothing, because it does not fit the state. Its
    /// response is discarded.
    #[internal]
    pub(crate) fn reject_as_stale(&mut self) {
        self.is_stale = true;
    }

    /// Whether a caller waits for the response on this replica. The state must not depend on it.
    #[internal]
    pub(crate) fn is_awaited(&self) -> bool {
        self.is_awaited
    }

    /// Sets [`is_awaited`](Self::is_awaited), for callers that apply commands themselves.
    #[internal]
    pub(crate) fn set_awaited(&mut self, is_awaited: bool) {
        self.is_awaited = is_awaited;
    }

    /// Makes a retry get this response instead of the returned one. A response that depends on
    /// [`is_awaited`](Self::is_awaited) needs this, because all replicas must cache the same.
    #[internal]
    pub(crate) fn cache_response(&mut self, response: Bytes) {
        self.cached_response = Some(response);
    }

    /// Cancels a timer, if it is set.
    pub fn clear_alarm(&mut self, id: u64) {
        self.alarms.push((id, None));
    }

    /// Takes the timer changes in order: each id with the timer that was set, or `None` if it was
    /// cleared. For programs that apply commands to a state machine themselves.
    pub fn take_alarms(&mut self) -> Vec<(u64, Option<Alarm>)> {
        std::mem::take(&mut self.alarms)
    }
}

/// The largest response to the current command that its session is certain to keep for a retry.
pub fn pinned_bytes_max(effects: &Effects) -> usize {
    effects.pinned_bytes_max
}

/// The bytes are not a valid snapshot for this state machine.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("snapshot is damaged: {reason}")]
pub struct InvalidSnapshot {
    /// A description of the problem.
    pub reason: String,
}

impl InvalidSnapshot {
    /// Creates an error with the given reason.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

impl From<io::Error> for InvalidSnapshot {
    fn from(error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::UnexpectedEof {
            Self::new("truncated")
        } else {
            Self::new(error.to_string())
        }
    }
}

/// Serializes an image into memory. Only for states small enough to fit in memory twice.
///
/// # Panics
///
/// Panics if the image returns an error; writing to memory itself cannot fail.
pub fn image_bytes(image: Image) -> Vec<u8> {
    let mut bytes = Vec::new();
    image(&mut bytes).expect("writing to memory does not fail");
    bytes
}

/// A state machine that can be both the source of a standby and a standby itself.
pub trait Copying: Any + Send + Sync {
    /// Clones the state for a cut. Commands wait meanwhile, so this must be cheap.
    fn pin(&self) -> Box<dyn Copying>;

    /// Answers a query of a pinned copy, for which time stands still.
    fn query_pinned(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes;

    /// Becomes a standby: until the promotion, only commits change the copied state.
    fn stand_by(&mut self);

    /// Checks the changes in the entry at `index`, and returns the data that their commit needs.
    ///
    /// # Errors
    ///
    /// The reason why the changes are refused. `staged_bytes` is the size of the changes that are
    /// already staged, which count towards any limit.
    fn stage_changes(
        &mut self,
        index: u64,
        changes: &Bytes,
        staged_bytes: u64,
    ) -> Result<Bytes, CopyVerdict>;

    /// Applies the staged `parts`, each given with the index of its entry, and forgets all staged
    /// changes. Returns false if a change did not fit.
    fn commit_changes(
        &mut self,
        parts: &mut dyn Iterator<Item = (u64, Bytes)>,
        effects: &mut Effects,
    ) -> bool;

    /// Stops being a standby, with the command at `index`. An undo also restores the replaced
    /// state that no client can write back.
    fn promote(&mut self, index: u64, is_undo: bool, effects: &mut Effects);
}
