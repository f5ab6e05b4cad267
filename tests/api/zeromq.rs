//! The ZeroMQ port with libzmq's sockets. They block the test's own thread, while the nodes run on
//! the others.
#![cfg(all(feature = "tcp", feature = "testing"))]

use serde_json::Value;
use zmesh::route::Filter;
use zmesh::{Address, Builder, Node};
use zmesh_ports::tcp::Server;
use zmesh_testkit::waiting::DEADLINE;

mod keys;
mod publications;
mod requests;
mod workers;

/// A node without a replica, and its port.
struct Port {
    node: Node,
    server: Server,
    context: zmq::Context,
}

/// A connected socket. Messages are written as their frames with `|` between them.
struct Socket(zmq::Socket);

impl Port {
    fn start() -> Self {
        Self::with(Node::builder("port"))
    }

    fn with(builder: Builder) -> Self {
        let node = builder.bind("tcp://127.0.0.1:0").request_timeout(DEADLINE).start().unwrap();
        let anywhere: Address = "tcp://127.0.0.1:0".parse().unwrap();
        let server = Server::zeromq(&node, None, &anywhere).unwrap();
        Self { node, server, context: zmq::Context::new() }
    }

    /// Starts another node of the mesh.
    async fn neighbor(&self) -> Self {
        let other = Self::with(Node::builder("other").connect(self.node.address().unwrap()));
        for node in [&self.node, &other.node] {
            node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        }
        other
    }

    fn socket(&self, kind: zmq::SocketType) -> Socket {
        self.socket_with(kind, |_| Ok(()))
    }

    fn socket_with(
        &self,
        kind: zmq::SocketType,
        configure: impl FnOnce(&zmq::Socket) -> zmq::Result<()>,
    ) -> Socket {
        let socket = self.context.socket(kind).unwrap();
        socket.set_linger(0).unwrap();
        socket.set_rcvtimeo(DEADLINE.as_millis().try_into().unwrap()).unwrap();
        configure(&socket).unwrap();
        socket.connect(&format!("tcp://{}", self.server.address())).unwrap();
        Socket(socket)
    }
}

impl Socket {
    fn send(&self, message: &str) {
        self.0.send_multipart(message.split('|'), 0).unwrap();
    }

    fn receive(&self) -> String {
        String::from_utf8(self.0.recv_multipart(0).unwrap().join(&b'|')).unwrap()
    }

    fn ask(&self, message: &str) -> String {
        self.send(message);
        self.receive()
    }
}

/// Returns the code and the effect of an error reply.
fn error(reply: &str) -> String {
    let details = reply.strip_prefix("ERROR|").unwrap_or_else(|| panic!("{reply:.200}"));
    let details: Value = serde_json::from_str(details).unwrap();
    ["code", "effect"].map(|field| details[field].as_str().unwrap()).join(" ")
}
