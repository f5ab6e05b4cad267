//! Metrics of publish/subscribe and of the links between sites.

use zmesh_node::Node;

use super::text::MetricsText;
use crate::port::traffic::{Messages, Traffic};

/// Writes the node's totals of published, received and lost messages.
pub(super) fn publications(node: &Node, text: &mut MetricsText) {
    let totals = node.publications();
    for (name, help, value) in [
        ("zmesh_published_total", "Messages published or relayed by this node.", totals.published),
        ("zmesh_published_sent_total", "Copies sent to subscriptions.", totals.sent),
        (
            "zmesh_published_dropped_total",
            "Copies not sent, because the subscriber was disconnected or a queue was full.",
            totals.dropped,
        ),
        (
            "zmesh_subscription_received_total",
            "Messages that arrived for this node's subscriptions.",
            totals.received,
        ),
        (
            "zmesh_subscription_lost_total",
            "Messages that this node's subscriptions lost.",
            totals.missed,
        ),
        (
            "zmesh_subscription_gaps_total",
            "Possible gaps of unknown size reported to this node's subscriptions.",
            totals.gaps,
        ),
    ] {
        text.counter(name, help).value(value);
    }
}

/// Writes the state of the uplink, and how many nodes of other sites are reached.
pub(super) fn sites(node: &Node, text: &mut MetricsText) {
    let sites = node.sites();
    text.gauge("zmesh_site_remote_nodes", "Nodes of other sites that are reached through a peer.")
        .value(node.reachable().len());
    text.gauge("zmesh_site_gateways", "Nodes that use this node as their hub.")
        .value(sites.gateways);
    text.gauge("zmesh_site_uplink_down", "Whether the node has an uplink but reaches no hub.")
        .value(sites.uplink.is_some_and(|uplink| !uplink.reaches_hub()));
    text.counter("zmesh_site_uplink_outages_total", "Times that the node has lost its hub.")
        .value(sites.uplink_outages);
}

/// Writes the totals of the ports that route messages between their clients.
pub(super) fn routed(ports: &[Traffic], text: &mut MetricsText) {
    let totals = || ports.iter().filter_map(|port| Some((port.protocol(), port.messages()?)));
    let help = "Messages received from, sent to, or dropped for the clients of a port.";
    let mut messages = text.counter("zmesh_tcp_messages_total", help);
    for (protocol, Messages { received, sent, dropped, .. }) in totals() {
        for (outcome, count) in [("received", received), ("sent", sent), ("dropped", dropped)] {
            messages.with(&[("protocol", protocol), ("outcome", outcome)], count);
        }
    }
    let help = "Clients that were disconnected because they read their messages too slowly.";
    let mut slow = text.counter("zmesh_tcp_slow_consumers_total", help);
    for (protocol, totals) in totals() {
        slow.with(&[("protocol", protocol)], totals.slow_consumers);
    }
}
