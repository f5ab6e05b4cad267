//! A distant client starts more writes than its session can keep responses for, in virtual time.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use tokio::time::{Instant, sleep};
use zmesh::Node;
use zmesh::host::Host;
use zmesh::kv::Kv;
use zmesh::replica::ReplicaSettings;
use zmesh::transport::memory::{Faults, Network};
use zmesh::transport::{Address, Options};
use zmesh::wal::{self, MemoryDisk};

const ROUND_TRIP: Duration = Duration::from_millis(30);

/// The round trips that concurrent writes take, if each returns a previous value of this size.
async fn round_trips(count: u64, bytes: usize) -> u64 {
    let (network, address) = (Network::new(0), Address::tcp("memory", 7_000));
    let delay = ROUND_TRIP / 2;
    network.set_faults(Faults { delay_min: delay, delay_max: delay, ..Faults::default() });
    let node = |name| Node::builder(name).transport(network.transport(Options::default()));
    let member = node("member").bind(address.clone()).start().unwrap();
    let settings = ReplicaSettings {
        wal: wal::Options { segment_bytes: 1 << 20, reserve_bytes: 0, ..Default::default() },
        ..ReplicaSettings::new("/data", vec![member.id().clone()])
    };
    let _host = Host::start_on(Arc::new(MemoryDisk::new()), &member, &settings, 1).unwrap();
    let client = node("client").connect(address).start().unwrap();
    let kv = Kv::new(&client).with_timeout(Duration::from_secs(600));
    sleep(Duration::from_secs(5)).await;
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
