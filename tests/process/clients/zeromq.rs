//! The client of the ZeroMQ port: libzmq's sockets.

use zmesh::Address;
use zmesh::keys::KeyPair;
use zmesh_testkit::waiting::DEADLINE;

use super::connection::{Connection, Entry, Follower, Said};

pub(super) struct ZeroMq {
    entry: Entry,
    context: zmq::Context,
    requests: zmq::Socket,
    /// Reports a refused key, which a ZeroMQ socket itself does not.
    monitor: zmq::Socket,
    publications: zmq::Socket,
}

impl ZeroMq {
    pub(super) fn connect(entry: &Entry) -> Self {
        let context = zmq::Context::new();
        let [requests, publications, monitor] =
            [zmq::REQ, zmq::PUSH, zmq::PAIR].map(|kind| context.socket(kind).unwrap());
        let refusals = zmq::SocketEvent::HANDSHAKE_FAILED_AUTH.to_raw();
        requests.monitor("inproc://refusals", refusals.into()).unwrap();
        monitor.connect("inproc://refusals").unwrap();
        dial(&requests, entry);
        dial(&publications, entry);
        Self { entry: entry.clone(), context, requests, monitor, publications }
    }

    fn call(&self, frames: &[&str]) -> Said<Vec<String>> {
        let sent =
            self.requests.send_multipart(frames.iter().map(|it| it.as_bytes()), zmq::DONTWAIT);
        let mut ready = [&self.requests, &self.monitor].map(|it| it.as_poll_item(zmq::POLLIN));
        zmq::poll(&mut ready, DEADLINE.as_millis().try_into().unwrap()).unwrap();
        if ready[1].is_readable() {
            return Err("the key is not allowed".to_owned());
        }
        sent.map_err(|error| error.to_string()).and_then(|()| reply(&self.requests))
    }
}

impl Connection for ZeroMq {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.call(&["zmesh.kv.set", key, value]).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        self.call(&["zmesh.kv.get", key]).map(|frames| frames.concat())
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.publications.send_multipart([subject, "1"], 0).map_err(|error| error.to_string())
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let reader = self.context.socket(zmq::REQ).unwrap();
        let topic = key.to_owned();
        dial(&reader, &self.entry);
        let ask = move |reader: &zmq::Socket, offset: usize| {
            reader
                .send_multipart(["zmesh.log.read", &topic, &offset.to_string(), "5m"], 0)
                .unwrap();
        };
        let mut next = 0;
        let mut unread = 0;
        ask(&reader, next);
        Ok(Some(Box::new(move || {
            if unread == 0 {
                unread = reply(&reader)?.len() / 2;
                next += unread;
                ask(&reader, next);
            }
            unread = unread.checked_sub(1).ok_or("no record")?;
            Ok(())
        })))
    }

    fn signal(&mut self, key: &str, value: &str) -> Said<()> {
        // By default, a topic's records are smaller than the store's values.
        self.call(&["zmesh.log.append", key, &value[..value.len().min(1_000_000)]]).map(drop)
    }
}

fn dial(socket: &zmq::Socket, entry: &Entry) {
    socket.set_linger(0).unwrap();
    socket.set_rcvtimeo(DEADLINE.as_millis().try_into().unwrap()).unwrap();
    if let Some(server) = entry.member.parse::<Address>().unwrap().key() {
        let secret = [7; 32];
        socket.set_curve_secretkey(&secret).unwrap();
        socket
            .set_curve_publickey(KeyPair::from_secret(&secret).unwrap().public().as_bytes())
            .unwrap();
        socket.set_curve_serverkey(server.as_bytes()).unwrap();
    }
    socket.connect(&format!("tcp://{}", entry.port("zmq"))).unwrap();
}

fn reply(socket: &zmq::Socket) -> Said<Vec<String>> {
    let frames = socket.recv_multipart(0).map_err(|error| error.to_string())?;
    let mut frames = frames.into_iter().map(|frame| String::from_utf8(frame).unwrap());
    if frames.next().unwrap() == "OK" { Ok(frames.collect()) } else { Err(frames.collect()) }
}
