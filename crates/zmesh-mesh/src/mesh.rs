//! Shell: [`Mesh`], the handle through which a program uses its node.
//!
//! This file has the methods for the node itself, its labels and its peers. The methods that send
//! are in `message`, and those that register handlers in `handler`.

use std::any::Any as AnyType;
use std::fmt;
use std::ops::Deref;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::broadcast;
use zmesh_base::account::StatePlan;
use zmesh_base::memory::Budget;
use zmesh_base::time::histogram::Durations;
use zmesh_base::{Clock, Incarnation, NodeId, Wall, internals, watch};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::labels::{LABELS_MAX, Labels};
use zmesh_transport::keys::{AllowList, KeyPair};
use zmesh_transport::transport::Address;

use crate::error::{InvalidLabels, InvalidMessage, WaitError};
use crate::event::Event;
use crate::event::stream::Events;
use crate::link::identity::labels_within_limits;
use crate::link::send_queue::SendQueue;
use crate::link::trust::NotDialed;
use crate::memory::Memory;
use crate::message::Message;
use crate::message::peer_choice::Filter;
use crate::peers::{PUBLISH_LABEL, PUBLISHES_LABEL, PeerView};
use crate::rights::permissions::Behalf;
use crate::shared::Shared;
use crate::status::NodeStatus;
use crate::wire::part::PARTS_LABEL;

/// The messaging of a node: its peers, requests, ticks, calls and handlers. Clones are cheap and
/// refer to the same node.
///
/// A `Node` dereferences to its `Mesh`, so it has all of these methods.
#[derive(Clone)]
pub struct Mesh {
    pub(crate) handle: Arc<Handle>,
    /// Headers added to every message sent through this handle.
    pub(crate) headers: Headers,
    /// Whom this handle acts for, besides the node.
    pub(crate) behalf: Option<Behalf>,
}

/// A `Node`, a [`Mesh`], or a pointer to one, such as an `Arc<Node>`.
///
/// A parameter of the type `&Mesh` would refuse `&builder.start()?`, because the compiler does not
/// dereference such an expression.
pub trait AsMesh {
    /// The mesh.
    fn as_mesh(&self) -> &Mesh;
}

impl AsMesh for Mesh {
    fn as_mesh(&self) -> &Mesh {
        self
    }
}

impl<T: Deref<Target: AsMesh>> AsMesh for T {
    fn as_mesh(&self) -> &Mesh {
        (**self).as_mesh()
    }
}

/// Names the type that a higher crate builds on a [`Mesh`]. `Node` is the only one, so the compiler
/// infers it as the result of [`Peer::node`](crate::Peer::node).
pub trait Extends<N> {
    /// Converts the handle.
    fn extend(self) -> N;
}

pub(crate) struct Handle {
    pub(crate) shared: Arc<Shared>,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) request_timeout: Duration,
    pub(crate) payload_bytes_max: usize,
    pub(crate) wall: Wall,
    pub(crate) memory: Arc<Memory>,
    pub(crate) own_keys: Arc<crate::rights::credentials::OwnKeys>,
    pub(crate) finished: watch::Receiver<bool>,
    /// The per-node state of the `access`, `site`, `publish`, `call` and `replica` modules.
    pub(crate) attached: Arc<[OnceLock<Arc<dyn AnyType + Send + Sync>>; 10]>,
    /// The twin of this handle that does not keep the node running; `None` in that twin.
    pub(crate) weak: Option<Arc<Self>>,
    /// Frees the node's address, which the driver would do only later. The twin has none.
    pub(crate) address_release: Option<Box<dyn Fn() + Send + Sync>>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        if self.weak.is_some() {
            self.shared.stop();
        }
        self.address_release.iter().for_each(|release| release());
    }
}

#[internals]
impl Mesh {
    /// The node's id.
    pub fn id(&self) -> &NodeId {
        &self.handle.node
    }

    /// The node's incarnation: a random number chosen at every start.
    pub fn incarnation(&self) -> Incarnation {
        self.handle.incarnation
    }

    /// The address at which peers can dial the node; `None` if it does not listen.
    pub fn address(&self) -> Option<&Address> {
        self.handle.own_keys.current().address.as_ref()
    }

    /// The node's memory budget, from which its ports and replicas reserve memory for requests and
    /// replies. Its size follows from `Builder::memory_max`, and is 1 GiB without that.
    #[internal]
    pub(crate) fn budget(&self) -> &Budget {
        &self.handle.memory.budget
    }

    #[internal]
    pub(crate) fn memory(&self) -> &Memory {
        &self.handle.memory
    }

    /// The most bytes that the node queues for all peers together, in each direction.
    #[internal]
    pub(crate) fn queue_total(&self) -> usize {
        self.handle.shared.read(|core| core.queue_total())
    }

    /// Returns another handle to this node that adds `headers` to every message.
    #[must_use]
    pub fn with_headers(&self, headers: Headers) -> Self {
        Self { handle: Arc::clone(&self.handle), headers, behalf: self.behalf.clone() }
    }

    /// Returns a handle that does not keep the node running.
    #[must_use]
    pub fn weak(&self) -> Self {
        let handle = Arc::clone(self.handle.weak.as_ref().unwrap_or(&self.handle));
        Self { handle, headers: self.headers.clone(), behalf: self.behalf.clone() }
    }

    /// A [weak](Self::weak) handle without headers that acts for nobody, for the node's own work.
    #[internal]
    pub(crate) fn bare(&self) -> Self {
        Self { headers: Headers::new(), behalf: None, ..self.weak() }
    }

    // ---- requests --------------------------------------------------------------------------

    /// Dials an address, and redials whenever the link is lost.
    ///
    /// # Errors
    ///
    /// [`NotDialed`]: this node may not dial the address.
    pub fn connect(&self, address: Address) -> Result<(), NotDialed> {
        self.handle.shared.with(|core, now| core.connect(now, address))
    }

    /// Replaces the allow-list: only peers on the new list, or with an identity in the cluster's
    /// access policy, may connect. Other joined peers are disconnected immediately. Has no effect on
    /// a node that was started without keys or without an allow-list.
    pub fn allow(&self, allowed: AllowList) {
        self.handle.shared.with(|core, now| core.allow(now, Arc::new(allowed)));
    }

    /// The current allow-list, which is empty if the node has none.
    pub fn allow_list(&self) -> Arc<AllowList> {
        self.handle.shared.read(|core| core.allow_list())
    }

    /// The node's keys, with which its ports authenticate, too.
    pub fn keys(&self) -> Option<&KeyPair> {
        self.handle.own_keys.current().keys.as_ref()
    }

    /// Closes the link to an address and stops dialing it. The peer at that address leaves with the
    /// reason `stopped`.
    pub fn disconnect(&self, address: &Address) {
        self.handle.shared.send(|core, now| core.disconnect(now, address));
    }

    /// Replaces the labels that are announced to all current and future peers.
    ///
    /// Labels that start with `_` are reserved for the system. Such entries in `labels` are
    /// ignored, and the current system labels are kept.
    ///
    /// # Errors
    ///
    /// [`InvalidLabels`]: there are too many labels, or a name or value is too long. Nothing has changed.
    pub fn set_labels(&self, labels: Labels) -> Result<(), InvalidLabels> {
        self.handle.shared.with(|core, now| {
            let of_system = |name: &String| name.starts_with('_');
            let mut all = core.identity().labels.clone();
            all.retain(|name, _| of_system(name));
            all.extend(labels.into_iter().filter(|(name, _)| !of_system(name)));
            all.insert(PUBLISH_LABEL.to_owned(), crate::peers::publish_label(self.incarnation()));
            // Drop the optional system labels to fit the limit. Without them the node has no
            // pub/sub, and receives large messages unsplit.
            drop_labels_to_fit(&mut all);
            if all.len() > LABELS_MAX {
                all.retain(|name, _| !name.starts_with(PUBLISH_LABEL) && name != PARTS_LABEL);
            }
            if !labels_within_limits(&all) {
                return Err(InvalidLabels);
            }
            core.set_labels(now, all);
            Ok(())
        })
    }

    /// Sets or removes one system label. Intended for the program that runs the node.
    #[internal]
    pub(crate) fn set_system_label(&self, name: &str, value: Option<String>) {
        self.change_system_label(name, |_| value);
    }

    /// Changes a system label. `change` gets its current value, or an empty string if it is unset.
    #[internal]
    pub(crate) fn change_system_label(
        &self,
        name: &str,
        change: impl FnOnce(&str) -> Option<String>,
    ) {
        self.handle.shared.with(|core, now| {
            let before = core.identity().labels.get(name);
            let value = change(before.map_or("", String::as_str));
            if before == value.as_ref() {
                return;
            }
            let mut labels = core.identity().labels.clone();
            match value {
                Some(value) => labels.insert(name.to_owned(), value),
                None => labels.remove(name),
            };
            drop_labels_to_fit(&mut labels);
            core.set_labels(now, labels);
        });
    }

    /// The labels that the node announces.
    pub fn labels(&self) -> Labels {
        self.handle.shared.read(|core| core.identity().labels.clone())
    }

    /// Peers that have joined, in the order of their ids.
    pub fn peers(&self) -> Vec<PeerView> {
        self.handle.shared.with(|core, _| {
            core.peers().views(|route| core.queues().peek(route).map_or(0, SendQueue::queued))
        })
    }

    /// The traffic to each node with which this one has a link or a tunnel.
    #[internal]
    pub(crate) fn links(&self) -> std::collections::BTreeMap<NodeId, crate::link::view::LinkView> {
        let now = self.clock().now();
        self.handle.shared.read(|core| core.link_views(now))
    }

    /// Whether any peer has joined.
    #[internal]
    pub(crate) fn has_peers(&self) -> bool {
        self.handle.shared.read(|core| core.peers().linked().next().is_some())
    }

    /// Returns the entry of [`peers`](Self::peers) for one node.
    pub fn peer(&self, node: &str) -> Option<PeerView> {
        self.handle.shared.read(|core| {
            core.peers().view(node, |route| core.queues().peek(route).map_or(0, SendQueue::queued))
        })
    }

    /// A number that changes whenever a peer joins or leaves, or any node changes its labels.
    #[internal]
    #[inline]
    pub(crate) fn peers_revision(&self) -> u64 {
        self.handle.shared.peers_revision.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Waits until the [revision](Self::peers_revision) is another than `known`.
    #[internal]
    pub(crate) async fn peers_changed(&self, known: u64) {
        let changed = self.handle.shared.peers_changed.notified();
        if self.peers_revision() == known {
            changed.await;
        }
    }

    /// Completes when a send queue may have gained capacity since this call.
    #[internal]
    pub(crate) fn queues_moved(&self) -> impl Future<Output = ()> {
        self.handle.shared.next_move()
    }

    /// Calls `see` for each peer and its labels, in the order of their ids, and returns the
    /// [revision](Self::peers_revision) at which they were seen. `see` must not call the node.
    #[internal]
    pub(crate) fn for_each_peer(&self, mut see: impl FnMut(&NodeId, &Labels)) -> u64 {
        self.handle.shared.with(|core, _| {
            core.peers().announcing().for_each(|(node, labels)| see(node, labels));
            core.peers().revision()
        })
    }

    /// Waits until at least `wanted` matching peers have joined, and returns all matching peers.
    ///
    /// [`Filter::any`] does not count the nodes of this site that are reached through a relay, so
    /// that a client which waits for three members is not misled by other clients. If the cluster
    /// has an access policy, this also waits up to a second for the node's first copy of it.
    ///
    /// # Errors
    ///
    /// [`WaitError::Timeout`] after `timeout`, [`WaitError::Stopped`] if the node stops meanwhile.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn wait_for_peers(
        &self,
        filter: &Filter,
        wanted: usize,
        timeout: Duration,
    ) -> Result<Vec<NodeId>, WaitError> {
        // Subscribe before the first check, so that no join is missed.
        let mut events = self.handle.shared.events.subscribe();
        let joined = || {
            self.handle.shared.with(|core, _| {
                let peers = core.matching(filter);
                let counts = |peer: &&NodeId| {
                    !filter.is_any() || core.peers().relayed_identity(peer).is_none()
                };
                (peers.iter().filter(counts).count(), peers)
            })
        };
        let wait = async {
            loop {
                let (count, peers) = joined();
                if count >= wanted {
                    return Ok(peers);
                }
                if self.is_stopped() {
                    return Err(WaitError::Stopped);
                }
                match events.recv().await {
                    Ok(Event::Stopped) | Err(broadcast::error::RecvError::Closed) => {
                        return Err(WaitError::Stopped);
                    }
                    Ok(_) | Err(broadcast::error::RecvError::Lagged(_)) => {}
                }
            }
        };
        let began = self.clock().now();
        let late = |_| Err(WaitError::Timeout { joined: joined().0, wanted, after: timeout });
        let peers = tokio::time::timeout(timeout, wait).await.unwrap_or_else(late)?;
        let waited = self.clock().now().saturating_since(began);
        self.guard().first_policy(timeout.saturating_sub(waited)).await;
        Ok(peers)
    }

    // ---- the node itself -------------------------------------------------------------------

    /// Subscribes to future events, such as joins, leaves, label changes, and errors that are not
    /// returned to a caller. A lagging subscriber is notified of how many events it missed, and
    /// should resynchronize from [`peers`](Self::peers).
    pub fn events(&self) -> Events {
        let receiver = self.handle.shared.events.subscribe();
        Events::new(receiver, self.is_stopped())
    }

    /// Stores a value for the lifetime of the node.
    #[internal]
    pub(crate) fn attach(&self, kept: Arc<dyn AnyType + Send + Sync>) {
        let is_kept = self.handle.attached.iter().any(|place| place.set(Arc::clone(&kept)).is_ok());
        debug_assert!(is_kept, "there is a place for each type that is attached");
    }

    /// The value of type `T` that was passed to [`attach`](Self::attach).
    #[internal]
    pub(crate) fn attached<T: Send + Sync + 'static>(&self) -> Option<Arc<T>> {
        // The services on the hot paths are attached last.
        let kept = self.handle.attached.iter().rev().filter_map(OnceLock::get);
        kept.filter(|kept| kept.is::<T>()).find_map(|kept| Arc::clone(kept).downcast().ok())
    }

    /// Like [`attached`](Self::attached), but borrows the value.
    #[internal]
    #[inline]
    pub(crate) fn attached_ref<T: Send + Sync + 'static>(&self) -> Option<&T> {
        self.handle.attached.iter().rev().find_map(|place| place.get()?.downcast_ref())
    }

    /// The node's value of type `T`, which the first caller creates.
    #[internal]
    pub(crate) fn attached_or_default<T: Default + Send + Sync + 'static>(&self) -> Arc<T> {
        // Concurrent callers try the places in the same order, so all find the same value.
        let value = self.handle.attached.iter().find_map(|place| {
            let kept = place.get_or_init(|| Arc::new(T::default()));
            Arc::clone(kept).downcast().ok()
        });
        value.expect("there is a place for each type that is attached")
    }

    /// Checks that an application may send this message.
    pub(crate) fn check(&self, subject: &str, payload: &[u8]) -> Result<(), InvalidMessage> {
        let message = Message { system: false, ..Message::of_system(subject, payload) };
        self.handle.shared.read(|core| core.check(message))
    }

    /// Returns a nonzero random number that is unique in practice.
    #[internal]
    pub(crate) fn random_nonzero(&self) -> u64 {
        self.handle.shared.with(|core, _| core.random_nonzero())
    }

    /// Returns a nonzero id for the cluster to store. A simulation replays it from the node's seed;
    /// the wall clock distinguishes runs with the same seed.
    #[internal]
    pub(crate) fn unique_id(&self) -> u64 {
        (self.random_nonzero() ^ self.wall().unix_ms()).max(1)
    }

    /// The monotonic clock that everything on this node uses.
    #[internal]
    pub(crate) fn clock(&self) -> Clock {
        self.handle.shared.clock
    }

    /// The node's policy, and its accounts of denials and rates.
    #[internal]
    pub(crate) fn guard(&self) -> &Arc<crate::rights::guard::PolicyGuard> {
        &self.handle.shared.guard
    }

    /// The wall clock of this node.
    #[internal]
    pub(crate) fn wall(&self) -> &Wall {
        &self.handle.wall
    }

    /// The maximum payload size of a system message, in bytes.
    #[internal]
    pub(crate) fn system_bytes_max(&self) -> usize {
        self.handle.shared.read(|core| core.payload_bytes_max(true))
    }

    /// The status of the node: its peers, labels and counters.
    pub fn status(&self) -> NodeStatus {
        let peers = self.peers();
        let transport = *self.handle.shared.transport.lock();
        let handle = &self.handle;
        handle.shared.with(|core, now| NodeStatus {
            cluster: core.identity().cluster.clone(),
            node: handle.node.clone(),
            incarnation: handle.incarnation,
            address: self.address().cloned(),
            labels: core.identity().labels.clone(),
            peers,
            in_flight: core.in_flight(),
            uptime_seconds: now.since_start().as_secs_f64(),
            encrypted: self.keys().is_some(),
            counters: core.counters(),
            transport,
        })
    }

    /// The histogram of request handler durations.
    #[internal]
    pub(crate) fn handled(&self) -> Durations {
        self.handle.shared.handled.totals()
    }

    /// The number of those handlers that have failed.
    #[internal]
    pub(crate) fn handler_errors(&self) -> u64 {
        self.handle.shared.handler_errors.load(std::sync::atomic::Ordering::Relaxed)
    }

    /// Whether the node has been stopped.
    pub fn is_stopped(&self) -> bool {
        self.handle.shared.read(|core| core.is_stopped())
    }
}

impl fmt::Debug for Mesh {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Node").field("id", &self.handle.node).finish_non_exhaustive()
    }
}

/// Peers reject a node with too many labels. They assume that one with the most labels publishes.
/// Without its memory plan, a member's memory limits the replicated state only while it leads.
fn drop_labels_to_fit(labels: &mut Labels) {
    for optional in [PUBLISHES_LABEL, StatePlan::LABEL] {
        if labels.len() > LABELS_MAX {
            labels.remove(optional);
        }
    }
}
