//! Shell: Takes a cut: the states that all Raft groups of the cluster had at one moment.
//!
//! Every leader pauses, and none resumes before all have paused. So there is a moment at which each
//! has the state of its pause, and no client can have seen one of them later than another.
//!
//! For example, a client sets a key and then appends a record. Reading the store before the first
//! write and the log after the second would copy the record without the key. Instead, the store
//! pauses at index 40 and the log at index 90, and they resume at 41 and 91. A key that is set at 42
//! is acknowledged after the log has paused, so its record follows 91, and the cut has neither. If a
//! leader lets a write in between its pause and its resume, nothing is pinned and the cut is retried.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join_all, try_join_all};
use zmesh_member::Replica;
use zmesh_member::internals::*;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_node::__private::{pinned_cuts, submit_copy};
use zmesh_protocol::replica::copy::{CopyCommand, CopyQuery, StandbyState};
use zmesh_replica::__private::PinnedState;
use zmesh_replica::Progress;

use super::note::StandbyNote;
use super::wire::{CutInfo, GroupInfo};
use crate::codec::{Row, Wire};
use crate::error::ErrorCode;
use crate::kv::KvMachine;
use crate::log::LogMachine;
use crate::replica::{Client, ClientError};
use crate::service::Service;

/// The timeout of a cut with all its attempts, and the timeout of each step of an attempt.
const TIMEOUT: Duration = Duration::from_secs(10);
const STEP_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a dump waits for a member that lags.
const LAG_MAX: Duration = Duration::from_millis(600);
/// The bounds on how long the leaders may pause. The allowed time doubles after each failed
/// attempt.
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// More attempts than fit into the timeout. An attempt's id is the cut's name plus the attempt's
/// number.
const ATTEMPTS_MAX: u64 = 16;

/// Takes cuts through the replicas of one member. The store is the first of its `groups`.
#[derive(Debug)]
pub(super) struct Cutter {
    pub(super) node: Mesh,
    groups: Vec<(Replica, Client)>,
}

/// A cut, which stays pinned until it is dropped.
#[derive(Clone, Debug)]
pub(super) struct ClusterCut {
    pub(super) info: CutInfo,
    pub(super) states: Vec<Arc<PinnedState>>,
    /// How long the cluster paused for this cut.
    pub(super) pause: Duration,
}

impl Cutter {
    pub(super) fn new(node: &Mesh, replicas: &[(Service, Replica)]) -> Self {
        let group = |(service, replica): &(Service, Replica)| {
            let client = Client::local(node, service.name(), replica).with_timeout(STEP_TIMEOUT);
            (replica.clone(), client)
        };
        Self { node: node.clone(), groups: replicas.iter().map(group).collect() }
    }

    pub(super) fn store(&self) -> &Client {
        &self.groups[0].1
    }

    /// This member's monotonic clock, in milliseconds.
    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.node.clock().now().since_start().as_millis()).unwrap_or(u64::MAX)
    }

    /// Takes a cut. The time that the leaders may pause is derived from `last_pause`, the duration
    /// of the previous cut's pause.
    pub(super) async fn take(&self, last_pause: Duration) -> Result<ClusterCut, HandlerError> {
        self.take_named(self.node.unique_id(), last_pause).await
    }

    /// Makes this member pin the cut that another member is about to take under this name,
    /// whichever attempt succeeds. The pins last until the returned future ends.
    pub(super) fn expect(&self, name: u64) -> impl Future<Output = ()> + use<> {
        let ids = (0..ATTEMPTS_MAX).map(|attempt| name.wrapping_add(attempt));
        let pins =
            ids.flat_map(|id| self.groups.iter().map(move |it| pinned_cuts(&it.0).expect(id)));
        let pins = Vec::from_iter(pins);
        async move {
            tokio::time::sleep(TIMEOUT + 2 * STEP_TIMEOUT).await;
            drop(pins);
        }
    }

    pub(super) async fn take_named(
        &self,
        mut id: u64,
        last_pause: Duration,
    ) -> Result<ClusterCut, HandlerError> {
        let clock = self.node.clock();
        let mut within = (4 * last_pause).clamp(PAUSE_MIN, PAUSE_MAX);
        let deadline = clock.now() + TIMEOUT;
        loop {
            // The query checks that every Raft group has a leader. Otherwise the cut would fail,
            // and the other Raft groups would have paused in vain.
            let error = match self.still_since().await {
                Ok(_) => match self.attempt(id, within).await? {
                    Some(cut) => return Ok(cut),
                    None => {
                        HandlerError::new(ErrorCode::Busy, "the Raft groups did not pause together")
                    }
                },
                Err(error) => error,
            };
            if clock.now() > deadline {
                return Err(error);
            }
            tokio::time::sleep(within).await;
            id = id.wrapping_add(1);
            within = (2 * within).min(PAUSE_MAX);
        }
    }

    /// Whether the cluster may have changed since a cut.
    pub(super) async fn has_changed(&self, cut: &ClusterCut) -> bool {
        let is_still = |(since, state): (&Option<u64>, &Arc<PinnedState>)| {
            since.is_some_and(|it| it <= state.index)
        };
        !self.still_since().await.is_ok_and(|since| since.iter().zip(&cut.states).all(is_still))
    }

    /// Waits for a limited time until this member has applied a cut that it [expects](Self::expect).
    pub(super) async fn reach(&self, id: u64) -> Result<(), HandlerError> {
        let all = join_all(self.groups.iter().map(|(replica, _)| pinned_cuts(replica).reach(id)));
        let lags = |_| HandlerError::new(ErrorCode::Busy, "the member lags behind the cut");
        tokio::time::timeout(LAG_MAX, all).await.map(drop).map_err(lags)
    }

    /// Returns an earlier cut, if it is still pinned.
    pub(super) fn find(&self, id: u64) -> Option<ClusterCut> {
        let states = self.groups.iter().map(|(replica, _)| pinned_cuts(replica).get(id));
        Some(self.assemble(id, states.collect::<Option<_>>()?, self.now(), Duration::ZERO))
    }

    /// Whether the disk of a replica is full. A pinned cut keeps the Raft log from being truncated,
    /// so the cut must then be dropped.
    pub(super) async fn lacks_space(&self) -> bool {
        let all = join_all(self.groups.iter().map(|(replica, _)| replica.status())).await;
        all.iter().any(|it| matches!(it, Progress::Running(status) if !status.has_room))
    }

    /// Whether a replica has found damage in its files.
    pub(super) async fn is_damaged(&self) -> bool {
        let all = join_all(self.groups.iter().map(|(replica, _)| replica.status())).await;
        all.iter()
            .any(|it| matches!(it, Progress::Running(status) if status.scrub.damage.is_some()))
    }

    /// Answers a query of a Raft group as of a cut.
    pub(super) async fn query(
        &self,
        cut: u64,
        group: usize,
        query: Bytes,
    ) -> Result<Bytes, HandlerError> {
        let (replica, _) =
            self.groups.get(group).ok_or_else(|| unreadable("no such Raft group"))?;
        let applied = replica.read_stale(CopyQuery::AtCut { cut, query }.to_bytes()).await;
        let response = applied.map_err(|it| HandlerError::new(it.code(), it.to_string()))?.response;
        Some(response).filter(|it| !it.is_empty()).ok_or_else(|| unreadable("the cut is gone"))
    }

    /// Like [`query`](Self::query), for a row of the log's table.
    pub(super) async fn read<R: Row>(
        &self,
        cut: u64,
        group: usize,
        query: &R,
    ) -> Result<R::Response, HandlerError> {
        let request = query.request().map_err(|_| unreadable("invalid query"))?;
        R::response(&self.query(cut, group, request).await?).ok_or_else(lacks_records)
    }

    /// Asks each Raft group for the index of the first pause since its last change, if any.
    async fn still_since(&self) -> Result<Vec<Option<u64>>, HandlerError> {
        let answers =
            self.groups.iter().map(|(_, client)| client.query(CopyQuery::StillSince {}.to_bytes()));
        let answers = try_join_all(answers).await.map_err(failed)?;
        Ok(answers
            .into_iter()
            .map(|(_, it)| Wire::from_bytes(it.response).unwrap_or(None))
            .collect())
    }

    /// Pauses and resumes all Raft groups once. Returns `None` if that yields no cut, for example
    /// because a Raft group changed during the pause.
    async fn attempt(
        &self,
        cut: u64,
        within: Duration,
    ) -> Result<Option<ClusterCut>, HandlerError> {
        let began = self.node.clock().now();
        let taken = self.now();
        let pins = Vec::from_iter(self.groups.iter().map(|(it, _)| pinned_cuts(it).expect(cut)));
        let paused =
            tokio::time::timeout(within, self.submit(&CopyCommand::Pause { cut, within })).await;
        // Sent even if the pause has failed, so that no leader waits for its deadline.
        let resumed = self.submit(&CopyCommand::Resume { cut }).await;
        let pause = self.node.clock().now().saturating_since(began);
        if !(paused == Ok(true) && resumed) {
            return Ok(None);
        }
        let Ok(Ok(states)) = tokio::time::timeout(STEP_TIMEOUT, try_join_all(pins)).await else {
            return Ok(None);
        };
        Ok(self.is_whole(&states).await.then(|| self.assemble(cut, states, taken, pause)))
    }

    async fn submit(&self, command: &CopyCommand) -> bool {
        let verdicts =
            join_all(self.groups.iter().map(|(_, client)| submit_copy(client, command))).await;
        verdicts.iter().all(Result::is_ok)
    }

    /// Whether the Raft groups of a standby are at the same cut of its source.
    ///
    /// The mirror may have stopped between its commits to the store and to the log. A Raft group
    /// that is still at the earlier cut is therefore sent the missing commit, so that the next
    /// attempt can succeed.
    async fn is_whole(&self, states: &[Arc<PinnedState>]) -> bool {
        let mut is_whole = true;
        for (state, (_, client)) in states.iter().zip(&self.groups) {
            let StandbyState { run, staged: cut, .. } = state.standby;
            if (1..=states[0].standby.cut).contains(&cut) {
                let (note, memo) = Default::default();
                drop(submit_copy(client, &CopyCommand::Commit { run, cut, note, memo }).await);
                is_whole = false;
            }
        }
        is_whole
    }

    fn assemble(
        &self,
        id: u64,
        states: Vec<Arc<PinnedState>>,
        taken: u64,
        pause: Duration,
    ) -> ClusterCut {
        let groups = self.groups.iter().zip(&states).map(|((replica, _), state)| GroupInfo {
            cluster: replica.cluster().unwrap_or_default().as_u128(),
            index: state.index,
            keys: state.key_count(),
        });
        let standby = Some(&states[0].standby).filter(|it| it.phase.is_standby());
        let note = standby.map(|it| it.note.clone()).unwrap_or_default();
        let skew = self.groups[0].0.clock_skew_ms().unwrap_or(0);
        let now = self.node.wall().unix_ms().saturating_add_signed(skew.saturating_neg());
        let info = CutInfo {
            id,
            taken,
            groups: groups.collect(),
            revision: states[0].machine::<KvMachine>().map_or(0, KvMachine::revision),
            number: states.iter().map(|it| it.number).fold(StandbyNote::of(&note).number, u64::max),
            note,
            note_age: standby.map_or(0, |it| now.saturating_sub(it.heard)),
        };
        ClusterCut { info, states, pause }
    }
}

impl ClusterCut {
    pub(super) fn store(&self) -> &KvMachine {
        self.states[0].machine().expect("the first replica is the store")
    }

    /// The Raft groups of the log, each with its index in `states`.
    pub(super) fn logs(&self) -> impl Iterator<Item = (usize, &LogMachine)> {
        self.states.iter().enumerate().filter_map(|(group, state)| Some((group, state.machine()?)))
    }
}

pub(super) fn failed(error: ClientError) -> HandlerError {
    HandlerError::new(error.code(), error.to_string())
}

pub(super) fn lacks_records() -> HandlerError {
    unreadable("this member cannot read some records")
}

fn unreadable(reason: &str) -> HandlerError {
    HandlerError::new(ErrorCode::NotFound, reason)
}
