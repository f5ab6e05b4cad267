//! Plain libzmq sockets without limits, of the same types as [omq's](crate::omq).

use zmq::{Context, Socket, SocketType};

use crate::System;
use crate::child::{block_on, counter, pipelined, serve, take_orders};
use crate::shape::{Kind, Shape};

pub(crate) const SYSTEM: System = System {
    name: "libzmq",
    goal: 0.9,
    counterpart: |shape| shape.has("libzmq").then(|| shape.clone()),
    needs_middle: |_| false,
    run,
};

fn run(role: &str, shape: &Shape, addresses: &[&str]) {
    let (sending, receiving) = match shape.kind() {
        Kind::Call => (zmq::DEALER, zmq::ROUTER),
        Kind::Publication => (zmq::XPUB, zmq::SUB),
        Kind::Tick => (zmq::PUSH, zmq::PULL),
    };
    let address = format!("tcp://{}", addresses[0]);
    block_on(shape, async {
        if role == "sender" {
            send(socket(sending), shape, &address).await;
        } else {
            receive(socket(receiving), shape, &address);
            serve(shape).await;
        }
    });
}

fn socket(kind: SocketType) -> Socket {
    let socket = Context::new().socket(kind).unwrap();
    socket.set_sndhwm(0).unwrap();
    socket.set_rcvhwm(0).unwrap();
    socket
}

fn receive(socket: Socket, shape: &Shape, address: &str) {
    let kind = shape.kind();
    if kind == Kind::Publication {
        socket.set_subscribe(b"").unwrap();
    }
    socket.bind(address).unwrap();
    let count = counter(shape);
    std::thread::spawn(move || {
        while let Ok(frame) = socket.recv_msg(0) {
            if kind == Kind::Call {
                let flags = if frame.get_more() { zmq::SNDMORE } else { 0 };
                socket.send(frame, flags).unwrap();
            } else {
                count();
            }
        }
    });
}

async fn send(socket: Socket, shape: &Shape, address: &str) {
    socket.connect(address).unwrap();
    if shape.kind() == Kind::Publication {
        let _subscription = socket.recv_msg(0).unwrap();
    }
    let payload = shape.payload();
    let send = || socket.send(&payload[..], 0).unwrap();
    take_orders(shape, async |count| {
        if shape.kind() == Kind::Call {
            pipelined(shape, count, async |_| send(), async || drop(socket.recv_msg(0))).await;
        } else {
            (0..count).for_each(|_| send());
        }
    })
    .await;
}
