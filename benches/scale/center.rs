//! The central node, whose process is measured.

use std::io::{BufRead, BufReader, Write};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use zmesh::transport::Kind;
use zmesh::{Builder, HandlerError, Heartbeat, Node, Peer};

use super::Options;

/// The subject of the echo handler.
pub(crate) const ECHO: &str = "scale.echo";

/// The builder for all nodes of this bench: one ping per second, and no gossip.
pub(crate) fn describe(id: &str, kind: Kind) -> Builder {
    let heartbeat = Heartbeat { ping_interval: Duration::from_secs(1), ..Heartbeat::default() };
    Node::builder(id).transport_kind(kind).heartbeat(heartbeat).gossip(false)
}

/// Runs the central node until standard input closes.
pub(crate) async fn run(kind: Kind, dialed: usize) {
    let inherited = std::fs::read_dir("/proc/self/fd").unwrap().count();
    zmesh_transport::transport::libzmq::check_descriptors();
    let mut lines = BufReader::new(std::io::stdin()).lines();
    let mut builder = describe("center", kind).bind("tcp://127.0.0.1:0");
    for address in lines.by_ref().take(dialed) {
        builder = builder.connect(address.unwrap());
    }
    let node = builder.start().unwrap();
    let echo = |_from: Peer, text: String| async move { Ok::<_, HandlerError>(text) };
    node.on_request(ECHO, echo).unwrap();
    println!("{} {inherited}", node.address().unwrap());
    // The parent writes nothing more, so end of input means that it has exited.
    tokio::task::spawn_blocking(move || drop(lines.next())).await.unwrap();
}

/// The child process of the central node, which is killed on drop.
pub(crate) struct Center {
    child: Child,
    pub(crate) address: String,
    /// The number of inherited file descriptors.
    inherited: usize,
}

impl Center {
    /// Starts this binary as the central node, which dials `addresses`.
    pub(crate) fn start(options: &Options, addresses: &[String]) -> Self {
        let mut command = Command::new(std::env::current_exe().unwrap());
        command.args(["--center", &addresses.len().to_string()]);
        command.args(["--transport", &options.transport.to_string()]);
        let mut child = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        let mut stdin = child.stdin.take().unwrap();
        for address in addresses {
            writeln!(stdin, "{address}").unwrap();
        }
        child.stdin = Some(stdin);
        let mut line = String::new();
        let stdout = child.stdout.take().unwrap();
        BufReader::new(stdout).read_line(&mut line).unwrap();
        let (address, inherited) = line.trim().split_once(' ').unwrap();
        let address = address.to_owned();
        let inherited = inherited.parse().unwrap();
        Self { child, address, inherited }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn descriptors(&self) -> usize {
        std::fs::read_dir(format!("/proc/{}/fd", self.pid())).unwrap().count() - self.inherited
    }
}

impl Drop for Center {
    fn drop(&mut self) {
        // It may have exited already.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
