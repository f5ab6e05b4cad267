//! Shell: A connection to the source or the target of an import. No error shows its password.

use std::collections::BTreeSet;
use std::time::Duration;

use redis::{Cmd, Connection, FromRedisValue, ProtocolVersion, RedisError, Value, cmd};

use super::url::ServerUrl;
use crate::cli::output::failure::{Exit, Failure};

const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct RedisServer {
    /// Its part in the import and its address.
    name: String,
    client: redis::Client,
    timeout: Duration,
    connection: Connection,
    selected: i64,
    /// The database that its URL names.
    pub(super) database: Option<i64>,
}

/// A key as the source describes it.
pub(super) struct SourceKey {
    pub(super) name: Vec<u8>,
    pub(super) kind: String,
    /// An estimate, or zero.
    pub(super) bytes: u64,
}

/// Why a key was not read or written.
pub(super) enum KeyError {
    /// The import cannot continue.
    Failed(Failure),
    /// The server has replied with this error.
    Refused(String),
}

impl From<Failure> for KeyError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl SourceKey {
    pub(super) fn command(&self, name: &str, rest: &[&str]) -> Cmd {
        let mut command = Cmd::new();
        command.arg(Vec::from_iter(name.split(' '))).arg(&self.name).arg(rest);
        command
    }
}

impl RedisServer {
    pub(super) fn connect(url: ServerUrl, timeout: Duration) -> Result<Self, Failure> {
        let ServerUrl { part, info, database } = url;
        let name = format!("the {part} {}", info.addr());
        let settings = info.redis_settings().clone().set_protocol(ProtocolVersion::RESP2);
        let failed = |error| failure(&name, &error);
        let client = redis::Client::open(info.set_redis_settings(settings)).map_err(failed)?;
        let connection = open(&client, timeout).map_err(failed)?;
        Ok(Self { name, client, timeout, connection, selected: 0, database })
    }

    /// Replaces the connection, and selects the same database.
    pub(super) fn reconnect(&mut self) -> Result<(), Failure> {
        self.connection =
            open(&self.client, self.timeout).map_err(|it| failure(&self.name, &it))?;
        self.select(self.selected)
    }

    pub(super) fn ask(&mut self, command: Cmd) -> Result<Value, KeyError> {
        Ok(self.ask_all([command])?.pop().unwrap_or(Value::Nil))
    }

    /// Like [`pipeline`](Self::pipeline), but fails with the first reply that is an error.
    pub(super) fn ask_all(
        &mut self,
        commands: impl IntoIterator<Item = Cmd>,
    ) -> Result<Vec<Value>, KeyError> {
        let mut replies = Vec::new();
        let received = self.exchange(commands, &mut replies);
        match replies.iter().find_map(error) {
            Some(error) => Err(KeyError::Refused(error)),
            None => Ok(received.map(|()| replies)?),
        }
    }

    pub(super) fn query<T: FromRedisValue>(&mut self, command: &Cmd) -> Result<T, Failure> {
        command.query(&mut self.connection).map_err(|error| failure(&self.name, &error))
    }

    /// Returns a reply for each command, which may be an [`error`].
    pub(super) fn pipeline(
        &mut self,
        commands: impl IntoIterator<Item = Cmd>,
    ) -> Result<Vec<Value>, Failure> {
        let mut replies = Vec::new();
        self.exchange(commands, &mut replies).map(|()| replies)
    }

    /// Sends commands, and adds their replies as far as they arrive.
    fn exchange(
        &mut self,
        commands: impl IntoIterator<Item = Cmd>,
        replies: &mut Vec<Value>,
    ) -> Result<(), Failure> {
        let mut packed = Vec::new();
        let mut count = 0;
        for command in commands {
            command.write_packed_command(&mut packed);
            count += 1;
        }
        if count == 0 {
            return Ok(());
        }
        let sent = self.connection.send_packed_command(&packed);
        let receive = |_| self.connection.recv_response().map(|reply| replies.push(reply));
        let received = sent.and_then(|()| (0..count).try_for_each(receive));
        received.map_err(|error| failure(&self.name, &error))
    }

    /// The words of a reply; none if the server does not have the command, or denies it.
    pub(super) fn words(&mut self, command: &[&str]) -> Result<Vec<Vec<u8>>, Failure> {
        let mut asked = Cmd::new();
        asked.arg(command);
        let replies = self.pipeline([asked])?.into_iter();
        Ok(replies.filter(|reply| error(reply).is_none()).flat_map(words_of).collect())
    }

    pub(super) fn info(&mut self, section: &str) -> Result<String, Failure> {
        self.query(cmd("INFO").arg(section))
    }

    pub(super) fn select(&mut self, database: i64) -> Result<(), Failure> {
        self.selected = database;
        self.query(cmd("SELECT").arg(database))
    }

    /// The databases that have keys.
    pub(super) fn databases(&mut self) -> Result<Vec<i64>, Failure> {
        let number = |line: &str| line.strip_prefix("db")?.split_once(':')?.0.parse().ok();
        Ok(self.info("keyspace")?.lines().filter_map(number).collect())
    }

    /// The keys of the selected database. A scan may repeat some, but this does not.
    pub(super) fn keys(&mut self) -> Result<Vec<Vec<u8>>, Failure> {
        let mut all = BTreeSet::new();
        let mut cursor = 0_u64;
        loop {
            let page: (u64, Vec<Vec<u8>>) =
                self.query(cmd("SCAN").arg(cursor).arg("COUNT").arg(1_000))?;
            all.extend(page.1);
            cursor = page.0;
            if cursor == 0 {
                return Ok(all.into_iter().collect());
            }
        }
    }

    pub(super) fn describe(&mut self, names: &[Vec<u8>]) -> Result<Vec<SourceKey>, Failure> {
        let key = |name: &Vec<u8>| SourceKey { name: name.clone(), kind: String::new(), bytes: 0 };
        let mut keys = Vec::from_iter(names.iter().map(key));
        let reads =
            keys.iter().flat_map(|key| ["TYPE", "MEMORY USAGE"].map(|it| key.command(it, &[])));
        let replies = self.pipeline(reads)?;
        for (key, [kind, bytes]) in keys.iter_mut().zip(replies.as_chunks().0) {
            key.kind = String::from_redis_value_ref(kind).unwrap_or_default();
            key.bytes = u64::from_redis_value_ref(bytes).unwrap_or(0);
        }
        Ok(keys)
    }
}

/// The text of a reply that is an error.
pub(super) fn error(reply: &Value) -> Option<String> {
    let Value::ServerError(error) = reply else { return None };
    Some(format!("{} {}", error.code(), error.details().unwrap_or_default()))
}

/// The elements of a reply that is an array.
pub(super) fn items(reply: Value) -> Vec<Value> {
    reply.into_sequence().unwrap_or_default()
}

/// The strings and numbers in a reply, however they are nested.
pub(super) fn words_of(reply: Value) -> Vec<Vec<u8>> {
    if let Value::Array(all) = reply {
        all.into_iter().flat_map(words_of).collect()
    } else if let Value::BulkString(bytes) = reply {
        vec![bytes]
    } else if let Value::Int(number) = reply {
        vec![number.to_string().into_bytes()]
    } else {
        vec![format!("{reply:?}").into_bytes()]
    }
}

fn open(client: &redis::Client, timeout: Duration) -> Result<Connection, RedisError> {
    let connection = client.get_connection_with_timeout(timeout.min(CONNECT_TIMEOUT))?;
    connection.set_read_timeout(Some(timeout))?;
    connection.set_write_timeout(Some(timeout)).map(|()| connection)
}

fn failure(server: &str, error: &RedisError) -> Failure {
    let exit = if error.is_io_error() { Exit::Unreachable } else { Exit::Refused };
    Failure::new(exit, format!("{server}: {error}"))
}
