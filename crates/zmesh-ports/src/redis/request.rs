//! Resolves a command by name and decides where it runs.
//!
//! Pure.

use bytes::Bytes;

use super::topics;
use crate::kv::redis::args::Args;
use crate::kv::redis::commands;
use crate::kv::redis::reply::Answer;

/// The commands that the port handles in addition to the store's, with their arity, by name.
pub(super) const PORT_COMMANDS: &[(&str, i8)] = &[
    ("acl", -2),
    ("auth", -2),
    ("client", -2),
    ("command", -1),
    ("config", -2),
    ("discard", 1),
    ("echo", 2),
    ("exec", 1),
    ("function", -2),
    ("hello", -1),
    ("info", -1),
    ("multi", 1),
    ("ping", -1),
    ("psubscribe", -2),
    ("publish", 3),
    ("pubsub", -2),
    ("punsubscribe", -1),
    ("quit", -1),
    ("readonly", 1),
    ("readwrite", 1),
    ("reset", 1),
    ("role", 1),
    ("script", -2),
    ("select", 2),
    ("sentinel", -2),
    ("slowlog", -2),
    ("spublish", 3),
    ("ssubscribe", -2),
    ("subscribe", -2),
    ("sunsubscribe", -1),
    ("time", 1),
    ("unsubscribe", -1),
    ("unwatch", 1),
    ("wait", 3),
    ("waitaof", 4),
    ("watch", -2),
];

/// Those of them that the store has too.
const SHARED_COMMANDS: [&str; 2] = ["script", "select"];

/// A client command.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) name: &'static str,
    pub(super) executor: Executor,
    pub(super) is_write: bool,
    pub(super) words: Vec<Bytes>,
}

/// Where a command runs.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Executor {
    Log,
    Port,
    Store,
}

/// The name and arity of the command that `words` invoke, if clients may call it.
pub(super) fn signature(words: &[Bytes]) -> Option<(&'static str, i8)> {
    let word = words.first().filter(|word| !word.starts_with(b"_"))?;
    port_command(word).or_else(|| commands::named(word).map(|it| (it.name, it.arity)))
}

fn port_command(word: &[u8]) -> Option<(&'static str, i8)> {
    let initial = |name: &str| name.as_bytes()[0];
    let first = word.first()?.to_ascii_lowercase();
    let from = &PORT_COMMANDS[PORT_COMMANDS.partition_point(|it| initial(it.0) < first)..];
    let mut alike = from.iter().take_while(|it| initial(it.0) == first);
    alike.find(|(name, _)| word.eq_ignore_ascii_case(name.as_bytes())).copied()
}

impl Request {
    /// Takes the words, unless it fails.
    pub(super) fn new(words: &mut Vec<Bytes>) -> Answer<Self> {
        // Clients may not call internal commands, because the port trusts and stores their results.
        if words[0].starts_with(b"_") {
            return Err(commands::unknown(words));
        }
        let stored = commands::named(&words[0]);
        let may_be_own = stored.is_none_or(|it| SHARED_COMMANDS.contains(&it.name));
        let own = may_be_own.then(|| port_command(&words[0])).flatten();
        if let Some((name, arity)) = own {
            Args::new(words).check_arity(arity)?;
            // Of `SCRIPT`, only `KILL` is the port's, so that it does not wait behind the script.
            let is_kill = || words.len() == 2 && words[1].eq_ignore_ascii_case(b"kill");
            if name != "script" || is_kill() {
                let words = std::mem::take(words);
                return Ok(Self { name, executor: Executor::Port, is_write: false, words });
            }
        }
        let Some(command) = stored else { return Err(commands::unknown(words)) };
        Args::new(words).check_arity(command.arity)?;
        let executor = if topics::targets_topic(command.name, words) {
            Executor::Log
        } else {
            Executor::Store
        };
        Ok(Self {
            name: command.name,
            executor,
            is_write: command.is_write,
            words: std::mem::take(words),
        })
    }

    /// Returns whether the command cannot be part of a transaction, for example because it changes
    /// the connection state.
    pub(super) fn is_forbidden_in_transaction(&self) -> bool {
        self.executor == Executor::Log
            || self.name.ends_with("subscribe")
            || matches!(self.name, "auth" | "hello" | "multi" | "watch")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shared_commands_are_those_in_both_tables() {
        let names = PORT_COMMANDS.iter().map(|(name, _)| *name);
        let shared = names.filter(|name| commands::named(name.as_bytes()).is_some());
        assert_eq!(Vec::from_iter(shared), SHARED_COMMANDS);
    }
}
