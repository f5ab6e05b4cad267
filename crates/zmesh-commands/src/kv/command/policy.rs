//! The command that changes the access policy, and the policy's part of the store's state.
//!
//! Only administrators and peers may submit the command, whether or not the policy is enforced.
//! Every node may read the policy, because every node follows it.
//!
//! Pure and deterministic.

use std::collections::{BTreeSet, VecDeque};
use std::time::{Duration, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use zmesh_base::limit::AUDIT_JOURNAL_CHANGES;
use zmesh_protocol::access::amendment::{Amendment, LedgerStep};
use zmesh_protocol::access::ledger::{CredentialLedger, StoredPolicy};
use zmesh_protocol::access::{Change, Definition, Rejected};
use zmesh_protocol::join::Contact;
use zmesh_protocol::join::addresses::TokenAddresses;

use crate::codec::Feature;

/// The size of each change in the journal.
const DIFFERENCES_MAX: usize = 32;
const LINE_BYTES_MAX: usize = 256;

#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields, rename_all = "snake_case")]
pub enum PolicyCommand {
    /// Removes the changes up to this [position](PolicyTable::position) from the journal.
    Audited(u64),
    /// Changes the policy atomically.
    Change { by: String, changes: Vec<Change> },
    /// Removes the tokens that had expired at this time, in milliseconds since the Unix epoch.
    ForgetExpired(u64),
    /// Records these members for the join tokens that have none yet.
    RecordAddresses(Vec<Contact>),
}

impl PolicyCommand {
    /// Whether the members of a store can decode it at this feature level.
    pub fn is_known_at(&self, level: u32) -> bool {
        match self {
            Self::Audited(_) => true,
            Self::Change { changes, .. } => changes.iter().all(|it| it.is_known_at(level)),
            Self::ForgetExpired(_) | Self::RecordAddresses(_) => {
                Feature::TokenUpkeep.is_enabled_at(level)
            }
        }
    }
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
    /// It is not in the ledger, because released nodes read that and reject unknown fields.
    #[serde(default, skip_serializing_if = "TokenAddresses::is_empty")]
    pub addresses: TokenAddresses,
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
    /// `level` is the agreed feature level.
    pub fn apply(
        &mut self,
        command: PolicyCommand,
        time: u64,
        level: u32,
    ) -> Result<u64, Rejected> {
        match command {
            PolicyCommand::Audited(position) => {
                self.journal.retain(|it| it.revision.saturating_add(it.session_changes) > position);
            }
            PolicyCommand::Change { by, changes }
                if Feature::FinalRevocations.is_enabled_at(level) =>
            {
                return self.amend(Amendment { by, changes, ..Amendment::default() }, time, level);
            }
            PolicyCommand::Change { by, changes } => {
                let next =
                    self.definition.changed(&changes, UNIX_EPOCH + Duration::from_millis(time))?;
                if next.revision != self.definition.revision {
                    self.record(by, &next, time);
                    self.definition = next;
                }
            }
            PolicyCommand::ForgetExpired(horizon) => {
                let steps = vec![LedgerStep::EndSessions(BTreeSet::new())];
                let amendment = Amendment { steps, ..Amendment::default() };
                return self.amend_keeping(amendment, time, horizon.min(time), level);
            }
            PolicyCommand::RecordAddresses(members) => {
                self.addresses.record(&self.definition, members);
            }
        }
        Ok(self.definition.revision)
    }

    /// Like [`apply`](Self::apply), for an amendment.
    pub fn amend(&mut self, amendment: Amendment, time: u64, level: u32) -> Result<u64, Rejected> {
        let horizon = if Feature::TokenUpkeep.is_enabled_at(level) { 0 } else { time };
        self.amend_keeping(amendment, time, horizon, level)
    }

    fn amend_keeping(
        &mut self,
        amendment: Amendment,
        time: u64,
        horizon: u64,
        level: u32,
    ) -> Result<u64, Rejected> {
        let [now, horizon] = [time, horizon].map(|it| UNIX_EPOCH + Duration::from_millis(it));
        let StoredPolicy { definition, ledger } =
            self.stored().amended_keeping(&amendment, now, horizon, level)?;
        self.addresses.prune(&definition);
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
        let by = shortened(by);
        let differences = differences.into_iter().map(shortened).collect();
        if self.journal.len() == AUDIT_JOURNAL_CHANGES {
            self.journal.pop_front();
        }
        let revision = next.revision;
        let session_changes = self.ledger.session_changes;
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

#[cfg(test)]
mod tests {
    use zmesh_protocol::access::{Account, Token, TokenHash};

    use super::*;
    use zmesh_transport::keys::Role;

    const EXPIRY: u64 = 5_000;

    /// The table after it got a token, and then changed while the clocks were past its expiry.
    fn changed_late(level: u32) -> PolicyTable {
        let name = || "shop".parse().unwrap();
        let mut table = PolicyTable::default();
        let token = Token::new(Some(UNIX_EPOCH + Duration::from_millis(EXPIRY)));
        let issue = vec![
            Change::AddIdentity(name(), Account::new(Role::Client)),
            Change::AddToken(name(), TokenHash::of(b"token"), token),
        ];
        for (changes, time) in [(issue, 1), (vec![Change::Enforce(true)], 1_000 * EXPIRY)] {
            table.apply(PolicyCommand::Change { by: "me".into(), changes }, time, level).unwrap();
        }
        table
    }

    fn tokens(table: &PolicyTable) -> usize {
        table.definition.identities["shop"].tokens.len()
    }

    #[test]
    fn change_during_a_jump_of_all_clocks_deletes_no_token() {
        assert_eq!(tokens(&changed_late(5)), 0, "a released level has changed");
        let mut table = changed_late(6);
        for (horizon, time, left) in [(EXPIRY - 1, 9_000, 1), (9_000, 2, 1), (EXPIRY, 9_000, 0)] {
            assert_eq!(table.apply(PolicyCommand::ForgetExpired(horizon), time, 6), Ok(2));
            assert_eq!(tokens(&table), left);
        }
    }

    #[test]
    fn revocation_during_a_jump_of_all_clocks_is_final() {
        let mut table = changed_late(6);
        let earlier = table.definition.clone();
        let revoke = Change::RevokeToken(TokenHash::of(b"token").id());
        for (change, time) in [(revoke, 1_000 * EXPIRY), (Change::Replace(earlier), 2)] {
            let command = PolicyCommand::Change { by: "me".into(), changes: vec![change] };
            table.apply(command, time, 6).unwrap();
            assert_eq!(tokens(&table), 0);
        }
    }
}
