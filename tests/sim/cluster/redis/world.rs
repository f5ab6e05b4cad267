//! The simulated world: the members of the store, and the nodes with a Redis port.
//!
//! The first member also has a port, which uses its local replica and dies with its process.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinHandle;
use zmesh::Node;
use zmesh::kv::{self, Kv};
use zmesh::replica::Role;
use zmesh::transport::memory::{Network, Station};
use zmesh_base::{Time, Wall};
use zmesh_ports::tcp::RedisStore;
use zmesh_replica::FEATURE_LEVEL;
use zmesh_testkit::final_state::agree;
use zmesh_testkit::oracle::Oracle;
use zmesh_testkit::trace::Trace;
use zmesh_transport::internals::*;

use super::checker;
use super::connection::Connection;
use super::history::{Counts, History};
use super::lease::hold_leases;
use super::nemesis::Nemesis;
use super::scenario::{STEP, Scenario, WARM_UP};
use crate::cluster::clients::{START_OF_2020, node};
use crate::cluster::server::{Computer, End, Site, VirtualRuntime, wire};
use crate::cluster::world::{finished_result, millis};

/// The number of the last port, which has no connections.
pub(super) const IDLE_PORT: usize = 2;
const CONNECTIONS_PER_PORT: usize = 2;
/// The time limit of each wait after the faults have ended.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(15);
/// The port's timeout for commands that may be slow. A read whose request was lost uses it up.
const SLOW_TIMEOUT: Duration = Duration::from_secs(60);

/// The statistics of a run.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Report {
    pub(super) sum: u64,
    pub(super) counts: Counts,
    pub(super) faults: usize,
    pub(super) restarts: usize,
    pub(super) expiries: usize,
}

/// A node without a replica. The runtime is dropped first, as in a killed process.
pub(super) struct Port {
    runtime: VirtualRuntime,
    node: Node,
    kv: Kv,
    store: Arc<RedisStore>,
    station: Station,
    pub(super) wall: Wall,
    pub(super) frozen_until: Time,
}

pub(super) struct World {
    pub(super) rng: fastrand::Rng,
    pub(super) now: Time,
    pub(super) scenario: Scenario,
    pub(super) site: Site,
    pub(super) computers: Vec<Computer>,
    pub(super) ports: Vec<Port>,
    pub(super) report: Report,
    /// The cut links as (sender, receiver, end). Ports are numbered after the computers.
    cuts: Vec<(usize, usize, Time)>,
    history: History,
    /// The connection at the first member.
    local: Option<JoinHandle<()>>,
}

impl World {
    /// Runs the scenario that `seed` generates and `change` modifies, and records events in `trace`.
    pub(super) fn run(
        seed: u64,
        change: impl FnOnce(Scenario) -> Scenario,
        trace: Trace,
    ) -> Result<Report, String> {
        // The library uses the thread-local generator for its choice of a member and for backoff.
        fastrand::seed(seed);
        let mut rng = fastrand::Rng::with_seed(seed);
        let scenario = change(Scenario::draw(&mut rng));
        trace.line(format_args!("{scenario:?}"));
        let mut world = Self::new(scenario, trace.clone(), rng);
        world.simulate()?;
        let checked = checker::check(&world.history.operations(), millis(world.scenario.slack()));
        let expiries = checked.map_err(|violation| violation.to_string())?;
        Ok(Report { sum: trace.sum(), counts: world.history.counts(), expiries, ..world.report })
    }

    fn new(scenario: Scenario, trace: Trace, mut rng: fastrand::Rng) -> Self {
        let plan = scenario.plan.clone();
        let computers: Vec<_> =
            (0..plan.computers).map(|number| Computer::new(number, false, 1.0)).collect();
        let network = Network::by_hand(rng.u64(..));
        network.set_faults(plan.normal_network);
        let site = Site {
            members: computers.iter().map(|it| it.id.clone()).collect(),
            addresses: computers.iter().map(|it| it.address.clone()).collect(),
            plan,
            log_groups: 0,
            network,
            oracle: Oracle::new(trace.clone(), Duration::ZERO),
            trace: trace.clone(),
        };
        let now = Time::ZERO;
        let history = History::new(trace);
        let report = Report::default();
        let ports = Vec::new();
        let cuts = Vec::new();
        Self { rng, now, scenario, site, computers, ports, report, cuts, history, local: None }
    }

    fn simulate(&mut self) -> Result<(), String> {
        let mut nemesis = Nemesis::new(self);
        self.computers.iter_mut().for_each(|it| it.start(self.now, &self.site, &mut self.rng));
        // The ports start late, because idle nodes only cost time.
        self.step_until("the first election", |it| it.now.since_start() >= WARM_UP * 9 / 10)?;
        (0..=IDLE_PORT).for_each(|number| self.start_port(number));
        self.step_until("the ports start", |it| it.now.since_start() >= WARM_UP)?;
        self.step_until("the members agree on their feature level", |it| {
            it.ports[0].runtime.enter(|| it.ports[0].kv.client().agreed_level()) == FEATURE_LEVEL
        })?;
        let connections = self.start_connections();
        let kv = self.ports[0].kv.clone();
        let history = self.history.clone();
        let holder = self.ports[0].runtime.spawn(hold_leases(kv, history, self.rng.fork()));
        let end = self.now + self.site.plan.fault_duration;
        while self.now < end {
            nemesis.act(self);
            self.step()?;
        }
        self.heal();
        let is_waiting =
            |it: &Self| connections.iter().chain(&it.local).any(|it| !it.is_finished());
        while self.now < end + SLOW_TIMEOUT && is_waiting(self) {
            self.step()?;
        }
        self.step_until("the connection at the first member ends", |it| {
            it.local.as_ref().is_none_or(JoinHandle::is_finished)
        })?;
        for connection in connections {
            self.finish("a connection ends", connection)?;
        }
        self.finish("the lease holder ends", holder)??;
        let reader = self.connection(0, "last").read_all();
        let reads = self.ports[0].runtime.spawn(reader);
        let states = self.ports[0].runtime.spawn(agree(self.ports[0].node.clone(), kv::SERVICE));
        self.finish("all keys are read", reads)?;
        self.finish("the members are compared", states)?
    }

    fn start_port(&mut self, number: usize) {
        let runtime = VirtualRuntime::new(self.now, 1.0);
        let wire = wire(&self.site, &format!("p{number}"), &mut self.rng);
        let station = wire.inner.station();
        let (wall, node, kv) = runtime.enter(|| {
            let wall = Wall::set_by_hand(START_OF_2020 + self.now.since_start());
            let node = node(&self.site, wire, wall.clone(), self.rng.u64(..));
            let kv = Kv::new(&node).with_timeout(self.scenario.timeout);
            (wall, node, kv)
        });
        let store = Arc::new(RedisStore::with_seed(kv.clone(), self.rng.u64(..)));
        self.ports.push(Port { runtime, node, kv, store, station, wall, frozen_until: self.now });
    }

    fn start_connections(&mut self) -> Vec<JoinHandle<()>> {
        self.start_local_connection();
        let start = |number: usize| {
            let port = number / CONNECTIONS_PER_PORT;
            let connection = self.connection(port, &format!("c{number}"));
            self.ports[port].runtime.spawn(connection.run(self.scenario.activities.clone()))
        };
        (0..IDLE_PORT * CONNECTIONS_PER_PORT).map(start).collect()
    }

    fn connection(&mut self, port: usize, name: &str) -> Connection {
        Connection {
            name: format!("{name} at p{port}"),
            kv: self.ports[port].kv.clone(),
            store: Arc::clone(&self.ports[port].store),
            history: self.history.clone(),
            rng: self.rng.fork(),
        }
    }

    fn start_local_connection(&mut self) {
        let history = self.history.clone();
        let mut rng = self.rng.fork();
        let activities = self.scenario.activities.clone();
        let timeout = self.scenario.timeout;
        self.local = self.computers[0].operate(move |node, kv| async move {
            let name = node.id().to_string();
            let kv = kv.with_timeout(timeout);
            let store = Arc::new(RedisStore::with_seed(kv.clone(), rng.u64(..)));
            Connection { name, kv, store, history, rng }.run(activities).await;
        });
    }

    fn step(&mut self) -> Result<(), String> {
        self.now = self.now + STEP;
        self.site.trace.set_now(self.now);
        self.history.set_now(millis(self.now.since_start()));
        self.site.network.advance(self.now);
        if self.cuts.iter().any(|(.., end)| *end <= self.now) {
            self.cuts.retain(|(.., end)| *end > self.now);
            self.site.network.heal();
            self.apply_cuts();
        }
        for number in 0..self.computers.len() {
            self.step_computer(number)?;
        }
        let running = self.ports.iter().filter(|port| port.frozen_until <= self.now);
        running.for_each(|port| port.runtime.run(self.now));
        Ok(())
    }

    fn step_computer(&mut self, number: usize) -> Result<(), String> {
        let computer = &mut self.computers[number];
        match computer.step(self.now) {
            Some(End::Graceful) => computer.kill(),
            Some(End::Unexpected(service, why)) => {
                return Err(format!("{service} of {} stopped: {why:?}", computer.id));
            }
            None => {}
        }
        if computer.process.is_some() || computer.restart_at.is_none_or(|at| at > self.now) {
            return Ok(());
        }
        computer.restart_at = None;
        computer.frozen_until = self.now;
        computer.start(self.now, &self.site, &mut self.rng);
        self.report.restarts += 1;
        self.apply_cuts();
        if number == 0 && !self.history.is_closing() {
            self.start_local_connection();
        }
        Ok(())
    }

    /// The running member that leads in the highest term.
    pub(super) fn leader(&self) -> Option<usize> {
        let term = |number: usize| {
            let (_, leadership) = self.computers[number].process.as_ref()?.leaderships.first()?;
            let leadership = leadership.borrow();
            (leadership.role == Some(Role::Leader)).then_some((leadership.term, number))
        };
        (0..self.computers.len()).filter_map(term).max().map(|(_, number)| number)
    }

    /// Cuts the links between `one` and `others`, usually in both directions.
    pub(super) fn cut(&mut self, one: usize, others: impl Iterator<Item = usize>, until: Time) {
        let direction = self.rng.u8(..4);
        for other in others {
            self.cuts.extend((direction != 0).then_some((one, other, until)));
            self.cuts.extend((direction != 1).then_some((other, one, until)));
        }
        self.apply_cuts();
    }

    fn apply_cuts(&self) {
        let station = |number: usize| match number.checked_sub(self.computers.len()) {
            Some(port) => Some(self.ports[port].station),
            None => self.computers[number].process.as_ref().map(|process| process.station),
        };
        for (from, to, _) in &self.cuts {
            if let (Some(from), Some(to)) = (station(*from), station(*to)) {
                self.site.network.cut(from, to);
            }
        }
    }

    /// Ends all faults except the wrong clocks, and asks the workload to end.
    fn heal(&mut self) {
        self.site.trace.line("all faults are healed");
        self.history.close();
        self.cuts.clear();
        self.site.network.heal();
        self.ports.iter_mut().for_each(|port| port.frozen_until = self.now);
        for computer in &mut self.computers {
            computer.frozen_until = self.now;
            computer.restart_at = computer.restart_at.map(|_| self.now);
        }
    }

    /// Advances time until `task` ends.
    fn finish<T>(&mut self, what: &str, task: JoinHandle<T>) -> Result<T, String> {
        self.step_until(what, |_| task.is_finished())?;
        finished_result(task).ok_or_else(|| format!("task panicked: {what}"))
    }

    fn step_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) -> Result<(), String> {
        let end = self.now + RECOVERY_TIMEOUT;
        while !is_done(self) {
            if self.now >= end {
                return Err(format!("timed out after {RECOVERY_TIMEOUT:?}: {what}"));
            }
            self.step()?;
        }
        Ok(())
    }
}
