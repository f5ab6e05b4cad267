//! The simulated world: computers, the network, clients and faults.
//!
//! While faults are injected, only safety is checked. Then all faults are healed, and the members
//! must converge and serve again within a bounded time.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::kv::Kv;
use zmesh::replica::{Admin, Client, Role, StopCause, Stopped, SyncMode};
use zmesh::transport::memory::{Faults, Network, Station};
use zmesh::{Node, NodeId};
use zmesh_base::Time;
use zmesh_base::feature::LEVEL_FLOOR;
use zmesh_replica::FEATURE_LEVEL;
use zmesh_storage::wal::{Keep, MemoryDisk};
use zmesh_testkit::final_state::{FinalState, SERVICES, agree, final_state, report};
use zmesh_testkit::oracle::{Counts, Oracle};
use zmesh_testkit::plan::{Kind, Mutant, Plan, ms};
use zmesh_testkit::trace::Trace;
use zmesh_transport::internals::*;

use crate::cluster::bank::Bank;
use crate::cluster::clients::Clients;
use crate::cluster::nemesis::{self, Nemesis};
use crate::cluster::rebuild::rebuild;
use crate::cluster::server::{Computer, End, Site};

/// The simulation time step.
const STEP: Duration = Duration::from_millis(1);
/// By how much an operation may exceed its timeout. Timers have millisecond resolution.
const SLACK: Duration = Duration::from_millis(20);
/// The time limit for recovery after healing. The election timeout is at most 400 ms.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(30);

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Report {
    pub(crate) sum: u64,
    pub(crate) counts: Counts,
    pub(crate) faults: u64,
    pub(crate) starts: u64,
    pub(crate) terms: u64,
    /// The simulated milliseconds in total, and those spent on recovery.
    pub(crate) millis: u64,
    pub(crate) healing: u64,
    /// Computers that an operator had to replace.
    pub(crate) replaced: u64,
    /// Clusters that were rebuilt.
    pub(crate) rebuilt: u64,
}

pub(crate) struct World {
    pub(crate) rng: fastrand::Rng,
    pub(crate) now: Time,
    pub(crate) site: Site,
    pub(crate) computers: Vec<Computer>,
    pub(crate) clients: Clients,
    /// The cut links as (sender, receiver). Clients are numbered after the computers.
    pub(crate) cuts: BTreeSet<(usize, usize)>,
    pub(crate) leaders: BTreeMap<(&'static str, u64), NodeId>,
    pub(crate) report: Report,
    bank: Option<Bank>,
}

impl World {
    /// Runs the plan that `seed` generates and `change` modifies, and records events in `trace`.
    pub(crate) fn run(
        seed: u64,
        change: impl FnOnce(Plan) -> Plan,
        trace: Trace,
    ) -> Result<Report, String> {
        Self::run_with(seed, change, trace, None)
    }

    /// Like [`run`](Self::run). A bank replaces the general workload and its final checks.
    pub(crate) fn run_with(
        seed: u64,
        change: impl FnOnce(Plan) -> Plan,
        trace: Trace,
        bank: Option<Bank>,
    ) -> Result<Report, String> {
        // The library uses the thread-local generator to choose the first member to contact, and
        // for backoff.
        fastrand::seed(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        let plan = change(Plan::draw(&mut rng));
        trace.line(format_args!("{plan:?}"));
        let mut world = Self::new(plan, trace.clone(), rng, bank);
        let result = world.simulate();
        world.report.sum = trace.sum();
        world.report.millis = millis(world.now.since_start());
        world.report.counts = world.site.oracle.counts();
        result.map(|()| world.report)
    }

    fn new(plan: Plan, trace: Trace, mut rng: fastrand::Rng, bank: Option<Bank>) -> Self {
        let number = plan.computers;
        // One spare computer, which may join the cluster later.
        let computers = (0..=number).map(|at| {
            let rate = 1.0 + plan.drift * (rng.f64() * 2.0 - 1.0);
            Computer::new(at, at == number, rate)
        });
        let mut computers: Vec<Computer> = computers.collect();
        for computer in &mut computers[..plan.older] {
            computer.level = LEVEL_FLOOR;
            computer.upgraded_from = Time::from_start(plan.fault_duration / 10 * rng.u32(1..10));
        }
        let network = Network::by_hand(rng.u64(..));
        network.set_faults(plan.normal_network);
        let site = Site {
            members: computers[..number].iter().map(|it| it.id.clone()).collect(),
            addresses: computers.iter().map(|it| it.address.clone()).collect(),
            plan,
            log_groups: 1,
            network,
            oracle: Oracle::new(trace.clone(), SLACK),
            trace,
        };
        let clients = Clients::new(Time::ZERO, &site, bank.as_ref(), &mut rng);
        let cuts = BTreeSet::new();
        let leaders = BTreeMap::new();
        let report = Report::default();
        Self { rng, now: Time::ZERO, site, computers, clients, cuts, leaders, report, bank }
    }

    fn simulate(&mut self) -> Result<(), String> {
        let overstates_level = self.site.plan.mutant == Some(Mutant::LevelTooHigh);
        (0..self.site.plan.computers).for_each(|number| self.start(number));
        let mut nemesis = Nemesis::new();
        let end = self.now + self.site.plan.fault_duration;
        while self.now < end {
            nemesis.act(self);
            let older = &mut self.computers[..self.site.plan.older];
            if overstates_level && !older.is_empty() {
                let is_revealed = self.now > Time::from_start(ms(2_000));
                for computer in older {
                    computer.level = if is_revealed { LEVEL_FLOOR } else { FEATURE_LEVEL };
                }
            }
            let is_due = |(_, at): &mut (_, Duration)| self.now >= Time::from_start(*at);
            if let Some((kind, _)) = self.site.plan.rebuild.take_if(is_due) {
                rebuild(self, kind)?;
            }
            self.step()?;
        }
        let healing = self.now;
        self.heal();
        self.upgrade()?;
        self.bring_back_superseded()?;
        self.finish()?;
        let took = self.now.saturating_since(healing);
        self.report.healing = millis(took);
        if took > RECOVERY_TIMEOUT { Err(format!("recovery took {took:?}")) } else { Ok(()) }
    }

    pub(crate) fn start(&mut self, number: usize) {
        self.report.starts += 1;
        let computer = &mut self.computers[number];
        computer.start(self.now, &self.site, &mut self.rng);
        computer.restart_at = None;
        // Partitions also apply to the restarted process.
        self.apply_cuts();
    }

    fn station(&self, number: usize) -> Option<Station> {
        match number.checked_sub(self.computers.len()) {
            Some(client) => self.clients.stations.get(client).copied(),
            None => self.computers[number].process.as_ref().map(|process| process.station),
        }
    }

    pub(crate) fn apply_cuts(&self) {
        for (from, to) in &self.cuts {
            if let (Some(from), Some(to)) = (self.station(*from), self.station(*to)) {
                self.site.network.cut(from, to);
            }
        }
    }

    /// Simulates the next millisecond.
    pub(crate) fn step(&mut self) -> Result<(), String> {
        self.now = self.now + STEP;
        self.site.trace.set_now(self.now);
        self.site.network.advance(self.now);
        for number in 0..self.computers.len() {
            match self.computers[number].step(self.now) {
                Some(End::Unexpected(service, stopped)) => {
                    self.supervise(number, service, stopped)?
                }
                Some(End::Graceful) => nemesis::kill(self, number),
                None => {}
            }
            let computer = &self.computers[number];
            if computer.process.is_none() && computer.restart_at.is_some_and(|at| at <= self.now) {
                self.start(number);
            }
        }
        self.clients.run(self.now);
        self.check_leaders()?;
        if self.clients.is_broken() {
            self.site.oracle.fail("a client task exited unexpectedly".to_owned());
        }
        self.site.oracle.failure().map_or(Ok(()), Err)
    }

    /// Acts as the supervisor of a process that exited by itself.
    fn supervise(&mut self, number: usize, service: &str, why: Stopped) -> Result<(), String> {
        let Stopped { cause, reason } = why;
        let computer = &mut self.computers[number];
        let id = computer.id.clone();
        self.site.trace.line(format_args!("{service} of {id} stopped, {cause:?}: {reason}"));
        let fine = match cause {
            StopCause::Failed => !reason.contains("panicked") && !reason.contains("driver"),
            StopCause::Corrupt | StopCause::Configuration => computer.needs_repair,
            StopCause::Asked => false,
        };
        if !fine {
            return Err(format!("{service} of {id} stopped, {cause:?}: {reason}"));
        }
        if cause == StopCause::Failed {
            // The writes that a failed disk has lost become visible only after a reboot.
            match self.site.plan.sync {
                SyncMode::Always => computer.cut_power(&mut self.rng, Keep::Torn),
                SyncMode::Interval(_) | SyncMode::Never => computer.kill(),
            }
            computer.restart_at = Some(self.now + ms(self.rng.u64(50..1_000)));
        } else {
            // It needs an operator.
            computer.kill();
            computer.restart_at = None;
        }
        Ok(())
    }

    /// The most recent leader of a random service, if it is one of the initial members.
    pub(crate) fn leader(&mut self) -> Option<usize> {
        let service = SERVICES[self.rng.usize(..SERVICES.len())];
        let of_it = self.leaders.iter().rev().find(|((led, _), _)| *led == service);
        let (_, id) = of_it?;
        self.computers[..self.site.plan.computers].iter().position(|it| it.id == *id)
    }

    /// Checks that no term has two leaders.
    fn check_leaders(&mut self) -> Result<(), String> {
        for computer in &self.computers {
            // The terms of a replaced cluster are unrelated.
            let Some(process) = computer.process.as_ref().filter(|_| !computer.is_superseded)
            else {
                continue;
            };
            for (service, leadership) in &process.leaderships {
                let now = leadership.borrow();
                if now.role != Some(Role::Leader) {
                    continue;
                }
                // A replica that starts on a full disk cannot write the `unsynced` marker, so it
                // syncs every write and reports that level.
                let is_sync_configured = self.site.plan.sync == SyncMode::Always;
                if !is_sync_configured
                    && !process.is_stopping()
                    && !computer.has_unsynced_marker(service)
                {
                    self.site.oracle.leader_syncs(&computer.id);
                }
                let known = self.leaders.entry((service, now.term)).or_insert_with(|| {
                    let id = &computer.id;
                    let term = now.term;
                    self.site.trace.line(format_args!("{id} leads {service} in term {term}"));
                    computer.id.clone()
                });
                self.report.terms = self.report.terms.max(now.term);
                if *known != computer.id {
                    let one = &known;
                    let other = &computer.id;
                    let term = now.term;
                    return Err(format!("{one} and {other} both lead {service} in term {term}"));
                }
            }
        }
        Ok(())
    }

    /// Ends all faults, and starts the stopped computers that need no operator.
    fn heal(&mut self) {
        self.site.trace.line("all faults are healed");
        self.cuts.clear();
        self.site.network.heal();
        self.site.network.set_faults(Faults { delay_max: ms(2), ..Faults::default() });
        // A cluster that never had a leader waits for all initial members, even those with damaged
        // files.
        let is_led = |service| self.leaders.keys().any(|(led, _)| *led == service);
        let has_formed = SERVICES.into_iter().all(is_led);
        for number in 0..self.computers.len() {
            let computer = &mut self.computers[number];
            if computer.needs_repair && computer.process.is_none() && !has_formed {
                computer.disk = MemoryDisk::new();
                computer.restart_at = Some(self.now);
            }
            computer.disk.heal();
            computer.disk.set_capacity(None);
            computer.slowness.set(Duration::ZERO);
            computer.frozen_until = self.now;
            let joined = !computer.joins || self.site.plan.kinds.contains(&Kind::Members);
            if computer.process.is_none() && !computer.needs_repair && joined {
                self.start(number);
            }
        }
    }

    /// Performs a rolling upgrade of all computers that still run the older build.
    fn upgrade(&mut self) -> Result<(), String> {
        for number in 0..self.computers.len() {
            // The operator upgrades a computer that is down and awaits repair. One with undetected
            // damage keeps running until it is stopped.
            let is_old = |it: &Computer| {
                it.level < FEATURE_LEVEL && (!it.needs_repair || it.process.is_some())
            };
            while is_old(&self.computers[number]) {
                self.computers[number].stop();
                self.pass(ms(1_000))?;
            }
        }
        Ok(())
    }

    /// Restarts the members that were presumed lost. They have their old data and form a majority
    /// of the old cluster, which clients must ignore. Afterwards they are stopped for replacement.
    fn bring_back_superseded(&mut self) -> Result<(), String> {
        let computers = 0..self.computers.len();
        let back: Vec<usize> = computers.filter(|it| self.computers[*it].is_superseded).collect();
        if back.is_empty() {
            return Ok(());
        }
        // Give clients time to discover the new cluster.
        self.pass(ms(1_000))?;
        back.iter().for_each(|number| self.start(*number));
        self.pass(ms(2_000))?;
        for number in back {
            self.computers[number].kill();
            self.computers[number].is_superseded = false;
        }
        Ok(())
    }

    fn pass(&mut self, time: Duration) -> Result<(), String> {
        let end = self.now + time;
        while self.now < end {
            self.step()?;
        }
        Ok(())
    }

    /// Runs `work` against one computer's local store, while clients are cut off from all
    /// computers.
    pub(crate) fn operate<F: Future<Output: Send> + Send + 'static>(
        &mut self,
        number: usize,
        what: &str,
        work: impl FnOnce(Node, Kv) -> F,
    ) -> Result<F::Output, String> {
        let computers = self.computers.len();
        let clients = computers..computers + self.clients.nodes.len();
        let pairs = clients.flat_map(|client| (0..computers).map(move |it| (client, it)));
        self.cuts = pairs.flat_map(|(one, other)| [(one, other), (other, one)]).collect();
        // Otherwise a degraded network would persist for the whole operation, which has long
        // timeouts for lost responses.
        self.site.network.set_faults(self.site.plan.normal_network);
        while self.computers[number].process.is_none() {
            self.step()?;
        }
        self.apply_cuts();
        let task = self.computers[number].operate(work).ok_or("the process exited again")?;
        let done = self.finish_task(task, what);
        self.cuts.clear();
        self.site.network.heal();
        done
    }

    /// Advances time until `task` finishes, without injecting faults.
    pub(crate) fn finish_task<T>(&mut self, task: JoinHandle<T>, what: &str) -> Result<T, String> {
        let end = self.now + RECOVERY_TIMEOUT;
        while !task.is_finished() {
            if self.now >= end {
                return Err(format!("timed out after {RECOVERY_TIMEOUT:?}: {what}"));
            }
            self.step()?;
        }
        finished_result(task).ok_or_else(|| format!("task panicked: {what}"))
    }

    /// Advances time until `future` completes.
    fn until<T: Send + 'static>(
        &mut self,
        what: &str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        self.site.trace.line(format_args!("waiting until {what}"));
        let task = self.clients.spawn(future);
        if !self.wait_for(&task, RECOVERY_TIMEOUT)? {
            let node = self.clients.nodes[0].clone();
            let report = self.clients.spawn(report(node, self.site.trace.clone()));
            self.wait_for(&report, RECOVERY_TIMEOUT)?;
            return Err(format!("timed out after {RECOVERY_TIMEOUT:?}: {what}"));
        }
        finished_result(task).ok_or_else(|| format!("task panicked: {what}"))
    }

    /// Advances time until `task` finishes, and returns false on timeout. Members can detect
    /// corruption this late, so they are replaced here too.
    fn wait_for<T>(&mut self, task: &JoinHandle<T>, timeout: Duration) -> Result<bool, String> {
        let end = self.now + timeout;
        while !task.is_finished() && self.now < end {
            self.replace_damaged()?;
            self.step()?;
        }
        Ok(task.is_finished())
    }

    /// Checks that all members serve, have the same state, and have every acknowledged write.
    fn finish(&mut self) -> Result<(), String> {
        let node = self.clients.nodes[0].clone();
        self.clients.stop();
        let end = self.now + RECOVERY_TIMEOUT;
        while !self.clients.are_done() {
            if self.now >= end {
                return Err("a client is still waiting for a response".to_owned());
            }
            self.step()?;
        }
        if let Some(bank) = self.bank.clone() {
            self.until("all transfers are processed", bank.audit(node.clone()))??;
            return self.compare_members(&node);
        }
        let trace = self.site.trace.clone();
        let ended = self.until("all services respond", final_state(node.clone(), trace))?;
        self.compare_members(&node)?;
        self.wait_for_readers(ended)?;
        self.site.oracle.check_final(ended)
    }

    /// Checks that all members reach the newest feature level and the same state.
    fn compare_members(&mut self, node: &Node) -> Result<(), String> {
        for service in SERVICES {
            let client = Client::new(node, service);
            let what = format!("the members of {service} agree on the newest feature level");
            self.until(&what, async move {
                while client.agreed_level() < FEATURE_LEVEL {
                    tokio::time::sleep(ms(50)).await;
                }
            })?;
            let what = format!("the members of {service} can be compared");
            self.until(&what, agree(node.clone(), service))??;
        }
        Ok(())
    }

    /// Waits until all watches and readers have caught up.
    fn wait_for_readers(&mut self, ended: FinalState) -> Result<(), String> {
        let limit = self.now + RECOVERY_TIMEOUT;
        while let Some(who) = self.site.oracle.is_behind(ended) {
            if self.now >= limit {
                return Err(who);
            }
            self.step()?;
        }
        Ok(())
    }

    /// Replaces members whose data directory is damaged or lost, as an operator would: removes
    /// each, and adds it again with an empty directory.
    fn replace_damaged(&mut self) -> Result<(), String> {
        let node = self.clients.nodes[0].clone();
        for number in 0..self.computers.len() {
            let computer = &self.computers[number];
            // A computer that is about to restart has not detected the damage yet.
            if !computer.needs_repair || computer.process.is_some() || computer.restart_at.is_some()
            {
                continue;
            }
            self.report.replaced += 1;
            let id = computer.id.clone();
            let computer = &mut self.computers[number];
            computer.disk = MemoryDisk::new();
            computer.joins = true;
            computer.needs_repair = false;
            let timeout = ms(5_000);
            for service in SERVICES {
                let node = node.clone();
                let id = id.clone();
                let what = format!("{id} is removed from {service}");
                self.until(&what, async move {
                    let admin = Admin::new(&node, service);
                    while let Err(error) = admin.remove(&id, timeout).await {
                        if error.code() == zmesh::ErrorCode::MemberUnknown {
                            break;
                        }
                    }
                })?;
            }
            self.start(number);
            for service in SERVICES {
                let node = node.clone();
                let id = id.clone();
                let what = format!("{id} votes again in {service}");
                self.until(&what, async move {
                    let admin = Admin::new(&node, service);
                    while !admin.runs(&id) || admin.add_learner(&id, timeout).await.is_err() {
                        tokio::time::sleep(ms(50)).await;
                    }
                    while admin.promote(&id, timeout).await.is_err() {}
                })?;
            }
        }
        Ok(())
    }
}

/// The result of a finished task.
pub(crate) fn finished_result<T>(task: JoinHandle<T>) -> Option<T> {
    let mut task = std::pin::pin!(task);
    let waker = std::task::Waker::noop();
    match task.as_mut().poll(&mut std::task::Context::from_waker(waker)) {
        std::task::Poll::Ready(ended) => ended.ok(),
        std::task::Poll::Pending => None,
    }
}

pub(crate) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
