//! omq.rs: DEALER and ROUTER for calls, PUSH and PULL for ticks and queue groups, and PUB and SUB
//! for other publications. A header is a second frame. It has no deadlines, acknowledgements or
//! encoding.

use bytes::Bytes;
use omq_tokio::{Message, Options, Socket, SocketType};

use crate::System;
use crate::child::{WAIT, block_on, counter, pipelined, serve, take_orders};
use crate::shape::{Kind, Shape, VARIANTS};

pub(crate) const SYSTEM: System = System {
    name: "omq",
    goal: 1.0,
    counterpart: |shape| {
        let is_plain = !(shape.is_forwarded() || shape.is_encrypted() || shape.has("libzmq"));
        is_plain.then(|| shape.clone())
    },
    needs_middle: |_| false,
    run,
};

fn run(role: &str, shape: &Shape, addresses: &[&str]) {
    let (sending, receiving) = match shape.kind() {
        Kind::Call => (SocketType::Dealer, SocketType::Router),
        Kind::Publication if !shape.is_grouped() => (SocketType::Pub, SocketType::Sub),
        Kind::Publication | Kind::Tick => (SocketType::Push, SocketType::Pull),
    };
    block_on(shape, async {
        if role == "sender" {
            return send(socket(sending), shape, addresses).await;
        }
        for address in addresses {
            receive(socket(receiving), shape, address).await;
        }
        serve(shape).await;
    });
}

fn socket(kind: SocketType) -> Socket {
    Socket::new(kind, Options { xpub_nodrop: true, ..Options::default() })
}

async fn receive(socket: Socket, shape: &Shape, address: &str) {
    socket.bind(&*format!("tcp://{address}")).await.unwrap();
    if socket.socket_type() == SocketType::Sub {
        socket.subscribe("").await.unwrap();
    }
    let count = counter(shape);
    let replies = shape.kind() == Kind::Call;
    tokio::spawn(async move {
        while let Ok(message) = socket.recv().await {
            if replies {
                socket.send(message).await.unwrap();
            } else {
                count();
            }
        }
    });
}

async fn send(socket: Socket, shape: &Shape, addresses: &[&str]) {
    for address in addresses {
        socket.connect(&*format!("tcp://{address}")).await.unwrap();
    }
    socket.wait_connected(addresses.len(), WAIT).await.unwrap();
    if socket.socket_type() == SocketType::Pub {
        socket.wait_subscribed(1, WAIT).await.unwrap();
    }
    let payload = shape.payload();
    let headers = shape.headers();
    let send = async |number: usize| {
        let message = match &headers {
            Some(values) => {
                Message::multipart([Bytes::from(values[number % VARIANTS]), payload.clone()])
            }
            None => Message::single(payload.clone()),
        };
        socket.send(message).await.unwrap();
    };
    take_orders(shape, async |count| {
        if shape.kind() == Kind::Call {
            return pipelined(shape, count, &send, async || drop(socket.recv().await)).await;
        }
        for number in 0..count {
            send(number).await;
        }
    })
    .await;
}
