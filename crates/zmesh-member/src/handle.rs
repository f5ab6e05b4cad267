//! Shell: The handle to a running replica, for the application and for the handlers of its node.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use uuid::Uuid;
use zmesh_base::time::histogram::Durations;
use zmesh_base::{NodeId, SmallMap, internals, watch};
use zmesh_client::internals::*;
use zmesh_client::replica::client::local::{LocalFuture, LocalReplica};
use zmesh_client::replica::{Admin, AsLocalReplica};
use zmesh_mesh::internals::*;
use zmesh_mesh::{AsMesh, Mesh, RegisterError};
use zmesh_protocol::replica::ack::{self, Acknowledged, Acks, Applied};
use zmesh_protocol::replica::error::{ReplicaError, StopCause, Stopped, stopped_by};
use zmesh_protocol::replica::labels::ENROLLS_LABEL;
use zmesh_protocol::replica::operation::{OperationKind, OperationResponse};
use zmesh_protocol::replica::submission::{Outcome, Submission};
use zmesh_replica::__private::{DriverHandle, DriverInput, ReplicaPhase, run};
use zmesh_replica::{InSync, Leadership, Progress, ReplicaSettings, Reply, StateMachine};
use zmesh_storage::wal::{Disk, RealDisk};

use super::access::{AccessCheck, Asker};
use super::disk_gauge::DiskGauge;
use super::mesh::{NodeMesh, withdraw};
use super::rejoin::Rejoining;
use super::state::ReplicaState;
use super::superseded::successor;
use super::task_failures::{TaskFailure, TaskFailures};
use super::{bootstrap, placement, service};

/// A handle to a running replica. Clones are cheap and refer to the same replica.
///
/// Dropping the last handle stops the replica, as does stopping its node. In both cases,
/// acknowledged writes are on disk.
#[derive(Clone)]
pub struct Replica {
    pub(crate) handle: Arc<ReplicaOwner>,
}

/// Keeps a replica running.
pub(crate) struct ReplicaOwner {
    pub(crate) shared: Arc<ReplicaState>,
    /// Weak, since the node keeps handlers that refer to the replica.
    pub(crate) node: Mesh,
    disk_gauge: Arc<DiskGauge>,
    pub(crate) task_failures: TaskFailures,
}

impl Drop for ReplicaOwner {
    fn drop(&mut self) {
        self.shared.driver.close();
    }
}

impl AsLocalReplica for Replica {
    fn as_local(&self) -> Arc<dyn LocalReplica> {
        Arc::<ReplicaOwner>::clone(&self.handle)
    }
}

impl LocalReplica for ReplicaOwner {
    fn cluster(&self) -> Option<Uuid> {
        self.shared.driver.cluster.get().copied()
    }

    fn agreed_level(&self) -> u32 {
        self.shared.driver.agreed.load(Ordering::Relaxed)
    }

    fn cluster_time(&self) -> Option<SystemTime> {
        let (at, unix_ms) = (*self.shared.driver.cluster_time.lock())?;
        let elapsed = self.shared.driver.clock.now().saturating_since(at);
        Some(UNIX_EPOCH + Duration::from_millis(unix_ms) + elapsed)
    }

    fn has_leader(&self) -> bool {
        self.shared.driver.leadership().leader.is_some() && !self.shared.driver.is_blocked()
    }

    fn is_stalled(&self) -> bool {
        self.shared.driver.is_stalled()
    }

    fn is_catching_up(&self) -> bool {
        self.shared.driver.is_catching_up()
    }

    fn announced_applied(&self) -> u64 {
        self.shared.driver.applied.load(Ordering::Relaxed)
    }

    fn operate<'a>(
        &'a self,
        node: &'a Mesh,
        operation: OperationKind,
        bytes: Bytes,
        timeout: Duration,
    ) -> LocalFuture<'a, OperationResponse> {
        Box::pin(service::operate(node, &self.shared, operation, bytes, timeout))
    }

    fn send<'a>(&'a self, node: &'a Mesh, bytes: Bytes) -> LocalFuture<'a, ()> {
        Box::pin(service::send(node, &self.shared, bytes))
    }

    fn wait<'a>(
        &'a self,
        node: &'a Mesh,
        query: Bytes,
        timeout: Duration,
    ) -> LocalFuture<'a, Applied> {
        let deadline = self.shared.driver.clock.now() + timeout;
        Box::pin(service::wait(&self.shared, node, &Asker::Local, query, deadline))
    }
}

#[internals]
impl Replica {
    /// Starts a replica of `machine` on `node`, as the service `name`: its commands arrive under
    /// `_name.command` and its queries under `_name.query`.
    ///
    /// Returns immediately. If the directory is empty, the cluster forms as soon as every initial
    /// member has been seen; [`ready`](Self::ready) waits for that and for a leader.
    ///
    /// On a `Server` that has joined with a token or has created its cluster, the replica makes itself a
    /// voter as the store's does: also if it is no initial member, or if its disk was replaced.
    ///
    /// Writes and syncs run on dedicated threads, so a hung disk stalls the replica but nothing
    /// else on the node. After a few seconds, such a replica reports no leader and fails the
    /// operations that wait for it, and its node relays requests through another member.
    ///
    /// # Panics
    ///
    /// Panics outside a tokio runtime, or if a replica with this name was already started on this
    /// node.
    pub fn start<M>(
        node: &impl AsMesh,
        name: &'static str,
        settings: ReplicaSettings,
        machine: M,
    ) -> Self
    where
        M: StateMachine + Send + 'static,
    {
        Self::start_on(Arc::new(RealDisk), node.as_mesh(), name, settings, machine)
    }

    /// Like [`start`](Self::start), but on the given disk.
    ///
    /// # Panics
    ///
    /// Same as [`start`](Self::start).
    #[internal]
    pub(crate) fn start_on<M>(
        disk: Arc<dyn Disk>,
        node: &Mesh,
        name: &'static str,
        settings: ReplicaSettings,
        machine: M,
    ) -> Self
    where
        M: StateMachine + Send + 'static,
    {
        Self::try_start_on(disk, node, name, settings, machine)
            .expect("a replica with this name is already running on the node")
    }

    /// Like [`start`](Self::start), but on the given disk, and returns an error if the name is
    /// taken.
    ///
    /// # Errors
    ///
    /// [`RegisterError::Taken`]: a replica of this name was already started on this node. Nothing was
    /// started.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    #[internal]
    pub(crate) fn try_start_on<M>(
        disk: Arc<dyn Disk>,
        node: &Mesh,
        name: &'static str,
        settings: ReplicaSettings,
        machine: M,
    ) -> Result<Self, RegisterError>
    where
        M: StateMachine + Send + 'static,
    {
        let others = settings.members.iter().filter(|_| !settings.join);
        let others = others.filter(|member| *member != node.id());
        let admission = AccessCheck::new(name, Arc::clone(node.guard()), machine.inspector());
        let driver = DriverHandle::new(node.clock(), others.cloned().collect());
        let held = node.memory().add_replica();
        let shared = Arc::new(ReplicaState::new(name, driver, admission, held));
        service::register(node, &shared)?;
        let disk_gauge = DiskGauge::new(Arc::clone(&disk), settings.data_dir.clone());
        let running = Arc::clone(&shared);
        let of_node = node.clone();
        placement::spawn_replica(node, name, async move {
            // Waiting callers must also be notified of a panic.
            let _guard = PanicGuard(Arc::clone(&running));
            let started = tokio::select! {
                biased;
                started = bootstrap::form(Arc::clone(&disk), &of_node, name, &settings, &running) => started,
                () = closed(&running) => Err(bootstrap::BootstrapError::Closed),
            };
            let ended = match started {
                Ok(store) => {
                    let cluster = store.identity().cluster;
                    // A replica has only one store, so the cell is still empty.
                    let _ = running.driver.cluster.set(cluster);
                    let mesh = NodeMesh::new(&of_node, &running);
                    let machine = zmesh_replica::__private::pinning(machine, running.cuts.clone());
                    let rejoining = Rejoining { node: &of_node, shared: &running };
                    let rejoined = rejoining.finish(disk.as_ref(), &settings);
                    let superseded = superseded(&running, &of_node, name, cluster);
                    let options = settings.options.clone();
                    tokio::select! {
                        biased;
                        ended = run(mesh, name, options, store, machine, &running.driver) => ended,
                        stopped = rejoined => Err(stopped),
                        stopped = superseded => Err(stopped),
                    }
                }
                Err(error) => Err(stopped_by(error.cause(), &error)),
            };
            let asked = || stopped_by(StopCause::Asked, &"the replica was stopped");
            let stopped = ended.err().unwrap_or_else(asked);
            match stopped.cause {
                StopCause::Asked => tracing::info!("the replica has stopped"),
                StopCause::Configuration | StopCause::Corrupt | StopCause::Failed => {
                    tracing::warn!(cause = ?stopped.cause, reason = %stopped.reason, "the replica has stopped");
                }
            }
            // Withdraw the labels so that clients stop sending requests to this node.
            withdraw(&of_node, name);
            running.driver.stop(stopped);
        });
        let node = node.bare();
        let task_failures = TaskFailures::default();
        if node.labels().contains_key(ENROLLS_LABEL) {
            Admin::new(&node, name).enroll();
        }
        let all = node.attached_or_default::<RunningReplicas>();
        let handle = Arc::new(ReplicaOwner { shared, node, disk_gauge, task_failures });
        all.0.lock().insert(name, WeakReplica(Arc::downgrade(&handle)));
        Ok(Self { handle })
    }

    #[internal]
    pub(crate) fn cuts(&self) -> &zmesh_replica::__private::PinnedCuts {
        &self.handle.shared.cuts
    }

    /// Watches the current leader.
    pub fn leadership(&self) -> tokio::sync::watch::Receiver<Leadership> {
        self.handle.shared.driver.leadership.subscribe_unordered()
    }

    /// Like [`leadership`](Self::leadership), for tasks that a simulation must replay.
    pub(crate) fn leadership_in_order(&self) -> watch::Receiver<Leadership> {
        self.handle.shared.driver.leadership.subscribe()
    }

    /// The cluster that this replica belongs to, once formed. It does not change while the node
    /// runs.
    pub fn cluster(&self) -> Option<Uuid> {
        self.handle.cluster()
    }

    /// Watches the set of in-sync voters, which is empty while this replica is not the leader.
    #[internal]
    pub(crate) fn in_sync(&self) -> tokio::sync::watch::Receiver<InSync> {
        self.handle.shared.driver.in_sync.subscribe_unordered()
    }

    /// Waits until the cluster has formed and this replica has a leader.
    ///
    /// # Errors
    ///
    /// After `timeout`, [`ReplicaError::NotFormed`] if the cluster has not formed, otherwise
    /// [`ReplicaError::NoQuorum`]. [`ReplicaError::Io`] if the replica has stopped.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn ready(&self, timeout: Duration) -> Result<NodeId, ReplicaError> {
        let mut leadership = self.leadership_in_order();
        let wait = async {
            loop {
                let leader = leadership.borrow_and_update().leader.clone();
                match (leader, self.is_stopped()) {
                    (Some(leader), false) => return Some(leader),
                    (_, true) => return None,
                    // The handle owns the sender, so the channel cannot close and this waits for a
                    // change.
                    (None, false) => drop(leadership.changed().await),
                }
            }
        };
        let known = tokio::time::timeout(timeout, wait).await;
        known.ok().flatten().ok_or_else(|| self.why_not_ready())
    }

    pub(crate) fn is_stopped(&self) -> bool {
        matches!(&*self.handle.shared.driver.progress.lock(), ReplicaPhase::Stopped(_))
    }

    fn why_not_ready(&self) -> ReplicaError {
        match &*self.handle.shared.driver.progress.lock() {
            ReplicaPhase::Stopped(stopped) => ReplicaError::Io { reason: stopped.reason.clone() },
            ReplicaPhase::Forming(missing) => ReplicaError::NotFormed { missing: missing.clone() },
            ReplicaPhase::Doubtful | ReplicaPhase::Running => ReplicaError::NoQuorum,
        }
    }

    /// Proposes a command on this replica, which must be the leader, and waits until it is applied.
    /// The command has no session, so proposing it again applies it again. See
    /// [`Client`](zmesh_client::replica::Client).
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]; its [`effect`](ReplicaError::effect) reports whether the command may still
    /// take effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the command.
    pub async fn propose(&self, command: Bytes, timeout: Duration) -> Reply {
        match self.propose_with(command, Acks::Quorum, timeout).await? {
            Acknowledged::Applied(applied) => Ok(applied),
            Acknowledged::Accepted { .. } | Acknowledged::Sent => {
                unreachable!("the core responds with the requested level")
            }
        }
    }

    /// Like [`propose`](Self::propose), but returns once `acks` is reached. For [`Acks::None`],
    /// that is when the command is accepted for the next proposal.
    ///
    /// # Errors
    ///
    /// Same as [`propose`](Self::propose).
    ///
    /// # Cancel safety
    ///
    /// Same as [`propose`](Self::propose).
    pub async fn propose_with(
        &self,
        command: Bytes,
        acks: Acks,
        timeout: Duration,
    ) -> Result<Acknowledged, ReplicaError> {
        if command.is_empty() {
            return Err(ReplicaError::CommandEmpty);
        }
        let deadline = self.handle.shared.driver.clock.now() + timeout;
        let command = Submission::Once { command }.encode();
        let applied = self.handle.shared.propose(command, acks, deadline).await?;
        if !applied.level.reaches(Acks::Quorum) {
            return Ok(ack::classify(applied));
        }
        match Outcome::decode(&applied.response) {
            Some(Outcome::Done { response, .. }) => {
                Ok(ack::classify(Applied { response, ..applied }))
            }
            Some(Outcome::Refused(_)) | None => {
                unreachable!("a submission without a session is applied")
            }
        }
    }

    /// Performs a linearizable read, which reflects every write acknowledged before the call. This
    /// replica must be the leader.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read(&self, query: Bytes, timeout: Duration) -> Reply {
        let deadline = self.handle.shared.driver.clock.now() + timeout;
        let input = |reply| DriverInput::Read { query, deadline, reply };
        self.handle.shared.driver.operate(input).await
    }

    /// Queries this replica's applied state, which may be arbitrarily stale. The result carries the
    /// applied index.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`] if the replica has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read_stale(&self, query: Bytes) -> Result<Applied, ReplicaError> {
        let input = |reply| DriverInput::ReadStale { query, reply };
        self.handle.shared.driver.operate(input).await
    }

    /// Runs a blocking query. Returns as soon as its condition is met on this replica, or after
    /// `timeout` with the state at that time. This replica need not be the leader.
    ///
    /// # Errors
    ///
    /// [`ReplicaError::NoQuorum`] if the replica has lost contact with the leader or its disk
    /// hangs, so that its state no longer advances. Another [`ReplicaError`] if it has stopped, or
    /// too many queries are waiting.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn wait(&self, query: Bytes, timeout: Duration) -> Reply {
        let deadline = self.handle.shared.driver.clock.now() + timeout;
        self.handle.shared.driver.wait(query, deadline).await
    }

    /// The phase of the replica, and its full status if it is running.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    #[internal]
    pub(crate) async fn status(&self) -> Progress {
        self.handle.shared.driver.status().await
    }

    /// The latency histograms of commits, disk syncs and elections.
    #[internal]
    pub(crate) fn durations(&self) -> [Durations; 3] {
        let timings = &self.handle.shared.driver.timings;
        let syncs = timings.syncs.get().map(|syncs| syncs.totals()).unwrap_or_default();
        [timings.commits.totals(), syncs, timings.elections.totals()]
    }

    /// Waits until the replica has stopped, and returns the reason.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost if the future is dropped.
    pub async fn stopped(&self) -> Stopped {
        let mut leadership = self.leadership_in_order();
        loop {
            if let ReplicaPhase::Stopped(stopped) = &*self.handle.shared.driver.progress.lock() {
                return stopped.clone();
            }
            // The handle owns the sender, so the channel cannot close and this waits for a change.
            drop(leadership.changed().await);
        }
    }

    /// The agreed feature level as of this replica's applied index; see
    /// [`FEATURE_LEVEL`](zmesh_replica::FEATURE_LEVEL). Zero before the cluster has formed.
    pub fn agreed_level(&self) -> u32 {
        self.handle.agreed_level()
    }

    /// How far this node's wall clock is ahead of the cluster's time, which is the median of the
    /// voters' clocks, in milliseconds. A negative number means that it is behind. `None` if the
    /// service has no replicated clock, or too few voters have reported theirs. See
    /// [`CLOCK_SKEW_MAX`](zmesh_protocol::replica::stamp::CLOCK_SKEW_MAX).
    pub fn clock_skew_ms(&self) -> Option<i64> {
        *self.handle.shared.driver.clock_skew.lock()
    }

    /// The free bytes of the disk, as measured after the previous call.
    #[internal]
    pub(crate) fn disk_free_bytes(&self, node: &Mesh) -> Option<u64> {
        self.handle.disk_gauge.bytes(node)
    }

    /// The service's name, and its leader tasks that keep failing.
    #[internal]
    pub(crate) fn task_failures(&self) -> (&'static str, Vec<Arc<TaskFailure>>) {
        (self.handle.shared.name, self.handle.task_failures.current())
    }

    /// Makes the commands of clients pass a gate. Only the first call has an effect.
    #[internal]
    pub(crate) fn set_gate(&self, gate: impl super::gate::CommandGate + 'static) {
        self.handle.shared.gate.get_or_init(|| Box::new(gate));
    }

    /// A handle that does not keep the replica running.
    #[internal]
    pub(crate) fn downgrade(&self) -> WeakReplica {
        WeakReplica(Arc::downgrade(&self.handle))
    }

    /// Prepares this replica for shutdown. If it is the leader, it transfers leadership to the most
    /// up-to-date responsive voter. The transfer starts immediately, without polling the future.
    /// The future completes once another replica is the leader and every operation is answered, or
    /// after `timeout`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels nothing.
    pub fn resign(&self, timeout: Duration) -> impl Future<Output = ()> + use<> {
        let (reply, resigned) = oneshot::channel();
        self.handle.shared.driver.push(DriverInput::Resign { reply });
        // An error means that the replica has stopped or has not started.
        async move { drop(tokio::time::timeout(timeout, resigned).await) }
    }

    /// Stops the replica. Acknowledged writes are on disk.
    pub fn stop(&self) {
        self.handle.shared.driver.close();
    }
}

/// The replicas that a node runs, so that its status and its shutdown miss none.
#[derive(Default)]
struct RunningReplicas(Mutex<SmallMap<&'static str, WeakReplica>>);

/// The replicas of a node that the program still has, with the names of their services.
pub fn replicas_of(node: &Mesh) -> Vec<(&'static str, Replica)> {
    let Some(all) = node.attached::<RunningReplicas>() else { return Vec::new() };
    let all = all.0.lock();
    all.iter().filter_map(|(name, replica)| Some((*name, replica.upgrade()?))).collect()
}

/// A handle that does not keep its replica running.
#[derive(Clone)]
pub struct WeakReplica(std::sync::Weak<ReplicaOwner>);

impl WeakReplica {
    /// The replica, unless its last handle has been dropped.
    pub fn upgrade(&self) -> Option<Replica> {
        self.0.upgrade().map(|handle| Replica { handle })
    }

    /// Like [`Replica::wait`], but does not keep the replica running meanwhile.
    ///
    /// # Errors
    ///
    /// As [`Replica::wait`].
    pub async fn wait(&self, query: Bytes, timeout: Duration) -> Reply {
        let shared = Arc::clone(&self.0.upgrade().ok_or(ReplicaError::Stopped)?.shared);
        shared.driver.wait(query, shared.driver.clock.now() + timeout).await
    }
}

/// Marks the replica as stopped if its task panics.
struct PanicGuard(Arc<ReplicaState>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.driver.stop(stopped_by(StopCause::Failed, &"the replica panicked; see the log"));
        }
    }
}

/// Waits until another cluster announces that it superseded `cluster`. Returns the stop reason,
/// which describes how to join the new cluster.
async fn superseded(shared: &ReplicaState, node: &Mesh, name: &str, cluster: Uuid) -> Stopped {
    let by = successor(node, name, cluster).await;
    // Only one task waits for this, so the cell is still empty.
    let _ = shared.driver.successor.set(by);
    let reason = format!(
        "{}: data held only in this directory is not in the new cluster; to join it, start with an empty \
         directory and --join, then add the member: zmesh member add {}",
        shared.driver.why_stopped(),
        node.id(),
    );
    Stopped { cause: StopCause::Configuration, reason }
}

/// Returns when the handle is gone.
async fn closed(shared: &ReplicaState) {
    while !shared.driver.is_closed() {
        shared.driver.wake.notified().await;
    }
}

impl fmt::Debug for Replica {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.handle.fmt(f)
    }
}

impl fmt::Debug for ReplicaOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Replica").finish_non_exhaustive()
    }
}

/// Runs `future` to completion on `runtime`, then shuts the runtime down.
///
/// # Panics
///
/// Under the same conditions as [`Runtime::block_on`](tokio::runtime::Runtime::block_on).
pub fn block_on<F: Future>(runtime: tokio::runtime::Runtime, future: F) -> F::Output {
    runtime.block_on(future)
}
