//! The client of the NATS port. It has no store, so a value is kept by a request that echoes it.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::Value;
use zmesh_testkit::waiting::DEADLINE;

use super::connection::{Connection, Follower, Said};

pub(super) struct Nats {
    address: String,
    stream: BufReader<TcpStream>,
    payload_max: u64,
    echoed: String,
}

impl Nats {
    pub(super) fn connect(address: &str) -> Self {
        let mut stream = BufReader::new(TcpStream::connect(address).unwrap());
        stream.get_ref().set_read_timeout(Some(DEADLINE)).unwrap();
        let mut line = String::new();
        stream.read_line(&mut line).unwrap();
        let info: Value = serde_json::from_str(&line["INFO".len()..]).unwrap();
        let payload_max = info["max_payload"].as_u64().unwrap();
        let mut client = Self { address: address.to_owned(), stream, payload_max, echoed: line };
        client.send("CONNECT {\"verbose\":false}\r\nSUB _INBOX.a 1").unwrap();
        client
    }

    fn send(&mut self, line: &str) -> Said<()> {
        let sent = self.stream.get_mut().write_all(format!("{line}\r\n").as_bytes());
        sent.map_err(|error| error.to_string())
    }

    /// Returns the next payload or `PONG`. The port's own `PING` may come at any time.
    fn receive(&mut self) -> Said<String> {
        let mut lines = (&mut self.stream).lines().map_while(Result::ok);
        let line =
            lines.find(|line| !line.starts_with("MSG ") && line != "PING").ok_or("no reply")?;
        if line.starts_with("-ERR") { Err(line) } else { Ok(line) }
    }

    fn flush(&mut self) -> Said<()> {
        self.send("PING").and_then(|()| self.receive()).map(drop)
    }
}

impl Connection for Nats {
    fn set(&mut self, _: &str, value: &str) -> Said<()> {
        // Every client library makes this check.
        if value.len() as u64 > self.payload_max {
            return Err(format!("the maximum payload is {}", self.payload_max));
        }
        self.send(&format!("PUB zmesh.echo _INBOX.a {}\r\n{value}", value.len()))?;
        self.receive().map(|echoed| self.echoed = echoed)
    }

    fn get(&mut self, _: &str) -> Said<String> {
        Ok(self.echoed.clone())
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.signal(subject, "1")
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let mut subscriber = Self::connect(&self.address);
        subscriber.send(&format!("SUB {key} 2")).and_then(|()| subscriber.flush())?;
        Ok(Some(Box::new(move || subscriber.receive().map(drop))))
    }

    fn signal(&mut self, key: &str, value: &str) -> Said<()> {
        self.send(&format!("PUB {key} {}\r\n{value}", value.len())).and_then(|()| self.flush())
    }
}
