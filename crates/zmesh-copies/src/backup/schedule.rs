//! Decides when this member reads the target, and when it takes a backup.
//!
//! A backup is due if none has started in the current interval, counted from the Unix epoch. The
//! members that have a target take turns in the order of their names, except that members with a
//! failure go last. The first member starts immediately, and each other member only if nobody has
//! started after a delay. So one member normally takes all backups, and it needs neither a lock nor
//! to be the leader. If two members do start, the only result is two backups.
//!
//! Pure: time enters as `now`, and as `wall_ms` since the Unix epoch.

use std::time::Duration;

use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::time::Time;
use zmesh_client::backup::{BackupPhase, BackupState};

use crate::id::NodeId;

/// How long a member leaves a due backup to each member before it.
const TURN: Duration = Duration::from_secs(10);
/// The interval at which the target is read, to notice that it was emptied or is unreachable.
const SURVEY_INTERVAL: Duration = Duration::from_secs(60);
/// The delay after a failure. The members take turns, so it needs no jitter.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(2_000, 15 * 60_000);

/// The other connected members that have a target.
pub(super) type Others = [(NodeId, BackupState)];

/// One member's part in the schedule.
#[derive(Debug)]
pub(super) struct BackupSchedule {
    member: NodeId,
    interval: Duration,
    /// The start of the newest backup that this member has found.
    found_ms: Option<u64>,
    /// When the target is read next, and the newest backup that other members had found at the last
    /// read.
    survey: Option<(Time, Option<u64>)>,
    survey_failure: Option<BackupFailure>,
    attempt_failure: Option<BackupFailure>,
    /// Since when a backup is due without anybody taking it.
    due_since: Option<Time>,
}

/// The latest of consecutive failures.
#[derive(Debug)]
struct BackupFailure {
    error: String,
    retries: u32,
    retry_at: Time,
    /// The newest backup at that time.
    newest_ms: Option<u64>,
}

impl BackupSchedule {
    pub(super) fn new(member: NodeId, interval: Duration) -> Self {
        Self {
            member,
            interval,
            found_ms: None,
            survey: None,
            survey_failure: None,
            attempt_failure: None,
            due_since: None,
        }
    }

    /// Records the start of the newest backup in the target, or why it cannot be read.
    pub(super) fn surveyed(
        &mut self,
        now: Time,
        others: &Others,
        found: Result<Option<u64>, String>,
    ) {
        let before = self.survey_failure.take();
        let mut delay = SURVEY_INTERVAL;
        match found {
            Ok(found_ms) => self.found_ms = found_ms,
            Err(error) => {
                let failure = self.failure(now, others, error, before);
                delay = delay.min(failure.retry_at - now);
                self.survey_failure = Some(failure);
            }
        }
        self.survey = Some((now + delay, found_by(others)));
    }

    /// Records the start of the backup that this member has taken, or why it has failed.
    pub(super) fn attempted(&mut self, now: Time, others: &Others, taken: Result<u64, String>) {
        let before = self.attempt_failure.take();
        self.due_since = None;
        match taken {
            Ok(started_ms) => (self.found_ms, self.survey_failure) = (Some(started_ms), None),
            Err(error) => self.attempt_failure = Some(self.failure(now, others, error, before)),
        }
    }

    /// Whether this member should start a scheduled backup.
    pub(super) fn is_turn(&mut self, now: Time, wall_ms: u64, others: &Others) -> bool {
        let newest_ms = self.newest_ms(others);
        // Another member has made up for the failure.
        self.attempt_failure.take_if(|failure| newest_ms > failure.newest_ms);
        let interval_start = wall_ms - wall_ms % self.interval_ms();
        if newest_ms.is_some_and(|newest| newest >= interval_start) || is_anybody_running(others) {
            self.due_since = None;
            return false;
        }
        let own = (self.error().is_some(), &self.member);
        let ahead = others.iter().filter(|(member, state)| (state.error.is_some(), member) < own);
        let delay = TURN * u32::try_from(ahead.count()).unwrap_or(u32::MAX);
        let is_turn = now >= *self.due_since.get_or_insert(now) + delay;
        is_turn && self.attempt_failure.as_ref().is_none_or(|failure| now >= failure.retry_at)
    }

    /// Whether the target should be read.
    pub(super) fn needs_survey(&self, now: Time, others: &Others) -> bool {
        self.survey.is_none_or(|(next, seen)| now >= next || found_by(others) > seen)
    }

    /// The state that this member announces while it is not taking a backup.
    pub(super) fn state(&self, others: &Others) -> BackupState {
        BackupState {
            phase: if self.survey.is_some() { BackupPhase::Idle } else { BackupPhase::Starting },
            interval_ms: self.interval_ms(),
            found_ms: self.found_ms,
            newest_ms: self.newest_ms(others),
            error: self.error().map(str::to_owned),
        }
    }

    fn failure(
        &self,
        now: Time,
        others: &Others,
        error: String,
        before: Option<BackupFailure>,
    ) -> BackupFailure {
        let retries = before.map_or(0, |it| it.retries.saturating_add(1));
        let retry_at = now + BACKOFF.without_jitter(retries).min(self.interval);
        BackupFailure { error, retries, retry_at, newest_ms: self.newest_ms(others) }
    }

    fn error(&self) -> Option<&str> {
        self.attempt_failure.as_ref().or(self.survey_failure.as_ref()).map(|it| it.error.as_str())
    }

    fn newest_ms(&self, others: &Others) -> Option<u64> {
        self.found_ms.max(found_by(others))
    }

    fn interval_ms(&self) -> u64 {
        u64::try_from(self.interval.as_millis()).unwrap_or(u64::MAX).max(1)
    }
}

/// Whether another member is taking a backup.
pub(super) fn is_anybody_running(others: &Others) -> bool {
    others.iter().any(|(_, state)| state.phase == BackupPhase::Running)
}

fn found_by(others: &Others) -> Option<u64> {
    others.iter().filter_map(|(_, state)| state.found_ms).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3_600_000;

    fn at(seconds: u64) -> Time {
        Time::from_start(Duration::from_secs(seconds))
    }

    fn member(name: &str, found_ms: Option<u64>) -> BackupSchedule {
        let mut schedule =
            BackupSchedule::new(name.parse().unwrap(), Duration::from_millis(HOUR_MS));
        schedule.surveyed(at(0), &[], Ok(found_ms));
        schedule
    }

    fn seen(other: &BackupSchedule) -> [(NodeId, BackupState); 1] {
        [(other.member.clone(), other.state(&[]))]
    }

    #[test]
    fn backup_is_due_once_in_each_interval() {
        let mut only = member("n1", Some(HOUR_MS + 500));
        assert!(!only.is_turn(at(1), 2 * HOUR_MS - 1, &[]));
        assert!(only.is_turn(at(2), 2 * HOUR_MS, &[]));
        only.attempted(at(3), &[], Ok(2 * HOUR_MS));
        assert!(!only.is_turn(at(4), 2 * HOUR_MS + 1, &[]));
    }

    #[test]
    fn second_member_acts_only_if_the_first_is_gone_or_does_nothing() {
        let mut first = member("n1", None);
        let mut second = member("n2", None);
        assert!(first.is_turn(at(0), HOUR_MS, &seen(&second)));
        assert!(!second.is_turn(at(0), HOUR_MS, &seen(&first)));
        assert!(second.is_turn(at(1), HOUR_MS, &[]), "the first is gone");
        assert!(second.is_turn(at(10), HOUR_MS, &seen(&first)), "the first does nothing");
        let mut running = seen(&first);
        running[0].1.phase = BackupPhase::Running;
        assert!(!second.is_turn(at(9_999), HOUR_MS, &running));
    }

    #[test]
    fn failed_member_yields_until_another_has_taken_the_backup() {
        let mut first = member("n1", None);
        let mut second = member("n2", None);
        first.attempted(at(0), &seen(&second), Err("full".to_owned()));
        assert!(!first.is_turn(at(5), HOUR_MS, &seen(&second)));
        assert!(second.is_turn(at(5), HOUR_MS, &seen(&first)));
        second.attempted(at(6), &seen(&first), Ok(HOUR_MS));
        assert!(first.needs_survey(at(7), &seen(&second)));
        assert!(!first.is_turn(at(99), HOUR_MS, &seen(&second)));
        let BackupState { newest_ms, error, .. } = first.state(&seen(&second));
        assert_eq!((newest_ms, error), (Some(HOUR_MS), None));
    }

    #[test]
    fn retries_back_off() {
        let mut only = member("n1", None);
        let attempts = (0..20).filter(|second| {
            let is_turn = only.is_turn(at(*second), HOUR_MS, &[]);
            if is_turn {
                only.attempted(at(*second), &[], Err("full".to_owned()));
            }
            is_turn
        });
        assert_eq!(attempts.collect::<Vec<_>>(), [0, 2, 6, 14]);
    }

    #[test]
    fn unreachable_target_keeps_the_age_and_an_emptied_one_loses_it() {
        let mut only = member("n1", Some(HOUR_MS));
        only.surveyed(at(60), &[], Err("refused".to_owned()));
        assert_eq!(only.state(&[]).newest_ms, Some(HOUR_MS));
        only.surveyed(at(62), &[], Ok(None));
        assert_eq!((only.state(&[]).newest_ms, only.error()), (None, None));
    }
}
