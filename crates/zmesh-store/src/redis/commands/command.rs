//! The row that describes a Redis command: its keys, rights, events and cost, and its handler.
//!
//! Pure.

use bytes::Bytes;

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::Answer;
use super::needs::Uses;
use crate::capacity::SpacePriority;

type CommandFn = fn(&mut Db<'_>, &mut Args<'_>) -> Answer;

/// A command. If it returns an error, its changes are rolled back.
#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    /// The number of words, including the name; if negative, the minimum.
    pub arity: i8,
    /// Whether the command writes. Other commands are tried as a query first.
    pub is_write: bool,
    /// Whether the command deletes data, and so has no work budget.
    pub(crate) shrinks: bool,
    pub(crate) priority: SpacePriority,
    /// Whether the command is unknown without [`ExtendedRedis`](zmesh_base::feature::Feature).
    pub is_extended: bool,
    /// Whether the command may run a script.
    pub(crate) is_script: bool,
    pub(super) uses: Uses,
    pub(crate) events: EventRule,
    pub(crate) bound: WorkBound,
    pub(crate) run: CommandFn,
}

impl Command {
    /// The keys among `words`, which invoke this command.
    pub fn keys<'a>(&self, words: &'a [Bytes]) -> Answer<Vec<&'a Bytes>> {
        self.uses.keys(&mut Args::new(words))
    }

    /// Marks a command that feature level 3 does not have.
    pub(super) const fn extended(self) -> Self {
        Self { is_extended: true, ..self }
    }

    pub(super) const fn event(self, name: &'static str) -> Self {
        self.events(EventRule::Typed(name))
    }

    pub(super) const fn events(self, events: EventRule) -> Self {
        Self { events, ..self }
    }

    pub(super) const fn quick(self) -> Self {
        self.bound(WorkBound::Arguments)
    }

    pub(super) const fn bound(self, bound: WorkBound) -> Self {
        Self { bound, ..self }
    }

    pub(super) const fn unbounded(self) -> Self {
        self.bound(WorkBound::Unbounded)
    }
}

/// The keyspace notifications for each key that a command changes.
#[derive(Clone, Copy, Debug)]
pub(crate) enum EventRule {
    /// Like `Typed`, with a name that depends on the words of the command.
    Chosen(fn(&[Bytes]) -> &'static str),
    /// `expire` or `persist`, if the expiry has changed.
    Expiry,
    /// An event in the generic class.
    Generic(&'static str),
    None,
    /// The generic events of the old key and of the new one.
    Rename([&'static str; 2]),
    /// The events of the source and of the target of an element.
    Transfer(fn(&[Bytes]) -> [&'static str; 2]),
    /// An event in the class of the key's type. By default, it has the name of the command.
    Typed(&'static str),
}

/// What bounds the work of a command.
#[derive(Clone, Copy, Debug)]
pub(crate) enum WorkBound {
    /// Its own size, and that of one value.
    Arguments,
    /// `Arguments` if its second argument passes this test, and otherwise `Collections`.
    ArgumentsIf(fn(Option<&[u8]>) -> bool),
    /// The rows of the collections that it names. This is the default.
    Collections,
    /// The size of a payload, which is decoded before any work is counted.
    Payload,
    Unbounded,
}

pub(super) const fn read(name: &'static str, arity: i8, uses: Uses, run: CommandFn) -> Command {
    Command {
        name,
        arity,
        is_write: false,
        shrinks: false,
        priority: SpacePriority::Ordinary,
        is_extended: false,
        is_script: false,
        uses,
        events: EventRule::Typed(name),
        bound: WorkBound::Collections,
        run,
    }
}

pub(super) const fn write(name: &'static str, arity: i8, uses: Uses, run: CommandFn) -> Command {
    Command { is_write: true, ..read(name, arity, uses, run) }
}

/// A command about scripts. It counts as a write, because the leader prepares only those.
pub(super) const fn scripted(name: &'static str, arity: i8, uses: Uses, run: CommandFn) -> Command {
    Command { is_script: true, ..write(name, arity, uses, run).extended() }
}

/// A write that deletes data.
pub(super) const fn shrink(name: &'static str, arity: i8, uses: Uses, run: CommandFn) -> Command {
    Command { shrinks: true, ..consume(name, arity, uses, run) }
}

/// A write by which a consumer drains a queue.
pub(super) const fn consume(name: &'static str, arity: i8, uses: Uses, run: CommandFn) -> Command {
    Command { priority: SpacePriority::Consumer, ..write(name, arity, uses, run) }
}

/// A write that takes a lock or sets an expiry.
pub(super) const fn transient(
    name: &'static str,
    arity: i8,
    uses: Uses,
    run: CommandFn,
) -> Command {
    Command { priority: SpacePriority::Transient, ..write(name, arity, uses, run) }
}
