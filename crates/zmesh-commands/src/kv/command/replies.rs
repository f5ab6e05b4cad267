//! The responses that single commands and queries have. Most have the bytes of a variant of
//! [`Response`](super::Response), where their fields are described.
//!
//! Pure.

use super::{Entry, Lease, LogTime, Settled};
use crate::codec::{Tagged, Wire};

/// A list that has one item.
type One = Tagged<1, Tagged<0, Tagged<0, Tagged<0>>>>;

/// The command was applied.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(tag = 0)]
pub struct KvDone {
    pub revision: u64,
}

/// The entry of a key, if it exists.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub enum Lookup {
    #[wire(tag = 2)]
    Absent { revision: u64 },
    #[wire(tag = 4)]
    Found { revision: u64, entry: Entry },
}

/// The lease that was granted or renewed.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(tag = 8)]
pub struct Granted {
    pub revision: u64,
    #[wire(with = One)]
    pub lease: Lease,
}

/// Leases, sorted by id.
#[derive(Clone, Debug, Eq, PartialEq, Wire)]
#[wire(tag = 8)]
pub struct LeaseList {
    pub revision: u64,
    pub leases: Vec<Lease>,
}

/// The state that a pin keeps.
#[derive(Clone, Copy, Debug, Eq, PartialEq, Wire)]
#[wire(tag = 13)]
pub struct Pinned {
    pub revision: u64,
    pub time: LogTime,
}

impl From<Settled> for KvDone {
    fn from(settled: Settled) -> Self {
        Self { revision: settled.revision }
    }
}
