//! Fuzz targets for input from peers, clients, disks and configuration files. There is one function
//! per entry point. The code under test must not panic on any input, and the target checks the
//! result where possible.
//!
//! The fuzzers of `fuzz/` and the tests in `tests/api/fuzz.rs` call the same functions.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh::config::{PeerAddress, Period, Size, Written};
use zmesh::keys::{AllowList, PublicKey};
use zmesh::kv::KvMachine;
use zmesh::replica::Effects;
use zmesh::{Address, NodeId};
use zmesh_base::Time;
use zmesh_base::feature::{Feature, LEVEL_MAX};
use zmesh_commands::kv::table::{ClearKey, GetEntry, SetKey, StoreCommand, StoreQuery};
use zmesh_commands::log::Append;
use zmesh_commands::log::consumers::table::{
    ConsumerCommand, ConsumerQuery, FetchRecords, JoinGroup, ListConsumers, ListDead, ListGroups,
    SettleRecords,
};
use zmesh_commands::log::table::{
    GetCursor, GetTopic, ListCursors, ListTopics, LogCommand, LogQuery, NextDirty, ReadRecords,
    response_to,
};
use zmesh_log::{Groups, LogMachine};
use zmesh_mesh::wire::envelope::{Envelope, Kind, Limits};
use zmesh_mesh::wire::frame::Envelopes;
use zmesh_mesh::wire::system::System;
use zmesh_ports::tcp::{self, Decode, Decoded, RedisDecoder, Scanned};
use zmesh_protocol::codec::Row;
use zmesh_protocol::json;
use zmesh_protocol::pattern::Pattern;
use zmesh_protocol::payload::{self, Format};
use zmesh_protocol::replica::stamp::Stamp;
use zmesh_protocol::subject::Subject;
use zmesh_replica::{Core, NoAppliedLog, Sessions, StateMachine, Store, image_bytes, settle};
use zmesh_storage::consensus::Persist;
use zmesh_storage::consensus::membership::{Bootstrap, encode_level};
use zmesh_storage::wal::{self, Disk, Entry, EntryKind, HardState, Identity, MemoryDisk, Wal};

use crate::fresh;

mod grammar;
mod machines;
mod traffic;

pub use machines::{Fuzzed, Rules, STEP_BYTES, Twins};
pub use traffic::Traffic;

/// A function that processes one input.
pub type Target = fn(&[u8]);

/// All targets by name.
pub const TARGETS: &[(&str, Target)] = &[
    ("call", call),
    ("client", client),
    ("config", config),
    ("envelope", envelope),
    ("frames", frames),
    ("http", http),
    ("json", json),
    ("metadata", metadata),
    ("model", model),
    ("nats", nats),
    ("payload", payloads),
    ("redis", redis),
    ("segment", segment),
    ("sequence", sequence),
    ("snapshot", snapshot),
    ("system", system),
    ("tcp", tcp),
    ("zeromq", zeromq),
];

/// The first stamp of a state machine, on 15 January 2027.
const START: Stamp = Stamp { time: 1_800_000_000_000, step: Some(0) };

/// The context of a command at the current feature level.
pub fn effects() -> Effects {
    Effects::at_level(LEVEL_MAX)
}

/// A new state machine with all features, many of which wait for the first stamp.
pub fn started<M: Default + StateMachine>() -> M {
    let mut machine = M::default();
    machine.advance(START, &mut effects());
    machine
}

/// Fuzzes the store and the log with a sequence of commands and queries; see [`Twins`].
pub fn sequence(data: &[u8]) {
    Twins::<KvMachine>::default().run(data);
    Twins::<LogMachine>::default().run(data);
}

/// Fuzzes the decoding of announcements, addressed calls and streams of replies.
pub fn call(data: &[u8]) {
    zmesh_mesh::call::fuzz(data);
}

/// Fuzzes the decoding of a frame of one or more envelopes, as received from a socket.
pub fn envelope(data: &[u8]) {
    let limits = Limits { payload_bytes_max: 1 << 16 };
    for frame in Envelopes::new(Bytes::copy_from_slice(data)) {
        let decoded = Envelope::decode_with_headers(frame.clone(), &limits);
        let Ok((envelope, headers)) = decoded else { break };
        assert_eq!(envelope.as_outgoing().encode_with(&headers), frame);
        assert!(envelope.payload.len() <= limits.payload_bytes_max);
        let subject = envelope.subject.as_str();
        assert!(subject.is_empty() || Subject::check(subject.as_bytes()).is_ok());
    }
}

/// Fuzzes the decoding of system messages. The first byte selects the kind.
pub fn system(data: &[u8]) {
    const KINDS: [Kind; 9] = [
        Kind::Goodbye,
        Kind::Hello,
        Kind::HelloAgain,
        Kind::Labels,
        Kind::Peers,
        Kind::Ping,
        Kind::Pong,
        Kind::Refuse,
        Kind::Welcome,
    ];
    let Some((kind, body)) = data.split_first() else { return };
    let kind = KINDS[usize::from(*kind) % KINDS.len()];
    if let Ok(message) = System::decode(kind, body) {
        let (kind, encoded) = message.encode();
        assert_eq!(System::decode(kind, &encoded).expect("it decodes"), message);
    }
}

/// Fuzzes the decoding of request, reply and tick payloads into several types.
pub fn payloads(data: &[u8]) {
    #[derive(serde::Deserialize)]
    #[expect(dead_code, reason = "only decoded")]
    enum Tree {
        Leaf(Option<f64>),
        Branch(Box<(Self, Self)>),
    }
    let _ = payload::check(data);
    let _ = payload::decode::<serde_json::Value>(data);
    let _ = payload::decode::<Tree>(data);
    let _ = payload::decode::<BTreeMap<String, Vec<(u64, i8)>>>(data);
    if let Ok(text) = payload::decode::<(String, u32)>(data) {
        let encoded = payload::encode(&text).expect("a decoded value encodes");
        assert_eq!(payload::decode::<(String, u32)>(&encoded).expect("decodes"), text);
    }
}

/// Fuzzes the conversion of MessagePack to JSON. The text must fit into a buffer that is linear in
/// the input, and be the same value as the tree.
pub fn json(data: &[u8]) {
    // The worst case is an empty extension of three bytes, in a map key that is escaped again.
    let mut buffer = vec![0; 16 * data.len() + 16];
    let mut free = &mut buffer[..];
    let written = json::write(Format::MessagePack, data, &mut free);
    let unused = free.len();
    let tree = json::try_to_json(Format::MessagePack, data);
    assert_eq!(written.err(), tree.clone().err().map(Some));
    // JSON parsers allow less nesting than payloads have.
    match (tree, json::parse::<serde_json::Value>(&buffer[..buffer.len() - unused])) {
        (Ok(tree), Ok(read)) => assert_eq!(read, tree),
        (Ok(_), Err(error)) => assert!(error.to_string().starts_with("recursion limit"), "{error}"),
        (Err(_), _) => {}
    }
}

/// Fuzzes the HTTP port's parsers of paths, headers and bodies, with a tight and an ample budget.
pub fn http(data: &[u8]) {
    for budget_bytes in [32 << 10, 16 << 20] {
        zmesh_ports::http::parse_request(data, budget_bytes);
    }
}

/// Creates one replica of a new three-member cluster at the current feature level.
pub fn replica(raft_id: u64, now: Time) -> (Core<Sessions<KvMachine>, ()>, Store) {
    let machine = Sessions::new(KvMachine::new());
    let mut store = fresh::store(raft_id, &fresh::members(3), fresh::SMALL);
    let index = Bootstrap::INDEX + 1;
    let term = Bootstrap::TERM;
    let level = Entry { term, index, kind: EntryKind::Membership, data: encode_level(LEVEL_MAX) };
    let hard_state = Some(HardState { term, vote: 0, commit: index });
    for (hard_state, entries) in [(None, vec![level]), (hard_state, Vec::new())] {
        store.persist(&Persist { number: 0, hard_state, entries }).expect("an in-memory disk");
    }
    let mut core = fresh::core(&store, machine, now);
    core.turn(now);
    drop(settle(&mut core, &mut store, &mut None, |_, _| {}));
    assert_eq!(core.level(), LEVEL_MAX);
    (core, store)
}

/// Fuzzes a running replica with consensus and snapshot frames that have a valid envelope from
/// another member.
pub fn frames(data: &[u8]) {
    let now = Time::from_start(Duration::ZERO);
    let (mut core, mut store) = replica(1, now);
    let mut unwritten = None;
    let cluster = fresh::members(3).cluster_id().as_u128();
    let mut rest = data;
    while let Some((header, after)) = rest.split_at_checked(6) {
        let bytes = usize::from(u16::from_le_bytes([header[4], header[5]])).min(after.len());
        let mut frame = BytesMut::new();
        frame.put_u8(1 + header[0] % 2);
        frame.put_u8(header[1]);
        frame.put_slice(&header[2..4]);
        frame.put_u128(cluster);
        frame.put_u64_le(2);
        frame.put_u64_le(1);
        frame.put_slice(&after[..bytes]);
        rest = &after[bytes..];
        let _ = core.handle_frame(2, &frame.freeze());
        core.turn(now);
        drop(settle(&mut core, &mut store, &mut unwritten, |_, _| {}));
        if core.failure().is_some_and(|reason| reason.contains("was acknowledged by this replica"))
        {
            // This stop is expected: a member reported that the replica acknowledged entries which
            // it no longer has. Continue with a new replica.
            (core, store) = replica(1, now);
            unwritten = None;
        }
    }
    assert_eq!(core.failure(), None, "no other peer input may stop a replica");
}

/// Fuzzes the services with client requests, and the clients with responses.
pub fn client(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    let bytes = Bytes::copy_from_slice(body);
    let mut effects = effects();
    let is_initial = |feature| feature == Feature::Initial;
    match kind % 9 {
        0 => {
            let mut machine = Sessions::new(started::<KvMachine>());
            drop(machine.apply(3, &bytes, &mut effects));
        }
        1 => {
            let mut machine = started::<KvMachine>();
            drop(machine.apply(3, &bytes, &mut effects));
            drop(machine.query(&bytes, &NoAppliedLog));
        }
        2 => {
            let mut machine = Sessions::new(started::<LogMachine>());
            drop(machine.apply(3, &bytes, &mut effects));
        }
        3 => {
            let mut machine = started::<LogMachine>();
            drop(machine.apply(3, &bytes, &mut effects));
            drop(machine.query(&bytes, &NoAppliedLog));
        }
        4 => {
            if let Ok(command) = StoreCommand::read(&bytes, is_initial) {
                let again =
                    command.request().and_then(|bytes| StoreCommand::read(&bytes, is_initial));
                assert_eq!(again, Ok(command));
            }
        }
        5 => {
            if let Ok(query) = StoreQuery::read(&bytes, is_initial) {
                let again = query.request().and_then(|bytes| StoreQuery::read(&bytes, is_initial));
                assert_eq!(again, Ok(query));
            }
        }
        6 => {
            let _ = zmesh_commands::kv::Response::decode(&bytes);
            let _ = response_to::<Append>(&bytes);
            let _ = GetCursor::response(&bytes);
            let _ = GetTopic::response(&bytes);
            let _ = ListCursors::response(&bytes);
            let _ = ListTopics::response(&bytes);
            let _ = NextDirty::response(&bytes);
            let _ = ReadRecords::response(&bytes);
        }
        7 => {
            let _ = LogCommand::parse(&bytes, LEVEL_MAX, |_| true);
            let _ = LogQuery::parse(&bytes);
        }
        _ => {
            let _ = ConsumerCommand::parse(&bytes, |_| true);
            let _ = ConsumerQuery::parse(&bytes);
            let _ = FetchRecords::response(&bytes);
            let _ = JoinGroup::response(&bytes);
            let _ = ListConsumers::response(&bytes);
            let _ = ListDead::response(&bytes);
            let _ = ListGroups::response(&bytes);
            let _ = SettleRecords::response(&bytes);
            let _ = Groups::decode(body).map(|_| ());
        }
    }
}

/// Fuzzes the restoring of state machine snapshots. An accepted snapshot must survive a round trip.
pub fn snapshot(data: &[u8]) {
    let Some((kind, body)) = data.split_first() else { return };
    match kind % 4 {
        0 => restore(KvMachine::new(), KvMachine::new(), body),
        1 => restore(Sessions::new(KvMachine::new()), Sessions::new(KvMachine::new()), body),
        2 => restore(LogMachine::new(), LogMachine::new(), body),
        _ => restore(Sessions::new(LogMachine::new()), Sessions::new(LogMachine::new()), body),
    }
}

fn restore<M: StateMachine>(mut machine: M, again: M, mut bytes: &[u8]) {
    let before = image_bytes(machine.snapshot());
    if machine.restore(&mut bytes).is_err() {
        assert_eq!(
            image_bytes(machine.snapshot()),
            before,
            "an invalid snapshot changed the state"
        );
        return;
    }
    let written = image_bytes(machine.snapshot());
    let mut again = again;
    again.restore(&mut &written[..]).expect("its own image");
    assert_eq!(image_bytes(again.snapshot()), written);
}

const OPTIONS: wal::Options =
    wal::Options { segment_bytes: 1 << 13, reserve_bytes: 0, window_bytes_max: 1 << 10 };

/// Creates a WAL with five synced entries. Returns its identity and the entries.
fn written(disk: &MemoryDisk, dir: &Path) -> (Identity, Vec<Entry>) {
    let identity = Identity {
        cluster: uuid::Uuid::from_u128(7),
        node: "a".parse().expect("a name"),
        raft_id: 5,
    };
    let opened = Wal::open(Arc::new(disk.clone()), dir, OPTIONS, identity.clone());
    let (mut wal, _) = opened.expect("a new log");
    let entries: Vec<Entry> = (1..=5)
        .map(|index| Entry {
            term: 1 + index / 3,
            index,
            kind: EntryKind::Normal,
            data: Bytes::from(vec![b'a'; 20 * usize::try_from(index).expect("small")]),
        })
        .collect();
    wal.append(&entries).expect("free space");
    wal.sync().expect("it syncs");
    wal.store_hard_state(HardState { term: 2, vote: 5, commit: 5 }).expect("it is stored");
    (identity, entries)
}

/// Fuzzes WAL recovery with a corrupted segment. Either all committed entries are intact, or the
/// WAL fails to open.
pub fn segment(data: &[u8]) {
    let Some((header, patch)) = data.split_at_checked(3) else { return };
    let disk = MemoryDisk::new();
    let dir = Path::new("/data");
    let (identity, entries) = written(&disk, dir);
    let file = dir.join(segment_name(&disk, dir));
    let mut contents = disk.contents(&file).expect("a segment");
    let at = usize::from(u16::from_le_bytes([header[0], header[1]])) % contents.len();
    match header[2] % 3 {
        // Overwrite, truncate, or replace the tail.
        0 => {
            let end = contents.len().min(at + patch.len());
            contents[at..end].copy_from_slice(&patch[..end - at]);
        }
        1 => contents.truncate(at),
        _ => {
            contents.truncate(at);
            contents.extend_from_slice(patch);
        }
    }
    disk.overwrite(&file, contents);
    if let Ok((wal, recovered)) = Wal::open(Arc::new(disk), dir, OPTIONS, identity) {
        assert!(recovered.last_index >= 5, "committed entries were lost silently");
        assert_eq!(wal.entries(1, 6, u64::MAX).expect("the entries are readable"), entries);
    }
}

fn segment_name(disk: &MemoryDisk, dir: &Path) -> String {
    let files = disk.list(dir).expect("the directory").into_iter();
    let mut names = files.map(|file| file.file_name().expect("a file").display().to_string());
    names.find(|name| name.ends_with(".wal")).expect("a segment")
}

/// Fuzzes WAL recovery with a corrupted metadata file.
pub fn metadata(data: &[u8]) {
    let disk = MemoryDisk::new();
    let dir = Path::new("/data");
    let (identity, entries) = written(&disk, dir);
    let file = dir.join("meta");
    let mut contents = disk.contents(&file).expect("metadata");
    match data.split_first() {
        None => contents.clear(),
        Some((at, patch)) => {
            let at = usize::from(*at) * 37 % contents.len();
            let end = contents.len().min(at + patch.len());
            contents[at..end].copy_from_slice(&patch[..end - at]);
        }
    }
    disk.overwrite(&file, contents);
    let _ = Wal::identity(&disk, dir);
    if let Ok((wal, recovered)) = Wal::open(Arc::new(disk), dir, OPTIONS, identity)
        && recovered.last_index >= 5
    {
        assert_eq!(wal.entries(1, 6, u64::MAX).expect("the entries are readable"), entries);
    }
}

/// Fuzzes the parsing of configuration files and flag values.
pub fn config(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    if let Ok(written) = Written::parse(Path::new("zmesh.toml"), text)
        && let Ok(config) = written.resolve()
    {
        let printed = config.to_toml();
        let again = Written::parse(Path::new("zmesh.toml"), &printed);
        let again = again.and_then(Written::resolve);
        assert!(again.is_ok(), "the printed configuration is invalid: {printed}");
    }
    if let Ok(list) = text.parse::<AllowList>() {
        assert_eq!(list.to_string().parse(), Ok(list));
    }
    if let Ok(address) = text.parse::<Address>() {
        assert_eq!(address.to_string().parse(), Ok(address));
    }
    if let Ok(peer) = text.parse::<PeerAddress>() {
        assert_eq!(peer.to_string().parse(), Ok(peer));
    }
    if let Ok(period) = text.parse::<Period>() {
        assert_eq!(period.to_string().parse().ok(), Some(period));
    }
    if let Ok(size) = text.parse::<Size>() {
        assert_eq!(size.to_string().parse().ok(), Some(size));
    }
    let _ = (text.parse::<PublicKey>(), text.parse::<NodeId>());
    let _ = (Pattern::new(text), Pattern::regex(text));
}

/// Fuzzes the plain TCP decoders. The first byte is the size of the chunks in which the input
/// arrives.
pub fn tcp(data: &[u8]) {
    let Some((chunk, data)) = data.split_first() else { return };
    let chunk = usize::from(*chunk).max(1);
    assert_eq!(requests::<tcp::kv::Decoder>(data, chunk), requests::<tcp::kv::Decoder>(data, 1));
    assert_eq!(requests::<tcp::log::Decoder>(data, chunk), requests::<tcp::log::Decoder>(data, 1));
}

/// Decodes the requests in `data`, which arrives in chunks of the given size.
fn requests<D: Decode>(data: &[u8], chunk: usize) -> Vec<D::Request> {
    let mut decoder = D::default();
    let mut input = BytesMut::new();
    let mut found = Vec::new();
    for chunk in data.chunks(chunk) {
        input.extend_from_slice(chunk);
        loop {
            match decoder.decode(&mut input) {
                Ok(Decoded::Request(request)) => found.push(request),
                Ok(Decoded::Wants(bytes)) => {
                    assert!(
                        bytes > input.len() && bytes <= 11 << 20,
                        "the decoder waits for {bytes} bytes"
                    );
                    break;
                }
                Err(_) => return found,
            }
        }
    }
    found
}

/// Fuzzes the Redis decoder. The first byte is the size of the chunks in which the input arrives.
pub fn redis(data: &[u8]) {
    let Some((chunk, data)) = data.split_first() else { return };
    assert_eq!(commands(data, usize::from(*chunk).max(1)), commands(data, 1));
}

/// Decodes the Redis commands in `data`, and checks the memory that the port would reserve: it must
/// cover each command, and be bounded by the input.
fn commands(data: &[u8], chunk: usize) -> Vec<Vec<Bytes>> {
    let mut decoder = RedisDecoder::default();
    let mut input = BytesMut::new();
    let mut found = Vec::new();
    for chunk in data.chunks(chunk) {
        input.extend_from_slice(chunk);
        loop {
            let memory = match decoder.scan(&input) {
                Ok(Scanned::Command { memory }) => memory,
                Ok(Scanned::Wants(bytes)) => {
                    // A command has up to 512 MiB.
                    assert!(bytes > input.len() && bytes <= input.len() + (513 << 20), "{bytes}");
                    break;
                }
                Err(_) => return found,
            };
            let received = input.len();
            let Ok(words) = decoder.take(&mut input) else { return found };
            assert!(words.capacity() * size_of::<Bytes>() <= memory);
            assert!(memory <= 256 + 66 * (received - input.len()), "{memory} bytes are reserved");
            found.push(words);
        }
    }
    found
}

/// Fuzzes the NATS port's decoder with the bytes of a connection.
pub fn nats(data: &[u8]) {
    tcp::fuzz_nats(data);
}

/// Fuzzes the ZeroMQ port with the bytes of a connection.
pub fn zeromq(data: &[u8]) {
    tcp::fuzz_zeromq(data);
}

/// Runs a sequence of writes, reads and snapshots on the store, and compares it with a plain map.
pub fn model(data: &[u8]) {
    let mut machine = started::<KvMachine>();
    let mut plain: BTreeMap<Vec<u8>, Vec<u8>> = BTreeMap::new();
    for (index, step) in (1..).zip(data.chunks(3)) {
        let [what, key, value] = step else { return };
        let key = vec![b'k', key % 8];
        let command = match what % 4 {
            0 | 1 => {
                let value = vec![*value; usize::from(value % 5)];
                plain.insert(key.clone(), value.clone());
                SetKey { key: key.clone().into(), value: value.into() }.request()
            }
            2 => {
                plain.remove(&key);
                ClearKey { key: key.clone().into() }.request()
            }
            _ => {
                let image = image_bytes(machine.snapshot());
                machine = KvMachine::new();
                machine.restore(&mut &image[..]).expect("its own image");
                continue;
            }
        };
        let command = command.expect("within the limits");
        drop(machine.apply(index, &command, &mut effects()));
        let query = GetEntry { key: key.clone().into(), revision: 0 };
        let query = query.request().expect("within the limits");
        let found =
            match zmesh_commands::kv::Response::decode(&machine.query(&query, &NoAppliedLog)) {
                Ok(zmesh_commands::kv::Response::Entry { entry, .. }) => Some(entry.value.to_vec()),
                Ok(zmesh_commands::kv::Response::Absent { .. }) => None,
                answer => panic!("{answer:?}"),
            };
        assert_eq!(found, plain.get(&key).cloned());
    }
}
