//! The descriptor of a Redis command.
//!
//! Pure.

use super::super::args::Args;
use super::super::db::Db;
use super::super::reply::Answer;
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
    pub(crate) run: CommandFn,
}

impl Command {
    /// Marks a command that feature level 3 does not have.
    pub(super) const fn extended(self) -> Self {
        Self { is_extended: true, ..self }
    }
}

pub(super) const fn read(name: &'static str, arity: i8, run: CommandFn) -> Command {
    Command {
        name,
        arity,
        is_write: false,
        shrinks: false,
        priority: SpacePriority::Ordinary,
        is_extended: false,
        is_script: false,
        run,
    }
}

pub(super) const fn write(name: &'static str, arity: i8, run: CommandFn) -> Command {
    Command { is_write: true, ..read(name, arity, run) }
}

/// A command about scripts. It counts as a write, because the leader prepares only those.
pub(super) const fn scripted(name: &'static str, arity: i8, run: CommandFn) -> Command {
    Command { is_script: true, ..write(name, arity, run).extended() }
}

/// A write that deletes data.
pub(super) const fn shrink(name: &'static str, arity: i8, run: CommandFn) -> Command {
    Command { shrinks: true, ..consume(name, arity, run) }
}

/// A write by which a consumer drains a queue.
pub(super) const fn consume(name: &'static str, arity: i8, run: CommandFn) -> Command {
    Command { priority: SpacePriority::Consumer, ..write(name, arity, run) }
}

/// A write that takes a lock or sets an expiry.
pub(super) const fn transient(name: &'static str, arity: i8, run: CommandFn) -> Command {
    Command { priority: SpacePriority::Transient, ..write(name, arity, run) }
}
