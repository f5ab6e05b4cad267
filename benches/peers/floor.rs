//! The lower bound for a quorum operation on this machine: a round trip to a leader and one
//! follower.
//!
//! Two processes run without a protocol, state or third member. For a write, both overwrite a file
//! concurrently. For a read, the client queries two processes concurrently. Like zmesh, every
//! process busy-polls briefly before it blocks.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::cases::{Operation, VALUE};

const POLL_FOR: Duration = Duration::from_micros(200);
const FILE_BYTES: u64 = 1 << 20;
/// The first byte of a message selects the work.
const ECHO: u8 = 0;
const WRITE: u8 = 1;

type Message = [u8; VALUE.len()];

pub(crate) struct Slot {
    leader: Member,
    /// The second process that a read queries.
    other: Member,
}

/// A child process, which exits when its connection closes.
struct Member {
    stream: TcpStream,
    _process: Child,
}

impl Slot {
    pub(crate) fn start() -> Self {
        Self { leader: Member::start(true), other: Member::start(false) }
    }

    pub(crate) async fn run(&mut self, operation: Operation) {
        let mut message = VALUE;
        message[0] = if operation == Operation::Set { WRITE } else { ECHO };
        self.leader.stream.write_all(&message).unwrap();
        if operation == Operation::Get {
            self.other.stream.write_all(&message).unwrap();
            receive(&mut self.other.stream).unwrap();
        }
        receive(&mut self.leader.stream).unwrap();
        // Let the clients of zmesh send their heartbeats.
        tokio::task::consume_budget().await;
    }
}

impl Member {
    fn start(leads: bool) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--floor-leads", &leads.to_string()]).stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let address = BufReader::new(process.stdout.take().unwrap()).lines().next().unwrap();
        Self { stream: prepared(TcpStream::connect(address.unwrap()).unwrap()), _process: process }
    }
}

/// Runs the leader or the follower until its only client disconnects.
pub(crate) fn serve(leads: bool) {
    let mut follower = leads.then(|| Member::start(false));
    let file = tempfile::tempfile().unwrap();
    for offset in (0..FILE_BYTES).step_by(4_096) {
        file.write_all_at(&[0; 4_096], offset).unwrap();
    }
    file.sync_all().unwrap();
    let listener = TcpListener::bind(("127.0.0.1", 0)).unwrap();
    println!("{}", listener.local_addr().unwrap());
    let mut client = prepared(listener.accept().unwrap().0);
    for offset in (0..FILE_BYTES).step_by(VALUE.len()).cycle() {
        let Some(message) = receive(&mut client) else { return };
        let mut replica = follower.as_mut().filter(|_| message[0] == WRITE);
        if let Some(follower) = &mut replica {
            follower.stream.write_all(&message).unwrap();
        }
        if message[0] == WRITE {
            file.write_all_at(&message, offset).unwrap();
            file.sync_data().unwrap();
        }
        if let Some(follower) = replica {
            receive(&mut follower.stream).unwrap();
        }
        client.write_all(&message).unwrap();
    }
}

fn prepared(stream: TcpStream) -> TcpStream {
    stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).unwrap();
    stream
}

/// The next message, or `None` if the connection is closed.
fn receive(stream: &mut TcpStream) -> Option<Message> {
    let mut message = VALUE;
    let mut filled = 0;
    let began = Instant::now();
    while filled < message.len() && began.elapsed() < POLL_FOR {
        match stream.read(&mut message[filled..]) {
            Ok(bytes @ 1..) => filled += bytes,
            Err(error) if error.kind() == ErrorKind::WouldBlock => std::thread::yield_now(),
            Ok(0) | Err(_) => return None,
        }
    }
    if filled < message.len() {
        stream.set_nonblocking(false).ok()?;
        stream.read_exact(&mut message[filled..]).ok()?;
        stream.set_nonblocking(true).ok()?;
    }
    Some(message)
}
