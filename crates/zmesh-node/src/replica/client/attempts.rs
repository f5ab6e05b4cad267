//! What several attempts at one operation add up to: whether to try again, and what is known in the end.

use std::time::Duration;

use uuid::Uuid;

use crate::error::{Effect, ErrorCode};
use crate::replica::error::ClientError;

/// Wait before the second attempt at an operation. It doubles up to one second, and half of it is random.
pub(super) const PAUSE_MIN: Duration = Duration::from_millis(20);
const PAUSE_MAX: Duration = Duration::from_millis(200);
/// How long the first submission of a write waits for its answer; each further one waits twice as long.
const SUBMISSION_MIN: Duration = Duration::from_secs(1);
/// The same for a change of the members.
const CHANGE_MIN: Duration = Duration::from_secs(3);

/// The results of the attempts at one operation so far.
#[derive(Debug)]
pub(in crate::replica) struct Attempts {
    /// Whether the operation may be repeated: because it changes nothing, or is applied once.
    is_repeatable: bool,
    /// How long the next attempt may take.
    limit: Option<Duration>,
    pause: Duration,
    /// The first failure that may have had an effect.
    uncertain: Option<ClientError>,
    /// A refusal that answers the question: it is final, whatever came before.
    answer: Option<ErrorCode>,
    /// The only cluster whose replicas may be asked, if there is such a restriction.
    pub(super) cluster: Option<Uuid>,
}

impl Attempts {
    /// A command without a session.
    pub(super) fn once() -> Self {
        Self {
            is_repeatable: false,
            limit: None,
            pause: PAUSE_MIN,
            uncertain: None,
            answer: None,
            cluster: None,
        }
    }

    /// An operation that changes nothing. Each attempt has all the remaining time: a replica that cannot
    /// answer says so.
    pub(super) fn harmless() -> Self {
        Self { is_repeatable: true, ..Self::once() }
    }

    /// A command with a session. Its first submissions only wait for a short time, so that a paused or
    /// isolated replica does not use up all of it.
    pub(super) fn numbered() -> Self {
        Self { limit: Some(SUBMISSION_MIN), ..Self::harmless() }
    }

    /// A question about the members, or a change of them that may be made twice. It can take an election.
    pub(in crate::replica) fn of_members() -> Self {
        Self { limit: Some(CHANGE_MIN), ..Self::harmless() }
    }

    /// Takes a refusal with this code for an answer.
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

    pub(super) fn limit(&mut self, left: Duration) -> Duration {
        let limit = self.limit.map_or(left, |limit| limit.min(left));
        self.limit = self.limit.map(|limit| limit.saturating_mul(2));
        limit
    }

    /// Takes a failure, and returns whether another attempt makes sense.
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

    /// The final result: one attempt that may have had an effect is enough for an unknown outcome. That there
    /// is another cluster now is reported in any case.
    pub(super) fn conclude(&self, last: ClientError) -> ClientError {
        match (&self.uncertain, last) {
            (None, last) | (Some(_), last @ ClientError::OtherCluster { .. }) => last,
            (Some(first), _) => first.clone(),
        }
    }

    /// How long to wait before the next attempt; `chance` is from 0 to 1.
    pub(super) fn pause(&mut self, chance: f64) -> Duration {
        let pause = self.pause;
        self.pause = (pause * 2).min(PAUSE_MAX);
        pause.mul_f64(0.5 + chance / 2.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unknown() -> ClientError {
        ClientError::answered(ErrorCode::QuorumFailed, "lost".into())
    }

    fn refused() -> ClientError {
        ClientError::answered(ErrorCode::NoQuorum, "nobody leads".into())
    }

    /// One submission of unknown outcome is enough: that the last one was refused says nothing
    /// about the first.
    #[test]
    fn later_refusal_does_not_make_an_unknown_outcome_certain() {
        let mut attempts = Attempts::numbered();
        assert!(attempts.may_repeat(&refused()));
        assert!(!attempts.is_uncertain());
        assert_eq!(attempts.conclude(refused()), refused());
        assert!(attempts.may_repeat(&unknown()));
        assert!(attempts.may_repeat(&refused()));
        assert_eq!(attempts.conclude(refused()), unknown());
    }

    /// Without a session a repetition could apply the command twice.
    #[test]
    fn unknown_outcome_without_a_session_is_not_repeated() {
        let mut attempts = Attempts::once();
        assert!(attempts.may_repeat(&refused()));
        assert!(!attempts.may_repeat(&unknown()));
        let too_large = ClientError::answered(ErrorCode::PayloadTooLarge, String::new());
        assert!(!attempts.may_repeat(&too_large), "it will not become smaller");
        assert!(attempts.may_repeat(&ClientError::NoReplica));
    }

    /// Clients that failed together must not come back together, nor too often.
    #[test]
    fn pauses_grow_to_a_limit_and_differ() {
        let mut attempts = Attempts::numbered();
        let pauses: Vec<_> = [0.0, 1.0, 0.0, 1.0, 1.0, 1.0].map(|c| attempts.pause(c)).into();
        let ms = |pauses: &[Duration]| pauses.iter().map(Duration::as_millis).collect::<Vec<_>>();
        assert_eq!(ms(&pauses), [10, 40, 40, 160, 200, 200]);
    }

    /// A leader that is paused must not use up the time in which another could have answered.
    #[test]
    fn submissions_wait_longer_each_time_and_never_past_the_deadline() {
        let mut attempts = Attempts::numbered();
        let seconds = Duration::from_secs;
        assert_eq!(attempts.limit(seconds(5)), seconds(1));
        assert_eq!(attempts.limit(seconds(4)), seconds(2));
        assert_eq!(attempts.limit(seconds(2)), seconds(2));
        assert_eq!(Attempts::harmless().limit(seconds(5)), seconds(5));
    }
}
