//! Shell: Calls on a node: exchanges announcements with other nodes, and feeds them into the
//! directory and the table of watchers.
//!
//! Its task starts when the node first calls or is first watched.
//!
//! Lock order: the service's state, then the node.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Incarnation, NodeId, SmallMap, Time, earliest};
use zmesh_protocol::codec::{Malformed, Reader};
use zmesh_transport::keys::Role;

use super::directory::{Chosen, Directory, Query, Unapplied};
use super::stream_inboxes::Inboxes;
use super::watchers::ServerWatchers;
use super::wire::{self, REPLIES, UPDATE, WATCH, WatchServers};
use crate::error::HandlerError;
use crate::event::Event;
use crate::event::stream::Events;
use crate::handler::Call;
use crate::handler::register::RegisterError;
use crate::mesh::Mesh;
use crate::message::distance::Reach;

/// How long a node may take to respond before the request is repeated.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the first calls of a node wait for more lists although they have found a server.
const FIRST_LISTS_WAIT: Duration = Duration::from_millis(250);

/// The call service of one node.
pub(super) struct Service {
    state: Mutex<State>,
    pub(super) inboxes: Inboxes,
    /// Notified when servers may have changed, or a watcher has responded.
    pub(super) changed: Notify,
    /// Wakes the task.
    work: Notify,
}

struct State {
    directory: Directory,
    watchers: ServerWatchers,
    /// The nodes that may support calls, including this one.
    reachable: SmallMap<NodeId, Reach>,
    /// The revision of the node's peer table from which `reachable` was read.
    seen: Option<u64>,
    /// Set once this node follows the servers of others: until when calls await the first lists.
    first_lists_until: Option<Time>,
    /// Whether a task waits for the first routes on behalf of those calls.
    awaits_routes: bool,
    /// The revision of this node's own servers in the directory.
    own_revision: u64,
    has_task: bool,
}

/// The result of looking for a server.
pub(super) enum FoundServer {
    /// Servers may still become known until this time.
    Later(Time),
    Nobody,
    Server(Chosen),
}

/// Wakes the waiters when the task ends, so that they notice that the node has stopped.
struct WakeOnDrop(Arc<Service>);

impl Drop for WakeOnDrop {
    fn drop(&mut self) {
        self.0.changed.notify_waiters();
    }
}

/// Attaches the call service to a new node and registers its handlers.
///
/// # Errors
///
/// [`RegisterError`]: one of its subjects has a handler already.
pub fn start_service(node: &Mesh) -> Result<(), RegisterError> {
    node.attach(Arc::new(Service::new(node)));
    let on = |subject| node.on_system(subject, Role::Client).concurrent(usize::MAX);
    on(WATCH).request_raw(|call| {
        let node = call.peer.mesh();
        std::future::ready(Service::of(&node).accept_watch(&node, call))
    })?;
    on(UPDATE).request_raw(|call| {
        let node = call.peer.mesh();
        std::future::ready(Service::of(&node).accept_update(&node, call))
    })?;
    on(REPLIES).request_raw(|call| {
        let service = Service::of(&call.peer.mesh());
        let granted = wire::decode_batch(call.payload)
            .map(|(stream, batch)| service.inboxes.deliver(&call.peer, stream, batch));
        async move {
            let ended = || HandlerError::refused("the caller reads no more replies");
            granted.map_err(malformed)??.ok_or_else(ended)?.await.map_err(|_| ended())?;
            Ok(Bytes::new())
        }
    })?;
    Ok(())
}

impl Service {
    fn new(node: &Mesh) -> Self {
        let state = State {
            directory: Directory::new(node.id().clone(), node.incarnation().0),
            watchers: ServerWatchers::default(),
            reachable: SmallMap::new(),
            seen: None,
            first_lists_until: None,
            awaits_routes: false,
            own_revision: 0,
            has_task: false,
        };
        let changed = Notify::new();
        let work = Notify::new();
        Self { state: Mutex::new(state), inboxes: Inboxes::default(), changed, work }
    }

    pub(super) fn of(node: &Mesh) -> Arc<Self> {
        node.attached().expect("every node gets a service when it starts")
    }

    /// Like [`of`](Self::of), but borrows the service.
    #[inline]
    pub(super) fn on(node: &Mesh) -> &Self {
        node.attached_ref().expect("every node gets a service when it starts")
    }

    // ---- calling ---------------------------------------------------------------------------

    /// Looks for the server of a call. If `may_wait`, a server is not used while a better one may
    /// be about to become known.
    #[inline]
    pub(super) fn find(
        &self,
        node: &Mesh,
        now: Time,
        query: Query<'_>,
        may_wait: bool,
    ) -> FoundServer {
        let mut state = self.following(node);
        if let Some(until) = state.first_lists_until.filter(|until| may_wait && now < *until) {
            if node.awaits_relay().is_some() {
                Self::notify_of_routes(node, &mut state);
                return FoundServer::Later(until);
            }
            state.refresh(node, now);
            if state.directory.awaits_until(now).is_some() {
                return FoundServer::Later(until);
            }
        }
        // The task keeps the directory current. A server that has just left fails without effect.
        let chosen = match state.directory.choose(query) {
            Some(chosen) if !(chosen.is_fallback || chosen.is_denied) || !may_wait => {
                return FoundServer::Server(chosen);
            }
            chosen => chosen,
        };
        state.refresh(node, now);
        // The policy that has not arrived yet may allow the server.
        let is_denied = chosen.as_ref().is_some_and(|chosen| chosen.is_denied);
        let awaits_policy = may_wait && is_denied && node.own_rights().is_pending();
        let policy = awaits_policy.then(|| now + FIRST_LISTS_WAIT);
        match state.directory.awaits_until(now).max(node.linking_until()).max(policy) {
            Some(until) => FoundServer::Later(until),
            // That nobody serves the subject is not known yet.
            None if chosen.is_none()
                && query.tried.is_empty()
                && state.directory.is_incomplete() =>
            {
                FoundServer::Later(now + EXCHANGE_TIMEOUT)
            }
            None => chosen.map_or(FoundServer::Nobody, FoundServer::Server),
        }
    }

    /// Wakes the calls that wait, once the node has learned its first routes.
    fn notify_of_routes(node: &Mesh, state: &mut State) {
        if std::mem::replace(&mut state.awaits_routes, true) {
            return;
        }
        let own = node.bare();
        node.spawn_task(async move {
            own.routes_learned().await;
            let service = Self::on(&own);
            service.state.lock().awaits_routes = false;
            service.changed.notify_waiters();
        });
    }

    pub(super) fn is_served(&self, node: &Mesh, subject: &str, except: Option<&str>) -> bool {
        let query = Query { subject, except, tried: &[], needs_handler: false };
        !subject.starts_with('_') && self.following(node).directory.is_served(query)
    }

    /// Waits for the lists of the nodes that are reachable now.
    pub(super) async fn learned(&self, node: &Mesh) {
        let began = node.clock().now();
        let limit = {
            let mut state = self.following(node);
            state.refresh(node, began);
            state.directory.awaits_until(began)
        };
        self.wait(node, |state| state.directory.awaits_until(began).min(limit)).await;
    }

    /// Records that a node did not answer a call.
    pub(super) fn suspect(&self, node: &Mesh, server: &NodeId) {
        let mut state = self.state.lock();
        // If it has left, the call must not choose it again before the task has noticed.
        state.refresh(node, node.clock().now());
        state.directory.suspect(server);
        drop(state);
        self.work.notify_one();
    }

    /// Locks the state of a node that calls, with its own servers up to date.
    #[inline(always)]
    fn following(&self, node: &Mesh) -> MutexGuard<'_, State> {
        let mut state = self.state.lock();
        if state.first_lists_until.is_none() {
            let now = node.clock().now();
            state.first_lists_until = Some(now + FIRST_LISTS_WAIT);
            state.seen = None;
            self.wake(node, &mut state);
            state.refresh(node, now);
        }
        if node.served_revision() > state.own_revision {
            let update = node.served_since(state.own_revision);
            let applied = state.directory.apply(node.id(), update);
            state.own_revision = state.directory.revision(node.id());
            debug_assert_eq!(applied, Ok(()), "a node always reaches itself");
        }
        state
    }

    fn ask(self: &Arc<Self>, node: &Mesh, to: NodeId, origin: Incarnation, known: u64) {
        let watch = WatchServers { watcher: node.incarnation(), origin, known }.encode();
        let response =
            node.system_request(&to, WATCH, watch).timeout(EXCHANGE_TIMEOUT).into_future();
        let service = Arc::clone(self);
        let clock = node.clock();
        node.spawn_task(async move {
            let update = response.await.map(wire::decode_update);
            let directory = &mut service.state.lock().directory;
            let is_ok = match update {
                Ok(Ok(update)) => applied(&to, directory.apply(&to, update)).is_ok(),
                Ok(Err(Malformed)) => false,
                // A program without the call protocol has no servers.
                Err(error) => error.code() == ErrorCode::NoHandler,
            };
            directory.answered(clock.now(), &to, origin, is_ok);
            service.work.notify_one();
        });
    }

    fn accept_update(&self, node: &Mesh, call: Call) -> Result<Bytes, HandlerError> {
        let from = call.peer.id();
        let update = wire::decode_update(call.payload).map_err(malformed)?;
        let mut state = self.state.lock();
        state.refresh(node, node.clock().now());
        match applied(from, state.directory.apply(from, update)) {
            Ok(()) | Err(Unapplied::Base) => self.changed.notify_waiters(),
            Err(error @ (Unapplied::Origin | Unapplied::TooMany)) => {
                return Err(HandlerError::refused(error.to_string()));
            }
        }
        Ok(Bytes::copy_from_slice(&state.directory.revision(from).to_le_bytes()))
    }

    // ---- serving ---------------------------------------------------------------------------

    /// Waits until the watchers have the current revision, or have been silent for too long.
    pub(super) async fn announced(&self, node: &Mesh) {
        let revision = node.served_revision();
        let began = node.clock().now();
        self.wait(node, |state| state.watchers.awaited_until(revision, began)).await;
    }

    fn accept_watch(&self, node: &Mesh, call: Call) -> Result<Bytes, HandlerError> {
        let WatchServers { watcher, origin, known } =
            WatchServers::decode(call.payload).map_err(malformed)?;
        let mut state = self.state.lock();
        let update = node.served_since(if origin == node.incarnation() { known } else { 0 });
        if watcher != Incarnation::UNKNOWN {
            if !state.watchers.add(call.peer.id(), watcher, update.revision) {
                return Err(HandlerError::new(ErrorCode::Busy, "too many nodes watch this one"));
            }
            self.wake(node, &mut state);
        }
        drop(state);
        Ok(wire::encode_update(&update))
    }

    fn update(self: &Arc<Self>, node: &Mesh, to: NodeId, of: Incarnation, known: u64) {
        let update = wire::encode_update(&node.served_since(known));
        let response =
            node.system_request(&to, UPDATE, update).timeout(EXCHANGE_TIMEOUT).into_future();
        let service = Arc::clone(self);
        let clock = node.clock();
        node.spawn_task(async move {
            let has = response.await.ok().and_then(|mut reply| reply.u64().ok());
            // A watcher that makes no progress must not be updated in a tight loop.
            let has = has.filter(|has| *has != known);
            service.state.lock().watchers.answered(clock.now(), &to, of, has);
            service.work.notify_one();
        });
    }

    // ---- the task --------------------------------------------------------------------------

    /// Waits until the time that `until` returns, which is called again after every change.
    async fn wait(&self, node: &Mesh, until: impl Fn(&State) -> Option<Time>) {
        loop {
            let mut changed = pin!(self.changed.notified());
            // Register before checking, so that no notification is missed.
            changed.as_mut().enable();
            let until = until(&self.state.lock()).filter(|until| *until > node.clock().now());
            let Some(until) = until.filter(|_| !node.is_stopped()) else { return };
            drop(tokio::time::timeout_at(node.clock().instant(until), changed).await);
        }
    }

    /// Wakes the task, or starts it.
    fn wake(&self, node: &Mesh, state: &mut State) {
        if std::mem::replace(&mut state.has_task, true) {
            self.work.notify_one();
        } else {
            let task = WakeOnDrop(Self::of(node));
            let own = node.weak().itself();
            let events = node.events();
            node.spawn_task(async move {
                task.0.run(own, events).await;
                drop(task);
            });
        }
    }

    async fn run(self: &Arc<Self>, node: Mesh, mut events: Events) {
        let mut rights = node.rights_changes();
        let take_event = |event| match event {
            Ok(Event::PeerJoined { peer, .. }) => self.joined(Some(&peer.node)),
            Ok(Event::NodeReachable { node, .. }) => self.joined(Some(&node)),
            Ok(_) => {}
            Err(_lagged) => self.joined(None),
        };
        while !node.is_stopped() {
            let until = self.step(&node);
            let sleep = async {
                match until {
                    Some(until) => tokio::time::sleep_until(node.clock().instant(until)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                is_running = events.take_all(take_event) => {
                    if !is_running {
                        break;
                    }
                }
                () = self.work.notified() => {}
                () = node.served_changed() => {}
                _ = rights.changed() => {}
                () = sleep => {}
            }
        }
    }

    fn joined(&self, node: Option<&NodeId>) {
        self.state.lock().directory.joined(node);
    }

    /// Sends the requests that are due, and returns the next wake-up time.
    fn step(self: &Arc<Self>, node: &Mesh) -> Option<Time> {
        let now = node.clock().now();
        let revision = node.served_revision();
        let mut state = self.state.lock();
        state.refresh(node, now);
        let State { directory, watchers, reachable, .. } = &mut *state;
        let asks = directory.poll_asks(now);
        let updates = watchers.poll_updates(now, reachable, revision);
        let next = earliest(directory.poll_timeout(), watchers.poll_timeout(revision));
        drop(state);
        asks.into_iter().for_each(|(to, origin, known)| self.ask(node, to, origin, known));
        updates.into_iter().for_each(|(to, of, known)| self.update(node, to, of, known));
        self.changed.notify_waiters();
        next
    }
}

impl State {
    /// Reads the reachable nodes again if they have changed.
    fn refresh(&mut self, node: &Mesh, now: Time) {
        if self.seen == Some(node.peers_revision()) {
            return;
        }
        let mut reachable = vec![(node.id().clone(), node.own_reach())];
        let mut restricted = Vec::new();
        self.seen = Some(node.for_each_reachable(|peer, _, reach, sender| {
            restricted.extend(sender.map(|sender| (peer.clone(), sender)));
            reachable.push((peer.clone(), reach));
        }));
        self.reachable = reachable.into_iter().collect();
        self.directory.restrict(restricted.into_iter().collect());
        if self.first_lists_until.is_some() {
            self.directory.reachable(now, &self.reachable);
        }
    }
}

/// Logs the one reason for not applying an update that does not pass by itself.
fn applied(from: &NodeId, result: Result<(), Unapplied>) -> Result<(), Unapplied> {
    if let Err(reason @ Unapplied::TooMany) = result {
        tracing::warn!(node = %from, %reason, "calls do not reach the new subjects of this node");
    }
    result
}

fn malformed(_: Malformed) -> HandlerError {
    HandlerError::new(ErrorCode::InvalidPayload, "malformed, see docs/internals/calls.md")
}
