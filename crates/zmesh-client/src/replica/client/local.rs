//! What a client needs from a replica on its own node, which a light build cannot run.

use std::fmt::Debug;
use std::pin::Pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use uuid::Uuid;
use zmesh_mesh::{HandlerError, Mesh};
use zmesh_protocol::replica::ack::Applied;
use zmesh_protocol::replica::operation::{OperationKind, OperationResponse};

/// An operation on a [`LocalReplica`].
pub type LocalFuture<'a, T> = Pin<Box<dyn Future<Output = Result<T, HandlerError>> + Send + 'a>>;

/// A replica on the client's node. Operations have the rights of whomever `node` acts for.
pub trait LocalReplica: Debug + Send + Sync {
    /// The replica's cluster, once formed.
    fn cluster(&self) -> Option<Uuid>;

    /// The agreed feature level; zero before the cluster has formed.
    fn agreed_level(&self) -> u32;

    /// The cluster's time, if the replica knows it.
    fn cluster_time(&self) -> Option<SystemTime> {
        None
    }

    /// Whether the replica knows a leader.
    fn has_leader(&self) -> bool;

    /// Whether the replica's disk or thread has been blocked for seconds.
    fn is_stalled(&self) -> bool {
        false
    }

    /// Whether the replica lags far behind its leader.
    fn is_catching_up(&self) -> bool {
        false
    }

    /// The applied index last announced to clients, who use it as the start index of named
    /// commands.
    fn announced_applied(&self) -> u64;

    /// Performs an operation locally, or forwards it if another replica is the leader.
    fn operate<'a>(
        &'a self,
        node: &'a Mesh,
        operation: OperationKind,
        bytes: Bytes,
        timeout: Duration,
    ) -> LocalFuture<'a, OperationResponse>;

    /// Submits a command, locally or to the leader, without waiting for its outcome.
    fn send<'a>(&'a self, node: &'a Mesh, bytes: Bytes) -> LocalFuture<'a, ()>;

    /// Runs a blocking query.
    fn wait<'a>(
        &'a self,
        node: &'a Mesh,
        query: Bytes,
        timeout: Duration,
    ) -> LocalFuture<'a, Applied>;
}

/// A handle to a replica on the client's node: a `zmesh::replica::Replica`.
pub trait AsLocalReplica {
    /// The replica, as its clients use it.
    fn as_local(&self) -> Arc<dyn LocalReplica>;
}
