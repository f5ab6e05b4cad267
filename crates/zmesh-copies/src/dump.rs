//! The open format for exporting and importing everything that a cluster stores.
//!
//! The page of `zmesh::dump` describes it for users.

use std::io;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::kv::command::is_internal;
use crate::kv::layout::ROW_BYTES_MAX;
use crate::kv::{KEY_BYTES_MAX, VALUE_BYTES_MAX};
use crate::log::{self, RECORD_BYTES_MAX, TopicOptions};

mod details;
mod elements;
mod export;
mod group;
pub(crate) mod import;
mod jobs;
mod leased;
mod line;
mod outbox;
mod pending;
mod piece;
mod reader;
mod rows;
mod selection;
mod subjects;
mod writer;

pub use export::{Export, ExportError, Progress, Report};
pub use import::{Import, ImportError, ImportPlan, PlannedTopic};
pub use reader::Reader;
pub use selection::DumpSelection;
pub use writer::Writer;

pub use crate::policy_copy::RevivedCredentials;

/// The format version of a dump that consists of [`Item`]s.
pub const VERSION: u32 = 1;
/// The version that adds lines for collections, expiry times, consumer groups, scheduled records and
/// the access policy.
const TYPED_VERSION: u32 = 2;
/// The version that adds queues, paused consumer groups and the records that transactions have
/// scheduled.
const QUEUES_VERSION: u32 = 3;
/// The version that adds cursors, periodic jobs and subject indexes.
const INDEXED_VERSION: u32 = 4;
/// The version that adds the offsets and the ancestors of topics, and the states of jobs.
const PLACES_VERSION: u32 = 5;
/// The version that says which kind of client wrote each string, and has the limits and hooks of
/// queues. It needs feature level 8.
const WRITERS_VERSION: u32 = 6;
/// The newest format version that can be read. [`Export`] writes the newest version that the
/// cluster's feature level has.
pub const VERSION_MAX: u32 = WRITERS_VERSION;

/// The first line of a dump.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Header {
    /// The format version.
    pub version: u32,
    /// The name of the source mesh.
    pub cluster: String,
    /// The revision of the key-value store that the dump captures.
    pub revision: u64,
}

/// One item of a dump.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Item {
    /// A key with its value.
    ///
    /// A collection or a key that expires is several of these: the rows that store it, whose names
    /// start with the bytes `\xffredis/`. A program that copies all of them copies the whole key.
    Key {
        /// The key.
        key: Bytes,
        /// Its value.
        value: Bytes,
    },
    /// A topic, whose records follow.
    Topic {
        /// Its name.
        name: String,
        /// Its retention options.
        options: TopicOptions,
    },
    /// A record of the preceding topic.
    Record {
        /// The record's key.
        key: Option<Bytes>,
        /// The record's value.
        value: Bytes,
    },
}

impl Item {
    /// Checks that a cluster would accept the item.
    fn check(&self) -> Result<(), String> {
        let bytes_max = |key: &Bytes| if is_internal(key) { ROW_BYTES_MAX } else { KEY_BYTES_MAX };
        match self {
            Self::Key { key, .. } if key.is_empty() || key.len() > bytes_max(key) => {
                Err(format!("a key must be 1 to {KEY_BYTES_MAX} bytes"))
            }
            Self::Key { value, .. } if value.len() > VALUE_BYTES_MAX => {
                Err(format!("a value must be at most {VALUE_BYTES_MAX} bytes"))
            }
            Self::Record { key: Some(key), .. }
                if key.is_empty() || key.len() > log::KEY_BYTES_MAX =>
            {
                Err(format!("a record key must be 1 to {} bytes", log::KEY_BYTES_MAX))
            }
            Self::Record { key, value }
                if key.as_ref().map_or(0, Bytes::len) + value.len() > RECORD_BYTES_MAX =>
            {
                Err(format!("a record must be at most {RECORD_BYTES_MAX} bytes"))
            }
            Self::Topic { name, .. } if !log::is_name(name.as_bytes()) => {
                Err("the topic name is invalid".to_owned())
            }
            Self::Topic { options, .. } => options.check().map_err(|error| error.to_string()),
            Self::Key { .. } | Self::Record { .. } => Ok(()),
        }
    }
}

/// The number of items in a dump.
#[derive(Clone, Copy, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
#[serde(deny_unknown_fields)]
pub struct Counts {
    /// Keys of any type. A collection counts once.
    pub keys: u64,
    /// Keys that were omitted because they are attached to a lease.
    pub leased: u64,
    /// Topics.
    pub topics: u64,
    /// Records of all topics, including those that are scheduled or wait in the outbox.
    pub records: u64,
}

/// An error reading a dump.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum DumpError {
    /// The dump is truncated: its last line is missing.
    #[error("the dump is truncated: its last line is missing")]
    Cut,
    /// The content differs from what was written.
    #[error("the dump was modified: {reason}")]
    Damaged {
        /// The mismatch.
        reason: String,
    },
    /// Reading the input failed.
    #[error("cannot read the dump: {0}")]
    Io(#[from] io::Error),
    /// A line is invalid or out of place.
    #[error("line {line} of the dump is invalid: {reason}")]
    Line {
        /// The line number, starting at 1.
        line: u64,
        /// Why the line is invalid.
        reason: String,
    },
    /// The dump was written by a newer zmesh.
    #[error("the dump has version {version}, and this zmesh reads up to {VERSION_MAX}")]
    Newer {
        /// The dump's format version.
        version: u32,
    },
    /// The dump is compressed or re-encoded, and may well be intact.
    #[error("the dump is {form}; expected plain text")]
    Packed {
        /// The detected compression or encoding.
        form: &'static str,
        /// The command that converts it to plain text.
        unpack: &'static str,
    },
}

#[cfg(test)]
mod tests;
