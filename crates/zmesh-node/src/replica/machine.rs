//! The replicated state machine: the trait that a service implements.
//!
//! Pure, and deterministic above all: every replica applies the same commands in the same order and must
//! reach the same state, byte for byte.

use std::cell::Cell;
use std::io::{self, Read, Write};
use std::time::Duration;

use bytes::Bytes;

use super::applied_log::AppliedLog;
use super::submission::CommandId;
use crate::member::{LEVEL_MAX, LEVEL_MIN};

/// A state that only changes by committed commands.
///
/// Nothing in it may depend on time, on randomness, on the order of a hash map or on which replica it runs
/// on. An invalid command gets an error response; it must not panic, since it would do so again at every
/// start.
pub trait Machine {
    /// Applies a command, once per index and in order, and returns the response, which the replica that
    /// proposed the command passes to its caller.
    ///
    /// Anything that depends on time is decided by a command as well: see [`Effects::set_alarm`].
    fn apply(&mut self, index: u64, command: &Bytes, effects: &mut Effects) -> Bytes;

    /// Tells the machine about a command at `index` that is not applied, because it was applied before, or
    /// its session refused it. Machines that read the log again need to know this; see [`AppliedLog`].
    fn skip(&mut self, _index: u64, _command: &Bytes) {}

    /// Answers a query about the present state. `past` has the commands that led to it, as far as the log
    /// still has them.
    fn query(&self, query: &Bytes, past: &dyn AppliedLog) -> Bytes;

    /// Answers a query that waits for something to happen; none as long as it has not. This is called again
    /// whenever commands were applied. When the time is up, [`Self::query`] answers instead.
    fn poll_query(&self, query: &Bytes, past: &dyn AppliedLog) -> Option<Bytes> {
        Some(self.query(query, past))
    }

    /// Tells the machine which commands come next, so that it may load what they need into the processor's
    /// cache, for all of them at once. The bytes need not be valid commands.
    fn prefetch_commands(&self, _commands: &mut dyn Iterator<Item = Bytes>) {}

    /// As [`prefetch_commands`](Self::prefetch_commands), for queries.
    fn prefetch_queries(&self, _queries: &mut dyn Iterator<Item = Bytes>) {}

    /// The lowest log index that the state still refers to; none for machines that keep their whole state
    /// themselves. The log keeps entries from there on, whatever snapshots there are. It never falls while
    /// commands are applied.
    fn log_floor(&self) -> Option<u64> {
        None
    }

    /// Whether a query that [waits](Self::poll_query) and had no answer after index `since` may have one now.
    /// This is called for each such query whenever commands were applied, so it must be cheap; if it returns
    /// true, the query is polled.
    fn may_answer(&self, _query: &Bytes, _since: u64) -> bool {
        true
    }

    /// The id of a command, if it has one: all submissions of one command have the same id.
    fn command_id(&self, _command: &Bytes) -> Option<CommandId> {
        None
    }

    /// Answers what became of a command. `is_under_way`: the leader has proposed it, or is about to, and it
    /// is not decided. This is for machines whose commands have ids; see [`Sessions`](super::Sessions).
    fn inquire(&self, _id: CommandId, _is_under_way: bool) -> Bytes {
        Bytes::new()
    }

    /// All alarms that are set, for a replica that has become the leader.
    fn alarms(&self) -> Vec<Alarm> {
        Vec::new()
    }

    /// A command that changes nothing and [marks](Effects::mark) its place, if the machine has one. The
    /// leader proposes it from time to time.
    fn mark(&self) -> Option<Bytes> {
        None
    }

    /// A command after which all [numbers](Effects::number) are far above those of the command at `index` and
    /// all before it; none if the machine assigns no numbers.
    fn leap(&self, _index: u64) -> Option<Bytes> {
        None
    }

    /// Whether a client that heard of no later log index than this one should hear of another soon, since the
    /// machine forgets what it needs to recognize its commands.
    fn is_long_ago(&self, _index: u64) -> bool {
        false
    }

    /// The format of the snapshots [default: 0]. If a new build encodes the same state differently, it must
    /// return another number: replicas only compare states of the same format.
    fn format(&self) -> u32 {
        0
    }

    /// The whole state as it is now. This is called between two commands, so it must be cheap: the [`Image`]
    /// does the slow work, in the background while commands go on.
    fn snapshot(&self) -> Image;

    /// Replaces the state by one that an [`Image`] wrote. This runs on the replica's own thread, which does
    /// nothing else meanwhile.
    ///
    /// # Errors
    ///
    /// [`InvalidSnapshot`]: the bytes are damaged or cannot be read. The state is as it was.
    fn restore(&mut self, snapshot: &mut dyn Read) -> Result<(), InvalidSnapshot>;
}

/// Writes a state as it was when the image was taken. Equal states write equal bytes.
pub type Image = Box<dyn FnOnce(&mut dyn Write) -> io::Result<()> + Send>;

/// Something that has to happen after some time.
///
/// Clocks differ, so the leader's timer only proposes the command when the time is up, again and again until
/// the alarm is cleared. What happens is decided when the command is applied. It must name what it is meant
/// for, since that may have changed meanwhile.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Alarm {
    /// Distinguishes the alarms of a machine.
    pub id: u64,
    /// The time until then. A new leader starts to count from zero: an alarm may be late, but is never early.
    pub after: Duration,
    /// The command to propose then.
    pub command: Bytes,
}

/// The newest feature level that this build supports.
///
/// The members of a cluster [agree](Effects::level) on a level when all of them announce it. What a
/// level adds:
///
/// | level | |
/// |---|---|
/// | 1 | the first release |
/// | 2 | numbers [above](crate::replica::submission::Submission::Above) another; commands for one topic of a name only |
/// | 3 | commands with a [name](crate::replica::CommandId); [mirrors](crate::mirror); records with [headers](crate::log::WithHeaders) |
pub const FEATURE_LEVEL: u32 = LEVEL_MAX;

thread_local! {
    static OWN_LEVEL: Cell<u32> = const { Cell::new(FEATURE_LEVEL) };
}

/// Limits the feature level that replicas on this thread support, for tests of clusters with members of
/// different builds.
#[doc(hidden)]
pub fn understand_only(level: u32) {
    OWN_LEVEL.set(level);
}

/// The newest feature level that replicas on this thread support.
pub(super) fn own_level() -> u32 {
    OWN_LEVEL.get()
}

/// The context in which a command is applied, and what it requests from the replica besides the response.
#[derive(Debug)]
pub struct Effects {
    pub(super) alarms: Vec<(u64, Option<Alarm>)>,
    pub(super) marked: bool,
    pub(super) level: u32,
    /// By how much numbers exceed log indexes.
    pub(super) lift: u64,
}

impl Default for Effects {
    /// For a cluster of the first feature level.
    fn default() -> Self {
        Self::at_level(LEVEL_MIN)
    }
}

impl Effects {
    /// Effects in a cluster that has agreed on `level`, for callers that apply commands themselves.
    pub fn at_level(level: u32) -> Self {
        Self { alarms: Vec::new(), marked: false, level, lift: 0 }
    }

    /// The feature level that the cluster has agreed on; see [`FEATURE_LEVEL`].
    ///
    /// A command, a field or a rule of a later level must be treated as unknown, with the same answer and the
    /// same state as in builds that do not know it: other members may be such builds, and all must reach the
    /// same state.
    pub fn level(&self) -> u32 {
        self.level.min(own_level())
    }

    /// The number that the command at `index` assigns to what it creates, such as a revision: higher than
    /// those of all commands before it, even if the state continues that of another cluster. See
    /// [`Submission::Above`](crate::replica::submission::Submission::Above).
    pub fn number(&self, index: u64) -> u64 {
        index.saturating_add(self.lift)
    }

    /// Sets an alarm. An alarm with the same id is replaced, and its time starts again.
    pub fn set_alarm(&mut self, alarm: Alarm) {
        self.alarms.push((alarm.id, Some(alarm)));
    }

    /// Makes the replicas compare their states after this command.
    pub fn mark(&mut self) {
        self.marked = true;
    }

    /// Removes an alarm, if it is set.
    pub fn clear_alarm(&mut self, id: u64) {
        self.alarms.push((id, None));
    }

    /// Takes the changes of alarms in order: each alarm that was set, or its id with none if it was cleared.
    /// For programs that apply commands to a machine themselves.
    pub fn take_alarms(&mut self) -> Vec<(u64, Option<Alarm>)> {
        std::mem::take(&mut self.alarms)
    }
}

/// The bytes are not a valid snapshot of this kind of machine.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
#[error("snapshot is damaged: {reason}")]
pub struct InvalidSnapshot {
    /// What is wrong.
    pub reason: String,
}

impl InvalidSnapshot {
    /// An error with this reason.
    pub fn new(reason: impl Into<String>) -> Self {
        Self { reason: reason.into() }
    }
}

impl From<io::Error> for InvalidSnapshot {
    fn from(error: io::Error) -> Self {
        match error.kind() == io::ErrorKind::UnexpectedEof {
            true => Self::new("cut short"),
            false => Self::new(error.to_string()),
        }
    }
}

/// The bytes that an image writes, for states that fit into memory twice.
///
/// # Panics
///
/// If the image fails, although writing to memory does not.
pub fn image_bytes(image: Image) -> Vec<u8> {
    let mut bytes = Vec::new();
    image(&mut bytes).expect("writing to memory does not fail");
    bytes
}
