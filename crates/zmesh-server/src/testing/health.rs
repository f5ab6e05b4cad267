//! Shell: Decides whether a test cluster is healthy: all running nodes are linked, follow the same
//! leaders and have applied what is committed.

use zmesh_replica::{Progress, Status};

use super::TestCluster;
use crate::id::NodeId;

impl TestCluster {
    /// Checks the cluster's health. The error describes the unmet condition.
    pub(super) async fn health(&self) -> Result<(), String> {
        for service_index in 0..=usize::from(self.config.log_groups) {
            let health = self.service_health(service_index).await;
            health.map_err(|missing| match service_index {
                0 => missing,
                service_index => format!("log group {}: {missing}", service_index - 1),
            })?;
        }
        let running = self.members.iter().filter(|member| member.running.is_some()).count();
        let linked = self.client.peers().len();
        if linked >= running {
            Ok(())
        } else {
            Err(format!("the client is linked to {linked} nodes"))
        }
    }

    /// Checks the health of the service at `service_index` in [`Host::replicas`].
    async fn service_health(&self, service_index: usize) -> Result<(), String> {
        let mut statuses = Vec::new();
        for (number, progress) in self.statuses(service_index).await {
            match progress {
                Progress::Running(status) => statuses.push((number, *status)),
                other @ (Progress::Doubtful | Progress::Forming { .. } | Progress::Stopped(_)) => {
                    return Err(format!("{} is {other:?}", self.id(number)));
                }
            }
        }
        let commit = statuses.iter().map(|(_, status)| status.commit).max().unwrap_or(0);
        let first = statuses.first().and_then(|(_, status)| status.leader.clone());
        for (number, status) in &statuses {
            self.member_health(*number, status, first.as_ref(), commit, statuses.len())?;
        }
        Ok(())
    }

    fn member_health(
        &self,
        number: usize,
        status: &Status,
        leader: Option<&NodeId>,
        commit: u64,
        running: usize,
    ) -> Result<(), String> {
        let id = self.id(number);
        if status.leader.is_none() || status.leader.as_ref() != leader {
            return Err(format!(
                "{id} follows {:?}, but another node follows {leader:?}",
                status.leader
            ));
        }
        if status.applied < commit {
            return Err(format!("{id} has applied {} of {commit}", status.applied));
        }
        let others = self.node(number).peers();
        let known = |peer: &NodeId| self.members.iter().any(|member| member.id == *peer);
        let linked = others.iter().filter(|peer| known(&peer.node)).count();
        if linked + 1 >= running {
            Ok(())
        } else {
            Err(format!("{id} is linked to {linked} nodes"))
        }
    }
}
