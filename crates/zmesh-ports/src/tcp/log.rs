//! Shell: Appends and reads, in the packets of Zue.
//!
//! Zue has one log, and its leader alone takes clients. Here the log is a topic, and any node takes them: an append
//! that comes to another node than the leader is passed on, since Zue's own client would give up. A client that does
//! follow can be sent to the leader instead ([`Options::redirect`]).

use std::net::SocketAddr;

use bytes::BytesMut;

mod wire;

pub use wire::{Answer, Code, Decoder, Request};

use super::connection::Protocol;
use crate::error::{Effect, ErrorCode};
use crate::host::Host;
use crate::log::{Log, ReadLimits, Record, Topic, group_of};
use crate::node::Node;
use crate::problem::Problem;
use crate::replica::Replica;
use crate::transport::Address;

/// The label in which a node announces where it serves these packets.
const LABEL: &str = "_tcp_log";

/// How a topic is served.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Options {
    /// The topic. The first append creates it.
    pub topic: String,
    /// Whether clients are sent to the leader, if it serves the topic as well, instead of being served here.
    pub redirect: bool,
}

impl Default for Options {
    /// The topic `log`, at any node.
    fn default() -> Self {
        Self { topic: "log".to_owned(), redirect: false }
    }
}

/// A topic, for clients of this protocol.
pub(super) struct Service {
    node: Node,
    log: Log,
    /// All appends go through one handle, which sends those of many connections together.
    topic: Topic,
    /// The replica that knows who leads, if clients are to be sent there.
    replica: Option<Replica>,
}

impl Service {
    pub(super) fn new(node: &Node, host: Option<&Host>, log: &Log, options: Options) -> Self {
        let Options { topic, redirect } = options;
        let replicas = host.map(Host::log).filter(|replicas| redirect && !replicas.is_empty());
        let replica = replicas.and_then(|replicas| {
            let groups = u16::try_from(replicas.len()).ok()?;
            replicas.get(usize::from(group_of(&topic, groups))).cloned()
        });
        Self { node: node.clone(), log: log.clone(), topic: log.topic(topic), replica }
    }

    /// Where the leader serves the same, if that is another node.
    fn leader_elsewhere(&self) -> Option<String> {
        let leader = self.replica.as_ref()?.leadership().borrow().leader.clone()?;
        self.node.peer(leader.as_str())?.labels.get(LABEL).cloned()
    }

    async fn read(&self, offset: u64) -> Result<Record, Problem> {
        // A handle of its own, for which an offset means the present topic, also if that was made anew.
        let topic = self.log.topic(self.topic.name());
        let page = topic.read(offset, ReadLimits { records: 1, ..ReadLimits::default() }).await?;
        if offset >= page.end {
            let message = format!("the next record gets the offset {}", page.end);
            return Err(Problem::new(ErrorCode::OffsetMismatch, Effect::None, message));
        }
        let found = page.records.into_iter().find(|found| found.offset == offset);
        found.map(|found| found.record).ok_or_else(|| {
            let message = format!("the record at {offset} was replaced by a later one of its key");
            Problem::new(ErrorCode::NotFound, Effect::None, message)
        })
    }
}

impl Protocol for Service {
    const NAME: &'static str = "log";
    type Decoder = Decoder;

    fn describe(request: &Request) -> (&'static str, bool) {
        match request {
            Request::Append(_) => ("append", true),
            Request::Invalid(_) => ("invalid", false),
            Request::Read { .. } => ("read", false),
        }
    }

    async fn answer(&self, request: Request, out: &mut BytesMut) -> Result<&'static str, Problem> {
        if let Some(leader) = self.leader_elsewhere() {
            // Nothing but the address, so that a client need not look for it.
            Answer::Error { code: Code::NotLeader, message: leader }.put(out);
            return Ok("sent_on");
        }
        let answer = match request {
            Request::Append(record) => {
                Answer::Appended { offset: self.topic.append(record).await?.first }
            }
            Request::Invalid(reason) => return Err(Problem::invalid(reason)),
            Request::Read { offset } => Answer::Found(self.read(offset).await?),
        };
        answer.put(out);
        Ok("ok")
    }

    fn refuse(&self, problem: &Problem, out: &mut BytesMut) {
        Answer::from(problem).put(out);
    }
}

/// Tells other nodes where this one serves the packets, until it is dropped.
pub(super) struct RequiredLabel(Node);

impl RequiredLabel {
    pub(super) fn new(node: &Node, address: SocketAddr) -> Self {
        let host = match node.address() {
            // Every interface is no place to go to; where peers dial the node is.
            Some(Address::Tcp { host, .. }) if address.ip().is_unspecified() => host.clone(),
            Some(_) | None => address.ip().to_string(),
        };
        let host = if host.contains(':') { format!("[{host}]") } else { host };
        node.set_system_label(LABEL, Some(format!("{host}:{}", address.port())));
        Self(node.clone())
    }
}

impl Drop for RequiredLabel {
    fn drop(&mut self) {
        self.0.set_system_label(LABEL, None);
    }
}
