//! Retry state for one operation: whether to retry, and what outcome to report in the end.

use std::time::Duration;

use uuid::Uuid;
use zmesh_base::Effect;
use zmesh_base::backoff::{ExponentialBackoff, jitter};
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::OUTAGE_MAX;

use crate::replica::caller::CallerPresence;
use crate::replica::error::ClientError;

/// The pause between attempts.
pub(super) const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(20, 200);
/// The timeout of a write's first submission. It doubles with each retry.
const SUBMISSION_MIN: Duration = Duration::from_secs(1);
/// The first submission gets `SUBMISSION_MIN` more for each whole multiple of this size.
const SUBMISSION_BYTES: usize = 2 << 20;
/// The backoff counts once more for each whole multiple of this size, since a retry resends it all.
const PAUSE_BYTES: usize = 512 << 10;
/// The timeout of the first attempt at a membership change.
const CHANGE_MIN: Duration = Duration::from_secs(3);

/// The results of the attempts at one operation so far.
#[derive(Debug)]
pub(in crate::replica) struct RetryState {
    /// Whether the operation is safe to retry, because it is read-only or deduplicated.
    is_repeatable: bool,
    /// Whether it sends a command of the caller.
    is_write: bool,
    /// How long the next attempt may take.
    limit: Option<Duration>,
    retries: u32,
    pause_factor: u32,
    /// The first failure that may have had an effect.
    uncertain: Option<ClientError>,
    /// An error code that is final, regardless of earlier failures.
    answer: Option<ErrorCode>,
    /// The cluster that attempts are restricted to, if any.
    pub(super) cluster: Option<Uuid>,
}

impl RetryState {
    /// Attempts for a command without a session, which is retried only if it had no effect.
    pub(super) fn once() -> Self {
        Self {
            is_repeatable: false,
            is_write: false,
            limit: None,
            retries: 0,
            pause_factor: 1,
            uncertain: None,
            answer: None,
            cluster: None,
        }
    }

    /// Attempts for a read-only operation. Each gets all the remaining time, because a replica that
    /// cannot serve the operation returns an error.
    pub(super) fn read_only() -> Self {
        Self { is_repeatable: true, ..Self::once() }
    }

    /// Attempts for a query. A lost attempt had no effect, so it does not hide a later denial.
    pub(super) fn of_query() -> Self {
        Self::read_only().answered_by(ErrorCode::Refused)
    }

    /// Attempts for a deduplicated command. The first attempts have short timeouts, so that a
    /// paused or isolated replica does not consume the whole budget.
    pub(super) fn numbered() -> Self {
        Self { limit: Some(SUBMISSION_MIN), ..Self::read_only() }
    }

    /// Attempts for a membership query or an idempotent membership change, which may have to wait
    /// for an election.
    pub(in crate::replica) fn of_members() -> Self {
        Self { limit: Some(CHANGE_MIN), ..Self::read_only() }
    }

    /// Attempts for a command of the caller. A large one has longer timeouts and a longer backoff.
    pub(super) fn sending(self, bytes: usize) -> Self {
        let factor = |step: usize| u32::try_from(1 + bytes / step).unwrap_or(u32::MAX);
        let limit = self.limit.map(|limit| limit.saturating_mul(factor(SUBMISSION_BYTES)));
        Self { is_write: true, limit, pause_factor: factor(PAUSE_BYTES), ..self }
    }

    /// Treats a rejection with this code as the final result.
    pub(in crate::replica) fn answered_by(self, code: ErrorCode) -> Self {
        Self { answer: Some(code), ..self }
    }

    /// Restricts the attempts to one cluster, if the operation belongs to one.
    pub(super) fn of(self, cluster: Option<Uuid>) -> Self {
        Self { cluster, ..self }
    }

    pub(super) fn is_uncertain(&self) -> bool {
        self.uncertain.is_some()
    }

    /// Whether the caller still wants another attempt.
    pub(super) fn is_awaited(&self, caller: CallerPresence) -> bool {
        match caller {
            CallerPresence::HasLeft => false,
            CallerPresence::Waits => true,
            CallerPresence::WaitsIfUncertain => self.is_write && self.is_uncertain(),
        }
    }

    pub(super) fn limit(&mut self, left: Duration) -> Duration {
        let limit = self.limit.map_or(left, |limit| limit.min(left));
        self.limit = self.limit.map(|limit| limit.saturating_mul(2));
        limit
    }

    /// Records a failure, and returns whether to retry.
    pub(super) fn may_repeat(&mut self, error: &ClientError) -> bool {
        if self.answer == Some(error.code()) {
            self.uncertain = None;
            return false;
        }
        if error.effect() == Effect::Unknown {
            self.uncertain.get_or_insert_with(|| error.clone());
            return self.is_repeatable;
        }
        // Another peer may run a replica.
        error.is_retryable() || error.code() == ErrorCode::NoReplica
    }

    /// Chooses the error to report after the last attempt. The outcome is unknown if any attempt
    /// may have had an effect, but a cluster change takes precedence.
    pub(super) fn conclude(&self, last: ClientError) -> ClientError {
        match (&self.uncertain, last) {
            (None, last) | (Some(_), last @ ClientError::OtherCluster { .. }) => last,
            (Some(first), _) => first.clone(),
        }
    }

    /// The backoff before the next attempt. `random` is from 0 to 1. The longer backoff
    /// of a large command takes at most half of the time that is `left`.
    pub(super) fn pause(&mut self, random: f64, left: Duration) -> Duration {
        let pause = BACKOFF.without_jitter(self.retries);
        self.retries = self.retries.saturating_add(1);
        jitter((pause * self.pause_factor).min(left / 2).max(pause), random).min(left)
    }
}

/// The further timeouts in which a write waits for the end of an outage.
#[derive(Default)]
pub(super) struct Overtime {
    spent: Duration,
    had_leader: bool,
}

impl Overtime {
    /// Whether another timeout follows the one that has ended. A leader may have been elected just
    /// now, so it gets one more.
    pub(super) fn extend(&mut self, timeout: Duration, has_leader: bool) -> bool {
        self.spent += timeout;
        let had_leader = std::mem::replace(&mut self.had_leader, has_leader);
        !(had_leader && has_leader) && self.spent < OUTAGE_MAX
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::error::ClientErrorExt;

    #[test]
    fn overtime_ends_one_timeout_after_the_last_outage() {
        let mut overtime = Overtime::default();
        let extend = |has_leader| overtime.extend(Duration::from_secs(60), has_leader);
        assert_eq!([false, true, false, true, true].map(extend), [true, true, true, true, false]);
    }

    fn unknown() -> ClientError {
        ClientError::answered(ErrorCode::QuorumFailed, "lost".into())
    }

    fn refused() -> ClientError {
        ClientError::answered(ErrorCode::NoQuorum, "no leader".into())
    }

    #[test]
    fn query_that_is_denied_after_a_failover_reports_the_denial() {
        let denied = ClientError::answered(ErrorCode::Refused, "no rule".into());
        let mut attempts = RetryState::of_query();
        assert!(attempts.may_repeat(&unknown()) && !attempts.may_repeat(&denied));
        assert_eq!(attempts.conclude(denied).code(), ErrorCode::Refused);
    }

    /// A later rejection proves nothing about an earlier submission whose outcome is unknown.
    #[test]
    fn later_refusal_does_not_make_an_unknown_outcome_certain() {
        let mut attempts = RetryState::numbered();
        assert!(attempts.may_repeat(&refused()));
        assert!(!attempts.is_uncertain());
        assert_eq!(attempts.conclude(refused()), refused());
        assert!(attempts.may_repeat(&unknown()));
        assert!(attempts.may_repeat(&refused()));
        assert_eq!(attempts.conclude(refused()), unknown());
    }

    /// Without a session, a retry could apply the command twice.
    #[test]
    fn unknown_outcome_without_a_session_is_not_repeated() {
        let mut attempts = RetryState::once();
        assert!(attempts.may_repeat(&refused()));
        assert!(!attempts.may_repeat(&unknown()));
        let too_large = ClientError::answered(ErrorCode::PayloadTooLarge, String::new());
        assert!(!attempts.may_repeat(&too_large), "a retry would be just as large");
        assert!(attempts.may_repeat(&ClientError::NoReplica));
    }

    /// Clients that failed together must not retry together, or too often.
    #[test]
    fn pauses_grow_to_a_limit_and_differ() {
        let mut attempts = RetryState::numbered();
        let pauses: Vec<_> =
            [0.0, 1.0, 0.0, 1.0, 1.0, 1.0].map(|c| attempts.pause(c, Duration::MAX)).into();
        let ms = |pauses: &[Duration]| pauses.iter().map(Duration::as_millis).collect::<Vec<_>>();
        assert_eq!(ms(&pauses), [10, 40, 40, 160, 200, 200]);
    }

    #[test]
    fn large_command_gets_more_time_and_is_resent_less_often() {
        let mut attempts = RetryState::numbered().sending(8_000_000);
        let ms = Duration::from_millis;
        assert_eq!(attempts.limit(ms(20_000)), ms(4_000));
        assert_eq!(attempts.pause(1.0, ms(20_000)), ms(320));
        assert_eq!(attempts.pause(1.0, ms(1_000)), ms(500), "time is left for the attempt");
    }

    /// A paused leader must not consume the time in which a new leader could respond.
    #[test]
    fn submissions_wait_longer_each_time_and_never_past_the_deadline() {
        let mut attempts = RetryState::numbered();
        let seconds = Duration::from_secs;
        assert_eq!(attempts.limit(seconds(5)), seconds(1));
        assert_eq!(attempts.limit(seconds(4)), seconds(2));
        assert_eq!(attempts.limit(seconds(2)), seconds(2));
        assert_eq!(RetryState::read_only().limit(seconds(5)), seconds(5));
    }
}
