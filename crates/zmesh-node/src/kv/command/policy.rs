//! The command and the query of the access policy, at feature level 4, and the policy's part of the
//! store's state.
//!
//! ```text
//! command   24 | JSON of a `PolicyCommand`                POLICY COMMAND
//! query     24                                            POLICY
//! response  24 | JSON of {"Ok": revision} or {"Err": why} changed
//!           25 | JSON of the definition                   policy
//! ```
//!
//! Only administrators and peers may submit the command, whether or not the policy is enforced.
//! Every node may send the query, because every node follows the policy.
//!
//! Pure and deterministic.

use std::collections::VecDeque;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zmesh_protocol::access::{Change, Definition, Rejected};

use super::{InvalidCommand, InvalidResponse};

const COMMAND: u8 = 24;
const CHANGED: u8 = 24;
const POLICY: u8 = 25;

/// The query for the whole policy.
pub const POLICY_QUERY: &[u8] = &[24];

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

impl PolicyCommand {
    /// Whether the bytes start like this command.
    pub fn is_one(bytes: &[u8]) -> bool {
        bytes.first() == Some(&COMMAND)
    }

    pub fn encode(&self) -> Bytes {
        encode(COMMAND, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidCommand> {
        decode(COMMAND, bytes).map_err(|_| InvalidCommand::Unknown)
    }
}

impl PolicyTable {
    /// Applies a command at a time in milliseconds since the Unix epoch, and returns the response.
    pub fn apply(&mut self, command: PolicyCommand, time: u64) -> Bytes {
        let done = match command {
            PolicyCommand::Audited(revision) => {
                self.journal.retain(|change| change.revision > revision);
                Ok(())
            }
            PolicyCommand::Change { by, changes } => self.change(by, &changes, time),
        };
        encode(CHANGED, &done.map(|()| self.definition.revision))
    }

    /// The response to [`POLICY_QUERY`].
    pub fn answer(&self) -> Bytes {
        encode(POLICY, &self.definition)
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

pub fn decode_changed(bytes: &[u8]) -> Result<Result<u64, Rejected>, InvalidResponse> {
    decode(CHANGED, bytes)
}

pub fn decode_policy(bytes: &[u8]) -> Result<Definition, InvalidResponse> {
    decode(POLICY, bytes)
}

fn shortened(mut line: String) -> String {
    while line.len() > LINE_BYTES_MAX {
        line.pop();
    }
    line
}

fn encode(number: u8, value: &impl Serialize) -> Bytes {
    let mut out = vec![number];
    serde_json::to_writer(&mut out, value).expect("every map has text keys");
    out.into()
}

fn decode<T: DeserializeOwned>(number: u8, bytes: &[u8]) -> Result<T, InvalidResponse> {
    let json = bytes.strip_prefix(&[number]).ok_or(InvalidResponse)?;
    serde_json::from_slice(json).map_err(|_| InvalidResponse)
}
