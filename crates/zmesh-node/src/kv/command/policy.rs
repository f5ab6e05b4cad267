//! The command that changes the access policy, and the policy's part of the store's state.
//!
//! Only administrators and peers may submit the command, whether or not the policy is enforced.
//! Every node may read the policy, because every node follows it.
//!
//! Pure and deterministic.

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use zmesh_protocol::access::{Change, Definition, Rejected};

/// The changes that the journal keeps while the log is unavailable, and the size of each.
const JOURNAL_MAX: usize = 256;
const DIFFERENCES_MAX: usize = 32;
const LINE_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum PolicyCommand {
    /// Removes the changes up to this revision from the journal.
    Audited(u64),
    /// Changes the policy atomically.
    Change { by: String, changes: Vec<Change> },
}

/// The policy in the store. It is not among the keys, so no write, listing or mirror reaches it, and
/// it does not count against the store's limits.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyTable {
    pub definition: Definition,
    /// The changes that the audit topic does not have yet, oldest first.
    pub journal: VecDeque<PolicyChange>,
}

/// One revision of the policy.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PolicyChange {
    /// The new revision.
    pub revision: u64,
    /// When it was made, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The administrator, as its own node names it.
    pub by: String,
    /// What has changed, shortened if necessary.
    pub differences: Vec<String>,
}

impl PolicyTable {
    /// Applies a command at a time in milliseconds since the Unix epoch, and returns the revision.
    pub fn apply(&mut self, command: PolicyCommand, time: u64) -> Result<u64, Rejected> {
        match command {
            PolicyCommand::Audited(revision) => self.journal.retain(|it| it.revision > revision),
            PolicyCommand::Change { by, changes } => self.change(by, &changes, time)?,
        }
        Ok(self.definition.revision)
    }

    fn change(&mut self, by: String, changes: &[Change], time: u64) -> Result<(), Rejected> {
        let next = self.definition.changed(changes, UNIX_EPOCH + Duration::from_millis(time))?;
        if next.revision == self.definition.revision {
            return Ok(());
        }
        let mut differences = self.definition.differences(&next);
        if differences.len() > DIFFERENCES_MAX {
            let more = differences.split_off(DIFFERENCES_MAX).len();
            differences.push(format!("and {more} more"));
        }
        let (by, differences) = (shortened(by), differences.into_iter().map(shortened).collect());
        if self.journal.len() == JOURNAL_MAX {
            self.journal.pop_front();
        }
        self.journal.push_back(PolicyChange { revision: next.revision, time, by, differences });
        self.definition = next;
        Ok(())
    }
}

fn shortened(mut line: String) -> String {
    while line.len() > LINE_BYTES_MAX {
        line.pop();
    }
    line
}
