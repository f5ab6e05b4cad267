//! A world: computers, the network between them, clients, and what goes wrong.
//!
//! First things go wrong, and only safety is asked. Then all of it is healed, and in bounded time
//! everybody has to agree and to serve again.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::consensus::Role;
use zmesh::kv::Kv;
use zmesh::replica::{Admin, Client, FEATURE_LEVEL, StopCause, Stopped, SyncMode};
use zmesh::transport::memory::{Faults, Network, Station};
use zmesh::wal::{Keep, MemoryDisk};
use zmesh::{Node, NodeId, Time};
use zmesh_testkit::ending::{Ending, SERVICES, agree, ending, report};
use zmesh_testkit::oracle::{Counts, Oracle};
use zmesh_testkit::plan::{Kind, Mutant, Plan, ms};
use zmesh_testkit::trace::Trace;

use crate::cluster::clients::Clients;
use crate::cluster::nemesis::{self, Nemesis};
use crate::cluster::rebuild::rebuild;
use crate::cluster::server::{Computer, End, Site};

/// How far time goes at once.
const STEP: Duration = Duration::from_millis(1);
/// By how much an operation may take longer than its client said: timers go in milliseconds.
const SLACK: Duration = Duration::from_millis(20);
/// In which time everything has to happen that is asked of a healed world. An election timeout is
/// 400 ms at most.
const PATIENCE: Duration = Duration::from_secs(30);

/// What a run came to.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(crate) struct Report {
    pub(crate) sum: u64,
    pub(crate) counts: Counts,
    pub(crate) faults: u64,
    pub(crate) starts: u64,
    pub(crate) terms: u64,
    /// Milliseconds of the world, and how many of them it took to heal.
    pub(crate) millis: u64,
    pub(crate) healing: u64,
    /// Computers that an operator had to replace.
    pub(crate) replaced: u64,
    /// Clusters that were begun in the place of another.
    pub(crate) rebuilt: u64,
}

pub(crate) struct World {
    pub(crate) rng: fastrand::Rng,
    pub(crate) now: Time,
    pub(crate) site: Site,
    pub(crate) computers: Vec<Computer>,
    pub(crate) clients: Clients,
    /// Who cannot be heard by whom, by number; clients come after the computers.
    pub(crate) cuts: BTreeSet<(usize, usize)>,
    pub(crate) leaders: BTreeMap<(&'static str, u64), NodeId>,
    pub(crate) report: Report,
}

impl World {
    /// Lives through what `seed` draws and `change` makes of it, and says in `trace` what happens.
    pub(crate) fn run(
        seed: u64,
        change: impl FnOnce(Plan) -> Plan,
        trace: Trace,
    ) -> Result<Report, String> {
        // What the crate draws without caring how: where it begins to ask, and how long it pauses.
        fastrand::seed(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        let plan = change(Plan::draw(&mut rng));
        trace.line(format_args!("{plan:?}"));
        let mut world = Self::new(plan, trace.clone(), rng);
        let lived = world.live();
        world.report.sum = trace.sum();
        world.report.millis = millis(world.now.since_start());
        world.report.counts = world.site.oracle.counts();
        lived.map(|()| world.report)
    }

    fn new(plan: Plan, trace: Trace, mut rng: fastrand::Rng) -> Self {
        let number = plan.computers;
        // One more than the cluster begins with, which may be added.
        let computers = (0..=number).map(|at| {
            let rate = 1.0 + plan.drift * (rng.f64() * 2.0 - 1.0);
            Computer::new(at, at == number, rate)
        });
        let mut computers: Vec<Computer> = computers.collect();
        for computer in &mut computers[..plan.older] {
            computer.level = 1;
            computer.upgraded_from = Time::from_start(plan.faults_for / 10 * rng.u32(1..10));
        }
        let network = Network::by_hand(rng.u64(..));
        network.set_faults(plan.fair);
        let site = Site {
            members: computers[..number].iter().map(|it| it.id.clone()).collect(),
            addresses: computers.iter().map(|it| it.address.clone()).collect(),
            plan,
            network,
            oracle: Oracle::new(trace.clone(), SLACK),
            trace,
        };
        let clients = Clients::new(Time::ZERO, &site, &mut rng);
        let (cuts, leaders, report) = (BTreeSet::new(), BTreeMap::new(), Report::default());
        Self { rng, now: Time::ZERO, site, computers, clients, cuts, leaders, report }
    }

    fn live(&mut self) -> Result<(), String> {
        let says_too_much = self.site.plan.mutant == Some(Mutant::LevelTooHigh);
        (0..self.site.plan.computers).for_each(|number| self.start(number));
        let mut nemesis = Nemesis::new();
        let end = self.now + self.site.plan.faults_for;
        while self.now < end {
            nemesis.act(self);
            let older = &mut self.computers[..self.site.plan.older];
            if says_too_much && !older.is_empty() {
                let is_told = self.now > Time::from_start(ms(2_000));
                older.iter_mut().for_each(|it| it.level = if is_told { 1 } else { FEATURE_LEVEL });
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
        if took > PATIENCE { Err(format!("it took {took:?} to heal")) } else { Ok(()) }
    }

    pub(crate) fn start(&mut self, number: usize) {
        self.report.starts += 1;
        let computer = &mut self.computers[number];
        computer.start(self.now, &self.site, &mut self.rng);
        computer.restart_at = None;
        // Whoever starts behind a broken cable is behind it still.
        self.apply_cuts();
    }

    fn station(&self, number: usize) -> Option<Station> {
        match number.checked_sub(self.computers.len()) {
            Some(client) => self.clients.stations.get(client).copied(),
            None => self.computers[number].life.as_ref().map(|life| life.station),
        }
    }

    pub(crate) fn apply_cuts(&self) {
        for (from, to) in &self.cuts {
            if let (Some(from), Some(to)) = (self.station(*from), self.station(*to)) {
                self.site.network.cut(from, to);
            }
        }
    }

    /// Lets the next millisecond happen.
    pub(crate) fn step(&mut self) -> Result<(), String> {
        self.now = self.now + STEP;
        self.site.trace.set_now(self.now);
        self.site.network.advance(self.now);
        for number in 0..self.computers.len() {
            match self.computers[number].step(self.now) {
                Some(End::ByItself(service, stopped)) => {
                    self.supervise(number, service, stopped)?
                }
                Some(End::InOrder) => nemesis::kill(self, number),
                None => {}
            }
            let computer = &self.computers[number];
            if computer.life.is_none() && computer.restart_at.is_some_and(|at| at <= self.now) {
                self.start(number);
            }
        }
        self.clients.run(self.now);
        self.look_at_leaders()?;
        if self.clients.is_broken() {
            self.site.oracle.fail("a task of a client has ended".to_owned());
        }
        self.site.oracle.failure().map_or(Ok(()), Err)
    }

    /// What whoever started the process does when it has ended by itself.
    fn supervise(&mut self, number: usize, service: &str, why: Stopped) -> Result<(), String> {
        let Stopped { cause, reason } = why;
        let computer = &mut self.computers[number];
        let id = computer.id.clone();
        self.site.trace.line(format_args!("{service} of {id} has stopped, {cause:?}: {reason}"));
        let fine = match cause {
            StopCause::Failed => !reason.contains("panicked") && !reason.contains("driver"),
            StopCause::Corrupt | StopCause::Configuration => computer.spoilt,
            StopCause::Asked => false,
        };
        if !fine {
            return Err(format!("{service} of {id} has stopped, {cause:?}: {reason}"));
        }
        if cause == StopCause::Failed {
            // What a failed disk has forgotten nobody knows before it was started anew.
            match self.site.plan.sync {
                SyncMode::Always => computer.cut_power(&mut self.rng, Keep::Torn),
                SyncMode::Interval(_) | SyncMode::Never => computer.kill(),
            }
            computer.restart_at = Some(self.now + ms(self.rng.u64(50..1_000)));
        } else {
            // Somebody has to look at it.
            computer.kill();
            computer.restart_at = None;
        }
        Ok(())
    }

    /// The computer that has led one of the services last, if it is one of the first members.
    pub(crate) fn leader(&mut self) -> Option<usize> {
        let service = SERVICES[self.rng.usize(..SERVICES.len())];
        let of_it = self.leaders.iter().rev().find(|((led, _), _)| *led == service);
        let (_, id) = of_it?;
        self.computers[..self.site.plan.computers].iter().position(|it| it.id == *id)
    }

    /// No term has two leaders.
    fn look_at_leaders(&mut self) -> Result<(), String> {
        for computer in &self.computers {
            // Those of a former cluster have terms of their own.
            let Some(life) = computer.life.as_ref().filter(|_| !computer.is_superseded) else {
                continue;
            };
            for (service, leadership) in &life.leaderships {
                let now = leadership.borrow();
                if now.role != Some(Role::Leader) {
                    continue;
                }
                // Who starts on a full disk has no room for the mark of writes that are not synced, so
                // he syncs them, and says so.
                let was_told_to = self.site.plan.sync == SyncMode::Always;
                if !was_told_to && !life.is_stopping() && !computer.has_mark(service) {
                    self.site.oracle.leader_syncs(&computer.id);
                }
                let known = self.leaders.entry((service, now.term)).or_insert_with(|| {
                    let (id, term) = (&computer.id, now.term);
                    self.site.trace.line(format_args!("{id} leads {service} in term {term}"));
                    computer.id.clone()
                });
                self.report.terms = self.report.terms.max(now.term);
                if *known != computer.id {
                    let (one, other, term) = (&known, &computer.id, now.term);
                    return Err(format!("{one} and {other} lead {service} in term {term}"));
                }
            }
        }
        Ok(())
    }

    /// Ends everything that goes wrong. Whoever is down starts, unless somebody has to see to it.
    fn heal(&mut self) {
        self.site.trace.line("everything is healed");
        self.cuts.clear();
        self.site.network.heal();
        self.site.network.set_faults(Faults { delay_max: ms(2), ..Faults::default() });
        // A cluster that nobody has led waits for its first members, whatever has become of their files.
        let is_led = |service| self.leaders.keys().any(|(led, _)| *led == service);
        let has_begun = SERVICES.into_iter().all(is_led);
        for number in 0..self.computers.len() {
            let computer = &mut self.computers[number];
            if computer.spoilt && computer.life.is_none() && !has_begun {
                computer.disk = MemoryDisk::new();
                computer.restart_at = Some(self.now);
            }
            computer.disk.heal();
            computer.disk.set_capacity(None);
            computer.slowness.set(Duration::ZERO);
            computer.frozen_until = self.now;
            let joined = !computer.joins || self.site.plan.kinds.contains(&Kind::Members);
            if computer.life.is_none() && !computer.spoilt && joined {
                self.start(number);
            }
        }
    }

    /// Starts all that still have the older build with the newer one, one after the other.
    fn upgrade(&mut self) -> Result<(), String> {
        for number in 0..self.computers.len() {
            // Who is down and waits for an operator gets the newer one from him. One whose damage nobody
            // has found yet goes on for as long as it is not stopped.
            let is_old =
                |it: &Computer| it.level < FEATURE_LEVEL && (!it.spoilt || it.life.is_some());
            while is_old(&self.computers[number]) {
                self.computers[number].stop();
                self.pass(ms(1_000))?;
            }
        }
        Ok(())
    }

    /// Members that were thought to be gone for good come back with what they had, and are a majority
    /// of their old cluster. Clients must not fall for it. Then somebody takes their directories away.
    fn bring_back_superseded(&mut self) -> Result<(), String> {
        let computers = 0..self.computers.len();
        let back: Vec<usize> = computers.filter(|it| self.computers[*it].is_superseded).collect();
        if back.is_empty() {
            return Ok(());
        }
        // Who has not heard of the new cluster yet cannot know that it is there.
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

    /// Has somebody at a computer use its store, while clients do not reach any.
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
        // A storm would last as long as this, and it waits long for an answer that was lost.
        self.site.network.set_faults(self.site.plan.fair);
        while self.computers[number].life.is_none() {
            self.step()?;
        }
        self.apply_cuts();
        let task = self.computers[number].operate(work).ok_or("it has ended again")?;
        let done = self.finish_task(task, what);
        self.cuts.clear();
        self.site.network.heal();
        done
    }

    /// Lets time go until a task has ended, and nothing else happen.
    pub(crate) fn finish_task<T>(&mut self, task: JoinHandle<T>, what: &str) -> Result<T, String> {
        let end = self.now + PATIENCE;
        while !task.is_finished() {
            if self.now >= end {
                return Err(format!("not within {PATIENCE:?}: {what}"));
            }
            self.step()?;
        }
        futures_now(task).ok_or_else(|| format!("it panicked: {what}"))
    }

    /// Lets time go until the future has come to its end.
    fn until<T: Send + 'static>(
        &mut self,
        what: &str,
        future: impl Future<Output = T> + Send + 'static,
    ) -> Result<T, String> {
        self.site.trace.line(format_args!("until {what}"));
        let task = self.clients.spawn(future);
        if !self.wait_for(&task, PATIENCE)? {
            let node = self.clients.nodes[0].clone();
            let report = self.clients.spawn(report(node, self.site.trace.clone()));
            self.wait_for(&report, PATIENCE)?;
            return Err(format!("not within {PATIENCE:?}: {what}"));
        }
        futures_now(task).ok_or_else(|| format!("it panicked: {what}"))
    }

    /// Lets time go until the task has ended; false if it has not in time. Members find their damage
    /// as late as this, and somebody looks at them.
    fn wait_for<T>(&mut self, task: &JoinHandle<T>, patience: Duration) -> Result<bool, String> {
        let end = self.now + patience;
        while !task.is_finished() && self.now < end {
            self.replace_spoilt()?;
            self.step()?;
        }
        Ok(task.is_finished())
    }

    /// Everybody has to serve, to agree, and to have everything that was acknowledged.
    fn finish(&mut self) -> Result<(), String> {
        let node = self.clients.nodes[0].clone();
        self.clients.stop();
        let end = self.now + PATIENCE;
        while !self.clients.are_done() {
            if self.now >= end {
                return Err("a client still waits for an answer".to_owned());
            }
            self.step()?;
        }
        let trace = self.site.trace.clone();
        let ended = self.until("everything is served", ending(node.clone(), trace))?;
        for service in SERVICES {
            let client = Client::new(&node, service);
            let what = format!("the members of {service} agree on the newest feature level");
            self.until(&what, async move {
                while client.agreed_level() < FEATURE_LEVEL {
                    tokio::time::sleep(ms(50)).await;
                }
            })?;
            let what = format!("the members of {service} can be compared");
            self.until(&what, agree(node.clone(), service))??;
        }
        self.see_everything(ended)?;
        self.site.oracle.judge(ended)
    }

    /// Watches and readers have to come to the end.
    fn see_everything(&mut self, ended: Ending) -> Result<(), String> {
        let limit = self.now + PATIENCE;
        while let Some(who) = self.site.oracle.is_behind(ended) {
            if self.now >= limit {
                return Err(who);
            }
            self.step()?;
        }
        Ok(())
    }

    /// What an operator does about a member whose directory is damaged or lost: removes it, and adds
    /// it again with an empty one.
    fn replace_spoilt(&mut self) -> Result<(), String> {
        let node = self.clients.nodes[0].clone();
        for number in 0..self.computers.len() {
            let computer = &self.computers[number];
            // Who is about to start has still to find out.
            if !computer.spoilt || computer.life.is_some() || computer.restart_at.is_some() {
                continue;
            }
            self.report.replaced += 1;
            let id = computer.id.clone();
            let computer = &mut self.computers[number];
            computer.disk = MemoryDisk::new();
            (computer.joins, computer.spoilt) = (true, false);
            let others = ms(5_000);
            for service in SERVICES {
                let (node, id) = (node.clone(), id.clone());
                let what = format!("{id} is removed from {service}");
                self.until(&what, async move {
                    // Here, where time is that of the world.
                    let admin = Admin::new(&node, service);
                    while let Err(error) = admin.remove(&id, others).await {
                        if error.code() == zmesh::ErrorCode::MemberUnknown {
                            break;
                        }
                    }
                })?;
            }
            self.start(number);
            for service in SERVICES {
                let (node, id) = (node.clone(), id.clone());
                let what = format!("{id} votes again in {service}");
                self.until(&what, async move {
                    let admin = Admin::new(&node, service);
                    while !admin.runs(&id) || admin.add_learner(&id, others).await.is_err() {
                        tokio::time::sleep(ms(50)).await;
                    }
                    while admin.promote(&id, others).await.is_err() {}
                })?;
            }
        }
        Ok(())
    }
}

/// The result of a task that has ended.
fn futures_now<T>(task: JoinHandle<T>) -> Option<T> {
    let mut task = std::pin::pin!(task);
    let waker = std::task::Waker::noop();
    match task.as_mut().poll(&mut std::task::Context::from_waker(waker)) {
        std::task::Poll::Ready(ended) => ended.ok(),
        std::task::Poll::Pending => None,
    }
}

fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}
