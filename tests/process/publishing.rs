//! Subscribers in processes that pause beyond the ghost timeout while their queues are full,
//! compared with the model of the guarantee. `tests/sim/routes/publishing.rs` has the other faults.

use std::process::Stdio;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use tokio::process::Child;
use zmesh::{Builder, Heartbeat, Node};
use zmesh_testkit::publications::{self, Published, Seen};
use zmesh_testkit::waiting::{DEADLINE, until};

/// Set in a subscriber's process: its name, and the address of the relay.
const SUBSCRIBER: &str = "ZMESH_TEST_SUBSCRIBER";
const HEARTBEAT: Heartbeat = Heartbeat {
    ping_interval: Duration::from_millis(500),
    health_check_interval: Duration::from_millis(500),
    ghost_timeout: Duration::from_secs(3),
    handshake_timeout: Duration::from_secs(10),
};
/// More messages than libzmq queues, and more bytes than the sockets and a send queue hold.
const MESSAGES: u64 = 1_500;
const MESSAGE_BYTES: usize = 10_000;

fn node(name: &str) -> Builder {
    zmesh_testkit::node(name).heartbeat(HEARTBEAT).queue(100, 1 << 20)
}

/// Reads the messages, and checks them when the last has arrived or is reported as lost.
async fn subscribe(name: &str, relay: &str) {
    let node = node(name).listen(name == "direct").connect(relay).start().unwrap();
    let mut events = node.subscribe("event").await.unwrap();
    node.serve(&format!("ready.{name}"), async |_, (): ()| Ok::<_, zmesh::HandlerError>(()))
        .unwrap();
    let mut seen = Vec::new();
    while !seen.iter().any(|it| matches!(it, Seen::Missed(..) | Seen::Message(_, MESSAGES))) {
        seen.push(Seen::of(events.next().await.transpose().unwrap()));
    }
    let published =
        Published { from: "publisher".into(), count: MESSAGES + 1, ..Default::default() };
    assert_eq!(published.check(&seen), Ok(()));
    assert!(seen.contains(&Seen::Gap), "its peers have given it up");
    node.stop().await;
}

fn start_subscriber(name: &str, relay: &Node) -> Child {
    let mut command = zmesh_testkit::async_command(std::env::current_exe().unwrap());
    command.args([std::thread::current().name().unwrap(), "--exact", "--nocapture"]);
    command.env(SUBSCRIBER, format!("{name} {}", relay.address().unwrap()));
    command.env("ZMESH_TEST_TRANSPORT", zmesh_testkit::transport());
    command.stdout(Stdio::null()).kill_on_drop(true).spawn().unwrap()
}

#[tokio::test]
async fn paused_subscribers_miss_nothing() {
    if let Ok(given) = std::env::var(SUBSCRIBER) {
        let (name, relay) = given.split_once(' ').unwrap();
        return subscribe(name, relay).await;
    }
    let relay = node("relay").bind("tcp://127.0.0.1:0").start().unwrap();
    let publisher = node("publisher").connect(relay.address().unwrap()).start().unwrap();
    let subscribers = ["direct", "relayed"].map(|name| start_subscriber(name, &relay));
    let signal = |signal| {
        let pids = subscribers.iter().map(|it| Pid::from_raw(it.id().unwrap().cast_signed()));
        pids.for_each(|pid| kill_process(pid.unwrap(), signal).unwrap());
    };
    let have_linked = async |count| {
        let linked = |node: &Node| node.subscribers().iter().filter(|it| it.linked).count();
        let both = async || (linked(&publisher) == count && linked(&relay) == count).then_some(());
        until("the links of the subscribers", both).await;
    };
    let publish = async |numbers: std::ops::Range<u64>| {
        for number in numbers {
            publications::publish(&publisher, "event", number, MESSAGE_BYTES).await;
        }
    };
    have_linked(2).await;
    // A subscription that has not begun reports no gap.
    for subject in ["ready.direct", "ready.relayed"] {
        until("a subscription", async || publisher.call::<(), ()>(subject, &()).await.ok()).await;
    }
    signal(Signal::STOP);
    publish(0..MESSAGES - 100).await;
    have_linked(0).await;
    publish(MESSAGES - 100..MESSAGES).await;
    signal(Signal::CONT);
    assert_eq!(publisher.flush(DEADLINE).await, []);
    have_linked(2).await;
    publish(MESSAGES..MESSAGES + 1).await;
    for mut subscriber in subscribers {
        let status = tokio::time::timeout(DEADLINE, subscriber.wait()).await;
        assert!(status.unwrap().unwrap().success());
    }
}
