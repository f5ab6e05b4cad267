//! Shell: The handle to a running replica, for the application and for the handlers of its node.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{oneshot, watch};
use uuid::Uuid;

use super::ack::Applied;
use super::ack::{Acknowledged, Acks};
use super::core::Reply;
use super::error::ReplicaError;
use super::machine::Machine;
use super::operation::Operation;
use super::options::ReplicaSettings;
use super::sessions::Sessions;
use super::shared::{Input, Leadership, Phase, Progress, Shared};
use super::status::InSync;
use super::successor::successor;
use super::{announce, bootstrap, driver, service};
use crate::id::NodeId;
use crate::node::{HandlerError, Node, RegisterError, WeakNode};
use crate::replica::error::{StopCause, Stopped};
use crate::replica::submission::{Outcome, Submission};
use crate::time::histogram::Durations;
use crate::wal::{Disk, RealDisk};

/// A handle to a running replica. Clones are cheap and refer to the same replica.
///
/// Dropping the last handle stops the replica; so does stopping its node. What it has acknowledged is on disk
/// in either case.
#[derive(Clone)]
pub struct Replica {
    pub(super) handle: Arc<Handle>,
}

pub(super) struct Handle {
    shared: Arc<Shared>,
    /// Weak, since the node keeps handlers that refer to the replica.
    pub(super) node: WeakNode,
    pub(super) name: &'static str,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.close();
    }
}

impl Replica {
    /// Starts a replica of `machine` on `node`, as the service `name`: its commands arrive under
    /// `_name.command` and its queries under `_name.query`.
    ///
    /// Returns at once. If the directory is empty, the cluster begins as soon as every initial member was
    /// seen; [`ready`](Self::ready) waits for that and for a leader.
    ///
    /// Writes and syncs run in threads of their own: a disk that hangs stops the replica, but nothing else on
    /// the node.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime, and if a replica of this name was already started on this node;
    /// [`try_start_on`](Self::try_start_on) returns an error for that.
    pub fn start<M>(node: &Node, name: &'static str, settings: ReplicaSettings, machine: M) -> Self
    where
        M: Machine + Send + 'static,
    {
        Self::start_on(Arc::new(RealDisk), node, name, settings, machine)
    }

    /// As [`start`](Self::start), on a disk of the caller's choice.
    ///
    /// # Panics
    ///
    /// As [`start`](Self::start).
    pub fn start_on<M>(
        disk: Arc<dyn Disk>,
        node: &Node,
        name: &'static str,
        settings: ReplicaSettings,
        machine: M,
    ) -> Self
    where
        M: Machine + Send + 'static,
    {
        Self::try_start_on(disk, node, name, settings, machine)
            .expect("a node starts one replica of a name")
    }

    /// As [`start`](Self::start), on a disk of the caller's choice, and without a panic if the name is taken.
    ///
    /// # Errors
    ///
    /// [`RegisterError::Taken`]: a replica of this name was already started on this node. Nothing was
    /// started.
    ///
    /// # Panics
    ///
    /// Outside a tokio runtime.
    pub fn try_start_on<M>(
        disk: Arc<dyn Disk>,
        node: &Node,
        name: &'static str,
        settings: ReplicaSettings,
        machine: M,
    ) -> Result<Self, RegisterError>
    where
        M: Machine + Send + 'static,
    {
        let others = settings.members.iter().filter(|_| !settings.join);
        let others = others.filter(|member| *member != node.id());
        let shared = Arc::new(Shared::new(node.clock(), others.cloned().collect()));
        service::register(node, name, &shared)?;
        let (running, of_node) = (Arc::clone(&shared), node.clone());
        tokio::spawn(async move {
            // Waiting callers must notice a panic, too.
            let _guard = PanicGuard(Arc::clone(&running));
            let files = (Arc::clone(&disk), settings.data_dir.clone());
            let started = tokio::select! {
                biased;
                started = bootstrap::form(disk, &of_node, name, &settings, &running) => started,
                () = closed(&running) => Err(bootstrap::BootstrapError::Closed),
            };
            let ended = match started {
                Ok(store) => {
                    let cluster = store.identity().cluster;
                    // One replica has one store, so nothing is there before.
                    let _ = running.cluster.set(cluster);
                    let node = of_node.clone();
                    let machine = Sessions::new(machine);
                    let rejoined =
                        bootstrap::finish(files, node.clone(), name, settings.join, &running);
                    let superseded = superseded(&running, &of_node, name, cluster);
                    let options = settings.options;
                    tokio::select! {
                        biased;
                        ended = driver::run(node, name, options, store, machine, &running) => ended,
                        stopped = rejoined => Err(stopped),
                        stopped = superseded => Err(stopped),
                    }
                }
                Err(error) => Err(Stopped::new(error.cause(), &error)),
            };
            let asked = || Stopped::new(StopCause::Asked, &"the replica was stopped");
            let stopped = ended.err().unwrap_or_else(asked);
            match stopped.cause {
                StopCause::Asked => tracing::info!("the replica has stopped"),
                StopCause::Configuration | StopCause::Corrupt | StopCause::Failed => {
                    tracing::warn!(cause = ?stopped.cause, reason = %stopped.reason, "the replica has stopped");
                }
            }
            // No client should come here any more, least of all for the leader.
            announce::withdraw(&of_node, name);
            running.stop(stopped);
        });
        let node = node.downgrade();
        Ok(Self { handle: Arc::new(Handle { shared, node, name }) })
    }

    /// The leader, now and whenever it changes.
    pub fn leadership(&self) -> watch::Receiver<Leadership> {
        self.handle.shared.leadership.subscribe()
    }

    /// The cluster that this replica belongs to, once it has begun. It does not change while the node runs.
    pub fn cluster(&self) -> Option<Uuid> {
        self.handle.shared.cluster.get().copied()
    }

    /// The voters that are in sync, now and whenever that changes; empty while this replica does not lead.
    pub fn in_sync(&self) -> watch::Receiver<InSync> {
        self.handle.shared.in_sync.subscribe()
    }

    /// Waits until the cluster has begun and this replica knows a leader.
    ///
    /// # Errors
    ///
    /// After `timeout` [`ReplicaError::NotFormed`] if the cluster has not begun, else
    /// [`ReplicaError::NoQuorum`]; [`ReplicaError::Io`] if the replica has stopped.
    ///
    /// # Cancel safety
    ///
    /// Safe to drop and to call again.
    pub async fn ready(&self, timeout: Duration) -> Result<NodeId, ReplicaError> {
        let mut leadership = self.leadership();
        let wait = async {
            loop {
                let leader = leadership.borrow_and_update().leader.clone();
                match (leader, self.is_stopped()) {
                    (Some(leader), false) => return Some(leader),
                    (_, true) => return None,
                    // The handle keeps the sender, so this waits until something has changed.
                    (None, false) => drop(leadership.changed().await),
                }
            }
        };
        let known = tokio::time::timeout(timeout, wait).await;
        known.ok().flatten().ok_or_else(|| self.why_not_ready())
    }

    fn is_stopped(&self) -> bool {
        matches!(&*self.handle.shared.progress.lock(), Phase::Stopped(_))
    }

    fn why_not_ready(&self) -> ReplicaError {
        match &*self.handle.shared.progress.lock() {
            Phase::Stopped(stopped) => ReplicaError::Io { reason: stopped.reason.clone() },
            Phase::Forming(missing) => ReplicaError::NotFormed { missing: missing.clone() },
            Phase::Doubtful | Phase::Running => ReplicaError::NoQuorum,
        }
    }

    /// Proposes a command on this replica, which has to lead, and waits until it is applied. It has no
    /// session: if it is proposed again, it is applied again. See [`Client`](super::Client).
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]; its [`effect`](ReplicaError::effect) says whether the command may yet
    /// take effect.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the command.
    pub async fn propose(&self, command: Bytes, timeout: Duration) -> Reply {
        match self.propose_with(command, Acks::Quorum, timeout).await? {
            Acknowledged::Applied(applied) => Ok(applied),
            Acknowledged::Accepted { .. } | Acknowledged::Sent => {
                unreachable!("the core answers with the level that was asked for")
            }
        }
    }

    /// As [`propose`](Self::propose), but returns when `acks` is reached. For [`Acks::None`], that is when
    /// the command was accepted for the next proposal.
    ///
    /// # Errors
    ///
    /// As [`propose`](Self::propose).
    ///
    /// # Cancel safety
    ///
    /// As [`propose`](Self::propose).
    pub async fn propose_with(
        &self,
        command: Bytes,
        acks: Acks,
        timeout: Duration,
    ) -> Result<Acknowledged, ReplicaError> {
        if command.is_empty() {
            return Err(ReplicaError::CommandEmpty);
        }
        let deadline = self.handle.shared.clock.now() + timeout;
        let command = Submission::Once { command }.encode();
        let applied = self.handle.shared.propose(command, acks, deadline).await?;
        if !applied.level.reaches(Acks::Quorum) {
            return Ok(Acknowledged::of(applied));
        }
        match Outcome::decode(&applied.response) {
            Some(Outcome::Done { response, .. }) => {
                Ok(Acknowledged::of(Applied { response, ..applied }))
            }
            Some(Outcome::Refused(_)) | None => {
                unreachable!("a submission without a session is applied")
            }
        }
    }

    /// Answers a query from a state with every write that was acknowledged before the call. This replica has
    /// to lead.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`]; a query changes nothing.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read(&self, query: Bytes, timeout: Duration) -> Reply {
        let deadline = self.handle.shared.clock.now() + timeout;
        let input = |reply| Input::Read { query, deadline, reply };
        self.handle.shared.operate(input).await
    }

    /// Answers a query from what this replica has applied, however old that is. The index in the answer says
    /// up to where.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`] if the replica has stopped.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn read_stale(&self, query: Bytes) -> Result<Applied, ReplicaError> {
        let input = |reply| Input::ReadStale { query, reply };
        self.handle.shared.operate(input).await
    }

    /// Answers a query as soon as what it waits for has been applied here, or after `timeout` from the state
    /// at that time. This replica need not lead.
    ///
    /// # Errors
    ///
    /// [`ReplicaError`] if the replica has stopped, or too many queries are waiting.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn wait(&self, query: Bytes, timeout: Duration) -> Reply {
        let deadline = self.handle.shared.clock.now() + timeout;
        let input = |reply| Input::Wait { query, deadline, reply };
        self.handle.shared.operate(input).await
    }

    /// The phase of the replica, and its full status if it is running.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future changes nothing.
    pub async fn status(&self) -> Progress {
        self.handle.shared.status().await
    }

    /// How long commits, syncs of its disk and elections took.
    #[doc(hidden)]
    pub fn durations(&self) -> [Durations; 3] {
        let timings = &self.handle.shared.timings;
        let syncs = timings.syncs.get().map(|syncs| syncs.so_far()).unwrap_or_default();
        [timings.commits.so_far(), syncs, timings.elections.so_far()]
    }

    /// Waits until the replica has stopped, and returns why.
    ///
    /// # Cancel safety
    ///
    /// Nothing is lost if the future is dropped.
    pub async fn stopped(&self) -> Stopped {
        let mut leadership = self.leadership();
        loop {
            if let Phase::Stopped(stopped) = &*self.handle.shared.progress.lock() {
                return stopped.clone();
            }
            // The handle keeps the sender, so this waits until something has changed.
            drop(leadership.changed().await);
        }
    }

    /// Performs an operation here, or at the leader if another replica leads.
    pub(crate) async fn operate(
        &self,
        node: &Node,
        name: &'static str,
        operation: Operation,
        bytes: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, HandlerError> {
        service::operate(node, name, &self.handle.shared, operation, bytes, timeout).await
    }

    /// Hands a command over, here or to the leader, without waiting for its outcome.
    pub(crate) async fn send(
        &self,
        node: &Node,
        name: &'static str,
        bytes: Bytes,
    ) -> Result<(), ReplicaError> {
        service::send(node, name, &self.handle.shared, bytes).await
    }

    /// The feature level that the members have agreed on, as far as this replica has applied; see
    /// [`FEATURE_LEVEL`](super::FEATURE_LEVEL). Zero before the cluster has begun.
    pub fn agreed_level(&self) -> u32 {
        self.handle.shared.agreed.load(Ordering::Relaxed)
    }

    /// A log index that was applied not long ago, as far as clients need to know.
    pub(crate) fn announced_applied(&self) -> u64 {
        self.handle.shared.applied.load(Ordering::Relaxed)
    }

    /// A handle that does not keep the replica running.
    #[doc(hidden)]
    pub fn downgrade(&self) -> WeakReplica {
        WeakReplica(Arc::downgrade(&self.handle))
    }

    /// Prepares this replica for stopping: if it leads, it hands the leadership to the most up-to-date voter
    /// that answers. This starts with the call. The future is done when another replica leads and every
    /// operation is answered, or after `timeout`.
    ///
    /// # Cancel safety
    ///
    /// Dropping the future cancels nothing.
    pub fn resign(&self, timeout: Duration) -> impl Future<Output = ()> + use<> {
        let (reply, resigned) = oneshot::channel();
        self.handle.shared.push(Input::Resign { reply });
        // An error means that the replica has stopped, or has not begun.
        async move { drop(tokio::time::timeout(timeout, resigned).await) }
    }

    /// Stops the replica. What it has acknowledged is on disk.
    pub fn stop(&self) {
        self.handle.shared.close();
    }
}

/// See [`Replica::downgrade`].
#[derive(Clone)]
#[doc(hidden)]
pub struct WeakReplica(std::sync::Weak<Handle>);

impl WeakReplica {
    #[doc(hidden)]
    pub fn upgrade(&self) -> Option<Replica> {
        self.0.upgrade().map(|handle| Replica { handle })
    }
}

/// Marks the replica as stopped if its task panics.
struct PanicGuard(Arc<Shared>);

impl Drop for PanicGuard {
    fn drop(&mut self) {
        if std::thread::panicking() {
            self.0.stop(Stopped::new(StopCause::Failed, &"the replica panicked; see the log"));
        }
    }
}

/// Waits until another cluster announces that it replaced this one. This replica takes part in nothing then,
/// and says what can be done.
async fn superseded(shared: &Shared, node: &Node, name: &str, cluster: Uuid) -> Stopped {
    let by = successor(node, name, cluster).await;
    // Only one task waits for this, so nothing was set before.
    let _ = shared.successor.set(by);
    let reason = format!(
        "{}: what only this directory has is lost to it; to take part there, start with an empty \
         directory and --join, then add the member: zmesh member add {}",
        shared.why_stopped(),
        node.id(),
    );
    Stopped { cause: StopCause::Configuration, reason }
}

/// Returns when the handle is gone.
async fn closed(shared: &Shared) {
    while !shared.is_closed() {
        shared.wake.notified().await;
    }
}

impl fmt::Debug for Replica {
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
