//! zmesh, with its defaults, except that a subscriber makes its publisher wait.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use zmesh::access::{Account, Definition, Policy};
use zmesh::keys::{KeyPair, Role};
use zmesh::publish::OnSlow;
use zmesh::route::Filter;
use zmesh::transport::Kind as TransportKind;
use zmesh::{Builder, HandlerError, Node};
use zmesh_mesh::internals::*;

use crate::System;
use crate::child::{WAIT, block_on, concurrent, counter, serve, take_orders};
use crate::shape::{Kind, Shape, VARIANTS};

pub(crate) const SYSTEM: System = System {
    name: "zmesh",
    goal: 1.0,
    counterpart: |shape| Some(shape.clone()),
    needs_middle: Shape::is_forwarded,
    run: |role, shape, addresses| run(role, shape, addresses, |builder| builder),
};

/// The measure of encryption.
pub(crate) const PLAINTEXT: System = System {
    name: "plaintext",
    goal: 0.8,
    counterpart: |shape| shape.has("encrypted").then(|| shape.without(&["encrypted"])),
    ..SYSTEM
};

/// Busy polling would count as instructions.
pub(crate) const SLEEPING: System = System {
    name: "zmesh without busy polling",
    run: |role, shape, addresses| run(role, shape, addresses, |it| it.busy_poll(Duration::ZERO)),
    ..SYSTEM
};

const RULES: usize = 1_000;

fn run(role: &str, shape: &Shape, addresses: &[&str], adjust: fn(Builder) -> Builder) {
    let builder = |id: &str| {
        let builder = adjust(Node::builder(id).request_timeout(WAIT));
        if shape.has("libzmq") { builder.transport_kind(TransportKind::Libzmq) } else { builder }
    };
    block_on(shape, async {
        match role {
            "middle" => {
                let _node = builder("middle").bind(&*format!("tcp://{}", addresses[0])).start();
                serve(shape).await;
            }
            "receiver" => {
                let mut nodes = Vec::new();
                for (number, address) in addresses.iter().enumerate() {
                    nodes
                        .push(receive(builder(&format!("receiver{number}")), shape, address).await);
                }
                serve(shape).await;
            }
            _ => send(builder("sender"), shape, addresses).await,
        }
    });
}

async fn receive(mut builder: Builder, shape: &Shape, address: &str) -> Node {
    let address = format!("tcp://{address}");
    if shape.is_encrypted() {
        let allowed = format!("sender client {}", sender_keys().public());
        builder = builder.keys(receiver_keys()).allow(allowed.parse().unwrap());
    }
    builder = if shape.has("site") {
        builder.uplink(&*address)
    } else if shape.has("relay") {
        builder.connect(&*address)
    } else {
        builder.bind(&*address)
    };
    let node = builder.label("role", "receiver").start().unwrap();
    enforce(&node, shape);
    let count = counter(shape);
    let pattern = if shape.has("subjects") { "news.*" } else { "news.0" };
    match shape.kind() {
        Kind::Call => {
            node.serve(pattern, async |_, payload: Bytes| Ok::<_, HandlerError>(payload)).unwrap();
        }
        Kind::Tick => {
            node.on_tick(pattern, move |_, _: Bytes| async move { count() }).unwrap();
        }
        Kind::Publication => {
            let subscribe = node.subscribe(pattern).on_slow(OnSlow::Block(WAIT));
            let subscribe = if shape.is_grouped() { subscribe.group("workers") } else { subscribe };
            let mut news = subscribe.await.unwrap();
            tokio::spawn(async move {
                while let Ok(Some(message)) = news.next().await {
                    // As the handlers of ticks and calls do.
                    let _: Bytes = message.decode().unwrap();
                    count();
                }
            });
        }
    }
    node
}

async fn send(mut builder: Builder, shape: &Shape, addresses: &[&str]) {
    let mut key = String::new();
    if shape.is_encrypted() {
        builder = builder.keys(sender_keys());
        key = format!("#{}", receiver_keys().public());
    }
    for address in addresses {
        builder = builder.connect(&*format!("tcp://{address}{key}"));
    }
    let node = builder.start().unwrap();
    enforce(&node, shape);
    node.wait_for_peers(&Filter::label("role", "receiver"), addresses.len(), WAIT).await.unwrap();
    while shape.kind() == Kind::Publication && node.subscribers().len() < addresses.len() {
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let payload = shape.payload();
    let subjects = shape.subjects();
    let headers = shape.headers();
    /// Awaits a message, with the header of its turn if the shape has one.
    macro_rules! sent {
        ($message:expr, $number:expr) => {
            match &headers {
                Some(values) => $message.header("tenant", values[$number % VARIANTS]).await,
                None => $message.await,
            }
            .unwrap()
        };
    }
    let call = async |number: usize| {
        let _: Bytes = sent!(node.call(subjects[number % VARIANTS], &payload), number);
    };
    take_orders(shape, async |count| match shape.kind() {
        Kind::Call => concurrent(shape, count, &call).await,
        Kind::Tick => {
            for number in 0..count {
                sent!(node.tick_wait("receiver0", subjects[number % VARIANTS], &payload), number);
            }
        }
        Kind::Publication => {
            for number in 0..count {
                sent!(node.publish(subjects[number % VARIANTS], &payload), number);
            }
        }
    })
    .await;
}

fn sender_keys() -> KeyPair {
    KeyPair::from_secret(&[1; 32]).unwrap()
}

fn receiver_keys() -> KeyPair {
    KeyPair::from_secret(&[2; 32]).unwrap()
}

/// Gives a node the policy of the shape. All its rules belong to the sender.
fn enforce(node: &Node, shape: &Shape) {
    if !shape.has("rules") {
        return;
    }
    let mut account = Account::new(Role::Client);
    account.keys.insert(sender_keys().public());
    let mut definition = Definition::default();
    definition.revision = 1;
    definition.enforced = true;
    definition.identities.insert("sender".parse().unwrap(), account);
    let others = (1..RULES / 2).map(|number| format!("other{number}.*"));
    for pattern in others.chain(["news.*".to_owned()]) {
        for verb in ["call", "publish"] {
            definition.rules.insert(format!("sender {verb} {pattern}").parse().unwrap());
        }
    }
    node.set_policy(Arc::new(Policy::new(definition, SystemTime::now())));
}
