//! A client that is far from its member, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};
use zmesh::host::Host;
use zmesh::kv::Kv;
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::{Faults, Network};
use zmesh::{Address, Node};
use zmesh_base::Wall;
use zmesh_base::account::StatePlan;
use zmesh_node::__private::state_account;
use zmesh_node::internals::*;
use zmesh_ports::tcp::RedisStore;
use zmesh_server::internals::*;
use zmesh_server::kv::redis::batch::RedisBatch;
use zmesh_storage::wal::{self, MemoryDisk};
use zmesh_transport::transport::Options;

const ROUND_TRIP: Duration = Duration::from_millis(30);

fn set_round_trip(network: &Network, round_trip: Duration) {
    let delay = round_trip / 2;
    network.set_faults(Faults { delay_min: delay, delay_max: delay, ..Faults::default() });
}

fn node(network: &Network, name: &str) -> zmesh::Builder {
    // The system's clock would fall behind virtual time, and the resulting steps postpone expiry.
    thread_local!(static WALL: Wall = Wall::set_by_hand(Duration::from_secs(1_800_000_000)));
    Node::builder(name)
        .wall(WALL.with(Wall::clone))
        .transport(network.transport(Options::default()))
}

/// Starts the only member of a cluster.
fn member(network: &Network, disk: &MemoryDisk) -> (Node, Host) {
    let member = node(network, "member").bind(Address::tcp("memory", 7_000)).start().unwrap();
    let settings = ReplicaSettings {
        wal: wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() },
        ..ReplicaSettings::new("/data", vec![member.id().clone()])
    };
    let host = Host::start_on(Arc::new(disk.clone()), &member, &settings, 1).unwrap();
    (member, host)
}

async fn client(network: &Network) -> Kv {
    set_round_trip(network, ROUND_TRIP);
    let client = node(network, "client").connect(Address::tcp("memory", 7_000)).start().unwrap();
    sleep(Duration::from_secs(5)).await;
    Kv::new(&client)
}

/// The round trips that concurrent writes take, if each returns a previous value of this size.
async fn round_trips(count: u64, bytes: usize) -> u64 {
    let network = Network::new(0);
    let _member = member(&network, &MemoryDisk::new());
    let kv = client(&network).await.with_timeout(Duration::from_secs(600));
    // These open the session.
    for _ in 0..10 {
        kv.set("key", vec![0; bytes]).await.unwrap();
    }

    let began = Instant::now();
    let set = |_| kv.set("key", vec![0; bytes]).with_previous().into_future();
    let written = try_join_all((0..count).map(set)).await.unwrap();
    let mut versions = Vec::from_iter(written.into_iter().map(|it| it.previous.unwrap().version));
    versions.sort_unstable();
    assert!(versions.into_iter().eq(10..10 + count));
    (began.elapsed().as_millis() / ROUND_TRIP.as_millis()).try_into().unwrap()
}

#[tokio::test(start_paused = true)]
async fn burst_beyond_the_session_does_not_take_a_round_trip_for_each_write() {
    for (count, bytes) in [(1_000, 900), (2_000, 900), (1_000, 5_000)] {
        let round_trips = round_trips(count, bytes).await;
        assert!(round_trips < count / 4, "{round_trips} for {count} writes of {bytes} bytes");
    }
}

fn batch(line: &str) -> RedisBatch {
    let commands = vec![line.split(' ').map(|word| word.to_owned().into()).collect()];
    RedisBatch { commands, ..RedisBatch::default() }
}

async fn write_through_outage(store: &RedisStore, line: &str) -> Vec<u8> {
    store.run_through_outage(&mut batch(line)).await.unwrap().replies.concat()
}

async fn write(store: &RedisStore, line: &str) -> Result<Vec<u8>, String> {
    let outcome = store.run(&mut batch(line), true, None).await;
    outcome.map(|it| it.replies.concat()).map_err(|error| error.text().to_string())
}

/// Pops a job from a leader that is slow, and then gone. A pop that was never sent fails early.
async fn pop_through_outage(outage: Duration) -> Result<Vec<u8>, String> {
    let network = Network::new(0);
    let disk = MemoryDisk::new();
    let (node, host) = member(&network, &disk);
    let store = RedisStore::with_seed(client(&network).await, 0);
    let run = |line| write(&store, line);
    run("RPUSH queue job").await.unwrap();
    set_round_trip(&network, Duration::from_secs(6));
    let restore = async {
        sleep(Duration::from_secs(6)).await;
        set_round_trip(&network, ROUND_TRIP);
        host.close().await;
        node.stop().await;
        sleep(outage).await;
        let began = Instant::now();
        assert!(run("LPOP queue").await.unwrap_err().ends_with("(nothing was done)"));
        assert!(began.elapsed() < Duration::from_secs(6));
        member(&network, &disk)
    };
    tokio::join!(run("LPOP queue"), restore).0
}

/// A pop that timed out would take its job with it.
#[tokio::test(start_paused = true)]
async fn pop_that_may_have_been_applied_outlasts_an_outage_of_up_to_an_hour() {
    for seconds in [20, 48, 70, 108, 600] {
        let reply = pop_through_outage(Duration::from_secs(seconds)).await;
        assert_eq!(reply.as_deref(), Ok(&b"$3\r\njob\r\n"[..]), "after {seconds} s");
    }
    let error = pop_through_outage(Duration::from_secs(3_700)).await.unwrap_err();
    assert!(error.starts_with("UNCERTAIN"), "{error}");
}

/// That is how the port runs commands, unless its errors are explicit.
#[tokio::test(start_paused = true)]
async fn pops_outlast_an_outage_if_they_may_have_been_applied_and_otherwise_wait_a_minute() {
    for (is_sent, outage) in [(true, 200), (false, 45)] {
        let network = Network::new(0);
        let disk = MemoryDisk::new();
        let (node, host) = member(&network, &disk);
        let store =
            RedisStore::with_seed(client(&network).await, 0).waiting(Duration::from_secs(60));
        write(&store, "RPUSH queue job").await.unwrap();
        set_round_trip(&network, Duration::from_secs(6));
        let restore = async {
            sleep(Duration::from_secs(6)).await;
            set_round_trip(&network, ROUND_TRIP);
            host.close().await;
            node.stop().await;
            sleep(Duration::from_secs(outage)).await;
            member(&network, &disk)
        };
        let pop = async {
            sleep(Duration::from_secs(if is_sent { 0 } else { 20 })).await;
            write(&store, "LPOP queue").await
        };
        assert_eq!(tokio::join!(pop, restore).0.as_deref(), Ok(&b"$3\r\njob\r\n"[..]));
    }
}

/// The jobs are already removed while the port reads the parts of their reply.
#[tokio::test(start_paused = true)]
async fn reply_of_several_parts_outlasts_an_outage() {
    let network = Network::new(0);
    let disk = MemoryDisk::new();
    let (node, host) = member(&network, &disk);
    let store = RedisStore::with_seed(client(&network).await, 0);
    let job = "x".repeat(2_000_000);
    for _ in 0..5 {
        write(&store, &format!("RPUSH queue {job}")).await.unwrap();
    }
    set_round_trip(&network, Duration::from_millis(800));
    let interrupt = async {
        sleep(Duration::from_secs(1)).await;
        host.close().await;
        node.stop().await;
        sleep(Duration::from_secs(200)).await;
        member(&network, &disk)
    };
    let pop = async {
        let began = Instant::now();
        (write(&store, "LPOP queue 5").await.unwrap(), began.elapsed())
    };
    let (reply, time) = tokio::join!(pop, interrupt).0;
    assert!(time > Duration::from_secs(200), "the reply was complete before the outage");
    assert!(reply == format!("*5\r\n{}", format!("$2000000\r\n{job}\r\n").repeat(5)).as_bytes());
}

/// The larger write goes through the spool.
#[tokio::test(start_paused = true)]
async fn write_through_an_outage_is_applied_once() {
    for (jobs, bytes) in [(1, 10), (5, 2_000_000)] {
        let network = Network::new(0);
        let disk = MemoryDisk::new();
        let (node, host) = member(&network, &disk);
        let store = RedisStore::with_seed(client(&network).await, 0);
        write(&store, "DEL queue").await.unwrap();
        host.close().await;
        node.stop().await;
        sleep(Duration::from_secs(1)).await;
        let push = format!("LPUSH queue{}", format!(" {}", "x".repeat(bytes)).repeat(jobs));
        assert!(write(&store, &push).await.unwrap_err().ends_with("(nothing was done)"));
        let restore = async {
            sleep(Duration::from_secs(200)).await;
            member(&network, &disk)
        };
        let reply = tokio::join!(write_through_outage(&store, &push), restore).0;
        assert_eq!(reply, format!(":{jobs}\r\n").as_bytes());
    }
}

#[tokio::test(start_paused = true)]
async fn jobs_are_write_through_outage_although_their_first_parts_have_expired() {
    let network = Network::new(0);
    let _member = member(&network, &MemoryDisk::new());
    let store = RedisStore::with_seed(client(&network).await, 0);
    write(&store, "DEL queue").await.unwrap();
    let push = format!("LPUSH queue{}", format!(" {}", "x".repeat(2_000_000)).repeat(5));
    let cut_off = async || {
        sleep(3 * ROUND_TRIP).await;
        network.set_faults(Faults { loss: 1.0, ..Faults::default() });
        sleep(Duration::from_secs(200)).await;
        set_round_trip(&network, ROUND_TRIP);
    };
    let error = tokio::join!(write(&store, &push), cut_off()).0.unwrap_err();
    assert!(error.starts_with("TRYAGAIN the command took too long"), "{error}");
    assert_eq!(tokio::join!(write_through_outage(&store, &push), cut_off()).0, b":5\r\n");
}

/// Pops jobs concurrently from a small member. The first attempts time out, and the jobs together
/// exceed the responses that the sessions keep.
async fn assert_repeated_pops_return_their_jobs(ports: usize, jobs: usize, bytes: usize) {
    let network = Network::new(0);
    let (member, _host) = member(&network, &MemoryDisk::new());
    state_account(&member).set_plan(StatePlan { store: 0, other: 16 << 20 });
    let mut stores = Vec::new();
    for number in 0..ports {
        let client = node(&network, &format!("port{number}"));
        let client = client.connect(Address::tcp("memory", 7_000)).start().unwrap();
        stores.push(RedisStore::with_seed(Kv::new(&client), number as u64));
    }
    sleep(Duration::from_secs(5)).await;
    let run = async |store: &RedisStore, words: Vec<Bytes>| {
        let mut batch = RedisBatch { commands: vec![words], ..RedisBatch::default() };
        store.run(&mut batch, true, None).await.map(|outcome| outcome.replies.concat())
    };
    let job = |number: usize| format!("{number:08}").repeat(bytes / 8);
    // In the first round, the pops are the first writes of their ports.
    for _ in 0..2 {
        set_round_trip(&network, Duration::ZERO);
        for number in 0..jobs {
            let push = vec!["RPUSH".into(), "queue".into(), job(number).into()];
            run(&stores[0], push).await.unwrap();
        }
        set_round_trip(&network, Duration::from_millis(1_500));
        let pop = |store| run(store, vec!["LPOP".into(), "queue".into()]);
        let mut replies = try_join_all(stores.iter().cycle().take(jobs).map(pop)).await.unwrap();
        replies.sort_unstable();
        let reply = |number| format!("${bytes}\r\n{}\r\n", job(number)).into_bytes();
        assert!(replies.into_iter().eq((0..jobs).map(reply)));
    }
}

#[tokio::test(start_paused = true)]
async fn repeated_pops_return_their_large_jobs() {
    assert_repeated_pops_return_their_jobs(6, 6, 2_000_000).await;
}

#[tokio::test(start_paused = true)]
async fn repeated_pops_of_many_ports_return_their_jobs() {
    assert_repeated_pops_return_their_jobs(24, 192, 60_000).await;
    if zmesh_testkit::is_full() {
        assert_repeated_pops_return_their_jobs(24, 1_200, 5_000).await;
    }
}
