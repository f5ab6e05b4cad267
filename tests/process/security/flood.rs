//! A legitimate peer that floods a node must not starve the others.

use std::time::Duration;

use zmesh::Node;
use zmesh::route::Filter;
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT, Processes};

use super::latency;
use super::status_of;

/// Requests sent together every millisecond: many times the sequential rate. Twice as many would
/// saturate both CPUs of a small machine, which would then be the bottleneck.
const BURST: usize = 20;

/// Requests of other peers are interleaved with 20,000 requests per second from one peer.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: compares latencies at full load"]
async fn flooding_peer_barely_delays_the_others() {
    let cluster = Processes::start(1).await;
    let client = cluster.client("client", 0).await;
    let flooder = Node::builder("flooder").heartbeat(HEARTBEAT).connect(cluster.address(0));
    let flooder = flooder.start().unwrap();
    flooder.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let before = status_of(&client, "n1").await.received;
    let load = || {
        let flooder = flooder.clone();
        async move {
            let mut clock = tokio::time::interval(Duration::from_millis(1));
            loop {
                clock.tick().await;
                for _ in 0..BURST {
                    let request = flooder.request::<_, Vec<u8>>("n1", "zmesh.echo", &[0_u8; 32]);
                    // Send the next request regardless of the outcome.
                    drop(tokio::spawn(request.into_future()));
                }
            }
        }
    };
    latency::assert_within(3, (&client, "n1", "zmesh.echo"), load).await;
    let received = status_of(&client, "n1").await.received - before;
    assert!(received > 5_000, "{received} messages are too few for a flood");
}
