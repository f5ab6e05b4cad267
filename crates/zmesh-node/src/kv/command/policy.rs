//! The command and the query of the access policy, at feature level 4.
//!
//! ```text
//! command   24 | JSON of the author and the changes       CHANGE POLICY
//! query     24                                            POLICY
//! response  24 | JSON of {"Ok": revision} or {"Err": why} changed
//!           25 | JSON of the definition                   policy
//! ```
//!
//! Only administrators and peers may submit the command, whether or not the policy is enforced.
//! Every node may send the query, because every node follows the policy.
//!
//! Pure.

use bytes::{BufMut, Bytes};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use zmesh_protocol::access::{Change, Definition, Rejected};

use super::{InvalidCommand, InvalidResponse};

const CHANGE: u8 = 24;
const CHANGED: u8 = 24;
const POLICY: u8 = 25;

/// The query for the whole policy.
pub const POLICY_QUERY: Bytes = Bytes::from_static(&[24]);

/// Changes the policy atomically.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyCommand {
    /// The author, for the audit topic.
    pub by: String,
    pub changes: Vec<Change>,
}

impl PolicyCommand {
    /// Whether the bytes start like this command.
    pub fn is_one(bytes: &[u8]) -> bool {
        bytes.first() == Some(&CHANGE)
    }

    pub fn encode(&self) -> Bytes {
        encode(CHANGE, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, InvalidCommand> {
        decode(CHANGE, bytes).map_err(|_| InvalidCommand::Unknown)
    }
}

pub fn encode_changed(changed: &Result<u64, Rejected>) -> Bytes {
    encode(CHANGED, changed)
}

pub fn decode_changed(bytes: &[u8]) -> Result<Result<u64, Rejected>, InvalidResponse> {
    decode(CHANGED, bytes)
}

pub fn encode_policy(definition: &Definition) -> Bytes {
    encode(POLICY, definition)
}

pub fn decode_policy(bytes: &[u8]) -> Result<Definition, InvalidResponse> {
    decode(POLICY, bytes)
}

fn encode(number: u8, value: &impl Serialize) -> Bytes {
    let mut out = Vec::new();
    out.put_u8(number);
    serde_json::to_writer(&mut out, value).expect("every map has text keys");
    out.into()
}

fn decode<T: DeserializeOwned>(number: u8, bytes: &[u8]) -> Result<T, InvalidResponse> {
    let json = bytes.strip_prefix(&[number]).ok_or(InvalidResponse)?;
    serde_json::from_slice(json).map_err(|_| InvalidResponse)
}
