//! Resolves a cluster's initial members and a replica's storage settings.
//!
//! Pure.

use super::{Resolver, Result};
use crate::NodeId;
use crate::config::{NodeConfig, ReplicaConfig, ReplicaSettings, Sync};

/// Minimum heartbeats per election timeout: a single lost heartbeat must never trigger an election.
const HEARTBEATS_PER_ELECTION_MIN: u32 = 3;

impl Resolver {
    pub(super) fn replica(
        &mut self,
        given: &mut ReplicaSettings,
        node: &NodeConfig,
    ) -> Result<Option<ReplicaConfig>> {
        let Some(data_dir) = given.data_dir.clone() else {
            for (key, is_set) in
                [("replica.members", given.members.is_some()), ("replica.join", given.join())]
            {
                if is_set {
                    let reason = "requires replica.data_dir (--data-dir)";
                    return Err(self.origins.refuse(key, reason.to_owned()));
                }
            }
            *given = ReplicaSettings::default();
            return Ok(None);
        };
        if data_dir.as_os_str().is_empty() {
            return Err(self.origins.refuse("replica.data_dir", "must not be empty".to_owned()));
        }
        let members = self.initial_members(given, node)?;
        // A printed configuration that sets both `members` and `join` would be rejected.
        given.members = (!given.join()).then(|| members.clone());
        given.complete(&self.origins)?;
        self.election(given)?;
        self.warn_about_sync(given.sync());
        Ok(Some(ReplicaConfig {
            data_dir,
            members,
            join: given.join(),
            log_groups: given.log_groups(),
            heartbeat_interval: given.heartbeat_interval().0,
            election_timeout: given.election_timeout().0,
            in_sync_lag_max: given.in_sync_lag_max().0,
            read_leases: given.read_leases(),
            sync: given.sync(),
            sync_interval: given.sync_interval().0,
            segment_bytes: given.segment_bytes().0,
            snapshot_entries: given.snapshot_entries(),
            snapshot_bytes: given.snapshot_bytes().0,
            snapshot_part_bytes: usize::try_from(given.snapshot_part().0).expect("at most 1 MiB"),
            promote_lag_max: given.promote_lag(),
            scrub_bytes_per_second: given.scrub_rate().0,
            scrub_interval: given.scrub_interval().0,
            hash_interval: given.hash_interval().0,
        }))
    }

    fn warn_about_sync(&mut self, sync: Sync) {
        match sync {
            Sync::Always => {}
            // The stored output of the first release's `config print --json` pins this text.
            Sync::Interval | Sync::Never => self.warnings.push(format!(
                "sync {}: a power cut may take acknowledged writes back, and if all members lose \
                 power at once, one directory has to be recovered by force",
                sync.name(),
            )),
        }
    }

    /// Returns the initial members, or none if the node joins an existing cluster.
    fn initial_members(
        &mut self,
        given: &ReplicaSettings,
        node: &NodeConfig,
    ) -> Result<Vec<NodeId>> {
        let Some(id) = &node.id else {
            let reason = "a node with a data directory needs a name: set node.id (--id)";
            return Err(self.origins.refuse("replica.data_dir", reason.to_owned()));
        };
        if given.join() {
            if given.members.is_some() {
                let reason = "a joining node learns the members from the cluster: remove \
                              replica.members (--members)";
                return Err(self.origins.refuse("replica.join", reason.to_owned()));
            }
            if node.peers.is_empty() {
                self.warnings.push(
                    "no peers are configured, so the node waits for a cluster to dial it \
                     (node.peers)"
                        .to_owned(),
                );
            }
            return Ok(Vec::new());
        }
        if given.members.is_none() && !node.peers.is_empty() {
            // Two nodes that each omit the other would form two separate stores in one mesh.
            let reason = "a replica with peers must list the cluster's members, including \
                          itself: set replica.members (--members); to join an existing \
                          cluster, set replica.join (--join)";
            return Err(self.origins.refuse("replica.members", reason.to_owned()));
        }
        self.members(given.members.clone().unwrap_or_else(|| vec![id.clone()]))
    }

    fn members(&mut self, mut members: Vec<NodeId>) -> Result<Vec<NodeId>> {
        members.sort();
        if let Some(pair) = members.windows(2).find(|pair| pair[0] == pair[1]) {
            let reason = format!("{} is listed twice", pair[0]);
            return Err(self.origins.refuse("replica.members", reason));
        }
        if members.is_empty() {
            let reason = "must name at least one node".to_owned();
            return Err(self.origins.refuse("replica.members", reason));
        }
        if members.len().is_multiple_of(2) {
            self.warnings.push(format!(
                "{} members tolerate the loss of {}, the same as {}",
                members.len(),
                (members.len() - 1) / 2,
                members.len() - 1,
            ));
        }
        Ok(members)
    }

    fn election(&self, given: &ReplicaSettings) -> Result<()> {
        let heartbeat = given.heartbeat_interval();
        let election = given.election_timeout();
        if heartbeat.0 * HEARTBEATS_PER_ELECTION_MIN <= election.0 {
            return Ok(());
        }
        let reason = format!(
            "{heartbeat} is more than 1/{HEARTBEATS_PER_ELECTION_MIN} of replica.election_timeout, \
             which is {election} ({})",
            self.origins.of("replica.election_timeout"),
        );
        Err(self.origins.refuse("replica.heartbeat_interval", reason))
    }
}
