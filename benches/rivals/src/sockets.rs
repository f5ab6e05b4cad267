//! Plain libzmq sockets: a DEALER with a ROUTER, and an XPUB without a limit with a SUB.

use std::thread;
use std::time::Duration;

use zmq::{Context, Socket, SocketType};

use crate::PAYLOAD;
use crate::measure::{Sample, System, pipelined};
use crate::responder::{BATCH, Responder, count_publication, free_address, report_ready};

struct Sockets {
    dealer: Socket,
    publisher: Socket,
    responder: Responder,
}

fn socket(context: &Context, kind: SocketType) -> Socket {
    let socket = context.socket(kind).unwrap();
    socket.set_sndhwm(0).unwrap();
    socket.set_rcvhwm(0).unwrap();
    socket.set_linger(0).unwrap();
    socket
}

pub(crate) fn connect(system: &str) -> Box<dyn System> {
    let addresses = [(); 2].map(|()| format!("tcp://{}", free_address()));
    let responder = Responder::start(system, &addresses.join(","));
    let context = Context::new();
    let [dealer, publisher] = [zmq::DEALER, zmq::XPUB].map(|kind| socket(&context, kind));
    dealer.connect(&addresses[0]).unwrap();
    publisher.connect(&addresses[1]).unwrap();
    let _subscription = publisher.recv_msg(0).unwrap();
    Box::new(Sockets { dealer, publisher, responder })
}

pub(crate) fn respond(_system: &str, addresses: &str) {
    let (requests, publications) = addresses.split_once(',').unwrap();
    let context = Context::new();
    let [router, subscriber] = [zmq::ROUTER, zmq::SUB].map(|kind| socket(&context, kind));
    router.bind(requests).unwrap();
    subscriber.set_subscribe(b"").unwrap();
    subscriber.bind(publications).unwrap();
    report_ready();
    thread::spawn(move || {
        while subscriber.recv_msg(0).is_ok() {
            count_publication();
        }
    });
    while let Ok(frame) = router.recv_msg(0) {
        let flags = if frame.get_more() { zmq::SNDMORE } else { 0 };
        router.send(frame, flags).unwrap();
    }
}

impl System for Sockets {
    fn request(&mut self, in_flight: usize, length: Duration) -> Sample {
        let send = || self.dealer.send(PAYLOAD, 0).unwrap();
        pipelined(in_flight, length, send, || drop(self.dealer.recv_msg(0).unwrap()))
    }

    fn publish(&mut self, length: Duration) -> Option<Sample> {
        let batch = || (0..BATCH).for_each(|_| self.publisher.send(PAYLOAD, 0).unwrap());
        Some(self.responder.count(length, batch))
    }
}
