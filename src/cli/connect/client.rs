//! A short-lived client node for one command. It does not listen; it dials the `--connect`
//! addresses and discovers the rest of the mesh through gossip.

use std::collections::BTreeSet;
use std::time::Duration;

use zmesh::__private::heartbeat_from_env;
use zmesh::link::dialer::DialerEvent;
use zmesh::route::Filter;
use zmesh::transport::Kind;
use zmesh::{
    Address, Builder, Direction, Effect, ErrorCode, Event, Events, FarView, Heartbeat, Labels,
    Node, NodeId, NotDialed, RelayReason, RequestError, StartError,
};
use zmesh_base::future::boxed;
use zmesh_base::{Clock, SmallMap, SmallSet, Time, erased};
use zmesh_mesh::internals::*;
use zmesh_mesh::link::trust::NotDialedReason;
use zmesh_mesh::message::peer_choice::Candidate;
use zmesh_mesh::wire::handshake::RefuseReason;
use zmesh_node::__private::{HeldToken, KeyOrigin, follow_replacements, member_to_dial};
use zmesh_node::status::{self, AskError, Overview, Status};
use zmesh_transport::__private::KEY_NOT_ALLOWED;

use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{ClientAccess, Connect};

/// Prefix of the node names of CLI commands.
const COMMAND_PREFIX: &str = "cli-";
/// Label of a short-lived node that is not announced to other sites.
pub(crate) const VISITOR_LABEL: &str = "_site.visitor";
/// Label of a node that has subscriptions.
const SUBSCRIBES_LABEL: &str = "_publish.subscribes";
/// Label of a service that listens.
const RELAYED_LABEL: &str = "_publish.relayed";
/// How long it may take to learn the route to a node that only dials.
pub(crate) const RELAYED_WITHIN: Duration = Duration::from_secs(1);
/// Maximum time to wait for the nodes that the first node knows, some of which may be unreachable.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(5);
/// Discovery stops when no node has joined for `SETTLE_PAUSE_MIN`, or for `SETTLE_PAUSE_FACTOR`
/// times the first node's response time if that is longer.
const SETTLE_PAUSE_MIN: Duration = Duration::from_millis(500);
const SETTLE_PAUSE_FACTOR: u32 = 8;

/// One command's connection to the mesh, and the command's deadline.
#[derive(Debug)]
pub(crate) struct Client {
    /// The command's own node.
    pub(crate) node: Node,
    /// The first node that responded.
    pub(crate) peer: NodeId,
    /// The response time of that node.
    response_time: Duration,
    timeout: Duration,
    clock: Clock,
    deadline: Time,
}

impl Client {
    /// Starts a node and waits until one of the addresses responds. A command with a key file and a
    /// join token presents the token, unless its key is accepted without it.
    #[erased]
    pub(crate) async fn connect(connect: &Connect) -> Result<Self, Failure> {
        connect.development.check()?;
        let Some((key_file, _)) = connect.access.application() else {
            return Self::dial(connect).await;
        };
        if key_file.exists()
            && let Ok(client) = Self::dial(connect).await
        {
            return Ok(client);
        }
        connect.apply().await?;
        Self::dial(connect).await
    }

    async fn dial(connect: &Connect) -> Result<Self, Failure> {
        let timeout = connect.timeout.0;
        let clock = Clock::start();
        let deadline = clock.now() + timeout;
        let node = start(&connect.cluster, &connect.connect, &connect.access)?;
        let mut refusals = SmallMap::new();
        let first = first_peer(&node, connect, &mut refusals);
        match tokio::time::timeout(timeout, first).await {
            Ok(Ok(peer)) => {
                let response_time = timeout.saturating_sub(deadline.saturating_since(clock.now()));
                tokio::spawn(boxed(report_refusals(node.events())));
                Ok(Self { node, peer, response_time, timeout, clock, deadline })
            }
            Ok(Err(failure)) => {
                node.stop().await;
                Err(failure)
            }
            Err(_) => {
                let failure = if refusals.is_empty() {
                    no_response(&node, connect)
                } else {
                    refused(&refusals, connect)
                };
                node.stop().await;
                Err(connect.development.explain(failure))
            }
        }
    }

    /// Returns the time remaining until the command's deadline.
    pub(crate) fn time_left(&self) -> Duration {
        self.deadline.saturating_since(self.clock.now())
    }

    /// Returns the timeout of the whole command.
    pub(crate) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Waits until a node has joined; it may have to be discovered through other nodes.
    pub(crate) async fn joined(&self, id: &NodeId) -> Result<(), Failure> {
        let only_dials = async {
            tokio::time::sleep(RELAYED_WITHIN.min(self.time_left() / 2)).await;
            self.known()
                .await
                .iter()
                .any(|known| known.node == *id && known.place == NodePlace::DialOnly)
        };
        tokio::select! {
            true = joins(&self.node, id, self.time_left()) => Ok(()),
            true = only_dials => Err(self.does_not_listen(id)),
            else => Err(self.absent(&format!("node {id} is not in the mesh"))),
        }
    }

    /// Builds the error for a node of this site that only dials, as this command does.
    fn does_not_listen(&self, id: &NodeId) -> Failure {
        let message = format!("node {id} does not listen, so this command cannot reach it");
        let next = format!("start {id} so that it listens (bind); {} is linked to it", self.peer);
        Failure::new(Exit::Unreachable, message).next(next)
    }

    /// Returns the nodes that the first node knows; none if it does not report its status.
    async fn known(&self) -> Vec<KnownNode> {
        let overview = status::overview(&self.node, &self.peer, self.time_left()).await;
        overview.map(|overview| KnownNode::all(&overview)).unwrap_or_default()
    }

    /// Waits until at least one node matches; returns all that do.
    pub(crate) async fn matching(&self, filter: &Filter) -> Result<Vec<NodeId>, Failure> {
        let wait = self.node.wait_for_peers(filter, 1, self.time_left());
        wait.await.map_err(|_| self.absent(&format!("no node matches {filter}")))
    }

    /// Waits until the nodes that the first node knows have joined. Stops early if none joins for
    /// a while, because a dead node stays listed as a peer until its ghost timeout expires.
    pub(crate) async fn settle(&self) {
        let half = (self.time_left() / 2).min(SETTLE_TIMEOUT);
        let pause = (self.response_time * SETTLE_PAUSE_FACTOR).max(SETTLE_PAUSE_MIN);
        let settled = async {
            let known = self.known().await.into_iter().filter(|it| it.place != NodePlace::DialOnly);
            let known: BTreeSet<NodeId> = known.map(|it| it.node).collect();
            let count = known.len();
            let is_known = Filter::predicate(move |candidate| known.contains(candidate.node));
            for wanted in 1..=count {
                if self.node.wait_for_peers(&is_known, wanted, pause).await.is_err() {
                    return;
                }
            }
        };
        drop(tokio::time::timeout(half, settled).await);
    }

    /// Makes this command known to the nodes that subscribe, and returns whether it has reached all
    /// those of the first node in time.
    pub(crate) async fn reach_subscribers(&self) -> bool {
        self.node.set_system_label(VISITOR_LABEL, None);
        let within = (self.time_left() / 4).min(2 * RELAYED_WITHIN);
        let Ok(overview) = status::overview(&self.node, &self.peer, within).await else {
            return false;
        };
        let linked = overview.status.peers.into_iter().map(|it| (it.node, it.labels));
        let all = linked.chain(overview.remote.into_iter().map(|it| (it.node, it.labels)));
        let wanted = all.filter(|(_, labels)| labels.contains_key(SUBSCRIBES_LABEL));
        let wanted: BTreeSet<NodeId> = wanted.map(|(node, _)| node).collect();
        let count = wanted.len();
        let subscribes = Filter::predicate(move |it| {
            wanted.contains(it.node) && it.labels.contains_key(SUBSCRIBES_LABEL)
        });
        self.node.wait_for_peers(&subscribes, count, within).await.is_ok()
    }

    /// Builds the error for a node that was not found in time, listing the nodes that did join.
    fn absent(&self, what: &str) -> Failure {
        let joined = self.node.peers().into_iter().map(|peer| peer.node.to_string());
        let relayed = self.node.reachable().into_iter().map(|it| it.node.to_string());
        let joined: Vec<_> = joined.chain(relayed).collect();
        let message = format!("{what}; joined within {:?}: {}", self.timeout, joined.join(", "));
        Failure::new(Exit::Unreachable, message)
            .next("see `zmesh peers` for names and labels, or increase --timeout")
    }

    /// Disconnects gracefully, so that peers do not report the command as a dead node.
    #[erased]
    pub(crate) async fn close(self) {
        self.node.stop().await;
    }
}

/// A node that the first node knows.
#[derive(Debug)]
pub(crate) struct KnownNode {
    pub(crate) node: NodeId,
    pub(crate) place: NodePlace,
    labels: Labels,
}

/// How a command reaches a node.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum NodePlace {
    /// It does not: the node is in this site and does not listen.
    DialOnly,
    /// By dialing it.
    Listening,
    /// Through a hub or a gateway.
    OtherSite,
}

impl KnownNode {
    /// Returns the linked and remote nodes of an overview, except CLI commands.
    pub(crate) fn all(overview: &Overview) -> Vec<Self> {
        let linked = overview.status.peers.iter().map(|peer| {
            let place = match (peer.is_in_other_site(), &peer.address) {
                (true, _) => NodePlace::OtherSite,
                (false, Some(_)) => NodePlace::Listening,
                (false, None) => NodePlace::DialOnly,
            };
            (&peer.node, place, &peer.labels)
        });
        let remote = overview.remote.iter().map(|it| (&it.node, NodePlace::OtherSite, &it.labels));
        let all = linked.chain(remote).filter(|(node, ..)| !is_command(node.as_str()));
        all.map(|(node, place, labels)| Self { node: node.clone(), place, labels: labels.clone() })
            .collect()
    }

    /// Whether the node would match once this command has reached it.
    pub(crate) fn matches(&self, filter: &Filter) -> bool {
        let node = &self.node;
        let labels = &self.labels;
        let up = self.place == NodePlace::Listening;
        filter.accepts(&Candidate { node, labels, up, down: false, in_flight: 0 })
    }
}

/// Starts a node that dials `addresses` and does not listen.
pub(crate) fn start(
    cluster: &str,
    addresses: &[Address],
    access: &ClientAccess,
) -> Result<Node, Failure> {
    start_over(None, cluster, addresses, access)
}

/// Like [`start`], with the given transport.
pub(crate) fn start_over(
    transport: Option<Kind>,
    cluster: &str,
    addresses: &[Address],
    access: &ClientAccess,
) -> Result<Node, Failure> {
    let random = uuid::Uuid::new_v4().simple().to_string();
    let builder = Node::builder(format!("{COMMAND_PREFIX}{}", &random[..16])).cluster(cluster);
    // The node is short-lived, so usually nobody needs a route to it.
    let builder = if access.needs_routes { builder } else { builder.label(VISITOR_LABEL, "1") };
    let builder = builder.heartbeat(heartbeat());
    let builder =
        transport.into_iter().fold(builder, Builder::transport_kind).insecure(access.insecure);
    let builder = access.keys()?.into_iter().fold(builder, Builder::keys);
    let builder = addresses.iter().fold(builder, |builder, address| builder.connect(address));
    let node = builder.start().map_err(|error| {
        let failure = Failure::from_error(Exit::Usage, &error);
        let StartError::NotDialed(NotDialed { reason, .. }) = error else { return failure };
        failure.next(if reason == NotDialedReason::NoKeys {
            "pass your key with --key-file FILE (generate one with `zmesh key new`)"
        } else {
            "append #KEY, as printed by `zmesh key show` on that node, or use --insecure"
        })
    })?;
    let seeds = addresses.to_vec();
    let file = access.token_file.clone();
    match access.token.clone() {
        Some(token) if access.key_file.is_some() => follow_replacements(&node, &token, seeds),
        Some(token) => HeldToken { token, file, seeds, keys: KeyOrigin::Guest }.maintain(&node),
        None => {}
    }
    Ok(node)
}

/// The failure detection of the environment. A command works with the default too, so an invalid
/// setting only causes a warning.
fn heartbeat() -> Heartbeat {
    let heartbeat = heartbeat_from_env().map_err(|error| error.to_string());
    let checked =
        heartbeat.and_then(|it| it.check().map(|()| it).map_err(|error| error.to_string()));
    checked.unwrap_or_else(|error| {
        tracing::warn!(error, "ignoring the settings of the failure detection");
        Heartbeat::default()
    })
}

/// Returns the first node that responds at one of the addresses. Fails early if all of them refuse
/// the connection, and collects their reasons.
async fn first_peer(
    node: &Node,
    connect: &Connect,
    refusals: &mut SmallMap<Address, String>,
) -> Result<NodeId, Failure> {
    let mut events = node.events();
    while let Some(event) = next(&mut events).await {
        if let Event::PeerJoined { peer, direction: Direction::Upstream } = event {
            if let Some(address) = peer.address.as_ref().or_else(|| connect.connect.first()) {
                connect.development.check_peer(address, &peer.labels)?;
            }
            return Ok(peer.node);
        }
        let Event::Client { address, event } = event else { continue };
        let reason = if let DialerEvent::Refused { reason } = event {
            Some(reason.to_string())
        } else if let DialerEvent::Closed { reason } = event {
            Some(reason)
        } else {
            None
        };
        let Some(reason) = reason else { continue };
        let is_replaced = match connect.access.token.as_ref().filter(|_| reason != KEY_NOT_ALLOWED)
        {
            Some(token) => member_to_dial(token, &address, &reason).await.is_some(),
            None => false,
        };
        if !is_replaced {
            refusals.insert(address.with_key(None), reason);
            if silent(refusals, connect).is_empty() {
                return Err(connect.development.explain(refused(refusals, connect)));
            }
        }
    }
    Err(no_response(node, connect))
}

/// Logs when a node stops accepting this command's key. The command continues for a while, as the
/// key may be allowed again, or its token file replaced.
pub(crate) async fn report_refusals(mut events: Events) {
    let mut reported = SmallSet::new();
    while let Some(event) = next(&mut events).await {
        // A service also refuses when it is revoked itself, so its refusal is not reported.
        if let Event::PeerJoined { peer, .. } = &event
            && peer.labels.contains_key(RELAYED_LABEL)
        {
            reported.extend(peer.address.clone());
        }
        let Event::Client { address, event } = event else { continue };
        if let DialerEvent::ServerJoined { .. } = event {
            reported.remove(&address);
            continue;
        }
        let is_of_key = matches!(event, DialerEvent::Refused { reason: RefuseReason::Key })
            || matches!(&event, DialerEvent::Closed { reason } if reason == KEY_NOT_ALLOWED);
        if is_of_key && reported.insert(address.clone()) {
            tracing::error!(
                %address,
                "REFUSED: the node no longer accepts this key, which is revoked or has expired; \
                 nothing succeeds there until it is allowed again, or the token file is replaced"
            );
        }
    }
}

/// Returns the next event. Missed events are ignored, because the caller needs only one of many
/// possible events.
async fn next(events: &mut Events) -> Option<Event> {
    loop {
        match events.next().await {
            Ok(event) => return event,
            Err(_missed) => {}
        }
    }
}

/// The addresses that have not refused the connection.
fn silent(refusals: &SmallMap<Address, String>, connect: &Connect) -> SmallSet<Address> {
    let addresses = connect.connect.iter().map(|it| it.clone().with_key(None));
    addresses.filter(|it| !refusals.contains_key(it)).collect()
}

fn refused(refusals: &SmallMap<Address, String>, connect: &Connect) -> Failure {
    let silent = silent(refusals, connect);
    let each = refusals.iter().map(|(address, reason)| format!("{address} refused: {reason}"));
    let others = silent.iter().map(|it| format!("{it} did not respond within {}", connect.timeout));
    let message = each.chain(others).collect::<Vec<_>>().join("; ");
    let next = match (&connect.access.token, &connect.access.key_file) {
        (Some(token), _) if token.cluster_key().is_some() => {
            "the join token or its identity has expired or is revoked, or another cluster has its \
             addresses: get a new one with `zmesh token create`"
        }
        (Some(_), _) => {
            "the join token or its identity has expired or is revoked, or the members were \
             replaced: get a new one with `zmesh token create`"
        }
        (None, Some(_)) => {
            "check that the key after # matches `zmesh key show` on the node, and add your key \
             there with `zmesh key allow`"
        }
        (None, None) => {
            "set the mesh name with --cluster; if the mesh uses keys, use HOST:PORT#KEY and \
             --key-file, or --join-token-file"
        }
    };
    // A node that has not responded might accept the connection.
    let exit = if silent.is_empty() { Exit::Refused } else { Exit::Unreachable };
    Failure::new(exit, message).next(next)
}

fn no_response(node: &Node, connect: &Connect) -> Failure {
    let addresses: Vec<_> = connect.connect.iter().map(ToString::to_string).collect();
    let causes: Vec<_> = match &node.unlinked()[..] {
        [only] => vec![only.cause.clone()],
        several => several.iter().map(|it| format!("{}: {}", it.address, it.cause)).collect(),
    };
    let message = format!(
        "no node responded at {} within {}: {}",
        addresses.join(" or "),
        connect.timeout,
        causes.join("; ")
    );
    Failure::new(Exit::Unreachable, message)
        .next("start a node (zmesh serve), or specify one with --connect ADDRESS")
}

/// Whether this node name belongs to a CLI command.
pub(crate) fn is_command(name: &str) -> bool {
    name.starts_with(COMMAND_PREFIX)
}

/// Waits until a node has joined, and returns whether it did in time.
pub(crate) async fn joins(node: &Node, id: &NodeId, within: Duration) -> bool {
    let wanted = id.clone();
    let filter = Filter::predicate(move |candidate| *candidate.node == wanted);
    let responds = async {
        node.wait_for_peers(&filter, 1, within).await.ok()?;
        // A node that does not answer a dial may hang, which its relays notice much later.
        let is_doubtful = |it: &FarView| it.node == *id && it.reason == RelayReason::NotConnected;
        if node.reachable().iter().any(is_doubtful) {
            status::overview(node, id, within).await.ok()?;
        }
        Some(())
    };
    tokio::time::timeout(within, responds).await.ok().flatten().is_some()
}

/// Requests the status of several nodes concurrently. Nodes that do not respond are omitted.
pub(crate) async fn survey(
    node: &Node,
    ids: impl IntoIterator<Item = NodeId>,
    within: Duration,
) -> SmallMap<NodeId, Status> {
    let found = overviews(node, ids, within).await.into_iter();
    found.map(|(id, overview)| (id, overview.status)).collect()
}

/// Like [`survey`], but returns each node's full overview.
pub(crate) async fn overviews(
    node: &Node,
    ids: impl IntoIterator<Item = NodeId>,
    within: Duration,
) -> SmallMap<NodeId, Overview> {
    let mut requests = tokio::task::JoinSet::new();
    for id in ids {
        let node = node.clone();
        requests.spawn(async move {
            let answer = async {
                let joined = joins(&node, &id, within).await;
                if joined { status::overview(&node, &id, within).await.ok() } else { None }
            };
            let overview = tokio::time::timeout(within, answer).await.ok().flatten();
            overview.map(|overview| (id, overview))
        });
    }
    let mut found = Vec::new();
    while let Some(answer) = requests.join_next().await {
        found.extend(answer.ok().flatten());
    }
    found.into_iter().collect()
}

/// Returns the leader among these nodes and its term. If several claim leadership, the highest term
/// wins.
pub(crate) fn leader(statuses: &SmallMap<NodeId, Status>) -> Option<(NodeId, u64)> {
    let leaders = statuses.iter().filter_map(|(id, status)| Some((status.leads_in()?, id)));
    leaders.max().map(|(term, id)| (id.clone(), term))
}

impl From<RequestError> for Failure {
    fn from(error: RequestError) -> Self {
        let code = error.code();
        let effect = error.effect();
        if let RequestError::Handler { peer, message, .. } = error {
            // `Failure` already prints the code in front of the message.
            let failure = Self::coded(Exit::of(code, effect), code, format!("{peer}: {message}"));
            return if code == ErrorCode::NoHandler {
                failure.next("check the subject; use `zmesh call`, or select a node with --to NAME")
            } else {
                failure
            };
        }
        Self::from_code(code, effect, &error)
    }
}

impl From<AskError> for Failure {
    fn from(error: AskError) -> Self {
        let AskError::Request(request) = &error else {
            return Self::from_error(Exit::Refused, &error);
        };
        if let RequestError::Handler { code: ErrorCode::NoHandler, peer, .. } = request {
            return Self::new(Exit::Refused, format!("{peer} does not report its status"))
                .next("connect to a node that runs `zmesh serve`");
        }
        Self::from_code(request.code(), Effect::None, request)
    }
}
