//! What a member announces about scheduled backups, and the request to take one immediately.
//!
//! The state is a label, so the other members, `_mesh.status` and the metrics all read the same
//! value without touching the target. `zmesh-server` takes the backups.
//!
//! Pure apart from the request.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use zmesh_base::NodeId;
use zmesh_mesh::internals::*;
use zmesh_mesh::{HandlerError, Mesh, RegisterError, RequestError};
use zmesh_protocol::labels::{LABEL_BYTES_MAX, Labels};
use zmesh_transport::keys::Role;

/// The label of a member that has a backup target.
const LABEL: &str = "_backup";
/// The subject of the request for a backup; its payload is ignored.
const SUBJECT: &str = "_backup.take";
/// The maximum number of requests that wait for a backup on one member.
pub const REQUESTS_MAX: usize = zmesh_base::limit::BACKUP_REQUESTS;

/// The backups of a cluster, according to one member. Times are in milliseconds since the Unix
/// epoch.
#[derive(Clone, Debug, Eq, PartialEq, Serialize)]
pub struct BackupState {
    /// What the member is doing.
    pub phase: BackupPhase,
    /// The configured time between backups.
    pub interval_ms: u64,
    /// The start of the newest verified backup that this member has found in the target.
    #[serde(skip)]
    pub found_ms: Option<u64>,
    /// The start of the newest verified backup that any connected member has found.
    pub newest_ms: Option<u64>,
    /// Why the member cannot take backups, if its last attempt failed.
    pub error: Option<String>,
}

/// What a member is doing about backups.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum BackupPhase {
    /// It waits for its turn.
    Idle,
    /// It is taking a backup.
    Running,
    /// It has not read the target yet.
    Starting,
}

impl BackupState {
    /// The state in a node's labels; `None` if the node has no backup target.
    pub fn of(labels: &Labels) -> Option<Self> {
        let mut words = labels.get(LABEL)?.splitn(5, ' ');
        let phase = match words.next()? {
            "running" => BackupPhase::Running,
            "starting" => BackupPhase::Starting,
            _ => BackupPhase::Idle,
        };
        let mut number = || words.next()?.parse::<u64>().ok();
        let interval_ms = number()?;
        let found = number()?;
        let newest = number()?;
        let [found_ms, newest_ms] = [found, newest].map(|ms| Some(ms).filter(|ms| *ms > 0));
        let error = words.next().filter(|error| !error.is_empty()).map(str::to_owned);
        Some(Self { phase, interval_ms, found_ms, newest_ms, error })
    }

    /// Sets the node's label. A long error is truncated.
    pub fn announce(&self, node: &Mesh) {
        node.set_system_label(LABEL, Some(self.label()));
    }

    /// The time since the newest verified backup started; `None` if there is none.
    pub fn age(&self, now_ms: u64) -> Option<Duration> {
        self.newest_ms.map(|newest| Duration::from_millis(now_ms.saturating_sub(newest)))
    }

    /// Whether there is no backup, or none within one and a half intervals. This is the condition
    /// of the alert `ZmeshBackupOverdue`.
    pub fn is_overdue(&self, now_ms: u64) -> bool {
        let age_max = Duration::from_millis(self.interval_ms) * 3 / 2;
        self.phase != BackupPhase::Starting && self.age(now_ms).is_none_or(|age| age > age_max)
    }

    fn label(&self) -> String {
        let phase = match self.phase {
            BackupPhase::Idle => "idle",
            BackupPhase::Running => "running",
            BackupPhase::Starting => "starting",
        };
        let [found, newest] = [self.found_ms, self.newest_ms].map(Option::unwrap_or_default);
        let error = self.error.as_deref().unwrap_or_default();
        let mut label = format!("{phase} {} {found} {newest} {error}", self.interval_ms);
        while label.len() > LABEL_BYTES_MAX {
            label.pop();
        }
        label
    }
}

/// Answers the requests of administrators for a backup with `take`.
///
/// # Errors
///
/// [`RegisterError::Taken`]: the node already has such a handler.
pub fn serve<F, Fut>(node: &Mesh, take: F) -> Result<(), RegisterError>
where
    F: Fn() -> Fut + Send + Sync + 'static,
    Fut: Future<Output = Result<Bytes, HandlerError>> + Send + 'static,
{
    let on = node.on_system(SUBJECT, Role::Admin).concurrent(REQUESTS_MAX);
    on.request_raw(move |_call| take()).map(drop)
}

/// Asks a member to take a backup, and returns its description as JSON once it is verified.
///
/// # Errors
///
/// [`RequestError`]; after a timeout, the member continues.
pub async fn request(
    node: &Mesh,
    member: &NodeId,
    within: Duration,
) -> Result<Bytes, RequestError> {
    node.system_request(member, SUBJECT, Bytes::new()).timeout(within).await
}

#[cfg(test)]
mod tests {
    use super::*;

    fn idle(newest_ms: Option<u64>, error: Option<String>) -> BackupState {
        BackupState {
            phase: BackupPhase::Idle,
            interval_ms: 1_000,
            found_ms: None,
            newest_ms,
            error,
        }
    }

    fn announced(state: &BackupState) -> BackupState {
        assert!(state.label().len() <= LABEL_BYTES_MAX);
        BackupState::of(&[(LABEL.to_owned(), state.label())].into_iter().collect()).unwrap()
    }

    #[test]
    fn state_survives_its_label_and_a_long_error_is_truncated() {
        for state in [idle(None, None), idle(Some(7), Some("the disk is full".to_owned()))] {
            assert_eq!(announced(&state), state);
        }
        assert!(announced(&idle(None, Some("é".repeat(300)))).error.unwrap().starts_with('é'));
    }

    #[test]
    fn missing_backup_is_overdue_once_the_target_was_read() {
        assert!(idle(None, None).is_overdue(0));
        assert!(!BackupState { phase: BackupPhase::Starting, ..idle(None, None) }.is_overdue(0));
        assert_eq!([1_600, 1_601].map(|now| idle(Some(100), None).is_overdue(now)), [false, true]);
    }
}
