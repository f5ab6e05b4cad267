//! Valid inputs that seed the corpora. They must match the current code, or fuzzing would start
//! from inputs that are rejected immediately. After a change to a wire or disk format, regenerate
//! them with `ZMESH_FUZZ_WRITE=1 cargo test --test api fuzz::seeds`.

use std::fs;
use std::path::Path;
use std::time::Duration;

use bytes::Bytes;
use zmesh::Incarnation;
use zmesh::call::Format;
use zmesh::kv::KvMachine;
use zmesh::log::TopicOptions;
use zmesh_base::{RequestId, Time};
use zmesh_commands::kv::table::{
    AtLeast, ClearKey, CompactHistory, GetEntry, GetValue, GrantLease, KeepLease, ListLeases,
    RevokeLease, SetKey,
};
use zmesh_commands::log::Append;
use zmesh_commands::log::consumers::table::{FetchRecords, JoinGroup, ListGroups, RequeueDead};
use zmesh_commands::log::table::{ChangeGroups, ClearCursor, CreateTopic};
use zmesh_log::LogMachine;
use zmesh_mesh::link::identity::Identity;
use zmesh_mesh::wire::envelope::{Kind, Outgoing};
use zmesh_mesh::wire::handshake::{Refusal, RefuseReason};
use zmesh_mesh::wire::system::{KnownPeer, KnownPeers, LabelsUpdate, Ping, System};
use zmesh_protocol::codec::Row;
use zmesh_replica::{Sessions, StateMachine, image_bytes, settle};
use zmesh_testkit::fuzz::{effects, replica, started};

#[test]
fn seeds_match_the_current_code() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("fuzz/corpus");
    let writes = std::env::var_os("ZMESH_FUZZ_WRITE").is_some();
    for (target, inputs) in seeds() {
        for (number, input) in inputs.into_iter().enumerate() {
            let file = corpora.join(target).join(format!("seed-{number:02}"));
            if writes {
                fs::create_dir_all(corpora.join(target)).unwrap();
                fs::write(&file, input).unwrap();
            } else {
                let found = fs::read(&file).unwrap_or_default();
                assert!(
                    found == input,
                    "{} is outdated: see the header of this file",
                    file.display()
                );
            }
        }
    }
}

fn seeds() -> Vec<(&'static str, Vec<Vec<u8>>)> {
    vec![
        ("call", calls()),
        ("client", clients()),
        ("config", CONFIGS.iter().map(|text| text.as_bytes().to_vec()).collect()),
        ("envelope", envelopes()),
        ("frames", frames()),
        ("http", HTTP.iter().map(|text| text.as_bytes().to_vec()).collect()),
        ("json", message_packs()),
        ("metadata", vec![vec![0, 1, 2, 3], vec![], [&[9][..], &[0; 256]].concat()]),
        ("model", vec![b"\x00\x01\x02\x02\x01\x00\x03\x00\x00\x01\x02\x04\x00\x07\x09".to_vec()]),
        ("nats", NATS.iter().map(|bytes| bytes.to_vec()).collect()),
        ("payload", payloads()),
        ("redis", REDIS.iter().map(|bytes| bytes.to_vec()).collect()),
        // Position, kind of corruption, and the bytes written there.
        (
            "segment",
            vec![
                [&[0, 0, 0][..], &[0; 64]].concat(),
                vec![9, 1, 1],
                [&[64, 0, 2][..], b"x"].concat(),
            ],
        ),
        ("sequence", vec![(1..=16).collect()]),
        ("snapshot", snapshots()),
        ("system", systems()),
        ("tcp", TCP.iter().map(|bytes| bytes.to_vec()).collect()),
        ("zeromq", ZEROMQ.iter().map(|traffic| zeromq_connection(traffic)).collect()),
    ]
}

const NATS: &[&[u8]] = &[
    b"CONNECT {}\r\nSUB a.* g 1\r\nUNSUB 1 2\r\nPING\r\n",
    b"PUB a.b r 2\r\nhi\r\nHPUB a 18 19\r\nNATS/1.0\r\nA: b\r\n\r\nx\r\n",
];

/// Requests, a worker's answer, and commands.
const ZEROMQ: &[&[u8]] = &[
    b"\x01\x01r\x01\x00\x01\x0czmesh.kv.set\x01\x01k\x01\x01v\x00\x025s\x01\x03a.b\x00\x011",
    b"\x01\x0812345678\x01\x00\x01\x02OK\x00\x11a.* concurrency=2",
    b"\x04\x0d\x09SUBSCRIBEa.b\x04\x0a\x06CANCELa.b\x04\x08\x04PING\x00\x01c",
];

/// The size of a read, a DEALER's handshake, and `traffic`.
fn zeromq_connection(traffic: &[u8]) -> Vec<u8> {
    let greeting = b"\x07\xff\0\0\0\0\0\0\0\0\x7f\x03\x01NULL";
    let ready = b"\x04\x1c\x05READY\x0bSocket-Type\0\0\0\x06DEALER";
    [&greeting[..], &[0; 48], ready, traffic].concat()
}

const CONFIGS: &[&str] = &[
    "[node]\nid = \"a\"\ncluster = \"c\"\nbind = \"tcp://127.0.0.1:7700\"\npeers = [\"b@tcp://[::1]:1\"]\n\
     labels = { zone = \"1\" }\ntransport = \"native\"\n[heartbeat]\npreset = \"low-latency\"\n\
     request_timeout = \"1m 30s\"\n[limits]\nqueue_bytes = \"64MiB\"\n[replica]\ndata_dir = \"d\"\n\
     members = [\"a\", \"b\", \"c\"]\nsync = \"interval\"\nscrub_rate = 0\n[log]\nlevel = \"info\"\n",
    "[node]\nkey_file = \"k\"\nallow_list = \"l\"\n",
    "tcp://a:1#0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f",
    "b@tcp://*:*",
    "ipc:///tmp/x",
    "b peer 0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f0f 2030-01-01T00:00:00Z # x",
    "250ms",
    "1GiB",
    "math.*.>",
    "^(a|b)+[0-9]{1,3}$",
];

/// Redis commands, each prefixed with the chunk size in which they arrive.
const REDIS: &[&[u8]] = &[
    b"\x03*3\r\n$3\r\nSET\r\n$1\r\nk\r\n$2\r\n\r\n\r\n*0\r\n*1\r\n$4\r\nPING\r\n",
    b"\x01set \"a \\x41\" 'it\\'s'\r\n\r\nget a\n",
    b"\x07*262144\r\n$0\r\n\r\n$8000000\r\nvalue",
];

/// Requests of both plain TCP protocols, each prefixed with the chunk size in which it arrives.
const TCP: &[&[u8]] = &[
    b"\x03\0\0\0\0\x01\0\0\0\x01k\0\0\0\x01v\0\0\0\0\0\0\0\0\x01k",
    b"\x01\0\0\0\0\0\0\x01k\0\0\x02\0\0\0\x01k\0\0\x03\0\0\0\0",
    b"\x05\x0b\0\0\0\x01\x01\0\0\0k\x01\0\0\0v\x09\0\0\0\x03\0\0\0\0\0\0\0\0",
];

/// The test vectors of the call protocol.
fn calls() -> Vec<Vec<u8>> {
    let (_, vectors) =
        include_str!("../../../docs/internals/calls.md").split_once("## Test vectors").unwrap();
    let rows = vectors.lines().filter(|line| line.starts_with("| `"));
    let byte = |hex: &[u8]| u8::from_str_radix(str::from_utf8(hex).unwrap(), 16).unwrap();
    rows.map(|row| row.split('`').nth(3).unwrap().as_bytes().chunks(2).map(byte).collect())
        .collect()
}

fn envelopes() -> Vec<Vec<u8>> {
    let kinds = [
        (Kind::Request, "math.sum", 7, true),
        (Kind::Tick, "metrics.cpu", 0, false),
        (Kind::Reply, "", 7, false),
        (Kind::Error, "", 7, false),
        (Kind::Ping, "", 0, false),
    ];
    let encoded = kinds.map(|(kind, subject, request, is_request)| {
        let outgoing = Outgoing {
            kind,
            format: Format::default(),
            code: if kind == Kind::Error { 2 } else { 0 },
            sequence: 5,
            request: RequestId(request),
            from: Incarnation(3),
            to: Incarnation(4),
            sent_ms: 9,
            time_left: is_request.then_some(Duration::from_secs(5)),
            subject,
            payload: b"\x93\x01\x02\x03",
        };
        outgoing.encode().to_vec()
    });
    encoded.iter().cloned().chain([encoded.concat()]).collect()
}

fn systems() -> Vec<Vec<u8>> {
    let mut identity = Identity::new("zmesh", "a".parse().unwrap(), Incarnation(7));
    identity.address = Some("tcp://127.0.0.1:7700".parse().unwrap());
    identity.labels.insert("zone".to_owned(), "1".to_owned());
    let known = KnownPeer {
        node: "b".parse().unwrap(),
        incarnation: Incarnation(8),
        address: "ipc:///tmp/b".parse().unwrap(),
    };
    let update = LabelsUpdate { revision: 3, labels: identity.labels.clone() };
    let messages = [
        (0, System::Goodbye),
        (1, System::Hello(identity.handshake())),
        (3, System::Labels(update)),
        (4, System::Peers(KnownPeers { peers: vec![known] })),
        (5, System::Ping(Ping { number: 9, revision: 0, ticks: 0 })),
        (7, System::Refuse(Refusal { reason: RefuseReason::Key })),
        (8, System::Welcome(identity.handshake())),
    ];
    messages.iter().map(|(kind, message)| [vec![*kind], message.encode().1].concat()).collect()
}

fn payloads() -> Vec<Vec<u8>> {
    let value = serde_json::json!({ "a": [1, -2, 3.5, null, true], "b": { "c": "text" } });
    vec![
        rmp_serde::to_vec(&value).unwrap(),
        rmp_serde::to_vec(&("text", 7_u32)).unwrap(),
        b"\x81\xa6Branch\x92\x81\xa4Leaf\xc0\x81\xa4Leaf\xcb\x3f\xf0\0\0\0\0\0\0".to_vec(),
        rmp_serde::to_vec(
            &[("k", vec![(1_u64, -1_i8)])]
                .into_iter()
                .collect::<std::collections::BTreeMap<_, _>>(),
        )
        .unwrap(),
    ]
}

/// Frames from replica 2 to replica 1 while three replicas elect a leader and write.
fn frames() -> Vec<Vec<u8>> {
    let mut now = Time::from_start(Duration::ZERO);
    let mut replicas: Vec<_> = (1..=3).map(|raft_id| replica(raft_id, now)).collect();
    let mut captured = Vec::new();
    for step in 0..200 {
        now = now + Duration::from_millis(20);
        let mut sent = Vec::new();
        for (from, (core, store)) in (1..).zip(&mut replicas) {
            core.turn(now);
            if step % 10 == 0 {
                let command = SetKey { key: "k".into(), value: "v".into() };
                core.propose(command.request().unwrap(), now + Duration::from_secs(1), ());
            }
            drop(settle(core, store, &mut None, |to, frame| sent.push((from, to, frame))));
            sent.extend(core.take_frames().into_iter().map(|(to, frame)| (from, to, frame)));
        }
        for (from, to, frame) in sent {
            if (from, to) == (2, 1) {
                captured.push(frame.clone());
            }
            let (core, _) = &mut replicas[usize::try_from(to).unwrap() - 1];
            let _ = core.handle_frame(from, &frame);
        }
    }
    let as_input = |frame: &Bytes| {
        let body = &frame[36..];
        let length = u16::try_from(body.len()).unwrap().to_le_bytes();
        [&[frame[0] - 1, frame[1], frame[2], frame[3]], &length[..], body].concat()
    };
    let mut inputs: Vec<Vec<u8>> = captured.iter().map(as_input).collect();
    inputs.sort();
    inputs.dedup_by_key(|input| (input.len(), input.get(7).copied()));
    inputs.truncate(24);
    inputs.push(inputs.concat());
    // Snapshot request, part and end.
    for (kind, rest) in [(1, &[0; 12][..]), (2, &[0; 20]), (3, &[1, 0])] {
        let body = [&[5, 0, 0, 0, 0, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0][..], rest].concat();
        let length = u16::try_from(body.len()).unwrap().to_le_bytes();
        inputs.push([&[1, kind, 0, 0], &length[..], &body].concat());
    }
    inputs
}

const HTTP: &[&str] = &[
    "GET /v1/keys?prefix=a%2F&keys_only&wait=1s\nhost:localhost\naccept:application/json;q=0.5\n\n",
    "PUT /v1/keys/a?ttl=1s\nif-match:\"1\", W/\"2\"\ncontent-type:application/json\n\n\
     {\"value\":\"/wA=\",\"encoding\":\"base64\"}",
    "POST /v1/topics/t/records\ncontent-type:application/json\nzmesh-header-a:1\nbaggage:b\n\n\
     [{\"value\":\"a\\n\",\"key\":\"k\",\"headers\":{\"c\":\"d\"}},{\"value\":\"\"}]",
    "POST /v1/transactions\nidempotency-key:1\nauthorization:Bearer t\n\n\
     {\"if\":[{\"key\":\"a\",\"revision\":1}],\"then\":[{\"set\":\"a\",\"value\":\"b\",\"ttl\":1}]}",
    "POST /v1/ticks/a?any=\norigin:http://a\n\n{\"a\":[1,-2,1e1,null,true,\"\\u00e9\"],\"b\":{}}",
];

fn message_packs() -> Vec<Vec<u8>> {
    vec![
        b"\x83\xa1a\x94\x01\xff\xc0\xc3\x01\xc4\x01\xff\x92\xd6\xffabcd\xa1\"\xca\x3f\0\0\0"
            .to_vec(),
        // Keys within keys, and the deepest nesting.
        [b"\x81".repeat(30), b"\xa1\"".to_vec(), vec![0; 30]].concat(),
        [b"\x81\x00".repeat(128), vec![0]].concat(),
    ]
}

fn kv_commands() -> Vec<Bytes> {
    let key = Bytes::from("key");
    let value = Bytes::from("value");
    let commands = [
        SetKey { key: key.clone(), value }.request(),
        ClearKey { key }.request(),
        GrantLease { ttl: Duration::from_secs(9) }.request(),
        KeepLease { lease: 3 }.request(),
        RevokeLease { lease: 3 }.request(),
        CompactHistory { revision: 4 }.request(),
    ];
    commands.map(Result::unwrap).into()
}

fn log_commands() -> Vec<Bytes> {
    let append = Append {
        topic: "jobs".into(),
        expected: None,
        must_exist: false,
        timestamp: 9,
        count: 1,
        // No key, no headers, then the payload: see `zmesh::log::Record`.
        records: Bytes::from_static(b"\0\0\0\0\0\0\0\0one"),
    };
    let name = |text: &'static str| Bytes::from(text).try_into().unwrap();
    let cursor = ClearCursor { topic: name("jobs"), cursor: name("reader") };
    let create = CreateTopic { topic: name("jobs"), options: TopicOptions::default() };
    let join = JoinGroup { group: "g".to_owned(), name: "m".to_owned() };
    let join = ChangeGroups { topic: name("jobs"), command: join.request().unwrap() };
    let commands = [create.request(), append.request(), cursor.request(), join.request()];
    commands.map(Result::unwrap).into()
}

fn clients() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    let mut add = |kind: u8, body: &[u8]| inputs.push([&[kind], body].concat());
    for command in kv_commands() {
        add(1, &command);
        add(4, &command);
    }
    for query in [
        GetValue { key: "key".into() }.request(),
        GetEntry { key: "key".into(), revision: 0 }.request(),
        AtLeast { revision: 2, query: GetValue { key: "key".into() }.request().unwrap() }.request(),
        ListLeases { after: 0, limit: 9 }.request(),
    ] {
        add(5, &query.unwrap());
    }
    for command in log_commands() {
        add(3, &command);
        add(7, &command);
    }
    let group = "g".to_owned();
    let member = 7;
    add(8, &FetchRecords { group: group.clone(), member, max: 9 }.request().unwrap());
    add(8, &RequeueDead { group, offsets: vec![1, 2] }.request().unwrap());
    add(8, &ListGroups { after: String::new(), max: 9 }.request().unwrap());
    inputs
}

fn snapshots() -> Vec<Vec<u8>> {
    let mut inputs = Vec::new();
    let mut kv = started::<KvMachine>();
    let mut log = started::<LogMachine>();
    for (index, command) in (3..).zip(kv_commands()) {
        drop(kv.apply(index, &command, &mut effects()));
    }
    for (index, command) in (3..).zip(log_commands()) {
        drop(log.apply(index, &command, &mut effects()));
    }
    inputs.push([vec![0], image_bytes(kv.snapshot())].concat());
    inputs.push([vec![1], image_bytes(Sessions::new(kv).snapshot())].concat());
    inputs.push([vec![2], image_bytes(log.snapshot())].concat());
    inputs.push([vec![3], image_bytes(Sessions::new(log).snapshot())].concat());
    inputs
}
