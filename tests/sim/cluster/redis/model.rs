//! A sequential model of Redis keys that expire in real time.
//!
//! An operation takes effect at one point of its interval. A key that gets the TTL `d` at the point
//! `t` expires at one point between `t + d - slack` and `t + d + slack`. Neither point is known, so
//! the model keeps their bounds, and offers both successors where a key may or may not have
//! expired. An expiry is a write: it is final, and it aborts the transactions that watch the key.
//!
//! Pure. It shares no code with the store.

use super::history::{Command, KEYS, Operation, Outcome, Reply, Request};

/// How strict the model is.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rules {
    /// By how many milliseconds an expiry may be early or late.
    pub(super) slack: u64,
    /// Whether a change of a watched key must abort the transaction.
    pub(super) enforces_watch: bool,
}

#[derive(Clone, Debug, Default, Eq, Hash, PartialEq)]
pub(super) struct State {
    /// The earliest time at which the next operation can take effect.
    now: u64,
    keys: [Option<Key>; KEYS],
    /// The `WATCH` operations whose key has not changed: position in the history, and key.
    intact: Vec<(usize, usize)>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
struct Key {
    value: Value,
    /// The earliest and the latest time of its expiry.
    expiry: Option<(u64, u64)>,
}

#[derive(Clone, Debug, Eq, Hash, PartialEq)]
enum Value {
    List(Vec<i64>),
    Number(i64),
}

/// An operation that takes effect next, at the time `latest` or before.
#[derive(Clone, Copy)]
pub(super) struct Step<'a> {
    pub(super) position: usize,
    pub(super) operation: &'a Operation,
    pub(super) latest: u64,
    pub(super) rules: Rules,
}

impl State {
    /// The states in which the step can end with its recorded replies, each with the number of keys
    /// that expired before it.
    pub(super) fn successors(&self, step: Step<'_>) -> Vec<(Self, usize)> {
        let now = self.now.max(step.operation.start.ms);
        let mut states = vec![(Self { now, ..self.clone() }, 0)];
        for key in (0..KEYS).filter(|key| self.depends_on(&step.operation.request, *key)) {
            let Some((earliest, latest)) = self.expiry(key) else { continue };
            let mut expired = if earliest <= step.latest { states.clone() } else { Vec::new() };
            for (state, expiries) in &mut expired {
                state.now = state.now.max(earliest);
                state.write(key, None);
                *expiries += 1;
            }
            states.retain(|(state, _)| state.now <= latest);
            states.append(&mut expired);
        }
        states.retain_mut(|(state, _)| state.apply(step));
        states
    }

    pub(super) fn has_same_keys(&self, other: &Self) -> bool {
        self.keys == other.keys && self.intact == other.intact
    }

    /// Whether it matters to `request` that `key` has expired.
    fn depends_on(&self, request: &Request, key: usize) -> bool {
        match request {
            Request::Command(command) => reads(*command, key),
            Request::Exec { watch, commands } => {
                self.intact.contains(&(*watch, key)) || commands.iter().any(|it| reads(*it, key))
            }
            Request::Watch(watched) => *watched == key,
        }
    }

    /// Returns whether the model gives the recorded replies.
    fn apply(&mut self, step: Step<'_>) -> bool {
        let commands = match &step.operation.request {
            Request::Command(command) => std::slice::from_ref(command),
            Request::Exec { watch, commands } => {
                let is_intact = self.intact.iter().any(|(position, _)| position == watch);
                self.intact.retain(|(position, _)| position != watch);
                if step.rules.enforces_watch && !is_intact {
                    return false;
                }
                commands
            }
            Request::Watch(key) => {
                self.intact.push((step.position, *key));
                self.intact.sort_unstable();
                return true;
            }
        };
        let Outcome::Answered(replies) = &step.operation.outcome else {
            commands.iter().for_each(|command| drop(self.run(*command, None, step)));
            return true;
        };
        let mut pairs = commands.iter().zip(replies);
        commands.len() == replies.len()
            && pairs.all(|(command, reply)| self.run(*command, Some(reply), step) == *reply)
    }

    /// Runs a command. Only `PTTL`, which has many correct replies, looks at the `recorded` one.
    fn run(&mut self, command: Command, recorded: Option<&Reply>, step: Step<'_>) -> Reply {
        match command {
            Command::Del(key) => {
                let exists = self.keys[key].is_some();
                if exists {
                    self.write(key, None);
                }
                Reply::Number(exists.into())
            }
            Command::Exists(key) => Reply::Number(self.keys[key].is_some().into()),
            Command::Get(key) => match self.value(key) {
                None => Reply::Nil,
                Some(Value::List(_)) => Reply::WrongType,
                Some(Value::Number(number)) => Reply::Number(number),
            },
            Command::Incr(key) => match self.value(key).unwrap_or(Value::Number(0)) {
                Value::List(_) => Reply::WrongType,
                Value::Number(number) => {
                    self.set(key, Value::Number(number + 1), self.expiry(key));
                    Reply::Number(number + 1)
                }
            },
            Command::Keys => {
                let present = (0..).zip(&self.keys).filter(|(_, key)| key.is_some());
                Reply::Numbers(present.map(|(number, _)| number).collect())
            }
            Command::Lpop(key) => self.with_list(key, |list| {
                if list.is_empty() { Reply::Nil } else { Reply::Number(list.remove(0)) }
            }),
            Command::Lrange(key) => self.with_list(key, |list| Reply::Numbers(list.clone())),
            Command::Persist(key) if self.expiry(key).is_none() => Reply::Number(0),
            Command::Persist(key) => self.set_expiry(key, None),
            Command::Pexpire(key, ttl) => self.set_expiry(key, Some(self.after(ttl, step))),
            Command::Pttl(key) => self.remaining(key, recorded, step),
            Command::Rename(from, to) => {
                let Some(Key { value, expiry }) = self.keys[from].clone() else {
                    return Reply::NoSuchKey;
                };
                self.write(from, None);
                self.set(to, value, expiry)
            }
            Command::Rpush(key, value) => self.with_list(key, |list| {
                list.push(value);
                Reply::Number(list.len().try_into().unwrap())
            }),
            Command::Set(key, value, ttl) => {
                self.set(key, Value::Number(value), ttl.map(|ttl| self.after(ttl, step)))
            }
            Command::SetKeepTtl(key, value) => {
                self.set(key, Value::Number(value), self.expiry(key))
            }
            Command::SetNx(key, ..) if self.keys[key].is_some() => Reply::Nil,
            Command::SetNx(key, value, ttl) => {
                self.set(key, Value::Number(value), Some(self.after(ttl, step)))
            }
        }
    }

    /// Runs `PTTL`. A recorded TTL that fits the bounds of the expiry narrows them.
    fn remaining(&mut self, key: usize, recorded: Option<&Reply>, step: Step<'_>) -> Reply {
        let Some((earliest, latest)) = self.expiry(key) else {
            return Reply::Number(if self.keys[key].is_some() { -1 } else { -2 });
        };
        if let Some(Reply::Number(ttl @ 0..)) = recorded {
            let (from, to) = self.after(ttl.unsigned_abs(), step);
            if from <= latest && earliest <= to {
                self.keys[key].as_mut().unwrap().expiry =
                    Some((earliest.max(from), latest.min(to)));
                return Reply::Number(*ttl);
            }
        }
        Reply::Number(latest.saturating_sub(self.now).try_into().unwrap())
    }

    /// Runs `change` on a list. An empty list does not exist.
    fn with_list(&mut self, key: usize, change: impl FnOnce(&mut Vec<i64>) -> Reply) -> Reply {
        let mut list = match self.value(key) {
            None => Vec::new(),
            Some(Value::List(list)) => list,
            Some(Value::Number(_)) => return Reply::WrongType,
        };
        let length = list.len();
        let expiry = self.expiry(key);
        let reply = change(&mut list);
        if list.len() != length {
            self.write(key, (!list.is_empty()).then_some(Key { value: Value::List(list), expiry }));
        }
        reply
    }

    fn set_expiry(&mut self, key: usize, expiry: Option<(u64, u64)>) -> Reply {
        let Some(value) = self.value(key) else { return Reply::Number(0) };
        self.set(key, value, expiry);
        Reply::Number(1)
    }

    fn set(&mut self, key: usize, value: Value, expiry: Option<(u64, u64)>) -> Reply {
        self.write(key, Some(Key { value, expiry }));
        Reply::Ok
    }

    fn write(&mut self, key: usize, new: Option<Key>) {
        self.keys[key] = new;
        self.intact.retain(|(_, watched)| *watched != key);
    }

    /// The bounds of the time `ttl` after the step.
    fn after(&self, ttl: u64, step: Step<'_>) -> (u64, u64) {
        match step.rules.slack {
            // Equal bounds for all keys keep the search small.
            u64::MAX => (0, i64::MAX.unsigned_abs()),
            slack => ((self.now + ttl).saturating_sub(slack), step.latest + ttl + slack),
        }
    }

    fn value(&self, key: usize) -> Option<Value> {
        self.keys[key].as_ref().map(|key| key.value.clone())
    }

    fn expiry(&self, key: usize) -> Option<(u64, u64)> {
        self.keys[key].as_ref()?.expiry
    }
}

/// Whether the reply or the effect of `command` depends on `key`.
fn reads(command: Command, key: usize) -> bool {
    match command {
        Command::Keys => true,
        Command::Set(..) => false,
        Command::Del(read)
        | Command::Exists(read)
        | Command::Get(read)
        | Command::Incr(read)
        | Command::Lpop(read)
        | Command::Lrange(read)
        | Command::Persist(read)
        | Command::Pexpire(read, _)
        | Command::Pttl(read)
        | Command::Rename(read, _)
        | Command::Rpush(read, _)
        | Command::SetKeepTtl(read, _)
        | Command::SetNx(read, ..) => read == key,
    }
}
