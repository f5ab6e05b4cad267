//! Defines which state of the store a copy must have, and computes its digests.
//!
//! The patterns here name every field, so a new field does not compile until it is either hashed,
//! or ignored with the reason why it belongs to one cluster.
//!
//! Pure.

use zmesh_replica::digest::{PartDigests, RULES};

use crate::KvMachine;
use crate::kv::command::RESERVED;
use crate::leases::LeaseTerms;
use crate::mvcc::KeyStore;
use crate::rows::layout::{NOTIFIED, SCRIPTS, WORK_LIMIT};
use crate::rows::outbox::{FEEDS, OUTBOX, SCHEDULES};
use crate::rows::version::VersionMetadata;
use zmesh_commands::internals::*;

/// Assigns rows to the parts of the digest by their prefix. The first match counts.
const PARTS: [(&[u8], &str); 7] = [
    (SCHEDULES, "periodic jobs"),
    (FEEDS, "feeds"),
    (OUTBOX, "outbox"),
    (SCRIPTS, "scripts"),
    (NOTIFIED, "settings"),
    (WORK_LIMIT, "settings"),
    (RESERVED, "keys"),
];

impl KvMachine {
    /// Adds the state to `digests`. Each step of the iterator hashes one row, so that the caller
    /// can yield in between.
    pub(crate) fn digest<'a>(&'a self, digests: &'a mut PartDigests) -> impl Iterator<Item = ()> {
        let Self {
            store,
            leases,
            policy,
            // Derived from the rows, except for the eviction policy.
            index,
            // Each cluster has its own clock, and its own commands in progress.
            time: _,
            spool: _,
            standby: _,
            // Not replicated.
            pins: _,
            watched: _,
            policy_observer: _,
            policy_bytes: _,
            gauge: _,
            limited: _,
            meter: _,
            restriction: _,
            is_redis_commit: _,
            is_first_stamp: _,
            has_dropped_changes: _,
            level: _,
            #[cfg(feature = "lua")]
                interpreter: _,
            switch: _,
        } = self;
        let KeyStore {
            live,
            scores,
            configured,
            // A copy's history begins with the copy, and its revision is never lower than before.
            cleared: _,
            events: _,
            archive: _,
            revision: _,
            first: _,
            past_count: _,
            past_bytes: _,
            dropped_bytes: _,
            // These follow the memory of a cluster's members.
            limits: _,
            ceiling: _,
            // Derived.
            live_bytes: _,
            is_standby: _,
        } = store;
        digests.part("settings").numbers(&configured.numbers()).numbers(&[index.eviction() as u64]);
        // Credentials are not hashed, because a standby also has those of its own members and
        // administrators.
        let rules =
            (policy.definition.enforced, &policy.definition.rules, &policy.definition.quotas);
        digests.part(RULES).bytes(&serde_json::to_vec(&rules).unwrap_or_default());
        // Expiry times are not hashed, because a promotion restarts every lease.
        for (id, LeaseTerms { owner, ttl, kept: _, deadline: _ }) in leases.open.iter() {
            digests.part("leases").numbers(&[*id, *owner]).value(ttl);
        }
        let versions = live.values().map(|latest| (latest.version.key(), Some(&latest.version)));
        let entries = scores.entries.iter().map(|(name, ())| (name.bytes(), None));
        versions.chain(entries).map(|(name, version)| {
            let part = PARTS.iter().find(|(prefix, _)| name.starts_with(prefix));
            let part = digests.part(part.map_or("keys", |(_, part)| part)).bytes(name);
            if let Some(row) = version {
                // The writer is not hashed, because a standby lacks it for the rows that it has
                // copied below feature level 8.
                let VersionMetadata { revision, created, marked_version: _, lease, key: _ } = **row;
                part.bytes(row.value()).numbers(&[revision, created, row.version(), lease]);
            }
        })
    }
}
