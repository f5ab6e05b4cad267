//! Shell: Runs the backups of one member: follows the [schedule](super::schedule), answers requests
//! for a backup, and announces the state.

use std::convert::Infallible;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use uuid::Uuid;
use zmesh_base::erased;
use zmesh_client::backup::{BackupPhase, BackupState, REQUESTS_MAX, serve};
use zmesh_member::Replica;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, RegisterError};
use zmesh_replica::Progress;

use super::attempt;
use super::manifest::Backup;
use super::name::BackupName;
use super::schedule::{BackupSchedule, Others, is_anybody_running};
use super::target::BackupTarget;
use super::worker::BackupThread;
use crate::dump::Export;
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::kv::Kv;
use zmesh_member::internals::*;

/// The longest time between two decisions.
const TICK_MAX: Duration = Duration::from_millis(500);
/// How long the store has to show that it has a quorum.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(10);
/// A backup whose start is further in the future than this was named by a wrong clock. It must not
/// postpone the next backup.
const CLOCK_SKEW_MS_MAX: u64 = 60_000;

/// Receives the outcome of a requested backup.
type BackupRequester = oneshot::Sender<Result<Bytes, HandlerError>>;

/// The schedule and the retention.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// The name of the mesh, for the header of the dumps.
    pub mesh: String,
    /// The time between two backups.
    pub interval: Duration,
    /// How many backups of this cluster are kept.
    pub keep: usize,
    /// How long work on the target may make no progress.
    pub timeout: Duration,
}

/// The backups of one member. Dropping this cancels a backup in progress without waiting for it.
#[derive(Debug)]
pub struct Backups {
    node: Mesh,
    store: Replica,
    has_log: bool,
    target: Arc<BackupTarget>,
    options: BackupOptions,
    schedule: BackupSchedule,
    worker: BackupThread,
    requests: mpsc::Receiver<BackupRequester>,
    waiting: Vec<BackupRequester>,
}

impl Backups {
    /// Announces that this member takes backups, which it does once [`run`](Self::run) is polled.
    ///
    /// # Errors
    ///
    /// [`RegisterError::Taken`]: the node already takes backups.
    pub fn new(
        node: &Mesh,
        store: &Replica,
        has_log: bool,
        target: BackupTarget,
        options: BackupOptions,
    ) -> Result<Self, RegisterError> {
        let (sender, requests) = mpsc::channel(REQUESTS_MAX);
        serve(node, move || forward(sender.clone()))?;
        let schedule = BackupSchedule::new(node.id().clone(), options.interval);
        schedule.state(&[]).announce(node);
        Ok(Self {
            node: node.clone(),
            store: store.clone(),
            has_log,
            target: Arc::new(target),
            worker: BackupThread::new(options.timeout),
            options,
            schedule,
            requests,
            waiting: Vec::new(),
        })
    }

    /// Takes backups until the future is dropped.
    #[erased]
    pub async fn run(mut self) -> Infallible {
        let tick = TICK_MAX.min(self.options.interval / 10);
        loop {
            self.step().await;
            self.waiting.retain(|requester| !requester.is_closed());
            let has_capacity = self.waiting.len() < REQUESTS_MAX;
            tokio::select! {
                biased;
                Some(next) = self.requests.recv(), if has_capacity => self.waiting.push(next),
                () = tokio::time::sleep(tick) => {}
            }
        }
    }

    #[erased]
    async fn step(&mut self) {
        let Some(cluster) = self.store.cluster() else {
            return self.reply(&Err(io::Error::other("the member has not joined a cluster yet")));
        };
        let clock = self.node.clock();
        let mut others = self.others().await;
        if self.schedule.needs_survey(clock.now(), &others) {
            self.survey(cluster, &others).await;
            others = self.others().await;
        }
        let is_turn = self.schedule.is_turn(clock.now(), self.node.wall().unix_ms(), &others);
        if is_turn || (!self.waiting.is_empty() && !is_anybody_running(&others)) {
            BackupState { phase: BackupPhase::Running, ..self.schedule.state(&others) }
                .announce(&self.node);
            let taken = self.take(cluster).await;
            let started = taken.as_ref().map(|it| it.name.started_ms).map_err(ToString::to_string);
            self.schedule.attempted(clock.now(), &others, started);
            self.schedule.state(&others).announce(&self.node);
            self.reply(&taken);
        } else {
            self.schedule.state(&others).announce(&self.node);
        }
    }

    /// The states of the other members. Any node can set a label, so the labels of nodes that are
    /// not members are ignored.
    async fn others(&self) -> Vec<(NodeId, BackupState)> {
        let Progress::Running(status) = self.store.status().await else { return Vec::new() };
        let others = status.members.iter().filter(|member| member.node != *self.node.id());
        let peers = others.filter_map(|member| self.node.peer(member.node.as_str()));
        peers.filter_map(|peer| Some((peer.node, BackupState::of(&peer.labels)?))).collect()
    }

    /// Looks for the newest backup in the target.
    async fn survey(&mut self, cluster: Uuid, others: &Others) {
        let target = Arc::clone(&self.target);
        let until_ms = self.node.wall().unix_ms().saturating_add(CLOCK_SKEW_MS_MAX);
        let found = self.worker.run(move |_| {
            target.storage.prepare()?;
            target.newest_ms(cluster, until_ms)
        });
        let found = found.await.map_err(|error| {
            tracing::warn!(location = %self.target.location(), %error, "cannot read the backups");
            format!("cannot read the target: {error}")
        });
        self.schedule.surveyed(self.node.clock().now(), others, found);
    }

    /// Takes a backup, applies the retention, and logs the outcome.
    async fn take(&mut self, cluster: Uuid) -> io::Result<Backup> {
        let target = Arc::clone(&self.target);
        let keep = self.options.keep;
        let location = target.location().to_string();
        let backup = self.write(cluster).await;
        let backup =
            backup.inspect_err(|error| tracing::warn!(location, %error, "backup failed"))?;
        let Backup { name, bytes, revision, .. } = backup;
        tracing::info!(location, %name, bytes, revision, "backup verified");
        let retired =
            self.worker.run(move |progress| attempt::retire(&target, name, keep, progress));
        if let Err(error) = retired.await {
            tracing::warn!(location, %error, "failed to delete old backups");
        }
        Ok(backup)
    }

    async fn write(&mut self, cluster: Uuid) -> io::Result<Backup> {
        let [low, high, ..] = self.node.unique_id().to_le_bytes();
        let random = u16::from_le_bytes([low, high]);
        let name = BackupName { started_ms: self.node.wall().unix_ms(), cluster, random };
        // A member that is cut off must leave the target to the others.
        let kv = Kv::local(&self.node, &self.store).with_timeout(QUORUM_TIMEOUT);
        kv.state()
            .await
            .map_err(|error| io::Error::other(format!("cannot read the store: {error}")))?;
        let mut export = Export::new(&self.node, self.options.mesh.clone());
        if !self.has_log {
            export = export.without_log();
        }
        let target = Arc::clone(&self.target);
        let member = self.node.id().to_string();
        self.worker
            .run(move |progress| attempt::take(&target, name, member, &export, progress))
            .await
    }

    /// Answers the requests that were waiting when the attempt started.
    fn reply(&mut self, taken: &io::Result<Backup>) {
        let json = |backup: &Backup| serde_json::to_vec(backup).map_err(|error| error.to_string());
        let reply = taken.as_ref().map_err(ToString::to_string).and_then(json);
        let location = self.target.location();
        for requester in self.waiting.drain(..) {
            let failed = |why| HandlerError::refused(format!("no backup in {location}: {why}"));
            drop(requester.send(reply.clone().map(Bytes::from).map_err(failed)));
        }
    }
}

/// Passes a request to the running [`Backups`], and waits for the outcome.
async fn forward(requests: mpsc::Sender<BackupRequester>) -> Result<Bytes, HandlerError> {
    let (requester, outcome) = oneshot::channel();
    // If the receiver is gone, the requester is dropped.
    drop(requests.send(requester).await);
    let stopping = || HandlerError::new(ErrorCode::ShuttingDown, "the member is stopping");
    outcome.await.unwrap_or_else(|_| Err(stopping()))
}
