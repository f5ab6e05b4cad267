//! The clients of ports: HTTP, Redis and plain TCP.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use zmesh_testkit::waiting::DEADLINE;

use super::connection::{Connection, Follower, Said, lines_with};

/// Opens a connection to this address for each request.
pub(super) struct Http(pub(super) String);

pub(super) struct Redis {
    address: String,
    stream: BufReader<TcpStream>,
}

pub(super) struct Plain(TcpStream);

fn dial(address: &str) -> TcpStream {
    let stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.set_write_timeout(Some(DEADLINE)).unwrap();
    stream
}

/// Sends a request. A port may refuse it before it has read all of it.
fn send(stream: &mut TcpStream, request: &[u8]) {
    let _refused = stream.write_all(request);
}

fn said<T>(result: io::Result<T>) -> Said<T> {
    result.map_err(|error| error.to_string())
}

impl Http {
    /// Uses HTTP/1.0, whose responses are not chunked.
    fn open(&self, method_and_path: &str, accept: &str, body: &str) -> TcpStream {
        let mut stream = dial(&self.0);
        let length = body.len();
        let headers = format!("Host: localhost\r\nAccept: {accept}\r\nContent-Length: {length}");
        let request = format!("{method_and_path} HTTP/1.0\r\n{headers}\r\n\r\n{body}");
        send(&mut stream, request.as_bytes());
        stream
    }

    pub(super) fn call(&self, method_and_path: &str, accept: &str, body: &str) -> Said<String> {
        let mut response = String::new();
        said(self.open(method_and_path, accept, body).read_to_string(&mut response))?;
        let (head, body) = response.split_once("\r\n\r\n").ok_or("no response")?;
        let is_success = head.split(' ').nth(1).is_some_and(|status| status.starts_with('2'));
        if is_success { Ok(body.to_owned()) } else { Err(body.to_owned()) }
    }
}

impl Connection for Http {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.call(&format!("PUT /v1/keys/{key}"), "*/*", value).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        self.call(&format!("GET /v1/keys/{key}"), "application/octet-stream", "")
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.call(&format!("POST /v1/publications/{subject}"), "*/*", "1").map(drop)
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let stream = self.open(&format!("GET /v1/keys/{key}"), "text/event-stream", "");
        // The response starts once the watch has its revision.
        said(stream.peek(&mut [0]))?;
        Ok(Some(lines_with(key, stream)))
    }
}

impl Redis {
    pub(super) fn connect(address: &str) -> Self {
        Self { address: address.to_owned(), stream: BufReader::new(dial(address)) }
    }

    fn send(&mut self, words: &[&str]) {
        let bulk = |word: &&str| format!("${}\r\n{word}\r\n", word.len());
        let request = format!("*{}\r\n{}", words.len(), String::from_iter(words.iter().map(bulk)));
        send(self.stream.get_mut(), request.as_bytes());
    }

    /// Reads a reply, or the last element of an array. No value contains a line break.
    fn reply(&mut self) -> Said<String> {
        let mut line = String::new();
        said(self.stream.read_line(&mut line))?;
        match line.trim_end().split_at_checked(1) {
            Some(("+" | ":", text)) => Ok(text.to_owned()),
            Some(("$", length)) if length != "-1" => {
                line.clear();
                said(self.stream.read_line(&mut line))?;
                Ok(line.trim_end().to_owned())
            }
            Some(("*", "2")) => self.reply().and_then(|_| self.reply()),
            _ => Err(line),
        }
    }

    fn call(&mut self, words: &[&str]) -> Said<String> {
        self.send(words);
        self.reply()
    }
}

impl Connection for Redis {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.call(&["SET", key, value]).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        self.call(&["GET", key])
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.call(&["PUBLISH", subject, "1"]).map(drop)
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let mut worker = Self::connect(&self.address);
        let key = key.to_owned();
        worker.send(&["BLPOP", &key, "0"]);
        Ok(Some(Box::new(move || worker.reply().map(|_| worker.send(&["BLPOP", &key, "0"])))))
    }

    fn signal(&mut self, key: &str, value: &str) -> Said<()> {
        self.call(&["RPUSH", key, value]).map(drop)
    }
}

impl Plain {
    pub(super) fn connect(address: &str) -> Self {
        Self(dial(address))
    }

    fn call(&mut self, command: u8, texts: &[&str]) -> Said<String> {
        let mut request = vec![0, 0, 0, 0, command];
        for text in texts {
            request.extend(u32::try_from(text.len()).unwrap().to_be_bytes());
            request.extend(text.as_bytes());
        }
        send(&mut self.0, &request);
        let mut head = [0; 6];
        let mut text = String::new();
        said(self.0.read_exact(&mut head))?;
        let [_, status, length @ ..] = head;
        said((&self.0).take(u32::from_be_bytes(length).into()).read_to_string(&mut text))?;
        if status == b'0' { Ok(text) } else { Err(text) }
    }
}

impl Connection for Plain {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.call(1, &[key, value]).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        self.call(0, &[key])
    }

    fn publish(&mut self, _: &str) -> Said<()> {
        Err("the protocol has no messaging".to_owned())
    }

    fn follow(&mut self, _: &str) -> Said<Option<Follower>> {
        Ok(None)
    }
}
