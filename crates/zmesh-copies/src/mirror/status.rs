//! Shell: The state and lag of a cluster's mirrors.
//!
//! A mirror stamps its checkpoint with the target's clock, and the age of the stamp is measured on
//! the same clock, so the clocks of the mirror's machine and of the observer do not matter.

mod standby;

use std::fmt;
use std::time::Duration;

use zmesh_base::erased;
use zmesh_member::Replica;
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::copy::{self, CopyQuery, StandbyPhase};

use super::What;
use super::checkpoint::{self, MirrorCheckpoint, Promoted};
use super::standby_groups::{StandbyGroups, list_positions, state_of};
use crate::codec::{Row, Wire};
use crate::error::ErrorCode;
use crate::kv::table::ListKeys;
use crate::kv::{self, Entry, KeyRange, Kv};

/// The number of report intervals after which a mirror counts as having no contact.
const INTERVALS_MISSED_MAX: u32 = 3;
pub(super) const SILENT_MAX: Duration = super::REPORT_INTERVAL.saturating_mul(INTERVALS_MISSED_MAX);

/// The progress of a mirror.
#[derive(Clone, Debug, Eq, PartialEq)]
pub struct Status {
    /// The mirrored data.
    pub what: What,
    /// The source [revision](kv::Revision) or [bookmark](crate::log::Bookmark) up to which data was
    /// copied. `None` until the initial copy of the keys is complete.
    pub position: Option<String>,
    /// How many revisions or records the source was ahead at the last report. While the mirror is
    /// [copying](State::Copying) or has [no contact](State::NoContact), this is at least 1.
    pub lag: u64,
    /// The time since that report.
    pub silent: Duration,
}

/// The [`Status`] of a present or promoted mirror, with its state.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct Report {
    /// What the mirror is doing.
    pub state: State,
    /// Its progress. After a promotion, the lag is what is known not to have been copied.
    pub status: Status,
    /// Whether it was promoted with an [incomplete](super::Promotion::is_incomplete) copy. The lag is
    /// then at least 1.
    pub is_incomplete: bool,
    /// For a standby of a whole cluster, how long ago the source is last known to have had the
    /// standby's state. A promotion now would lose at most the writes of this period.
    pub behind: Option<Duration>,
    /// Whether a standby cannot follow because its disk is full.
    pub lacks_space: bool,
}

/// What a mirror is doing.
#[derive(Clone, Copy, Debug, Eq, Hash, PartialEq)]
#[non_exhaustive]
pub enum State {
    /// It is copying the data that the source already had.
    Copying,
    /// It has caught up, and copies changes as they happen.
    Following,
    /// It is not running or cannot reach the source, so its lag is unknown.
    NoContact,
    /// It was [promoted](super::promote): the data is writable, and nothing is copied.
    Promoted,
}

impl State {
    /// The name in JSON output and in metrics, such as `no_contact`.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Copying => "copying",
            Self::Following => "following",
            Self::NoContact => "no_contact",
            Self::Promoted => "promoted",
        }
    }
}

impl fmt::Display for State {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(&self.name().replace('_', " "))
    }
}

impl Report {
    fn of_mirror(what: What, checkpoint: MirrorCheckpoint, now: u64) -> Self {
        let silent_max = checkpoint.interval().saturating_mul(INTERVALS_MISSED_MAX);
        let is_copying = checkpoint.is_catching_up || checkpoint.position.is_none();
        let is_waiting = matches!(what, What::Topic(_)) && checkpoint.outbox.waiting > 0;
        let lacks_records = checkpoint.lacks_scheduled || is_waiting;
        let record = Promoted::at(&what, checkpoint);
        let status = progress(what, record, now);
        let state = if status.silent > silent_max {
            State::NoContact
        } else if is_copying {
            State::Copying
        } else {
            State::Following
        };
        // Scripts and alerts take a lag of 0 as proof that the copy is complete.
        let lag = status.lag.max(u64::from(state != State::Following || lacks_records));
        let status = Status { lag, ..status };
        Self { state, status, is_incomplete: false, behind: None, lacks_space: false }
    }

    fn of_promoted(what: What, record: Promoted, now: u64) -> Self {
        let is_incomplete = record.is_incomplete();
        let status = progress(what, record, now);
        let lag = status.lag.max(u64::from(is_incomplete));
        Self {
            state: State::Promoted,
            status: Status { lag, ..status },
            is_incomplete,
            behind: None,
            lacks_space: false,
        }
    }
}

fn progress(what: What, Promoted { position, end, told, .. }: Promoted, now: u64) -> Status {
    let lag = end.saturating_sub(checkpoint::number_of(position.as_deref()));
    // A stamp from the future was made with a wrong clock, and proves no more than an old one.
    let silent = Duration::from_millis(now.abs_diff(told));
    Status { what, position, lag, silent }
}

/// Returns the status of all mirrors in the cluster reached through `target`.
///
/// # Errors
///
/// Returns a [`kv::Error`] if the store cannot be read. The call has no effect.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
pub async fn status(target: &Mesh) -> Result<Vec<Status>, kv::Error> {
    let present = reports(target).await?.into_iter().filter(|it| it.state != State::Promoted);
    Ok(present.map(|report| report.status).collect())
}

/// Like [`status`], but includes each mirror's state, and the mirrors that were promoted.
///
/// # Errors
///
/// Returns a [`kv::Error`] if the store cannot be read. The call has no effect.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
#[erased]
pub async fn reports(target: &Mesh) -> Result<Vec<Report>, kv::Error> {
    let store = Kv::new(target);
    let standby = state_of(&store).await?;
    if standby.phase != StandbyPhase::Independent {
        let topics = match async { StandbyGroups::of(target).await?.positions().await }.await {
            Err(error) if error.code() == ErrorCode::Refused => Vec::new(),
            topics => topics?,
        };
        return Ok(standby::reports(&standby, &topics, time_of(&store).await?));
    }
    let mut entries = checkpoints(&store).await?;
    entries.extend(entries_of(&store, checkpoint::LOCKS).await?);
    Ok(judge(&entries, time_of(&store).await?))
}

/// Like [`reports`], but reads only the local replica, which may be stale. `now` is the wall clock
/// of its node.
pub async fn known(store: &Replica, now: u64) -> Vec<Report> {
    known_with_log(store, &[], now).await
}

/// Like [`reports`], but reads only a member's own replicas, which may be stale. `now` is the wall
/// clock of its node, in milliseconds since the Unix epoch.
///
/// # Cancel safety
///
/// Dropping the future has no effect.
pub async fn known_with_log(store: &Replica, log: &[Replica], now: u64) -> Vec<Report> {
    // Log time stands still on a replica without a leader, which must not look like contact.
    let now = now.saturating_add_signed(store.clock_skew_ms().unwrap_or(0).saturating_neg());
    let standby = store.read_stale(CopyQuery::State {}.to_bytes()).await;
    let standby = standby.map(|it| copy::state_of(&it.response)).unwrap_or_default();
    if standby.phase != StandbyPhase::Independent {
        let mut topics = Vec::new();
        for replica in log {
            let query = |query| async { replica.read_stale(query).await.map(|it| it.response) };
            topics.extend(list_positions(query).await.unwrap_or_default());
        }
        return standby::reports(&standby, &topics, now);
    }
    let mut entries = Vec::new();
    for prefix in checkpoint::PREFIXES.into_iter().chain([checkpoint::LOCKS]) {
        let query = ListKeys { selection: kv::Selection::of(KeyRange::prefix(prefix)) }.request();
        let Ok(query) = query else { continue };
        let Ok(answer) = store.read_stale(query).await else { continue };
        if let Some(page) = ListKeys::response(&answer.response) {
            entries.extend(page.entries);
        }
    }
    judge(&entries, now)
}

/// Returns a cluster's time in milliseconds since the Unix epoch. Until its leader has stamped a
/// first command, this node's wall clock stands in.
pub(super) async fn time_of(store: &Kv) -> Result<u64, kv::Error> {
    let replicated = store.usage().await?.unix_ms();
    Ok(replicated.unwrap_or_else(|| store.client().node().wall().unix_ms()))
}

/// Reads the checkpoints of all mirrors in a cluster.
pub(super) async fn checkpoints(store: &Kv) -> Result<Vec<Entry>, kv::Error> {
    let mut entries = Vec::new();
    for prefix in checkpoint::PREFIXES {
        entries.extend(entries_of(store, prefix).await?);
    }
    Ok(entries)
}

pub(super) async fn entries_of(
    store: &Kv,
    prefix: impl Into<bytes::Bytes>,
) -> Result<Vec<Entry>, kv::Error> {
    Ok(store.list(KeyRange::prefix(prefix)).await?.entries)
}

/// Derives the reports from `entries`, in which the checkpoints must precede the lock keys.
fn judge(entries: &[Entry], now: u64) -> Vec<Report> {
    let mut reports = Vec::<Report>::new();
    for entry @ Entry { key, value, .. } in entries {
        if let Some(what) = checkpoint::what_of(key) {
            // An invalid checkpoint stops its mirror with an error. Here it must not hide the other
            // mirrors, and the default has no contact, which raises the alert.
            let checkpoint = MirrorCheckpoint::of(entry).unwrap_or_default();
            reports.push(Report::of_mirror(what, checkpoint, now));
        } else if let Some(what) = checkpoint::what_was_promoted(key)
            // A promotion is complete only when it has deleted the checkpoint.
            && reports.iter().all(|report| report.status.what != what)
        {
            reports.push(Report::of_promoted(what, Promoted::of(value), now));
        }
    }
    reports
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: u64 = 1_767_225_600_000;

    fn judged(checkpoint: MirrorCheckpoint) -> (State, u64) {
        let report = Report::of_mirror(What::Topic("orders".to_owned()), checkpoint, NOW);
        (report.state, report.status.lag)
    }

    #[test]
    fn lag_is_zero_only_with_contact_and_a_complete_copy() {
        let position = Some("42@7.0b5e7a52-5a7c-4d0c-9b0e-6d1f2c3a4b5c".to_owned());
        let good = || MirrorCheckpoint {
            position: position.clone(),
            end: 42,
            told: NOW,
            ..<_>::default()
        };
        assert_eq!(judged(good()), (State::Following, 0));
        assert_eq!(judged(MirrorCheckpoint { end: 45, ..good() }), (State::Following, 3));
        assert_eq!(
            judged(MirrorCheckpoint { is_catching_up: true, ..good() }),
            (State::Copying, 1)
        );
        assert_eq!(
            judged(MirrorCheckpoint { position: None, end: 0, ..good() }),
            (State::Copying, 1)
        );
        for told in [0, NOW - 7_000, NOW + 3_600_000] {
            assert_eq!(
                judged(MirrorCheckpoint { told, ..good() }),
                (State::NoContact, 1),
                "{told}"
            );
        }
        assert_eq!(judged(MirrorCheckpoint::default()), (State::NoContact, 1));
    }

    #[test]
    fn promoted_keys_are_complete_only_if_the_checkpoint_vouches_for_them() {
        for (prefix, fields, is_incomplete) in [
            ("a/", r#""position": "4@c", "is_whole": true"#, false),
            ("a/", r#""position": "4@c""#, true),
            ("", r#""position": "4@c""#, false),
            ("", r#""position": "4@c", "is_catching_up": true"#, true),
            ("", r#""position": null"#, true),
        ] {
            let stored = format!(r#"{{{fields}, "end": 0, "told": 0}}"#);
            let what = What::Keys(prefix.to_owned());
            let record = Promoted::at(&what, serde_json::from_str(&stored).unwrap()).to_bytes();
            let report = Report::of_promoted(what, Promoted::of(&record), NOW);
            assert_eq!(report.is_incomplete, is_incomplete, "{stored}");
            assert_eq!(report.status.lag, u64::from(is_incomplete), "{stored}");
        }
    }

    /// That release reports every five to ten seconds.
    #[test]
    fn checkpoint_of_the_earlier_release_has_longer_to_report() {
        let stored = format!(r#"{{"position": "4@c", "end": 4, "told": {}}}"#, NOW - 10_000);
        assert_eq!(judged(serde_json::from_str(&stored).unwrap()), (State::Following, 0));
    }
}
