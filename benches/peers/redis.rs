//! The Redis client, which speaks RESP.

use tokio::io::AsyncBufRead;

use super::pipe::{Incoming, Pipe, Protocol, block, line};
use super::{KEYS, Operation, PIPELINE, VALUE};

/// The subset of RESP with line and bulk string replies.
pub(crate) struct Resp;

impl Protocol for Resp {
    async fn read_message(reader: &mut (impl AsyncBufRead + Send + Unpin)) -> Option<Incoming> {
        let line = line(reader).await?;
        let reply = match line.strip_prefix('$').map(str::parse::<i64>) {
            Some(length) => match usize::try_from(length.ok()?) {
                Ok(bytes) => block(reader, bytes).await?,
                // A null bulk string.
                Err(_) => Vec::new(),
            },
            None => line.into_bytes(),
        };
        Some(Incoming::Reply(reply))
    }
}

#[derive(Clone)]
pub(crate) struct Slot {
    pipe: Pipe,
    /// Whether writes are followed by `WAIT 1`. zmesh always waits for its replicas.
    waits: bool,
}

impl Slot {
    pub(crate) async fn connect(port: u16, waits: bool) -> Option<Self> {
        Pipe::connect::<Resp>(port).await.map(|pipe| Self { pipe, waits })
    }

    pub(crate) async fn run(&self, operation: Operation, key: u64) {
        let (commands, sets) = match operation {
            Operation::Get => (1, 0),
            Operation::Set | Operation::Append | Operation::Job | Operation::Request => (1, 1),
            Operation::Pipeline { sets } => (PIPELINE, PIPELINE * sets / 100),
        };
        let send = |number: u64| {
            let key = format!("key-{:012}", (key + number * 157) % KEYS);
            self.pipe.request(match number < sets {
                true => command(&[b"SET", key.as_bytes(), &VALUE]),
                false => command(&[b"GET", key.as_bytes()]),
            })
        };
        let replies: Vec<_> = (0..commands).map(send).collect();
        let wait =
            (self.waits && sets > 0).then(|| self.pipe.request(command(&[b"WAIT", b"1", b"0"])));
        for (number, reply) in (0..).zip(replies) {
            let reply = reply.await.unwrap();
            // The key may not have been set yet.
            let is_right =
                if number < sets { reply == b"+OK" } else { reply.is_empty() || reply == VALUE };
            assert!(is_right, "{}", String::from_utf8_lossy(&reply));
        }
        if let Some(wait) = wait {
            let replicas = wait.await.unwrap();
            assert!(replicas == b":1" || replicas == b":2", "{replicas:?}");
        }
    }

    /// Sends a command and returns its reply, or `None` if the connection is closed.
    pub(crate) async fn call(&self, words: &[&[u8]]) -> Option<Vec<u8>> {
        self.pipe.request(command(words)).await.ok()
    }
}

fn command(words: &[&[u8]]) -> Vec<u8> {
    let mut bytes = format!("*{}\r\n", words.len()).into_bytes();
    for word in words {
        bytes.extend(format!("${}\r\n", word.len()).bytes());
        bytes.extend_from_slice(word);
        bytes.extend(b"\r\n");
    }
    bytes
}
