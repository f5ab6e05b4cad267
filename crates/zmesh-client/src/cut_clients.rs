//! Shell: Clients whose reads are answered as of one cut of the whole cluster.
//!
//! A cut stands in for the local replicas, so that a dump reads it with the ordinary queries.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use uuid::Uuid;
use zmesh_base::error::ErrorCode;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_protocol::replica::ack::{AckLevel, Applied};
use zmesh_protocol::replica::operation::{OperationKind, OperationResponse};

use crate::kv::Kv;
use crate::log::Log;
use crate::replica::{Client, LocalFuture, LocalReplica};
use crate::service::Service;

/// A cut that some members hold.
pub trait CutSource: Debug + Send + Sync {
    /// The id and the index of each Raft group, the store first.
    fn groups(&self) -> Vec<(Uuid, u64)>;

    /// Answers a query of a Raft group.
    fn query(&self, group: u16, query: Bytes, timeout: Duration) -> LocalFuture<'_, Bytes>;
}

#[derive(Debug)]
struct GroupAtCut {
    source: Arc<dyn CutSource>,
    group: u16,
    cluster: Uuid,
    index: u64,
    /// The feature level that the Raft group has now, and so the queries that its members know.
    level: u32,
}

/// Returns clients of the store and the log that read a cut, and refuse to write.
pub fn cut_clients(node: &Mesh, source: &Arc<dyn CutSource>) -> (Kv, Log) {
    let mut groups = (0..).zip(source.groups()).map(|(group, (cluster, index))| {
        let service = u16::checked_sub(group, 1).map_or(Service::Store, Service::Log);
        let level = Client::new(node, service.name()).agreed_level();
        Arc::new(GroupAtCut { source: Arc::clone(source), group, cluster, index, level }) as _
    });
    (Kv::unmerged(node, groups.next()), Log::with_local_replicas(node, groups.collect()))
}

impl LocalReplica for GroupAtCut {
    fn cluster(&self) -> Option<Uuid> {
        Some(self.cluster)
    }

    fn agreed_level(&self) -> u32 {
        self.level
    }

    fn has_leader(&self) -> bool {
        true
    }

    fn announced_applied(&self) -> u64 {
        self.index
    }

    fn operate<'a>(
        &'a self,
        _: &'a Mesh,
        operation: OperationKind,
        bytes: Bytes,
        timeout: Duration,
    ) -> LocalFuture<'a, OperationResponse> {
        if operation != OperationKind::Query {
            return read_only();
        }
        Box::pin(async move {
            let response = self.source.query(self.group, bytes, timeout).await?;
            let index = self.index;
            let level = AckLevel::Quorum;
            Ok(OperationResponse::Applied(Applied { index, term: 0, level, response }))
        })
    }

    fn send<'a>(&'a self, _: &'a Mesh, _: Bytes) -> LocalFuture<'a, ()> {
        read_only()
    }

    fn wait<'a>(&'a self, _: &'a Mesh, _: Bytes, _: Duration) -> LocalFuture<'a, Applied> {
        read_only()
    }
}

fn read_only<'a, T>() -> LocalFuture<'a, T> {
    Box::pin(async { Err(HandlerError::new(ErrorCode::Refused, "a cut does not change")) })
}
