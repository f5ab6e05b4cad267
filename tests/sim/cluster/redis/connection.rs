//! A client connection: sends random commands as a Redis session does, and records them.

use std::sync::Arc;

use bytes::Bytes;
use zmesh::kv::Kv;
use zmesh::{Effect, ErrorCode};
use zmesh_ports::tcp::RedisStore;
use zmesh_server::kv::redis::batch::{BatchEnd, RedisBatch};
use zmesh_server::kv::redis::reply::ErrorClass;
use zmesh_testkit::plan::ms;

use super::history::{Command, History, KEYS, Outcome, Reply, Request};
use super::scenario::Activity;

/// The longest pause between two activities, in milliseconds.
const PAUSE_MAX: u64 = 350;

pub(super) struct Connection {
    pub(super) name: String,
    pub(super) kv: Kv,
    pub(super) store: Arc<RedisStore>,
    pub(super) history: History,
    pub(super) rng: fastrand::Rng,
}

impl Connection {
    /// Runs until the history closes.
    pub(super) async fn run(mut self, activities: Vec<Activity>) {
        loop {
            self.pause(PAUSE_MAX).await;
            if self.history.is_closing() {
                return;
            }
            let activity = activities[self.rng.usize(..activities.len())];
            self.perform(activity).await;
        }
    }

    /// Reads the value and the TTL of every key, and retries until each read is answered.
    pub(super) async fn read_all(self) {
        for key in 0..KEYS {
            let mut reply = self.read(Command::Get(key)).await;
            if reply == Reply::WrongType {
                reply = self.read(Command::Lrange(key)).await;
            }
            if reply != Reply::Nil {
                self.read(Command::Pttl(key)).await;
            }
        }
    }

    async fn read(&self, command: Command) -> Reply {
        loop {
            if let Outcome::Answered(mut replies) = self.send(command).await {
                return replies.remove(0);
            }
            tokio::time::sleep(ms(50)).await;
        }
    }

    async fn perform(&mut self, activity: Activity) {
        let (key, value, ttl) = self.arguments();
        let command = match activity {
            Activity::CreateAndDelete => {
                self.send(Command::Set(key, value, None)).await;
                Command::Del(key)
            }
            Activity::Delete => Command::Del(key),
            Activity::Exists => Command::Exists(key),
            Activity::Expire => Command::Pexpire(key, ttl),
            Activity::Get => Command::Get(key),
            Activity::Increment => Command::Incr(key),
            Activity::Keys => Command::Keys,
            Activity::List => match self.rng.u8(..4) {
                0 => Command::Lpop(key),
                1 => Command::Lrange(key),
                2 => Command::Rpush(key, value),
                _ => {
                    self.send(Command::Rpush(key, value)).await;
                    Command::Pexpire(key, ttl)
                }
            },
            Activity::Lock => match self.send(Command::SetNx(key, value, ttl)).await {
                Outcome::Answered(replies) if replies == [Reply::Ok] => Command::Pttl(key),
                Outcome::Aborted | Outcome::Answered(_) | Outcome::Refused | Outcome::Unknown => {
                    return;
                }
            },
            Activity::NativeGet => return self.native_get(key).await,
            Activity::NativeSet => {
                let ttl = (self.rng.u8(..4) > 0).then_some(ttl);
                return self.native_set(key, value, ttl).await;
            }
            Activity::Persist => Command::Persist(key),
            Activity::Rename => Command::Rename(key, (key + self.rng.usize(1..KEYS)) % KEYS),
            Activity::Set => Command::Set(key, value, (self.rng.u8(..4) > 0).then_some(ttl)),
            Activity::SetKeepTtl => Command::SetKeepTtl(key, value),
            Activity::Transaction => return self.transact(key).await,
            Activity::Ttl => Command::Pttl(key),
        };
        self.send(command).await;
    }

    /// A key, a value that is almost certainly unique, and a TTL.
    fn arguments(&mut self) -> (usize, i64, u64) {
        (self.rng.usize(..KEYS), self.rng.i64(1..1_000_000) * 100, self.rng.u64(200..1_200))
    }

    async fn transact(&mut self, watched: usize) {
        let watch = self.history.begin(&self.name, Request::Watch(watched));
        let commands = vec![words(&format!("_watch k{watched}"))];
        let answer = self
            .store
            .run(&mut RedisBatch { commands, ..RedisBatch::default() }, false, None)
            .await;
        let Ok(answer) = answer else { return self.history.end(watch, Outcome::Refused) };
        self.history.end(watch, Outcome::Answered(Vec::new()));
        self.pause(PAUSE_MAX / 2).await;
        self.send(Command::Get(watched)).await;
        self.pause(PAUSE_MAX / 2).await;
        let (key, value, ttl) = self.arguments();
        let commands = match self.rng.u8(..4) {
            0 => vec![Command::Set(watched, value, Some(ttl))],
            1 => vec![Command::Incr(key), Command::Del(watched)],
            2 => vec![Command::Get(watched), Command::SetNx(key, value, ttl)],
            _ => vec![Command::Exists(key), Command::Pttl(watched)],
        };
        let position =
            self.history.begin(&self.name, Request::Exec { watch, commands: commands.clone() });
        self.history.end(position, self.run_batch(&commands, Some(answer.numbered)).await);
    }

    async fn send(&self, command: Command) -> Outcome {
        let position = self.history.begin(&self.name, Request::Command(command));
        let outcome = self.run_batch(&[command], None).await;
        self.history.end(position, outcome.clone());
        outcome
    }

    async fn run_batch(&self, commands: &[Command], watched: Option<Vec<(u64, Bytes)>>) -> Outcome {
        let is_write = commands.iter().any(|command| command.is_write());
        let cluster = watched.as_ref().and_then(|_| self.kv.client().cluster());
        let commands = commands.iter().map(|command| words(&command.text())).collect();
        let mut batch = RedisBatch { watched, commands, ..RedisBatch::default() };
        match self.store.run(&mut batch, is_write, cluster).await {
            Ok(outcome) if outcome.end == BatchEnd::Conflict => Outcome::Aborted,
            Ok(outcome) => {
                Outcome::Answered(outcome.replies.iter().map(|it| Reply::parse(it)).collect())
            }
            Err(error) => self.failure(error.text(), error.class() == ErrorClass::Uncertain),
        }
    }

    async fn native_get(&self, key: usize) {
        let position = self.begin_native(Command::Get(key));
        let reply = match self.kv.get(format!("k{key}")).await {
            Ok(entry) => Ok(entry.map_or(Reply::Nil, |entry| Reply::parse(&entry.value))),
            Err(error) if error.code() == ErrorCode::WrongType => Ok(Reply::WrongType),
            Err(error) => Err(error),
        };
        self.end_native(position, reply);
    }

    async fn native_set(&self, key: usize, value: i64, ttl: Option<u64>) {
        let position = self.begin_native(Command::Set(key, value, ttl));
        let mut set = self.kv.set(format!("k{key}"), value.to_string());
        if let Some(ttl) = ttl {
            set = set.ttl(ms(ttl));
        }
        self.end_native(position, set.await.map(|_| Reply::Ok));
    }

    fn begin_native(&self, command: Command) -> usize {
        self.history.begin(&format!("{} (native)", self.name), Request::Command(command))
    }

    fn end_native(&self, position: usize, reply: Result<Reply, zmesh::kv::Error>) {
        let outcome = match reply {
            Ok(reply) => Outcome::Answered(vec![reply]),
            Err(error) => self.failure(&error.to_string(), error.effect() == Effect::Unknown),
        };
        self.history.end(position, outcome);
    }

    fn failure(&self, error: &str, may_have_effect: bool) -> Outcome {
        self.history.trace.line(format_args!("{}: {error}", self.name));
        if may_have_effect { Outcome::Unknown } else { Outcome::Refused }
    }

    async fn pause(&mut self, longest: u64) {
        tokio::time::sleep(ms(self.rng.u64(..longest))).await;
    }
}

fn words(command: &str) -> Vec<Bytes> {
    command.split(' ').map(|word| Bytes::copy_from_slice(word.as_bytes())).collect()
}
