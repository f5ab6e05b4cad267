//! The Redis client. It sends the commands of `valkey-benchmark -r`, and allocates nothing for
//! them: a slow client would hide the difference between two servers.

use std::io::Write as _;

use tokio::io::{AsyncBufReadExt, AsyncReadExt};

use super::cases::{Command, Operation, Peer, VALUE};
use super::connection::{Connection, Endpoint, SECRET, send};

pub(crate) struct Slot {
    connection: Connection,
    peer: Peer,
    /// The commands to send, and then the latest reply.
    buffer: Vec<u8>,
}

impl Slot {
    /// Connects and authenticates. Returns `None` if the server is not ready.
    pub(crate) async fn connect(server: &Endpoint, peer: Peer) -> Option<Self> {
        let connection = server.secure(server.dial().await?, None).await?;
        let mut slot = Self { connection, peer, buffer: Vec::new() };
        (slot.call(&[b"AUTH", SECRET.as_bytes()]).await? == b"+OK").then_some(slot)
    }

    /// Sends the operation in one write, with a new `number` for each key, member and score.
    pub(crate) async fn run(&mut self, operation: Operation, mut number: impl FnMut() -> u64) {
        let pattern: &[Command] = match operation {
            Operation::Get => &[Command::Get],
            Operation::Pipeline(pattern) => pattern,
            Operation::Set => &[Command::Set],
            Operation::Append
            | Operation::GetMany
            | Operation::Job
            | Operation::Request(_)
            | Operation::SetMany => panic!("no Redis case"),
        };
        let count = operation.count();
        let peer = self.peer;
        let commands = (0..count).map(|at| {
            if peer == Peer::ReadsLast {
                pattern[at * pattern.len() / count]
            } else {
                pattern[at % pattern.len()]
            }
        });
        let waits = peer == Peer::ValkeyWaiting;
        self.buffer.clear();
        for command in commands.clone() {
            self.push_command(command, &mut number);
        }
        if waits {
            self.push(&[b"WAIT", b"1", b"0"]);
        }
        send(&mut self.connection, &self.buffer).await.unwrap();
        for command in commands {
            let reply = self.reply().await.unwrap();
            let is_right = match command {
                Command::Get => reply == VALUE,
                Command::Hset | Command::Lpush | Command::Zadd => reply.starts_with(b":"),
                Command::Set => reply == b"+OK",
            };
            assert!(is_right, "{command:?}: {}", String::from_utf8_lossy(reply));
        }
        if waits {
            let replicas = self.reply().await.unwrap();
            assert!(replicas == b":1" || replicas == b":2", "{replicas:?}");
        }
    }

    /// Sends a command and returns its reply, or `None` if the connection is closed.
    pub(crate) async fn call(&mut self, words: &[&[u8]]) -> Option<&[u8]> {
        self.buffer.clear();
        self.push(words);
        send(&mut self.connection, &self.buffer).await?;
        self.reply().await
    }

    fn push_command(&mut self, command: Command, mut number: impl FnMut() -> u64) {
        let key = *b"key:000000000000";
        let element = *b"element:000000000000";
        match command {
            Command::Get => self.push(&[b"GET", &numbered(key, number())]),
            Command::Hset => self.push(&[b"HSET", b"myhash", &numbered(element, number()), &VALUE]),
            Command::Lpush => self.push(&[b"LPUSH", b"mylist", &VALUE]),
            Command::Set => self.push(&[b"SET", &numbered(key, number()), &VALUE]),
            Command::Zadd => {
                let score = numbered([b'0'; 12], number());
                self.push(&[b"ZADD", b"myzset", &score, &numbered(element, number())]);
            }
        }
    }

    fn push(&mut self, words: &[&[u8]]) {
        write!(self.buffer, "*{}\r\n", words.len()).unwrap();
        for word in words {
            write!(self.buffer, "${}\r\n", word.len()).unwrap();
            self.buffer.extend_from_slice(word);
            self.buffer.extend_from_slice(b"\r\n");
        }
    }

    /// Reads the contents of a bulk string, or the line of any other reply.
    async fn reply(&mut self) -> Option<&[u8]> {
        self.buffer.clear();
        self.connection.read_until(b'\n', &mut self.buffer).await.ok()?;
        let length = |digits| str::from_utf8(digits).ok()?.trim_end().parse::<usize>().ok();
        if let Some(bytes) = self.buffer.strip_prefix(b"$").and_then(length) {
            self.buffer.resize(bytes + 2, 0);
            self.connection.read_exact(&mut self.buffer).await.ok()?;
        }
        self.buffer.strip_suffix(b"\r\n")
    }
}

/// Replaces the trailing zeros of `word` with `number`.
fn numbered<const N: usize>(mut word: [u8; N], number: u64) -> [u8; N] {
    let digits = number.checked_ilog10().map_or(1, |power| power as usize + 1);
    write!(&mut word[N - digits..], "{number}").unwrap();
    word
}
