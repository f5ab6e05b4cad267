//! Shell: Releases the jobs that wait in the store, while this node leads it.
//!
//! The task keeps only the time at which to look at each job. A release is conditional on the job's
//! key, so the task can be cancelled anywhere, and one that is deposed does no harm.
//!
//! A job that follows a batch waits for the log to say that the batch's last open job is over. Each
//! such wait costs a replica some work per command, so beyond a number of them the other batches are
//! only asked from time to time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use zmesh_base::error::ErrorCode;
use zmesh_base::time::{Clock, Time};
use zmesh_client::internals::*;
use zmesh_client::jobs::{Batch, Error, Held, OpenJob, cluster_time};
use zmesh_client::kv::{Kv, Watch};
use zmesh_commands::kv::KeyRange;
use zmesh_commands::log::job_keys::HeldJob;
use zmesh_commands::log::jobs::HELD_PREFIX;
use zmesh_copies::unfinished_restores;
use zmesh_member::Replica;
use zmesh_member::leader_task::{
    Leader, LeaderTask, RepeatedFailure, TaskError, spawn_leader_task,
};
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use crate::codec::Wire;
use crate::log::Log;

/// The jobs that are looked at concurrently, and how many of them may wait for their batch.
const CONCURRENT_MAX: usize = 384;
const WAITING_MAX: usize = 256;
/// The longest wait for a batch, and the longest pause between two looks at one.
const PAUSE_MAX: Duration = Duration::from_secs(10);
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// The pause is this part of the age of the batch.
const PAUSE_SHARE: u32 = 8;
/// A delayed job is looked at this often, because the cluster's clock may be corrected.
const DELAY_CHECKS: Duration = Duration::from_secs(3_600);
const DRIFT_MAX: Duration = Duration::from_secs(60);
const RESTORE_CHECKS: Duration = Duration::from_secs(1);
/// A common cause, such as a log without a leader, fails all jobs, and a few of them show it.
const REPORTED_JOBS: usize = 8;

/// After how long to look at a job again; `None` if it is no longer held.
type Looked = Result<Option<Duration>, Error>;

struct HeldJobs {
    kv: Kv,
    log: Log,
    clock: Clock,
    /// `None` until the keys have been listed.
    watch: Option<Watch>,
    /// When they were, and the cluster's time then.
    loaded: (Time, u64),
    times: BTreeMap<Bytes, Time>,
    queue: BTreeSet<(Time, Bytes)>,
    looks: JoinSet<(Bytes, Looked)>,
    failing: BTreeMap<Bytes, RepeatedFailure>,
}

pub(crate) fn start(node: &Node, store: &Replica) {
    let kv = Kv::new(&node.weak());
    let log = Log::new(&node.weak());
    let clock = node.clock();
    spawn_leader_task(store, move || HeldJobs {
        kv: kv.clone(),
        log: log.clone(),
        clock,
        watch: None,
        loaded: (Time::ZERO, 0),
        times: BTreeMap::new(),
        queue: BTreeSet::new(),
        looks: JoinSet::new(),
        failing: BTreeMap::new(),
    });
}

impl LeaderTask for HeldJobs {
    const NAME: &'static str = "held jobs";

    async fn step(&mut self, store: &Leader) -> Result<(), TaskError> {
        let due = self.start_looks();
        let Some(watch) = &mut self.watch else { return self.load().await };
        let wakes_at = self.clock.instant(due.unwrap_or(Time::ZERO));
        tokio::select! {
            biased;
            Some(ended) = self.looks.join_next() => {
                let (key, looked) = ended?;
                self.note(store, &key, looked.as_ref().err());
                let pause = |error: Error| if error.is_retryable() { PAUSE_MIN } else { PAUSE_MAX };
                self.plan(key, looked.unwrap_or_else(|error| Some(pause(error))));
            }
            events = watch.next_batch() => match events {
                Ok(events) => events.into_iter().for_each(|event| {
                    self.forget(&event.key);
                    self.plan(event.key, event.entry.map(|it| self.delay_of(it.value)));
                }),
                Err(_) => self.watch = None,
            },
            () = tokio::time::sleep_until(wakes_at), if due.is_some() => {}
        }
        Ok(())
    }
}

impl HeldJobs {
    async fn load(&mut self) -> Result<(), TaskError> {
        let range = KeyRange::prefix(HELD_PREFIX);
        self.loaded = (self.clock.now(), cluster_time(&self.kv).await?);
        let watch = self.kv.watch(range.clone()).await?;
        let mut pages = self.kv.list(range).pages();
        while let Some(page) = pages.next().await? {
            for entry in page.entries {
                self.plan(entry.key, Some(self.delay_of(entry.value)));
            }
        }
        self.watch = Some(watch);
        Ok(())
    }

    /// After how long to look at a job for the first time. Looking too early does no harm.
    fn delay_of(&self, value: Bytes) -> Duration {
        let due = HeldJob::from_bytes(value).map_or(0, |job| job.due);
        let delay = Duration::from_millis(due.saturating_sub(self.loaded.1));
        let delay = delay.saturating_sub(self.clock.now().saturating_since(self.loaded.0));
        // The two clocks drift apart, so the first look comes early, and finds the exact time.
        delay.saturating_sub(DRIFT_MAX).min(DELAY_CHECKS)
    }

    /// Starts the looks that are due, and returns when to start the next.
    fn start_looks(&mut self) -> Option<Time> {
        while self.looks.len() < CONCURRENT_MAX {
            let (due, _) = self.queue.first()?;
            if *due > self.clock.now() {
                return Some(*due);
            }
            let (_, key) = self.queue.pop_first()?;
            self.times.remove(&key);
            let kv = self.kv.clone();
            let log = self.log.clone();
            let may_wait = self.looks.len() < WAITING_MAX;
            self.looks.spawn(async move {
                let looked = look(&kv, &log, key.clone(), may_wait).await;
                (key, looked)
            });
        }
        None
    }

    fn plan(&mut self, key: Bytes, wait: Option<Duration>) {
        let Some(time) = wait.map(|wait| self.clock.now() + wait) else { return };
        // A slice would keep the whole response in memory.
        let key = Bytes::copy_from_slice(&key);
        let planned = self.times.entry(key.clone()).or_insert(time);
        self.queue.remove(&(*planned, key.clone()));
        *planned = time.min(*planned);
        self.queue.insert((*planned, key));
    }

    fn forget(&mut self, key: &Bytes) {
        self.failing.remove(key);
        if let Some(time) = self.times.remove(key) {
            self.queue.remove(&(time, key.clone()));
        }
    }

    /// Has the status show a job for as long as it cannot be released. A copy refuses by design.
    fn note(&mut self, store: &Leader, key: &Bytes, error: Option<&Error>) {
        let Some(error) = error.filter(|it| it.code() != ErrorCode::Refused) else {
            return drop(self.failing.remove(key));
        };
        if self.failing.len() < REPORTED_JOBS || self.failing.contains_key(key) {
            let error = format!("{} cannot be enqueued: {error}", key.escape_ascii());
            self.failing.entry(key.clone()).or_default().add(store, Self::NAME, error);
        }
    }
}

/// Releases a job if it is due and its batch has finished.
async fn look(kv: &Kv, log: &Log, key: Bytes, may_wait: bool) -> Looked {
    let Some(job) = Held::read(kv, log, key).await? else { return Ok(None) };
    let now = cluster_time(kv).await?;
    if job.due > now {
        return Ok(Some(Duration::from_millis(job.due - now).min(DELAY_CHECKS)));
    }
    let age = Duration::from_millis(now.saturating_sub(job.enqueued));
    let pause = (age / PAUSE_SHARE).clamp(PAUSE_MIN, PAUSE_MAX);
    let batch = job.batch();
    let mut open = last_open(batch.as_ref(), false).await?;
    if open.is_none() {
        // A restore writes the keys before the queues.
        if !unfinished_restores(kv).await?.is_empty() {
            return Ok(Some(RESTORE_CHECKS));
        }
        open = last_open(batch.as_ref(), true).await?;
    }
    match open {
        Some(open) if may_wait => open.until_over(PAUSE_MAX).await.map(|()| Some(Duration::ZERO)),
        Some(_) => Ok(Some(pause)),
        None => job.release().await.map(|()| None),
    }
}

async fn last_open(batch: Option<&Batch>, is_final: bool) -> Result<Option<OpenJob>, Error> {
    let Some(batch) = batch else { return Ok(None) };
    batch.last_open(is_final).await
}
