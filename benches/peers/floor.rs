//! The least that a quorum has to do on this machine: bytes go to a leader and one follower, and back.
//!
//! Two processes without a protocol, a state or a third member. For a write both overwrite a file at the same time.
//! For a read the client asks two processes at once. Like zmesh, everybody polls for a moment before it sleeps.

use std::io::{BufRead, BufReader, ErrorKind, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::FileExt;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use super::{Operation, VALUE};

const POLL_FOR: Duration = Duration::from_micros(200);
const FILE_BYTES: u64 = 1 << 20;
/// The first byte of a message says what is done. Each includes those before it.
const ECHO: u8 = 0;
const WRITE: u8 = 1;
const SYNC: u8 = 2;

type Message = [u8; VALUE.len()];

pub(crate) struct Slot {
    leader: Member,
    /// Whom a read asks besides.
    other: Member,
    is_synced: bool,
}

/// A process, and the connection with which it ends.
struct Member {
    stream: TcpStream,
    _process: Child,
}

impl Slot {
    pub(crate) fn start(is_synced: bool) -> Self {
        Self { leader: Member::start(true), other: Member::start(false), is_synced }
    }

    pub(crate) async fn run(&mut self, operation: Operation) {
        let mut message = VALUE;
        message[0] =
            match operation {
                Operation::Get | Operation::Request => ECHO,
                Operation::Append | Operation::Pipeline { .. } | Operation::Set => {
                    if self.is_synced { SYNC } else { WRITE }
                }
            };
        self.leader.stream.write_all(&message).unwrap();
        if operation == Operation::Get {
            self.other.stream.write_all(&message).unwrap();
            receive(&mut self.other.stream).unwrap();
        }
        receive(&mut self.leader.stream).unwrap();
        // The clients of the others have heartbeats to send.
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

/// Is the leader or the follower, until its one client goes away.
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
        let mut asked = follower.as_mut().filter(|_| message[0] >= WRITE);
        if let Some(follower) = &mut asked {
            follower.stream.write_all(&message).unwrap();
        }
        if message[0] >= WRITE {
            file.write_all_at(&message, offset).unwrap();
        }
        if message[0] >= SYNC {
            file.sync_data().unwrap();
        }
        if let Some(follower) = asked {
            receive(&mut follower.stream).unwrap();
        }
        client.write_all(&message).unwrap();
    }
}

fn prepared(stream: TcpStream) -> TcpStream {
    stream.set_nodelay(true).and_then(|()| stream.set_nonblocking(true)).unwrap();
    stream
}

/// The next message; none if the connection has ended.
fn receive(stream: &mut TcpStream) -> Option<Message> {
    let (mut message, mut filled, began) = (VALUE, 0, Instant::now());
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
