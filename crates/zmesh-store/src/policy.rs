//! The access policy as a part of the store's state. The machine keeps it, and does not obey it.
//!
//! Pure: changes leave through the observer.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use zmesh_protocol::access::Rejected;
use zmesh_protocol::access::amendment::Amendment;

use crate::KvMachine;
use crate::kv::command::policy::{PolicyCommand, PolicyTable};
use crate::kv::command::{InvalidCommand, Response};
use crate::replica::InvalidSnapshot;

/// Is called with the table after each change, on the replica's task.
#[derive(Clone, Default)]
pub(crate) struct Observer(Option<Arc<dyn Fn(Arc<PolicyTable>) + Send + Sync>>);

impl KvMachine {
    /// Reports every later state of the policy to `observer`, which must not block.
    pub(crate) fn observing_policy(
        self,
        observer: impl Fn(Arc<PolicyTable>) + Send + Sync + 'static,
    ) -> Self {
        Self { policy_observer: Observer(Some(Arc::new(observer))), ..self }
    }

    pub(crate) fn apply_to_policy(
        &mut self,
        command: PolicyCommand,
        level: u32,
    ) -> Result<Result<u64, Rejected>, Response> {
        // A build without the feature cannot decode the command.
        if !command.is_known_at(level) {
            return Err(Response::Refused(InvalidCommand::Unknown));
        }
        Ok(self.change_policy(|table, time| table.apply(command, time, level)))
    }

    pub(crate) fn amend_policy(
        &mut self,
        amendment: Amendment,
        level: u32,
    ) -> Result<Result<u64, Rejected>, Response> {
        if !amendment.changes.iter().all(|change| change.is_known_at(level)) {
            return Err(Response::Refused(InvalidCommand::Unknown));
        }
        Ok(self.change_policy(|table, time| table.amend(amendment, time, level)))
    }

    fn change_policy(
        &mut self,
        change: impl FnOnce(&mut PolicyTable, u64) -> Result<u64, Rejected>,
    ) -> Result<u64, Rejected> {
        let time = self.time.to_wall(self.time.now);
        let revision = change(Arc::make_mut(&mut self.policy), time);
        self.report_policy();
        revision
    }

    pub(crate) fn report_policy(&mut self) {
        // The parsed forms take about three times as much as the text.
        self.policy_bytes = serde_json::to_vec(&*self.policy).map_or(0, |it| 3 * it.len() as u64);
        if let Some(observer) = &self.policy_observer.0 {
            observer(Arc::clone(&self.policy));
        }
    }
}

impl fmt::Debug for Observer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Observer").finish_non_exhaustive()
    }
}

/// Writes the policy's section of a snapshot: `bytes u64 | JSON`.
pub(crate) fn write(table: &PolicyTable, out: &mut dyn Write) -> io::Result<()> {
    let json = serde_json::to_vec(table)?;
    out.write_all(&(json.len() as u64).to_le_bytes())?;
    out.write_all(&json)
}

pub(crate) fn read(input: &mut dyn Read) -> Result<PolicyTable, InvalidSnapshot> {
    let mut length = [0; 8];
    let mut json = Vec::new();
    input.read_exact(&mut length)?;
    (&mut *input).take(u64::from_le_bytes(length)).read_to_end(&mut json)?;
    let table = serde_json::from_slice::<PolicyTable>(&json).ok();
    let table = table.filter(|table| table.definition.revision > 0);
    table.ok_or_else(|| InvalidSnapshot::new("invalid access policy"))
}
