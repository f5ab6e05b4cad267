//! libzmq: an XPUB socket, which is PUB that reports subscriptions, with unbounded queues so that
//! nothing is dropped.

use std::time::{Duration, Instant};

use super::{DEADLINE, PAYLOAD, Subscribers, Work};

/// The number of messages that one subscriber receives before the next one's turn.
const TURN: usize = 100;

fn socket(context: &zmq::Context, kind: zmq::SocketType) -> zmq::Socket {
    let socket = context.socket(kind).unwrap();
    socket.set_sndhwm(0).unwrap();
    socket.set_rcvhwm(0).unwrap();
    socket.set_linger(0).unwrap();
    socket.set_rcvtimeo(DEADLINE.as_millis().try_into().unwrap()).unwrap();
    socket
}

pub(crate) fn run(work: Work) -> Duration {
    let publisher = socket(&zmq::Context::new(), zmq::XPUB);
    publisher.set_xpub_verbose(true).unwrap();
    publisher.bind("tcp://127.0.0.1:*").unwrap();
    let address = publisher.get_last_endpoint().unwrap().unwrap();
    let subscribers = Subscribers::start(work, move |count, _ready| {
        let context = zmq::Context::new();
        let sockets: Vec<zmq::Socket> = (0..count).map(|_| socket(&context, zmq::SUB)).collect();
        for socket in &sockets {
            socket.set_subscribe(b"").unwrap();
            socket.connect(&address).unwrap();
        }
        for socket in sockets.iter().cycle().take(count * work.messages / TURN) {
            (0..TURN).for_each(|_| assert_eq!(&*socket.recv_msg(0).unwrap(), PAYLOAD));
        }
        Instant::now()
    });
    (0..work.subscribers).for_each(|_| drop(publisher.recv_msg(0).unwrap()));
    let began = Instant::now();
    (0..work.messages).for_each(|_| publisher.send(PAYLOAD, 0).unwrap());
    subscribers.ended() - began
}
