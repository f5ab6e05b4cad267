//! The cases: which operation is measured, at which concurrency, and on which systems.

use Operation::{Append, Get, GetMany, Job, Pipeline, Request, Set, SetMany};
use Peer::{
    Etcd, Floor, Jetstream, JetstreamKv, JetstreamSynced, Nats, NatsPort, Ordered, ReadsLast,
    RedisPort, Relayed, Unencrypted, Valkey, ValkeyWaiting, Zmesh,
};

/// Each has a name, an operation, (operations in flight, connections), and systems.
pub(crate) const CASES: [Case; 27] = [
    case("request", SMALL, (1, 1), &[Zmesh, Nats, Unencrypted, Floor]),
    case("request, 64 clients", SMALL, (64, 64), &[Zmesh, Nats]),
    case("request, 64 in flight", SMALL, (64, 1), &[Zmesh, Nats]),
    case("request, 64 kB", Request(&LARGE), (1, 1), &[Zmesh, Nats, Unencrypted]),
    case("relayed request", SMALL, (1, 1), &[Relayed, Nats]),
    case("relayed request, 64 in flight", SMALL, (64, 1), &[Relayed, Nats]),
    case("set", Set, (1, 1), &[Zmesh, Etcd, ValkeyWaiting, JetstreamKv, Floor]),
    case("set, 64 in flight", Set, (64, 8), STORES),
    case("get", Get, (1, 1), &[Zmesh, Etcd, Valkey, Floor]),
    case("get, 64 in flight", Get, (64, 8), &[Zmesh, Etcd]),
    case("set_many, 16 keys", SetMany, (1, 1), &[Zmesh, Etcd]),
    case("get_many, 16 keys", GetMany, (1, 1), &[Zmesh, Etcd]),
    case("append", Append, (1, 1), &[Zmesh, JetstreamSynced, Jetstream]),
    case("append, 256 in flight", Append, (256, 8), &[Zmesh, JetstreamSynced, Jetstream]),
    case("jobs, 256 in flight", Job, (256, 1), &[Zmesh, JetstreamSynced, Ordered]),
    case("jobs, 1,024 in flight", Job, (1_024, 1), &[Zmesh, JetstreamSynced, Ordered]),
    case("jobs, 2,048 in flight", Job, (2_048, 1), &[Zmesh, JetstreamSynced, Ordered]),
    case("redis set, 50 x 1", Set, (50, 50), REDIS),
    case("redis get, 50 x 1", Get, (50, 50), REDIS),
    case("redis set, 50 x 16", Pipeline(&[Command::Set]), (50, 50), REDIS),
    case("redis get, 50 x 16", Pipeline(&[Command::Get]), (50, 50), REDIS),
    case("redis mixed, 50 x 16", MIXED, (50, 50), &[RedisPort, Valkey, ReadsLast]),
    case("redis lpush, 50 x 16", Pipeline(&[Command::Lpush]), (50, 50), REDIS),
    case("redis hset, 50 x 16", Pipeline(&[Command::Hset]), (50, 50), REDIS),
    case("redis zadd, 50 x 16", Pipeline(&[Command::Zadd]), (50, 50), REDIS),
    case("nats request", SMALL, (1, 1), &[NatsPort, Nats]),
    case("nats request, 64 clients", SMALL, (64, 64), &[NatsPort, Nats]),
];

const REDIS: &[Peer] = &[RedisPort, Valkey];
const STORES: &[Peer] = &[Zmesh, Etcd, ValkeyWaiting, JetstreamKv, Unencrypted];
const MIXED: Operation = Pipeline(&[Command::Set, Command::Get]);
const SMALL: Operation = Request(&VALUE);
static LARGE: [u8; 64_000] = [0xA5; 64_000];
/// The value, record or payload of every other case.
pub(crate) const VALUE: [u8; 128] = [0xA5; 128];
/// Commands per pipeline, and keys per batch.
const BATCH: usize = 16;

#[derive(Clone, Copy)]
pub(crate) struct Case {
    pub(crate) name: &'static str,
    pub(crate) operation: Operation,
    /// The number of concurrent operations.
    pub(crate) in_flight: usize,
    /// The number of connections, or zmesh nodes, that the operations share. A Redis connection is
    /// never shared, because `WAIT` blocks it.
    pub(crate) connections: usize,
    /// The first is compared with each of the others.
    pub(crate) peers: &'static [Peer],
}

const fn case(
    name: &'static str,
    operation: Operation,
    (in_flight, connections): (usize, usize),
    peers: &'static [Peer],
) -> Case {
    Case { name, operation, in_flight, connections, peers }
}

/// The measured operation.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Operation {
    Append,
    Get,
    GetMany,
    /// An append, its delivery to a worker, and its acknowledgement.
    Job,
    /// A Redis pipeline that repeats these commands.
    Pipeline(&'static [Command]),
    /// A request whose reply echoes this payload.
    Request(&'static [u8]),
    Set,
    SetMany,
}

impl Operation {
    /// The number of operations that it counts as.
    pub(crate) fn count(self) -> usize {
        if matches!(self, GetMany | Pipeline(_) | SetMany) { BATCH } else { 1 }
    }

    /// Whether the keys must exist beforehand.
    pub(crate) fn reads(self) -> bool {
        matches!(self, Get | GetMany)
            || matches!(self, Pipeline(commands) if commands.contains(&Command::Get))
    }
}

/// A Redis command.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Command {
    Get,
    Hset,
    Lpush,
    Set,
    Zadd,
}

/// A system under test.
#[derive(Clone, Copy, Eq, PartialEq)]
pub(crate) enum Peer {
    Etcd,
    /// The lower bound; see [`floor`](super::floor).
    Floor,
    /// Syncs every two minutes, which is its default.
    Jetstream,
    JetstreamKv,
    JetstreamSynced,
    Nats,
    NatsPort,
    /// zmesh with a consumer group that is ordered by key.
    Ordered,
    /// The Redis port, with each pipeline's reads after its writes, where followers skip them.
    ReadsLast,
    RedisPort,
    /// zmesh with a responder that only dials, on a thread of its own like that for NATS.
    Relayed,
    /// zmesh without keys, but with the client's runtime of the deployed setup.
    Unencrypted,
    /// Syncs every write, and does not wait for its replicas.
    Valkey,
    /// Syncs every write, and gets `WAIT 1` after each.
    ValkeyWaiting,
    Zmesh,
}

impl Peer {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Etcd => "etcd",
            Floor => "floor",
            Jetstream => "jetstream",
            JetstreamKv => "jetstream kv",
            JetstreamSynced => "jetstream synced",
            Nats => "nats",
            NatsPort => "zmesh --nats",
            Ordered => "zmesh, ordered",
            ReadsLast => "zmesh, reads last",
            RedisPort => "zmesh --redis",
            Relayed => "zmesh, relayed",
            Unencrypted => "zmesh, unencrypted",
            Valkey => "valkey",
            ValkeyWaiting => "valkey, WAIT 1",
            Zmesh => "zmesh",
        }
    }

    /// Whether the comparison means something in this setup.
    pub(crate) fn belongs_to(self, setup: Setup) -> bool {
        !matches!((self, setup), (Floor, Setup::Deployed) | (Unencrypted, Setup::Loopback))
    }
}

/// The configuration of all systems: a column of the results.
#[derive(Clone, Copy, Debug, Eq, PartialEq, clap::ValueEnum)]
pub(crate) enum Setup {
    /// Encrypted links, and the client on tokio's multi-thread runtime.
    Deployed,
    /// The best case: no encryption, and the client on a current-thread runtime.
    Loopback,
}

impl Setup {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Deployed => "deployed",
            Self::Loopback => "loopback",
        }
    }
}

/// The keys of a batch. They are distinct, because etcd refuses to write a key twice in one.
pub(crate) fn batch_keys(mut number: impl FnMut() -> u64) -> Vec<String> {
    let mut numbers = Vec::with_capacity(BATCH);
    while numbers.len() < BATCH {
        let next = number();
        if !numbers.contains(&next) {
            numbers.push(next);
        }
    }
    numbers.into_iter().map(key_name).collect()
}

/// A key of 16 bytes.
pub(crate) fn key_name(number: u64) -> String {
    format!("key-{number:012}")
}
