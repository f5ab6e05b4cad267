//! What a standby stores about its source with each cut.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use super::wire::CutInfo;
use crate::kv::Revision;
use crate::log::changes::TopicPosition;
use crate::log::group_of;

/// The JSON in the note of a standby's store.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(default)]
pub(crate) struct StandbyNote {
    /// The id of each Raft group of the source, the store first, and the index of each at the last
    /// cut.
    pub(crate) clusters: Vec<Uuid>,
    pub(crate) indexes: Vec<u64>,
    /// The ids of the stores that the data has passed through before it reached the source.
    pub(crate) upstream: Vec<Uuid>,
    /// The member that has taken the last cut, that cut's id, and its
    /// [time](CutInfo::taken).
    pub(crate) member: String,
    pub(crate) cut: u64,
    pub(crate) taken: u64,
    /// The source's revision, once the standby's store has committed a whole cut.
    pub(crate) revision: Option<u64>,
    /// An upper bound on the revisions, ids and fencing tokens that the source had assigned.
    pub(crate) number: u64,
    /// Whether the standby has a state that its source had.
    pub(crate) is_whole: bool,
    /// Whether the standby's data is still the copy that mirrors of the separate parts have made.
    pub(crate) is_legacy: bool,
    /// Whether the run has yet to commit its first whole cut.
    pub(crate) is_catching_up: bool,
    /// Whether the source was ever seen at lower indexes than the copy. It may have reused those
    /// indexes for other changes since.
    pub(crate) is_rewound: bool,
    /// Whether the standby's own data and clients were replaced, and whether keys were set aside
    /// for an undo.
    pub(crate) replaces: bool,
    pub(crate) has_aside: bool,
    /// If the standby's disk has refused a cut: the most bytes of a cut that it has accepted since.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) full_after: Option<u64>,
    /// How long before the commit the source last had this state, in milliseconds.
    pub(crate) lag_ms: u64,
    /// The number of revisions that the last commit has added, and the number of records that it
    /// has added to each topic. Not every topic is listed.
    pub(crate) revisions: u64,
    pub(crate) records: BTreeMap<String, u64>,
}

impl StandbyNote {
    /// Parses a note. Invalid JSON yields the default note.
    pub(crate) fn of(bytes: &[u8]) -> Self {
        serde_json::from_slice(bytes).unwrap_or_default()
    }

    pub(crate) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    /// The source revision up to which the keys were copied.
    pub(crate) fn position(&self) -> Option<Revision> {
        Some(Revision { cluster: self.clusters.first().copied(), number: self.revision? })
    }

    /// The source's bookmark up to which a topic was copied.
    pub(crate) fn bookmark(&self, topic: &TopicPosition) -> Option<String> {
        let logs = self.clusters.get(1..).filter(|logs| !logs.is_empty())?;
        let group =
            group_of(&String::from_utf8_lossy(&topic.topic), u16::try_from(logs.len()).ok()?);
        Some(format!("{}@{}.{}", topic.next, topic.origin, logs[usize::from(group)]))
    }

    /// The stores that the data has passed through.
    pub(crate) fn sources(&self) -> impl Iterator<Item = Uuid> {
        self.clusters.first().into_iter().chain(&self.upstream).copied()
    }

    /// Whether the source, now at `cut`, has lost changes that were already copied.
    pub(crate) fn is_ahead_of(&self, cut: &CutInfo) -> bool {
        self.is_rewound || self.indexes.iter().zip(&cut.groups).any(|(had, has)| *had > has.index)
    }
}
