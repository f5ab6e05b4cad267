//! Shell: Runs the periodic jobs, while this node leads the store.
//!
//! The scheduler keeps only the times at which to look at each schedule. It then reads the schedule,
//! and proposes its run on the condition that it is unchanged. So it can be cancelled anywhere, and
//! one that is deposed does no harm.

mod run;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::task::JoinSet;
use zmesh_base::time::{Clock, Time};
use zmesh_member::Replica;
use zmesh_member::leader_task::{
    Leader, LeaderTask, RepeatedFailure, TaskError, spawn_leader_task,
};
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use crate::codec::Row;
use crate::kv::command::schedules::{ScheduleId, SchedulePage};
use crate::kv::table::{LastDeclaration, ListSchedules};
use crate::log::Log;

/// The runs that are proposed concurrently, and so share the Raft log with other commands.
const CONCURRENT_RUNS: usize = 256;
/// A common cause, such as a log without a leader, fails all schedules, and a few of them show it.
const REPORTED_SCHEDULES: usize = 8;
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// How often all schedules are read again, which drops the deleted ones.
const RELOAD_INTERVAL: Duration = Duration::from_secs(3_600);
/// They are also read again if the cluster's clock has stepped by this much.
const CLOCK_STEP_MS: u64 = 1_000;

struct Scheduler {
    log: Log,
    clock: Clock,
    /// The revision of the last declaration that is known.
    seen: u64,
    /// When all schedules were read, and the cluster's time then.
    loaded: (Time, u64),
    times: BTreeMap<ScheduleId, Time>,
    queue: BTreeSet<(Time, ScheduleId)>,
    runs: JoinSet<(ScheduleId, Result<Option<Duration>, TaskError>)>,
    failing: BTreeMap<ScheduleId, RepeatedFailure>,
}

pub(crate) fn start(node: &Node, store: &Replica) {
    let log = Log::new(&node.weak());
    let clock = node.clock();
    spawn_leader_task(store, move || Scheduler {
        log: log.clone(),
        clock,
        seen: 0,
        loaded: (Time::ZERO, 0),
        times: BTreeMap::new(),
        queue: BTreeSet::new(),
        runs: JoinSet::new(),
        failing: BTreeMap::new(),
    });
}

impl LeaderTask for Scheduler {
    const NAME: &'static str = "periodic jobs";

    async fn step(&mut self, store: &Leader) -> Result<(), TaskError> {
        let mut declared = pin!(store.wait(LastDeclaration { seen: self.seen }.request()?));
        let response = loop {
            let due = self.start_runs(store);
            let wakes_at = self.clock.instant(due.unwrap_or(Time::ZERO));
            tokio::select! {
                biased;
                response = &mut declared => break response?,
                Some(ended) = self.runs.join_next() => {
                    let (id, wait) = ended?;
                    self.note(store, &id, wait.as_ref().err());
                    self.plan(id, wait.unwrap_or(Some(RETRY_DELAY)));
                }
                () = tokio::time::sleep_until(wakes_at), if due.is_some() => {}
            }
        };
        self.load(store, LastDeclaration::response(&response).ok_or("invalid response")?).await
    }
}

impl Scheduler {
    /// Starts the runs that are due, and returns when to start the next.
    fn start_runs(&mut self, store: &Leader) -> Option<Time> {
        while self.runs.len() < CONCURRENT_RUNS {
            let (due, _) = self.queue.first()?;
            if *due > self.clock.now() {
                return Some(*due);
            }
            let (_, id) = self.queue.pop_first()?;
            let store = store.clone();
            let log = self.log.clone();
            self.times.remove(&id);
            self.runs.spawn(async move {
                let wait = run::advance(&store, &log, &id).await;
                (id, wait)
            });
        }
        None
    }

    /// Has the status show a schedule for as long as it cannot run.
    fn note(&mut self, store: &Leader, id: &ScheduleId, error: Option<&TaskError>) {
        let Some(error) = error else { return drop(self.failing.remove(id)) };
        if self.failing.len() < REPORTED_SCHEDULES || self.failing.contains_key(id) {
            let error = format!("{} of {} cannot run: {error}", id.name, id.topic);
            self.failing.entry(id.clone()).or_default().add(store, Self::NAME, error);
        }
    }

    /// Looks at a schedule after `wait` at the latest. Looking too early does no harm.
    fn plan(&mut self, id: ScheduleId, wait: Option<Duration>) {
        let Some(time) = wait.map(|wait| self.clock.now() + wait) else { return };
        let planned = self.times.entry(id.clone()).or_insert(time);
        self.queue.remove(&(*planned, id.clone()));
        *planned = time.min(*planned);
        self.queue.insert((*planned, id));
    }

    /// Plans the schedules that are new or changed, or all of them if the plan is outdated.
    async fn load(&mut self, store: &Leader, declared: u64) -> Result<(), TaskError> {
        let query = |from, changed_after| ListSchedules {
            prefix: Bytes::new(),
            from,
            changed_after,
            with_records: false,
        };
        let wall = list(store, query(Bytes::from_static(b"\xff"), 0)).await?.now;
        let age = self.clock.now().saturating_since(self.loaded.0);
        let has_stepped =
            wall.abs_diff(self.loaded.1 + u64::try_from(age.as_millis())?) > CLOCK_STEP_MS;
        if declared < self.seen || has_stepped || age > RELOAD_INTERVAL {
            (self.seen, self.times, self.queue, self.failing) = Default::default();
            self.loaded = (self.clock.now(), wall);
        }
        let mut next = (declared > self.seen).then(Bytes::new);
        while let Some(from) = next {
            let page = list(store, query(from, self.seen)).await?;
            for listed in page.schedules {
                // A run reports a timing that this member cannot read, and follows a corrected clock.
                let due = listed.next.filter(|due| *due > listed.schedule.progress.through);
                let wait = Duration::from_millis(due.unwrap_or(0).saturating_sub(page.now));
                self.plan(listed.schedule.id, Some(wait));
            }
            next = page.next;
        }
        self.seen = declared;
        Ok(())
    }
}

async fn list(store: &Leader, query: ListSchedules) -> Result<SchedulePage, TaskError> {
    Ok(ListSchedules::response(&store.query(query.request()?).await?).ok_or("invalid response")?)
}
