//! The command that changes the access policy, and the policy's part of the store's state.
//!
//! Only administrators and peers may submit the command, whether or not the policy is enforced.
//! Every node may read the policy, because every node follows it.
//!
//! Pure and deterministic.

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use zmesh_protocol::access::amendment::{Amendment, LedgerStep};
use zmesh_protocol::access::ledger::{CredentialLedger, StoredPolicy};
use zmesh_protocol::access::{Change, Definition, Rejected};

/// The changes that the journal keeps while the log is unavailable, and the size of each.
const JOURNAL_MAX: usize = 256;
const DIFFERENCES_MAX: usize = 32;
const LINE_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum PolicyCommand {
    /// Removes the changes up to this [position](PolicyTable::position) from the journal.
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
    #[serde(default, skip_serializing_if = "CredentialLedger::is_empty")]
    pub ledger: CredentialLedger,
}

/// One change of the policy.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct PolicyChange {
    /// The new revision. The start of a program leaves it as it is.
    pub revision: u64,
    /// When it was made, in milliseconds since the Unix epoch.
    pub time: u64,
    /// The administrator, as its own node names it.
    pub by: String,
    /// What has changed, shortened if necessary.
    pub differences: Vec<String>,
    /// The number of changes so far that have not raised the revision.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub session_changes: u64,
}

impl PolicyTable {
    /// Applies a command at a time in milliseconds since the Unix epoch, and returns the revision.
    /// `has_ledger` is whether the store has [the feature](crate::codec::Feature::FinalRevocations).
    pub fn apply(
        &mut self,
        command: PolicyCommand,
        time: u64,
        has_ledger: bool,
    ) -> Result<u64, Rejected> {
        match command {
            PolicyCommand::Audited(position) => {
                self.journal.retain(|it| it.revision.saturating_add(it.session_changes) > position);
            }
            PolicyCommand::Change { by, changes } if has_ledger => {
                return self.amend(Amendment { by, changes, ..Amendment::default() }, time);
            }
            PolicyCommand::Change { by, changes } => {
                let next =
                    self.definition.changed(&changes, UNIX_EPOCH + Duration::from_millis(time))?;
                if next.revision != self.definition.revision {
                    self.record(by, &next, time);
                    self.definition = next;
                }
            }
        }
        Ok(self.definition.revision)
    }

    /// Like [`apply`](Self::apply), for an amendment.
    pub fn amend(&mut self, amendment: Amendment, time: u64) -> Result<u64, Rejected> {
        let now = UNIX_EPOCH + Duration::from_millis(time);
        let StoredPolicy { definition, ledger } = self.stored().amended(&amendment, now)?;
        let only_ends_sessions = definition.revision == self.definition.revision
            && matches!(amendment.steps[..], [LedgerStep::EndSessions(_)]);
        self.ledger = ledger;
        if definition != self.definition && !only_ends_sessions {
            self.record(amendment.by, &definition, time);
        }
        self.definition = definition;
        Ok(self.definition.revision)
    }

    /// The policy without the journal.
    pub fn stored(&self) -> StoredPolicy {
        StoredPolicy { definition: self.definition.clone(), ledger: self.ledger.clone() }
    }

    /// The number of changes of the definition.
    pub const fn position(&self) -> u64 {
        self.definition.revision.saturating_add(self.ledger.session_changes)
    }

    fn record(&mut self, by: String, next: &Definition, time: u64) {
        let mut differences = self.definition.differences(next);
        if differences.len() > DIFFERENCES_MAX {
            let more = differences.split_off(DIFFERENCES_MAX).len();
            differences.push(format!("and {more} more"));
        }
        let (by, differences) = (shortened(by), differences.into_iter().map(shortened).collect());
        if self.journal.len() == JOURNAL_MAX {
            self.journal.pop_front();
        }
        let (revision, session_changes) = (next.revision, self.ledger.session_changes);
        self.journal.push_back(PolicyChange { revision, time, by, differences, session_changes });
    }
}

fn shortened(mut line: String) -> String {
    while line.len() > LINE_BYTES_MAX {
        line.pop();
    }
    line
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "the signature that serde requires")]
const fn is_zero(number: &u64) -> bool {
    *number == 0
}
