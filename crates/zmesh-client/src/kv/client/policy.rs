//! Shell: Reads and changes the access policy in the store.

use zmesh_base::{erased, internals};
use zmesh_commands::kv::command::policy::PolicyCommand;
use zmesh_commands::kv::table::{AmendPolicy, ChangePolicy, GetPolicy, GetStoredPolicy};
use zmesh_protocol::access::amendment::Amendment;
use zmesh_protocol::access::ledger::StoredPolicy;
use zmesh_protocol::access::{Definition, Rejected};
use zmesh_protocol::replica::ack::Acks;

use super::Kv;
use crate::kv::error::Error;

#[internals]
impl Kv {
    /// Reads the policy from the leader.
    #[erased]
    #[internal]
    pub(crate) async fn policy(&self) -> Result<Definition, Error> {
        self.query(&GetPolicy {}).await
    }

    /// Like [`policy`](Self::policy), with the ledger.
    #[internal]
    pub(crate) async fn stored_policy(&self) -> Result<StoredPolicy, Error> {
        self.query(&GetStoredPolicy {}).await
    }

    /// Changes the policy and its ledger, and returns the revision.
    #[internal]
    pub(crate) async fn amend_policy(
        &self,
        amendment: Amendment,
    ) -> Result<Result<u64, Rejected>, Error> {
        Ok(self.clone().with_acks(Acks::Quorum).command(&AmendPolicy { amendment }).await?.found)
    }

    /// Changes the policy, and returns its revision.
    #[internal]
    pub(crate) async fn change_policy(
        &self,
        command: &PolicyCommand,
    ) -> Result<Result<u64, Rejected>, Error> {
        let kv = self.clone().with_acks(Acks::Quorum);
        Ok(kv.command(&ChangePolicy { command: command.clone() }).await?.found)
    }
}
