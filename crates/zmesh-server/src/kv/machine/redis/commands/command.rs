//! The descriptor of a Redis command.
//!
//! Pure.

use super::super::args::Args;
use super::super::keyspace::Db;
use super::super::reply::Answer;

type Run = fn(&mut Db<'_>, &mut Args<'_>) -> Answer;

/// A command. If it returns an error, its changes are rolled back.
#[derive(Debug)]
pub struct Command {
    pub name: &'static str,
    /// The number of words, including the name; if negative, the minimum.
    pub arity: i8,
    /// Whether the command writes. Other commands are tried as a query first.
    pub is_write: bool,
    pub(crate) run: Run,
}

pub(super) const fn read(name: &'static str, arity: i8, run: Run) -> Command {
    Command { name, arity, is_write: false, run }
}

pub(super) const fn write(name: &'static str, arity: i8, run: Run) -> Command {
    Command { name, arity, is_write: true, run }
}
