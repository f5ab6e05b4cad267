//! The notes in a stored copy of a whole cluster that consists of separate mirrors. No mirror makes
//! such a copy any more, but one can still be dumped, promoted, or adopted by a standby.
//!
//! Pure.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_node::access::Definition;
use zmesh_protocol::access::ledger::{CredentialLedger, StoredPolicy};

/// Why a new topic is omitted.
pub(super) const NOT_YET: &str = "it was not copied yet";

/// The value of the key [`CLUSTER`](super::checkpoint::CLUSTER).
#[derive(Clone, Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
pub(super) struct ClusterNotes {
    /// The source's access policy, without join tokens. Enforcing it could lock the mirror out, so
    /// only a promotion applies it.
    pub(super) policy: Option<Definition>,
    /// The source's revocations.
    #[serde(skip_serializing_if = "CredentialLedger::is_empty")]
    pub(super) ledger: CredentialLedger,
    /// Whether the target's data was replaced. A promotion then replaces the policy too.
    pub(super) replaces: bool,
    /// The parts that are not being copied, such as `topic orders`, each with the reason.
    pub(super) omitted: BTreeMap<String, String>,
}

impl ClusterNotes {
    /// Parses the value. Invalid JSON yields empty notes.
    pub(super) fn of(value: &[u8]) -> Self {
        serde_json::from_slice(value).unwrap_or_default()
    }

    pub(super) fn stored_policy(&self) -> Option<StoredPolicy> {
        Some(StoredPolicy { definition: self.policy.clone()?, ledger: self.ledger.clone() })
    }

    pub(super) fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }
}
