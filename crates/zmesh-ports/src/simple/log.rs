//! Shell: Appends and reads over the Zue protocol.
//!
//! Zue has a single log, and only its leader accepts clients. In zmesh, that log is a topic and any
//! node accepts clients. A follower forwards appends to the leader, because Zue's own client does
//! not follow redirects. For clients that do follow them, set [`Options::redirect`].

use std::net::SocketAddr;

mod wire;

pub use wire::{Answer, Code, Decoder, Request};
use zmesh_member::Replica;
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use super::connection::Protocol;
use crate::codec::Sink;
use crate::error::{Effect, ErrorCode};
use crate::host::Host;
use crate::log::{Log, ReadLimits, Record, Topic, group_of};
use crate::port::credentials::anonymous;
use crate::port::problem::Problem;
use crate::transport::Address;

/// The label in which a node advertises the address of this server.
const LABEL: &str = "_tcp_log";

/// The configuration for serving a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// The topic. The first append creates it.
    pub topic: String,
    /// Whether to redirect clients to the leader instead of serving them on this node. Applies only
    /// if the leader also serves this protocol.
    pub redirect: bool,
}

impl Default for Options {
    /// Serves the topic `log` without redirects.
    fn default() -> Self {
        Self { topic: "log".to_owned(), redirect: false }
    }
}

/// Serves a topic over this protocol.
pub(crate) struct Service {
    node: Node,
    log: Log,
    /// The topic handle. All connections share it, so that their appends are batched together.
    topic: Topic,
    /// The local replica that tracks the leader, if redirects are enabled.
    replica: Option<Replica>,
}

impl Service {
    pub(crate) fn new(node: &Node, host: Option<&Host>, log: &Log, options: Options) -> Self {
        let Options { topic, redirect } = options;
        let replicas = host.map(Host::log).filter(|replicas| redirect && !replicas.is_empty());
        let replica = replicas.and_then(|replicas| {
            let groups = u16::try_from(replicas.len()).ok()?;
            replicas.get(usize::from(group_of(&topic, groups))).cloned()
        });
        let log = log.on_behalf_of(anonymous(Self::NAME));
        Self { node: node.clone(), topic: log.topic(topic), log, replica }
    }

    /// Returns the leader's address for this protocol, if the leader is another node.
    fn remote_leader(&self) -> Option<String> {
        let leader = self.replica.as_ref()?.leadership().borrow().leader.clone()?;
        self.node.peer(leader.as_str())?.labels.get(LABEL).cloned()
    }

    async fn read(&self, offset: u64) -> Result<Record, Problem> {
        // Use a fresh handle, so that the offset refers to the current topic even if it was
        // recreated.
        let topic = self.log.topic(self.topic.name());
        let page = topic.read(offset, ReadLimits { records: 1, ..ReadLimits::default() }).await?;
        if offset >= page.end {
            let message = format!("out of range: the end offset is {}", page.end);
            return Err(Problem::new(ErrorCode::OffsetMismatch, Effect::None, message));
        }
        let found = page.records.into_iter().find(|found| found.offset == offset);
        found.map(|found| found.record).ok_or_else(|| {
            let message = format!("record {offset} was replaced by a later one with the same key");
            Problem::new(ErrorCode::NotFound, Effect::None, message)
        })
    }
}

impl Protocol for Service {
    const NAME: &'static str = "log";
    const THREAD: &'static str = "zmesh-tcp-log";
    type Decoder = Decoder;
    type Response = Answer;

    fn describe(request: &Request) -> (&'static str, bool) {
        match request {
            Request::Append(_) => ("append", true),
            Request::Invalid(_) => ("invalid", false),
            Request::Read { .. } => ("read", false),
        }
    }

    async fn answer(&self, request: Request) -> Result<(&'static str, Answer), Problem> {
        if let Some(leader) = self.remote_leader() {
            // The message is only the address, so that clients need not parse it.
            return Ok(("sent_on", Answer::Error { code: Code::NotLeader, message: leader }));
        }
        let answer = match request {
            Request::Append(record) => {
                Answer::Appended { offset: self.topic.append(record).await?.first }
            }
            Request::Invalid(reason) => return Err(Problem::invalid(reason)),
            Request::Read { offset } => Answer::Found(self.read(offset).await?),
        };
        Ok(("ok", answer))
    }

    fn refuse(problem: &Problem) -> Answer {
        problem.into()
    }

    fn encode(&self, answer: &Answer, out: &mut dyn Sink) {
        answer.emit(out);
    }

    fn advertise(&self, address: SocketAddr) -> Option<Box<dyn Send>> {
        Some(Box::new(AddressLabel::new(&self.node, address)))
    }
}

/// Advertises this server's address to other nodes until it is dropped.
struct AddressLabel(Node);

impl AddressLabel {
    fn new(node: &Node, address: SocketAddr) -> Self {
        let host = match node.address() {
            // A wildcard address cannot be dialed, so use the host that peers dial.
            Some(Address::Tcp { host, .. }) if address.ip().is_unspecified() => host.clone(),
            Some(_) | None => address.ip().to_string(),
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        node.set_system_label(LABEL, Some(format!("{host}:{}", address.port())));
        Self(node.clone())
    }
}

impl Drop for AddressLabel {
    fn drop(&mut self) {
        self.0.set_system_label(LABEL, None);
    }
}
