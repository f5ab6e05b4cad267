//! The replicated services that every member runs.
//!
//! Hosting, status, health, metrics, dumps and recovery all iterate over and match on [`Service`],
//! so none of them can overlook a new service.

use crate::{kv, log};

/// One Raft group of a cluster, with its state machine.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub enum Service {
    /// The key-value store.
    Store,
    /// One Raft group of the log.
    Log(u16),
}

impl Service {
    /// The services of a cluster whose log has this many Raft groups, in the order they start.
    pub fn all(log_groups: u16) -> impl Iterator<Item = Self> + Clone {
        [Self::Store].into_iter().chain((0..log_groups).map(Self::Log))
    }

    /// The service with this name.
    pub fn named(name: &str) -> Option<Self> {
        Self::all(log::GROUPS_MAX).find(|service| service.name() == name)
    }

    /// The service's name in subjects, labels and metrics. Its data directory has the same name.
    pub fn name(self) -> &'static str {
        match self {
            Self::Store => kv::SERVICE,
            Self::Log(group) => log::service(group),
        }
    }
}
