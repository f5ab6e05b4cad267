//! The status of a node: counters, peers, limits.

use std::collections::BTreeMap;

use zmesh_base::{Incarnation, NodeId};
use zmesh_protocol::labels::Labels;
use zmesh_transport::transport::{self, Address};

use crate::peers::PeerView;

/// A node's counters since startup. Every dropped message is counted in exactly one field.
#[derive(Clone, Debug, Default, Eq, PartialEq, serde::Serialize)]
pub struct Counters {
    /// Messages received and decoded.
    pub received: u64,
    /// Messages passed to the transport.
    pub sent: u64,
    /// Received messages that were dropped, by reason.
    pub rejected: BTreeMap<&'static str, u64>,
    /// Messages lost in transit, detected as gaps in a link's sequence numbers.
    pub lost_on_links: u64,
    /// Incoming ticks that were lost in transit or with a broken connection, according to the
    /// counts in the senders' pings.
    pub ticks_lost: u64,
    /// Requests and ticks that arrived after their deadline and were not executed.
    pub expired: u64,
    /// Our requests that were not answered in time.
    pub requests_timed_out: u64,
    /// Our requests that failed because the peer left while they were in flight.
    pub requests_lost: u64,
    /// Replies that arrived too late or twice.
    pub late_replies: u64,
    /// Replies from a peer other than the one that got the request.
    pub misrouted_replies: u64,
    /// Replies that were dropped because the requester does not read.
    pub replies_dropped_full: u64,
    /// Ticks that were refused to the caller because the queue was full.
    pub ticks_refused_full: u64,
    /// Responses to unknown peers, and system messages, that were dropped because a queue was full
    /// or the connection lost.
    pub dropped_full: u64,
    /// Application messages that could not be sent because the connection was lost.
    pub dropped_not_connected: u64,
    /// Ticks for which no handler is registered.
    pub unhandled_ticks: u64,
    /// Requests refused and ticks dropped because the handler queue for their sender was full.
    pub handlers_busy: u64,
    /// Requests refused and ticks dropped because their sender exceeded the rate limit.
    pub over_rate: u64,
    /// Handlers that panicked.
    pub handler_panics: u64,
}

impl Counters {
    /// Counts a received message that was dropped.
    pub(crate) fn reject(&mut self, reason: &'static str) {
        *self.rejected.entry(reason).or_insert(0) += 1;
    }
}

/// A point-in-time status of a node.
#[derive(Clone, Debug, serde::Serialize)]
pub struct NodeStatus {
    /// The name of the node's mesh.
    pub cluster: String,
    /// The node's name.
    pub node: NodeId,
    /// The node's incarnation.
    pub incarnation: Incarnation,
    /// The node's address, if it listens.
    pub address: Option<Address>,
    /// The node's labels.
    pub labels: Labels,
    /// Peers that have joined.
    pub peers: Vec<PeerView>,
    /// The number of outgoing requests in flight.
    pub in_flight: usize,
    /// Seconds since the node started.
    pub uptime_seconds: f64,
    /// Whether links are encrypted.
    pub encrypted: bool,
    /// The node's counters.
    pub counters: Counters,
    /// The transport's counters.
    pub transport: transport::Counters,
}
