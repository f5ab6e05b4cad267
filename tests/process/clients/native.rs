//! The clients that join the mesh: Rust, the command line and Python.

use std::ffi::OsString;
use std::io::{BufRead, BufReader, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::process::{Child, Command, Stdio};

use serde_json::{Value, json};
use tokio::runtime::Handle;
use zmesh::keys::KeyPair;
use zmesh::kv::{KeyRange, Kv};
use zmesh::{Builder, Node};
use zmesh_testkit::waiting::DEADLINE;

use super::connection::{Connection, Entry, Follower, Said, lines_with};

pub(super) struct Rust {
    runtime: Handle,
    node: Node,
    kv: Kv,
}

/// Runs the binary once for each operation.
pub(super) struct Cli(pub(super) Entry);

/// Sends operations to one process, which runs `tests/python/table_client.py`.
pub(super) struct Python {
    entry: Entry,
    process: BufReader<Running>,
}

/// A process whose standard input and output are a socket, so that reading can time out.
struct Running {
    child: Child,
    socket: UnixStream,
}

/// The interpreter that has the Python client.
pub(super) fn python() -> Option<OsString> {
    std::env::var_os("ZMESH_PYTHON")
}

impl Rust {
    pub(super) fn connect(builder: Builder, entry: &Entry, runtime: &Handle) -> Self {
        let _entered = runtime.enter();
        let mut builder = builder.connect(entry.member.as_str());
        if entry.key_file.is_some() {
            builder = builder.keys(KeyPair::generate().unwrap());
        }
        let node = builder.start().unwrap();
        Self { runtime: runtime.clone(), kv: Kv::new(&node), node }
    }

    fn run<T, E: ToString>(&self, call: impl IntoFuture<Output = Result<T, E>>) -> Said<T> {
        self.runtime.block_on(async { call.await }).map_err(|error| error.to_string())
    }
}

impl Connection for Rust {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.run(self.kv.set(key.to_owned(), value.to_owned())).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        let entry = self.run(self.kv.get(key.to_owned()))?.ok_or("absent")?;
        Ok(String::from_utf8(entry.value.into()).unwrap())
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.run(self.node.publish_raw(subject, "")).map(drop)
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let mut watch = self.run(self.kv.watch(KeyRange::key(key.to_owned())))?;
        let runtime = self.runtime.clone();
        Ok(Some(Box::new(move || {
            let next =
                runtime.block_on(async { tokio::time::timeout(DEADLINE, watch.next()).await });
            next.map_err(|it| it.to_string())?.map(drop).map_err(|it| it.to_string())
        })))
    }
}

impl Cli {
    fn command(&self, words: &[&str]) -> Command {
        let mut command = zmesh_testkit::command(zmesh_testkit::binary());
        command.args(words).args(["--connect", &self.0.member]);
        command.envs(self.0.key_file.iter().map(|file| ("ZMESH_KEY_FILE", file)));
        command
    }

    fn run(&self, words: &[&str], input: &str) -> Said<String> {
        let mut command = self.command(words);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut child = command.spawn().unwrap();
        // A command that refuses its input does not read all of it.
        let _refused = child.stdin.take().unwrap().write_all(input.as_bytes());
        let output = child.wait_with_output().unwrap();
        let [stdout, stderr] = [output.stdout, output.stderr].map(String::from_utf8);
        if output.status.success() { Ok(stdout.unwrap()) } else { Err(stderr.unwrap()) }
    }
}

impl Connection for Cli {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.run(&["kv", "set", key, "-"], value).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        Ok(self.run(&["kv", "get", key], "")?.trim_end().to_owned())
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.run(&["publish", subject], "").map(drop)
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let watch = Running::start(self.command(&["kv", "watch", key, "--after", "0"]));
        Ok(Some(lines_with(key, watch)))
    }
}

impl Python {
    pub(super) fn connect(entry: &Entry) -> Self {
        let mut command = zmesh_testkit::command(python().unwrap());
        command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/python/table_client.py"));
        command.arg(&entry.member).args(&entry.key_file);
        Self { entry: entry.clone(), process: BufReader::new(Running::start(command)) }
    }

    fn call(&mut self, words: &[&str]) -> Said<String> {
        let request = format!("{}\n", json!(words));
        let mut reply = String::new();
        self.process.get_mut().socket.write_all(request.as_bytes()).unwrap();
        self.process.read_line(&mut reply).map_err(|error| error.to_string())?;
        let reply: Value = serde_json::from_str(&reply).map_err(|_| "the process ended")?;
        reply["result"].as_str().map(str::to_owned).ok_or_else(|| reply["error"].to_string())
    }
}

impl Connection for Python {
    fn set(&mut self, key: &str, value: &str) -> Said<()> {
        self.call(&["set", key, value]).map(drop)
    }

    fn get(&mut self, key: &str) -> Said<String> {
        self.call(&["get", key])
    }

    fn publish(&mut self, subject: &str) -> Said<()> {
        self.call(&["publish", subject]).map(drop)
    }

    fn follow(&mut self, key: &str) -> Said<Option<Follower>> {
        let mut watcher = Self::connect(&self.entry);
        watcher.call(&["watch", key])?;
        Ok(Some(Box::new(move || watcher.call(&["next"]).map(drop))))
    }
}

impl Running {
    fn start(mut command: Command) -> Self {
        let (socket, theirs) = UnixStream::pair().unwrap();
        socket.set_read_timeout(Some(DEADLINE)).unwrap();
        command.stdin(OwnedFd::from(theirs.try_clone().unwrap())).stdout(OwnedFd::from(theirs));
        Self { child: command.spawn().unwrap(), socket }
    }
}

impl Read for Running {
    fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
        self.socket.read(buffer)
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        let _ended = (self.child.kill(), self.child.wait());
    }
}
