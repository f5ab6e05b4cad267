//! What the workload and its checks agree on: the roles of the clients, and the subjects, keys and
//! topic that they use.

/// The number of clients.
pub const CLIENTS: usize = 4;
/// The number of clients that watch all keys.
pub const WATCHES: usize = 2;
/// The client that reads the topic from the start.
pub const READER: usize = 1;
/// The subject of the requests that clients send and every member answers.
pub const ECHO: &str = "echo";
/// The subject of the ticks that clients send.
pub const NOTE: &str = "note";
pub(crate) const REGISTER: &str = "register-";
/// The topic that clients append to.
pub const TOPIC: &str = "events";
/// The consumer group of [`TOPIC`].
pub const GROUP: &str = "workers";
/// The key that clients increment.
pub const COUNTER: &str = "counter";
/// The key of the final write. A watch that has seen this key has seen all writes.
pub const LAST: &str = "last";
/// The key that the lock holder writes.
pub const FENCED: &str = "fenced";

/// The index of the register with this key, if any.
pub(crate) fn register_of(key: &[u8]) -> Option<usize> {
    std::str::from_utf8(key).ok()?.strip_prefix(REGISTER)?.parse().ok()
}

pub(crate) fn number(value: &[u8]) -> u64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}
