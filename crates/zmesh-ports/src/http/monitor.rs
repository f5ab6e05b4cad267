//! Shell: What the console knows about the mesh: its nodes, topics, history and warnings.
//!
//! A request surveys the mesh if the last result is stale. Requests share their surveys, so the load
//! on the mesh does not depend on the number of readers. While there are readers, the gateway also
//! surveys every [`STEP`], and records the result for the graphs.
//!
//! Surveys use the node's own identity. Handlers filter the result by the rights of their caller.

mod conditions;
mod figures;
pub(super) mod history;
mod lags;
mod links;
mod roster;
pub(super) mod rules;
mod survey;
mod warnings;

use std::time::Duration;

use conditions::Facts;
use history::{FigureHistory, STEP, SeriesSubject};
use lags::Lags;
use parking_lot::{Mutex, MutexGuard};
use roster::{Answer, NodeRoster};
use survey::Surveyor;
use tokio::time::{sleep_until, timeout};
use warnings::Warnings;
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use crate::host::Host;
use crate::status::Build;
use crate::time::{Clock, Time, Wall};

/// How long a survey is fresh, plus [`FRESH_PER_ROW`] for each report or topic that it has read.
const FRESH: Duration = Duration::from_millis(250);
const FRESH_PER_ROW: Duration = Duration::from_millis(10);
/// The timeout of a survey. The previous result is kept after it.
const SURVEY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the surveys go on after a request. A browser's hidden tab asks once a minute.
const ATTENDED_FOR: Duration = Duration::from_secs(300);

/// Surveys the mesh, and keeps the results.
#[derive(Debug)]
pub(super) struct Monitor {
    surveyor: Surveyor,
    clock: Clock,
    wall: Wall,
    state: Mutex<State>,
    /// Until when each survey is fresh. The lock is held during the survey.
    nodes_fresh: tokio::sync::Mutex<Time>,
    topics_fresh: tokio::sync::Mutex<Time>,
    /// Until when the history is recorded, and the notification of its start.
    attended_until: Mutex<Time>,
    attended: tokio::sync::Notify,
}

/// The results of the surveys.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) roster: NodeRoster,
    pub(super) lags: Lags,
    mirrors: Vec<conditions::MirrorFact>,
    pub(super) history: FigureHistory,
    pub(super) warnings: Warnings,
}

impl Monitor {
    pub(super) fn new(node: &Node, host: Option<&Host>, build: Build) -> Self {
        Self {
            surveyor: Surveyor::new(node, host, build),
            clock: node.clock(),
            wall: node.wall().clone(),
            state: Mutex::default(),
            nodes_fresh: Time::ZERO.into(),
            topics_fresh: Time::ZERO.into(),
            attended_until: Mutex::new(Time::ZERO),
            attended: tokio::sync::Notify::new(),
        }
    }

    /// Records the history until the future is dropped.
    pub(super) async fn run(&self) {
        loop {
            while *self.attended_until.lock() <= self.clock.now() {
                self.attended.notified().await;
            }
            let now = self.clock.now();
            tokio::join!(self.survey_nodes(), self.survey_topics());
            self.state().record(now);
            sleep_until(self.clock.instant(FigureHistory::next_step(now))).await;
        }
    }

    /// Records that somebody reads the results.
    pub(super) fn attend(&self) {
        *self.attended_until.lock() = self.clock.now() + ATTENDED_FOR;
        self.attended.notify_one();
    }

    /// Updates the nodes and the warnings, unless they are fresh.
    pub(super) async fn survey_nodes(&self) {
        let mut fresh = self.nodes_fresh.lock().await;
        if self.clock.now() < *fresh {
            return;
        }
        let survey = async { tokio::join!(self.surveyor.nodes(), self.surveyor.mirrors()) };
        let Ok((sightings, mirrors)) = timeout(SURVEY_TIMEOUT, survey).await else { return };
        let now = self.clock.now();
        let mut state = self.state();
        let reports = sightings.iter().filter(|it| matches!(it.answer, Answer::Report(_)));
        *fresh = now + freshness(reports.count());
        state.roster.update(now, sightings);
        state.mirrors = mirrors;
        state.check(now, self.wall.unix_ms());
    }

    /// Updates the topics and the warnings, unless they are fresh.
    pub(super) async fn survey_topics(&self) {
        let mut fresh = self.topics_fresh.lock().await;
        if self.clock.now() < *fresh {
            return;
        }
        let found = timeout(SURVEY_TIMEOUT, self.surveyor.topics()).await;
        let now = self.clock.now();
        let mut state = self.state();
        let Ok(Some((consumers, is_current))) = found else {
            *fresh = now + if found.is_ok() { FRESH } else { SURVEY_TIMEOUT };
            return;
        };
        if is_current {
            state.lags.confirmed = Some(now);
        }
        *fresh = now + freshness(consumers.topics.len());
        state.lags.update(now, consumers);
        state.check(now, self.wall.unix_ms());
    }

    /// Returns the latest results.
    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }
}

impl State {
    /// Adds one point to every graph.
    fn record(&mut self, now: Time) {
        self.roster.step();
        self.lags.step();
        self.history.advance(now);
        self.history.record(&SeriesSubject::Mesh, &self.roster.totals());
        self.history.record(&SeriesSubject::Mesh, &self.lags.totals());
        // If the history is full, the first of these have priority.
        let nodes = |is_member: bool| {
            let nodes = self.roster.nodes().filter(move |it| it.is_member == is_member);
            nodes.map(|it| (SeriesSubject::Node(it.node.to_string()), &it.figures))
        };
        for (subject, figures) in nodes(true).chain(self.lags.figures()).chain(nodes(false)) {
            self.history.record(&subject, figures);
        }
    }

    fn check(&mut self, now: Time, unix_ms: u64) {
        let Self { roster, lags, mirrors, history, warnings } = self;
        warnings.update(now, &Facts { roster, lags, mirrors, history, unix_ms });
    }
}

fn freshness(rows: usize) -> Duration {
    (FRESH + FRESH_PER_ROW * u32::try_from(rows).unwrap_or(u32::MAX)).min(STEP / 2)
}

#[cfg(test)]
mod tests;
