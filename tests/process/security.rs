//! Authentication and authorization in a cluster with keys. Real processes with encrypted links
//! face attempts by unauthenticated peers, clients and revoked nodes.

use std::future::poll_fn;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Output, Stdio};
use std::time::Duration;

use tokio::io::AsyncReadExt;
use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::oneshot::{self};
use tokio::time::Instant;
use zmesh::call::Format;
use zmesh::keys::{KeyPair, Role, read_key_pair};
use zmesh::kv::Kv;
use zmesh::route::Filter;
use zmesh::{Address, Incarnation, Node, NodeId};
use zmesh_base::RequestId;
use zmesh_mesh::link::identity::Identity;
use zmesh_mesh::wire::envelope::{Envelope, Kind, Limits, Outgoing};
use zmesh_mesh::wire::frame::Envelopes;
use zmesh_mesh::wire::system::System;
use zmesh_node::status::{self, Status};
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT, Processes};
use zmesh_testkit::waiting::until;
use zmesh_transport::keys::write_key_pair;
use zmesh_transport::transport::libzmq::ZmqTransport;
use zmesh_transport::transport::{Event, LinkId, Options, Route, RoutingId, Transport};

mod flood;
mod latency;
mod unauthenticated;

async fn assert_can_write(client: &Node, key: &str) {
    let kv = Kv::new(client).with_timeout(DEADLINE);
    until("a write is acknowledged", async || kv.set(key.to_owned(), "x").await.ok()).await;
}

async fn status_of(client: &Node, node: &str) -> Status {
    let node: NodeId = node.parse().unwrap();
    status::ask(client, &node, DEADLINE).await.unwrap()
}

/// Runs a client command with the given key file.
fn zmesh(args: &[&str], key_file: &Path) -> Output {
    let mut command = zmesh_testkit::command(zmesh_testkit::binary());
    command.args(args).arg("--key-file").arg(key_file).stdin(Stdio::null());
    command.output().unwrap()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// A client with an unknown key, or with the wrong key in the address, is refused with a reason and
/// is logged. The cluster keeps working.
#[tokio::test]
async fn unauthenticated_peers_are_refused() {
    let cluster = Processes::start_with_keys(3).await;
    let client = cluster.client("client", 0).await;
    assert_can_write(&client, "before").await;
    let directory = tempfile::tempdir().unwrap();
    let key_file = directory.path().join("stranger.key");
    let pair = KeyPair::generate().unwrap();
    write_key_pair(&key_file, &pair).unwrap();
    let address = cluster.address(0).to_string();
    let refused = zmesh(&["kv", "set", "a", "1", "--connect", &address], &key_file);
    assert_eq!(refused.status.code(), Some(1), "{}", stderr(&refused));
    assert!(stderr(&refused).contains("refused: the peer does not allow our key"));
    let other = cluster.address(0).clone().with_key(cluster.address(1).key()).to_string();
    let refused = zmesh(&["kv", "set", "a", "1", "--connect", &other], &key_file);
    assert_eq!(refused.status.code(), Some(1), "{}", stderr(&refused));
    assert!(stderr(&refused).contains("the peer did not prove the key in the address"));
    let log = std::fs::read_to_string(cluster.log(0)).unwrap();
    assert!(log.contains("refused a key that is not allowed"), "{log}");
    assert!(log.contains(&pair.public().to_string()), "the log output names the key: {log}");
    assert_can_write(&client, "after").await;
}

/// A member's key does not let it impersonate another member.
#[tokio::test]
async fn member_cannot_use_the_name_of_another() {
    let cluster = Processes::start_with_keys(3).await;
    let client = cluster.client("client", 0).await;
    assert_can_write(&client, "before").await;
    let key = read_key_pair(&cluster.key_file(0)).unwrap();
    let impostor = Node::builder("n2").heartbeat(HEARTBEAT).keys(key);
    let impostor = impostor.connect(cluster.address(2)).start().unwrap();
    until("the name is refused", async || {
        let log = std::fs::read_to_string(cluster.log(2)).unwrap();
        log.contains("may not be n2").then_some(())
    })
    .await;
    assert!(impostor.peers().is_empty());
    let seen = status_of(&client, "n3").await;
    let n2: Vec<_> = seen.peers.iter().filter(|peer| peer.node.as_str() == "n2").collect();
    assert_eq!(n2.len(), 1);
    assert_eq!(n2[0].address.as_ref(), Some(cluster.address(1)));
    assert_can_write(&client, "after").await;
}

/// A client reads and writes; an administrator also changes the members; neither replicates.
/// The commands block this thread, so the client's heartbeats need another.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn clients_and_administrators_are_not_members() {
    let cluster = Processes::start_with_keys(3).await;
    let directory = tempfile::tempdir().unwrap();
    let files = ["app.key", "ops.key"].map(|name| directory.path().join(name));
    for (file, role) in files.iter().zip([Role::Client, Role::Admin]) {
        let pair = KeyPair::generate().unwrap();
        write_key_pair(file, &pair).unwrap();
        for number in 0..3 {
            cluster.allow(number, file.file_stem().unwrap().to_str().unwrap(), role, pair.public());
        }
    }
    let [app, ops] = files;
    let client = cluster.client("client", 0).await;
    assert_can_write(&client, "a").await;
    let address = cluster.address(0).to_string();
    let run = |args: &[&str], key: &Path| zmesh(&[args, &["--connect", &address]].concat(), key);
    let read = until("the allow-list is reloaded", async || {
        let read = run(&["kv", "get", "a"], &app);
        read.status.success().then_some(read)
    })
    .await;
    assert_eq!(String::from_utf8_lossy(&read.stdout), "x");
    let refused = run(&["member", "remove", "n3"], &app);
    assert_eq!(refused.status.code(), Some(1), "{}", stderr(&refused));
    assert!(stderr(&refused).contains("a key with the role client may not call _kv.member.remove"));
    let removed = run(&["member", "remove", "n3"], &ops);
    assert!(removed.status.success(), "{}", stderr(&removed));
    // A client sends a hand-crafted frame that only members may send.
    let leader = cluster.leader(&client, None).await;
    let before = status_of(&client, cluster.id(leader)).await;
    let refused = |status: &Status| status.drops.get("rejected.role").copied().unwrap_or(0);
    let pair = read_key_pair(&app).unwrap();
    send_raft_frame(&pair, cluster.address(leader)).await;
    let after = until("the frame is counted", async || {
        let status = status_of(&client, cluster.id(leader)).await;
        (refused(&status) > refused(&before)).then_some(status)
    })
    .await;
    let term = |status: &Status| status.running().map(|running| running.term);
    assert_eq!(term(&after), term(&before));
    assert_can_write(&client, "b").await;
}

/// Joins with the given key and sends a frame that is reserved for members.
async fn send_raft_frame(pair: &KeyPair, address: &Address) {
    let ours = Incarnation(77);
    let mut transport = ZmqTransport::new(Options::default()).with_keys(pair.clone());
    let link = LinkId(1);
    let route = Route::Upstream(LinkId(1));
    transport.dial(link, address, RoutingId::new(ours, 1)).unwrap();
    let identity = Identity::new("zmesh", "forger".parse().unwrap(), ours);
    let envelope = |kind, to, subject: &str, payload: &[u8], sequence| {
        let outgoing = Outgoing {
            kind,
            format: Format::default(),
            code: 0,
            sequence,
            request: RequestId::NONE,
            from: ours,
            to,
            sent_ms: 0,
            time_left: None,
            subject,
            payload,
        };
        outgoing.encode()
    };
    let talk = async {
        loop {
            match poll_fn(|cx| transport.poll_event(cx)).await {
                Event::Ready { .. } => {
                    let (kind, hello) = System::Hello(identity.handshake()).encode();
                    let frame = envelope(kind, Incarnation::UNKNOWN, "", &hello, 0);
                    transport.send(route, &frame).unwrap();
                }
                Event::Message { message, .. } => {
                    let limits = Limits { payload_bytes_max: 1 << 20 };
                    let bytes = Envelopes::new(message).next().unwrap();
                    let answer = Envelope::decode_owned(bytes, &limits).unwrap();
                    assert_eq!(answer.kind, Kind::Welcome);
                    let frame = envelope(Kind::Tick, answer.from, "_kv.raft", &[1; 64], 1);
                    return transport.send(route, &frame).unwrap();
                }
                event
                @ (Event::Closed { .. } | Event::NotReady { .. } | Event::Writable { .. }) => {
                    panic!("{event:?}")
                }
            }
        }
    };
    tokio::time::timeout(DEADLINE, talk).await.unwrap();
    // Keep the transport alive until the frame has been sent.
    tokio::time::sleep(Duration::from_millis(200)).await;
}

/// Revoking a key at runtime immediately disconnects its holder, who can rejoin once the key is
/// allowed again.
#[tokio::test]
async fn revoked_members_are_disconnected_immediately() {
    let cluster = Processes::start_with_keys(3).await;
    let client = cluster.client("client", 0).await;
    assert_can_write(&client, "a").await;
    let key = read_key_pair(&cluster.key_file(2)).unwrap().public();
    for number in 0..2 {
        cluster.allow(number, "n3", Role::Revoked, key);
    }
    let is_connected = async |node: &str| {
        let status = status_of(&client, node).await;
        status.peers.iter().any(|peer| peer.node.as_str() == "n3")
    };
    for node in ["n1", "n2"] {
        until("n3 is disconnected", async || (!is_connected(node).await).then_some(())).await;
    }
    assert_can_write(&client, "b").await;
    for number in 0..2 {
        cluster.allow(number, "n3", Role::Peer, key);
    }
    for node in ["n1", "n2"] {
        until("n3 has rejoined", async || is_connected(node).await.then_some(())).await;
    }
}

/// A key of any role is served for less than a second after its revocation, at any point in the
/// allow-list polling interval.
#[tokio::test]
async fn nothing_of_a_revoked_key_is_accepted_a_second_later() {
    const LATEST: Duration = Duration::from_secs(1);
    /// Attempts allowed, since a process that waits for the CPU reloads its allow-list later.
    const ROUNDS_MAX: usize = 5;
    let cluster = Processes::start_with_keys(1).await;
    for round in 1.. {
        let served = served_after_revocation(&cluster, LATEST * 3 / 2).await;
        eprintln!("served for {served:?}");
        if served.iter().all(|served| *served < LATEST) {
            return;
        }
        assert!(round < ROUNDS_MAX, "no round met the time limit");
    }
}

/// Revokes keys one by one over more than a second. Returns, for each key, how long after
/// revocation its last request was answered, observing it for `watched`.
async fn served_after_revocation(cluster: &Processes, watched: Duration) -> Vec<Duration> {
    const BETWEEN: Duration = Duration::from_millis(150);
    let mut guests = Vec::new();
    for (number, role) in (0..8).zip([Role::Client, Role::Peer].into_iter().cycle()) {
        let name = format!("guest{number}");
        let pair = KeyPair::generate().unwrap();
        cluster.allow(0, &name, role, pair.public());
        let guest = Node::builder(&name).heartbeat(HEARTBEAT).keys(pair.clone());
        guests.push((guest.connect(cluster.address(0)).start().unwrap(), pair.public()));
    }
    for (guest, _) in &guests {
        until("the guest is served", async || is_served(guest).await.then_some(())).await;
    }
    let mut watches = Vec::new();
    for (guest, key) in guests {
        cluster.allow(0, guest.id().as_str(), Role::Revoked, key);
        let revoked = Instant::now();
        watches.push(tokio::spawn(async move {
            let mut latest = Duration::ZERO;
            while revoked.elapsed() < watched {
                if is_served(&guest).await {
                    latest = revoked.elapsed();
                }
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            latest
        }));
        tokio::time::sleep(BETWEEN).await;
    }
    let mut served = Vec::new();
    for watch in watches {
        served.push(watch.await.unwrap());
    }
    served
}

async fn is_served(guest: &Node) -> bool {
    let timeout = Duration::from_millis(100);
    guest.request::<_, u64>("n1", "zmesh.echo", &7_u64).timeout(timeout).await == Ok(7)
}

/// Increments a counter until stopped and returns the number of increments.
async fn count(client: Node, mut stop: oneshot::Receiver<()>) -> i64 {
    let kv = Kv::new(&client).with_timeout(DEADLINE);
    let mut written = 0;
    let mut longest = Duration::ZERO;
    while stop.try_recv() == Err(TryRecvError::Empty) {
        let begin = Instant::now();
        written += 1;
        assert_eq!(kv.add("count", 1).await.unwrap(), written, "applied exactly once");
        longest = longest.max(begin.elapsed());
    }
    eprintln!("{written} writes, the longest in {longest:?}");
    written
}

/// A member's key is rotated without any write failing.
#[tokio::test]
async fn keys_are_rotated_under_load() {
    let mut cluster = Processes::start_with_keys(3).await;
    let client = cluster.client("client", 0).await;
    assert_can_write(&client, "a").await;
    let (stop, stopped) = oneshot::channel();
    let writer = tokio::spawn(count(client.clone(), stopped));
    let old = read_key_pair(&cluster.key_file(2)).unwrap().public();
    let new = KeyPair::generate().unwrap();
    for number in 0..2 {
        cluster.allow(number, "n3", Role::Peer, new.public());
    }
    cluster.stop(2).await;
    cluster.replace_keys(2, &new);
    cluster.spawn(2).await;
    client.wait_for_peers(&Filter::any(), 3, DEADLINE).await.unwrap();
    let has_new = async |node: &str| {
        let status = status_of(&client, node).await;
        let mut peers = status.peers.iter();
        peers.any(|peer| peer.address.as_ref() == Some(cluster.address(2)))
    };
    for node in ["n1", "n2"] {
        until("n3 is back with its new key", async || has_new(node).await.then_some(())).await;
    }
    for number in 0..2 {
        cluster.allow(number, "n3", Role::Revoked, old);
    }
    let before = status_of(&client, "n1").await.running().unwrap().applied;
    until("writes continue with only the new key", async || {
        let status = status_of(&client, "n1").await;
        (status.running().unwrap().applied > before + 10).then_some(())
    })
    .await;
    stop.send(()).unwrap();
    let written = writer.await.expect("no write has failed");
    assert!(written > 10, "{written} writes");
    let last = status_of(&client, "n1").await.running().unwrap().applied;
    let in_sync = async || {
        let status = status_of(&client, "n3").await;
        status.running().is_some_and(|running| running.applied >= last).then_some(())
    };
    until("n3 follows", in_sync).await;
}

/// The secret key exists only in one file, which only its owner can read.
#[tokio::test]
async fn secret_key_is_only_in_its_private_file() {
    let directory = tempfile::tempdir().unwrap();
    let data = directory.path().join("data");
    let start = || {
        let mut command = zmesh_testkit::async_command(zmesh_testkit::binary());
        command.args(["serve", "--exit-with-parent", "--id", "n1", "--bind", "tcp://0.0.0.0:0"]);
        command.args(["--advertise", "tcp://127.0.0.1:1", "--log-level", "trace"]);
        command.arg("--data-dir").arg(&data).kill_on_drop(true);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        command.spawn().unwrap()
    };
    let mut lines = Vec::new();
    for _ in 0..2 {
        let mut child = start();
        let mut ready = vec![0; 300];
        let read = child.stdout.as_mut().unwrap().read(&mut ready);
        let bytes = tokio::time::timeout(DEADLINE, read).await.unwrap().unwrap();
        lines.push(String::from_utf8(ready[..bytes].to_vec()).unwrap());
        let pid = child.id().unwrap();
        let arguments = std::fs::read(format!("/proc/{pid}/cmdline")).unwrap();
        let limits = std::fs::read_to_string(format!("/proc/{pid}/limits")).unwrap();
        let cores = limits.lines().find(|line| line.starts_with("Max core file size")).unwrap();
        let cores: Vec<_> = cores.split_whitespace().skip(4).take(2).collect();
        assert!(cores.iter().all(|bytes| ["0", "1"].contains(bytes)), "no core dumps: {cores:?}");
        drop(child.stdin.take());
        let output = child.wait_with_output().await.unwrap();
        let file = data.join("node.key");
        let mode = std::fs::metadata(&file).unwrap().permissions().mode();
        assert_eq!(mode & 0o777, 0o600);
        let text = std::fs::read_to_string(&file).unwrap();
        let secret = text.lines().find_map(|line| line.strip_prefix("secret ")).unwrap();
        let shown = String::from_utf8_lossy(&output.stderr);
        assert!(!shown.contains(secret) && !lines.concat().contains(secret));
        assert!(!String::from_utf8_lossy(&arguments).contains(secret));
    }
    let public = read_key_pair(&data.join("node.key")).unwrap().public().to_string();
    assert!(lines.iter().all(|line| line.trim_end().ends_with(&public)), "{lines:?}");
}

/// A key expires while the node runs, without any change to the allow-list.
#[tokio::test]
async fn keys_expire_at_their_end_time() {
    let cluster = Processes::start_with_keys(1).await;
    let pair = KeyPair::generate().unwrap();
    #[expect(clippy::disallowed_methods, reason = "key expiry uses wall-clock time")]
    let soon = std::time::SystemTime::now() + Duration::from_secs(12);
    let soon = humantime::format_rfc3339_millis(soon);
    let list = cluster.data_dir(0).join("node.allow");
    let text = std::fs::read_to_string(&list).unwrap();
    let line = format!("{text}guest client {} {soon}\n", pair.public());
    std::fs::write(&list, line).unwrap();
    let guest = Node::builder("guest").heartbeat(HEARTBEAT).keys(pair).connect(cluster.address(0));
    let guest = guest.start().unwrap();
    guest.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    until("the guest is disconnected", async || guest.peers().is_empty().then_some(())).await;
    let list = std::fs::read_to_string(list).unwrap();
    assert!(list.contains("guest client"), "the file is not modified");
}
