//! The keys that a mirror stores in the target cluster.
//!
//! ```text
//! _mirror/keys/PREFIX     {"position": "812@CLUSTER", "end": 815, "told": 1767225600000, ...}
//! _mirror/topics/NAME     {"position": "42@TOPIC.CLUSTER", "end": 42, "told": 1767225600000, ...}
//! _mirror/upstream/...    the clusters that the data has passed through
//! _mirror/held/...        records that the keys depend on: see `held.rs`
//! _mirror/cluster         what a mirror of a whole cluster applies when it is promoted
//! _lock/mirror/...        the lock of the active process, and the record of a promotion
//! ```
//!
//! The first key also marks the prefix as writable only by the mirror.
//!
//! Pure.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use uuid::Uuid;
use zmesh_client::internals::*;

use super::{REPORT_INTERVAL, What};
use crate::error::ErrorCode;
use crate::kv::outbox::{runs_after, steps_after};
use crate::kv::{self, Entry, Revision};
use crate::log::Bookmark;
use crate::log::relayed::{Lineage, Run};
use crate::replica::ClientError;

/// The prefixes of the checkpoint keys.
pub(super) const PREFIXES: [&str; 2] = ["_mirror/keys/", "_mirror/topics/"];
/// The prefix of the queues of all mirror locks.
pub(super) const LOCKS: &str = "_lock/mirror/";
/// The key of the notes on a whole cluster.
pub(super) const CLUSTER: &str = "_mirror/cluster";
/// The suffix of a promotion's key. It is a position in the lock's queue that no contender uses.
const PROMOTED: &str = "/0000000000000000";
/// The report interval, in milliseconds, of the release whose checkpoints lack `interval_ms`.
const FORMER_INTERVAL_MS: u64 = 5_000;
/// The most runs of a consumer group that are stored as a plain list, which every release can read.
const LISTED_RUNS_MAX: usize = 1_024;

/// The stored progress of a mirror.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct MirrorCheckpoint {
    /// The source position up to which data was copied, as text. `None` until the initial copy of
    /// keys is complete.
    pub(super) position: Option<String>,
    /// The source's last revision or next offset.
    pub(super) end: u64,
    /// When `end` was read, in milliseconds since the Unix epoch on the target's clock.
    pub(super) told: u64,
    /// Whether the target has whole keys as of `position`. Earlier releases omit the field.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_whole: bool,
    /// Whether the copy has yet to reach the end that its source had when the process started.
    #[serde(default)]
    pub(super) is_catching_up: bool,
    /// Whether the source was ever seen behind the copy. It may have reused those positions for
    /// other changes since.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_rewound: bool,
    /// Whether the source has scheduled or cancelled records that the copy does not know yet.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) lacks_scheduled: bool,
    /// The time until the next report is due, in milliseconds.
    #[serde(default = "former_interval_ms")]
    pub(super) interval_ms: u64,
    #[serde(default, skip_serializing_if = "OutboxCheckpoint::is_empty")]
    pub(super) outbox: OutboxCheckpoint,
}

/// A mirror's [notes](super::outbox) on the source's outbox.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct OutboxCheckpoint {
    /// The number of records that waited in the outbox. A mirror of a topic counts those for its
    /// topic, and a mirror of keys those for any topic whose entries it does not hold.
    pub(super) waiting: u64,
    /// In a mirror of keys: the jobs that were processed as of its position, and whether that list
    /// is incomplete.
    pub(super) jobs: Vec<NotedJobs>,
    pub(super) lacks_jobs: bool,
    /// In a mirror of a topic: the source revision up to which the copy has the outbox's records,
    /// the id of the copy, and the source's consumer groups.
    pub(super) through: Option<String>,
    pub(super) copy_id: u64,
    pub(super) groups: BTreeMap<String, Lineage>,
    /// In a mirror of keys: the revision after which it [holds](super::held) all outbox entries for
    /// the mirrored topics. If the source is a mirror itself, `upstream` has the revision of each
    /// cluster that the keys came through.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) held_after: Option<u64>,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) upstream: BTreeMap<Uuid, u64>,
    /// In a mirror of a topic: whether it records the offsets at which the source has appended the
    /// outbox's entries.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_placements: bool,
    /// In a mirror of a topic: the revision up to which it has copied the effects of transactions
    /// without waiting for a mirror of keys. Earlier releases never wait, and omit the field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) unguarded_through: Option<u64>,
    /// Whether the source had never used its outbox.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_unused: bool,
}

/// The jobs that one consumer group of the source has processed.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct NotedJobs {
    pub(super) topic: String,
    pub(super) group: String,
    pub(super) id: u64,
    #[serde(deserialize_with = "StoredRuns::read", serialize_with = "StoredRuns::write")]
    pub(super) runs: Vec<Run>,
}

/// The stored form of the runs of [`NotedJobs`]. Every edit rewrites them, so a long list uses the
/// short form, although not every release can read that.
#[derive(Deserialize, Serialize)]
#[serde(untagged)]
enum StoredRuns {
    Listed(Vec<Run>),
    /// Each epoch with the [steps](steps_after) of its runs.
    Short {
        steps: Vec<(u64, Vec<u64>)>,
    },
}

/// The stored outcome of a promotion.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(super) struct Promoted {
    /// The source position up to which data was copied, as in the last checkpoint.
    pub(super) position: Option<String>,
    /// The last known end of the source, and in `told` the time at which it was read.
    pub(super) end: u64,
    pub(super) told: u64,
    /// Whether keys or scheduled records may be missing or outdated even as of `position`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_partial: bool,
    /// Whether an undo ended the mirror, and may therefore be repeated.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_undo: bool,
    /// Whether the data was part of a standby. A standby is promoted as a whole, so nothing remains
    /// to be done for this part.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_of_standby: bool,
    /// Once a topic has begun to receive its held records: the end of what was copied, and the offset
    /// of the first record that the source had not appended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) tail: Option<(u64, u64)>,
    #[serde(default, skip_serializing_if = "OutboxCheckpoint::is_empty")]
    pub(super) outbox: OutboxCheckpoint,
}

impl StoredRuns {
    fn write<S: Serializer>(runs: &[Run], out: S) -> Result<S::Ok, S::Error> {
        if runs.len() <= LISTED_RUNS_MAX {
            return runs.serialize(out);
        }
        let steps = runs.chunk_by(|one, next| one.epoch == next.epoch).map(|runs| {
            (runs[0].epoch, steps_after(0, runs.iter().map(|run| run.offsets.clone())).collect())
        });
        Self::Short { steps: steps.collect() }.serialize(out)
    }

    fn read<'de, D: Deserializer<'de>>(input: D) -> Result<Vec<Run>, D::Error> {
        let runs = |(epoch, steps): (u64, Vec<u64>)| {
            runs_after(0, steps.into_iter()).map(move |offsets| Run { epoch, offsets })
        };
        Ok(match Self::deserialize(input)? {
            Self::Listed(runs) => runs,
            Self::Short { steps } => steps.into_iter().flat_map(runs).collect(),
        })
    }
}

impl OutboxCheckpoint {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl MirrorCheckpoint {
    pub(super) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Parses a stored checkpoint. A guess in place of an invalid one could skip or repeat data.
    pub(super) fn of(entry: &Entry) -> Result<Self, kv::Error> {
        serde_json::from_slice(&entry.value).map_err(|error| {
            let message = format!(
                "the mirror's checkpoint {} cannot be decoded ({error}): restore its value, or give \
                 up that mirror's position by deleting the key with `zmesh kv clear`",
                entry.key.escape_ascii()
            );
            ClientError::Refused { code: ErrorCode::Corrupt, message }.into()
        })
    }

    pub(super) fn interval(&self) -> Duration {
        Duration::from_millis(self.interval_ms)
    }
}

impl Default for MirrorCheckpoint {
    fn default() -> Self {
        let interval_ms = REPORT_INTERVAL.as_secs() * 1_000;
        Self {
            position: None,
            end: 0,
            told: 0,
            is_whole: false,
            is_catching_up: false,
            is_rewound: false,
            lacks_scheduled: false,
            interval_ms,
            outbox: OutboxCheckpoint::default(),
        }
    }
}

impl Promoted {
    pub(super) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// Parses the record. An invalid value yields one without a position.
    pub(super) fn of(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }

    /// The outcome of promoting a mirror at this checkpoint.
    pub(super) fn at(what: &What, checkpoint: MirrorCheckpoint) -> Self {
        let MirrorCheckpoint {
            position,
            end,
            told,
            is_whole,
            is_catching_up,
            lacks_scheduled,
            outbox,
            ..
        } = checkpoint;
        let is_partial = match what {
            // Earlier releases copy collections and expiry times only if the prefix is empty.
            What::Keys(prefix) => is_catching_up || !(is_whole || prefix.is_empty()),
            What::Topic(_) => lacks_scheduled,
        };
        Self {
            position,
            end,
            told,
            is_partial,
            is_undo: false,
            is_of_standby: false,
            tail: None,
            outbox,
        }
    }

    /// Moves the position of a topic to another offset.
    pub(super) fn move_to(&mut self, offset: u64) {
        let bookmark = self.position.as_deref().and_then(|it| it.parse::<Bookmark>().ok());
        self.position = bookmark.map(|it| it.at(offset).to_string());
    }

    /// For a mirror of keys, the revision that the keys have reached in each cluster that they came
    /// through.
    pub(super) fn revisions(&self) -> BTreeMap<Uuid, u64> {
        let own = self.position.as_deref().and_then(|it| it.parse::<Revision>().ok());
        let own = own.and_then(|it| Some((it.cluster?, it.number)));
        self.outbox.upstream.clone().into_iter().chain(own).collect()
    }

    /// Whether more may be missing than the changes between `position` and `end`.
    pub(super) fn is_incomplete(&self) -> bool {
        self.is_partial || self.position.is_none()
    }
}

/// Returns the key of a mirror's checkpoint.
pub(super) fn key(what: &What) -> Bytes {
    format!("_mirror/{}", path(what)).into()
}

/// Returns the key that lists the clusters upstream of a mirror.
pub(super) fn upstream_key(what: &What) -> Bytes {
    format!("_mirror/upstream/{}", path(what)).into()
}

/// Returns the name of the lock that the active mirror process holds.
pub(super) fn lock_name(what: &What) -> String {
    format!("mirror/{}", path(what))
}

/// Returns the key that records a promotion.
pub(super) fn promoted_key(what: &What) -> Bytes {
    format!("{LOCKS}{}{PROMOTED}", path(what)).into()
}

/// Returns the prefix of the keys in the queue of a mirror's lock. The keys of that queue have the
/// length of the [`promoted_key`]; longer keys with the prefix belong to other mirrors.
pub(super) fn queue_prefix(what: &What) -> Bytes {
    format!("{LOCKS}{}/", path(what)).into()
}

/// The inverse of [`key`].
pub(super) fn what_of(key: &[u8]) -> Option<What> {
    of_path(key.strip_prefix(b"_mirror/")?)
}

/// The inverse of [`promoted_key`].
pub(super) fn what_was_promoted(key: &[u8]) -> Option<What> {
    of_path(key.strip_prefix(LOCKS.as_bytes())?.strip_suffix(PROMOTED.as_bytes())?)
}

/// Returns the revision or offset of a position, or 0 if there is none.
pub(super) fn number_of(position: Option<&str>) -> u64 {
    position.and_then(|position| position.split('@').next()?.parse().ok()).unwrap_or(0)
}

/// Returns the id of a position's cluster, with which both revisions and bookmarks end.
pub(super) fn cluster_of(position: &str) -> Option<&str> {
    position.split_once('@')?.1.rsplit('.').next()
}

fn path(what: &What) -> String {
    match what {
        What::Keys(prefix) => format!("keys/{prefix}"),
        What::Topic(name) => format!("topics/{name}"),
    }
}

fn of_path(path: &[u8]) -> Option<What> {
    let text = |name: &[u8]| String::from_utf8_lossy(name).into_owned();
    let keys = path.strip_prefix(b"keys/").map(text).map(What::Keys);
    keys.or_else(|| path.strip_prefix(b"topics/").map(text).map(What::Topic))
}

const fn former_interval_ms() -> u64 {
    FORMER_INTERVAL_MS
}

#[cfg(test)]
mod tests {
    use zmesh_store::rows::MARKS;

    use super::*;

    #[test]
    fn keys_name_their_mirror() {
        for what in [What::Keys(String::new()), What::Keys("a/".into()), What::Topic("t".into())] {
            assert_eq!(what_of(&key(&what)), Some(what.clone()));
            assert_eq!(what_was_promoted(&promoted_key(&what)), Some(what.clone()));
            assert_eq!(what_of(&upstream_key(&what)), None);
        }
        assert_eq!(key(&What::Keys(String::new())), MARKS);
        assert_eq!(what_was_promoted(b"_lock/mirror/topics/t/00000000000000a7"), None);
        assert_eq!(["4@7.c-1", "4@c-1", "4"].map(cluster_of), [Some("c-1"), Some("c-1"), None]);
    }
}
