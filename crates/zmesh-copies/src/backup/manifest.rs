//! The description of a verified backup, which is stored next to its dump as JSON.
//!
//! Pure.

use serde::{Deserialize, Serialize};

use super::name::BackupName;

/// A verified backup. Fields may be added, and unknown ones are ignored.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub struct Backup {
    /// Its name.
    pub name: BackupName,
    /// The member that took it.
    pub member: String,
    /// The revision of the store.
    pub revision: u64,
    /// The size of the dump.
    pub bytes: u64,
    /// The number of keys.
    pub keys: u64,
    /// The number of topics.
    pub topics: u64,
    /// The number of records.
    pub records: u64,
    /// How many of the records are of the cluster's own audit topic.
    #[serde(default)]
    pub audit_records: u64,
}

impl Backup {
    /// Whether it has keys, or records other than the cluster's own audit records.
    pub(super) fn has_data(&self) -> bool {
        self.keys > 0 || self.records > self.audit_records
    }
}
