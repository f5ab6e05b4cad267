//! How a consumer group applies its [`JobPolicy`]: the limits, and the deaths that it announces.
//!
//! Pure and deterministic. Invariant: `deaths` has only dead letters.

use zmesh_commands::log::consumers::Obstacle;

use super::group::GroupState;
use super::offset_map::OffsetMap;
use super::table::SetJobPolicy;
use super::{Groups, JobPolicy, PENDING_MAX, Refusal, Settlement};

/// The key under which the starts of the whole consumer group count.
const ALL_KEYS: u64 = 0;

impl GroupState {
    /// Once keys take turns they keep doing so, because the consumer group has read ahead.
    pub(super) fn set_job_policy(&mut self, command: &SetJobPolicy) -> Result<(), Refusal> {
        let SetJobPolicy { policy, ref deaths, .. } = *command;
        if self.selection.is_some() || self.policy.ordered_by_key && policy.limits_keys() {
            return Err(Refusal::Differs);
        }
        if policy.limits_keys() && self.key_turns.is_none() {
            if self.pending() > PENDING_MAX.into() {
                return Err(Refusal::Full);
            }
            self.start_key_turns();
        }
        let mut applied = self.job_policy.take().unwrap_or_default();
        let now = self.clock.as_ref().map_or(0, |clock| clock.now);
        applied.starts.change_rate(applied.policy.rate, policy.rate, now);
        applied.key_starts.change_rate(applied.policy.key_rate, policy.key_rate, now);
        applied.policy = policy;
        if policy.announces_deaths {
            let dead = deaths.iter().filter(|offset| self.dead.contains_key(offset));
            applied.deaths.extend(dead.map(|offset| (*offset, ())));
        } else {
            applied.deaths = OffsetMap::default();
        }
        self.job_policy = (policy != JobPolicy::default()).then_some(applied);
        Ok(())
    }

    /// Whether the rate of the whole consumer group lets an attempt start.
    pub(super) fn may_start(&self) -> bool {
        self.job_policy.as_ref().is_none_or(|it| it.starts.allows(it.policy.rate, ALL_KEYS))
    }

    pub(super) fn may_start_key(&self, key: u64) -> bool {
        self.limit_of_key(key).is_none()
    }

    /// The limit that a key has reached.
    fn limit_of_key(&self, key: u64) -> Option<Obstacle> {
        let (applied, turns) = self.job_policy.as_ref().zip(self.key_turns.as_ref())?;
        let JobPolicy { key_concurrency, key_rate, .. } = applied.policy;
        let concurrency = key_concurrency.filter(|limit| turns.running(key) >= *limit);
        let rate = || key_rate.filter(|_| !applied.key_starts.allows(key_rate, key));
        concurrency.map(Obstacle::KeyConcurrency).or_else(|| rate().map(Obstacle::KeyRate))
    }

    /// Counts a delivery against the rates.
    pub(super) fn count_start(&mut self, offset: u64) {
        let (Some(applied), Some(clock)) = (&mut self.job_policy, &self.clock) else { return };
        applied.starts.count(applied.policy.rate, ALL_KEYS, clock.now);
        if let Some(turns) = &self.key_turns {
            applied.key_starts.count(applied.policy.key_rate, turns.key_of(offset), clock.now);
        }
    }

    pub(super) fn note_death(&mut self, offset: u64) {
        if let Some(applied) = self.job_policy.as_mut().filter(|it| it.policy.announces_deaths) {
            applied.deaths.insert(offset, ());
        }
    }

    pub(super) fn forget_death(&mut self, offset: u64) {
        self.job_policy.iter_mut().for_each(|applied| _ = applied.deaths.remove(&offset));
    }

    /// A job that was requeued and has died again has another delivery, and is announced again.
    pub(super) fn confirm_deaths(&mut self, deaths: &[Settlement]) {
        for Settlement { offset, delivery } in deaths {
            if self.dead.get(offset).is_some_and(|tried| tried.delivery == *delivery) {
                self.forget_death(*offset);
            }
        }
    }
}

impl Groups {
    /// Whether a consumer group has limits or turns of keys. It cannot also follow a subject index.
    pub(crate) fn has_job_policy(&self) -> bool {
        self.groups.values().any(|it| it.job_policy.is_some() || it.key_turns.is_some())
    }

    /// What keeps a consumer group from starting a job with this hash of its key.
    pub(crate) fn obstacle(&self, name: &str, key_hash: u64) -> Result<Option<Obstacle>, Refusal> {
        let group = self.groups.get(name).ok_or(Refusal::NoGroup)?;
        let rate = group.job_policy.as_ref().and_then(|it| it.policy.rate);
        let obstacles = [
            self.is_paused(name).then_some(Obstacle::Paused),
            group.members.is_empty().then_some(Obstacle::NoWorker),
            group.limit_of_key(group.ordered_as(key_hash)),
            rate.filter(|_| !group.may_start()).map(Obstacle::Rate),
        ];
        Ok(obstacles.into_iter().flatten().next())
    }

    /// The policy of a consumer group, and the first deaths that it has yet to announce.
    pub(crate) fn job_policy(
        &self,
        name: &str,
        max: u32,
    ) -> Result<(JobPolicy, Vec<Settlement>), Refusal> {
        let group = self.groups.get(name).ok_or(Refusal::NoGroup)?;
        let Some(applied) = &group.job_policy else { return Ok(Default::default()) };
        let death = |&offset: &u64| {
            Some(Settlement { offset, delivery: group.dead.get(&offset)?.delivery })
        };
        let deaths = applied.deaths.keys().filter_map(death).take(max.min(PENDING_MAX) as usize);
        Ok((applied.policy, deaths.collect()))
    }
}
