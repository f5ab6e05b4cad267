//! A member that sends without end: it belongs there, and still must not take the turns of others.

use std::time::Duration;

use zmesh::Node;
use zmesh::route::Filter;
use zmesh_testkit::processes::{DEADLINE, HEARTBEAT, Processes};

use super::latency;
use super::status_of;

/// Requests that come at once, each millisecond: many times of what one by one would be. Twice as many
/// keep both processors of a small machine busy, and then everybody waits for the machine.
const BURST: usize = 20;

/// Twenty thousand requests a second of one peer are answered between those of the others.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "full tier: compares latencies at full load"]
async fn member_that_floods_delays_the_others_little() {
    let cluster = Processes::start(1).await;
    let client = cluster.client("client", 0).await;
    let flooder = Node::builder("flooder").heartbeat(HEARTBEAT).connect(cluster.address(0));
    let flooder = flooder.start().unwrap();
    flooder.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let before = status_of(&client, "n1").await.received;
    let trouble = || {
        let flooder = flooder.clone();
        async move {
            let mut clock = tokio::time::interval(Duration::from_millis(1));
            loop {
                clock.tick().await;
                for _ in 0..BURST {
                    let request = flooder.request::<_, Vec<u8>>("n1", "zmesh.echo", &[0_u8; 32]);
                    // Whatever comes of it, the next is sent.
                    drop(tokio::spawn(request.into_future()));
                }
            }
        }
    };
    latency::assert_within(3, (&client, "n1", "zmesh.echo"), trouble).await;
    let received = status_of(&client, "n1").await.received - before;
    assert!(received > 5_000, "{received} messages are no flood");
}
