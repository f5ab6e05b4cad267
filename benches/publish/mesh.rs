//! zmesh: a node for the publisher, and one for each subscriber.

use std::time::{Duration, Instant};

use tokio::task::{JoinSet, spawn_blocking};
use zmesh::publish::OnSlow;
use zmesh::route::Filter;
use zmesh::{Address, Node};
use zmesh_node::publish::SUBSCRIPTIONS_MAX;

use super::{DEADLINE, PAYLOAD, SUBJECT, Subscribers, Work, block_on, spread};

fn publisher() -> (Node, Address) {
    let node = Node::builder("publisher").bind("tcp://127.0.0.1:0").start().unwrap();
    let address = node.address().unwrap().clone();
    (node, address)
}

async fn subscriber(address: &Address) -> Node {
    let node = Node::builder(uuid::Uuid::new_v4().to_string()).connect(address).start().unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    node
}

pub(crate) fn run(work: Work) -> Duration {
    block_on(async {
        let (node, address) = publisher();
        let subscribers = Subscribers::start(work, move |count, ready| {
            block_on(async {
                let mut tasks = JoinSet::new();
                for _ in 0..count {
                    let subscribe = subscriber(&address).await.subscribe(SUBJECT);
                    let mut messages = subscribe.on_slow(OnSlow::Block(DEADLINE)).await.unwrap();
                    tasks.spawn(async move {
                        for _ in 0..work.messages {
                            assert_eq!(messages.next().await.unwrap().unwrap().payload, PAYLOAD);
                        }
                        messages
                    });
                }
                ready.send(()).unwrap();
                let _open = tasks.join_all().await;
                Instant::now()
            })
        });
        let subscribers = spawn_blocking(|| subscribers.ready()).await.unwrap();
        let began = Instant::now();
        for _ in 0..work.messages {
            node.publish_raw(SUBJECT, PAYLOAD).await.unwrap();
        }
        spawn_blocking(|| subscribers.ended()).await.unwrap() - began
    })
}

/// The nanoseconds that a publisher needs to find that none of `patterns` wildcard patterns matches
/// a message.
pub(crate) async fn match_cost(patterns: usize, rounds: usize) -> f64 {
    const MESSAGES: u32 = 10_000;
    let (node, address) = publisher();
    let mut subscribing = JoinSet::new();
    for first in (0..patterns).step_by(SUBSCRIPTIONS_MAX / 10) {
        let subscriber = subscriber(&address).await;
        for number in first..patterns.min(first + SUBSCRIPTIONS_MAX / 10) {
            let subscribe = subscriber.subscribe(&format!("orders.*.{number}"));
            subscribing.spawn(async { subscribe.timeout(DEADLINE).await.unwrap() });
        }
    }
    let _open = subscribing.join_all().await;
    let mut times = Vec::new();
    for _ in 0..rounds {
        let began = Instant::now();
        for _ in 0..MESSAGES {
            node.publish_raw("orders.eu.new", PAYLOAD).await.unwrap();
        }
        times.push((began.elapsed() / MESSAGES).as_secs_f64() * 1e9);
    }
    spread(times.into_iter())[1]
}
