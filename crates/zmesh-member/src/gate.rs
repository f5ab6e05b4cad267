//! Shell: A check that the leader makes before it proposes certain commands of clients.
//!
//! It is for what a state machine cannot know, such as which members respond.

use std::pin::Pin;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::OwnedMutexGuard;
use zmesh_mesh::HandlerError;

/// A refusal, or a lock that is held until the command has its outcome.
pub type Passage<'a> =
    Pin<Box<dyn Future<Output = Result<Option<OwnedMutexGuard<()>>, HandlerError>> + Send + 'a>>;

/// A check of commands on the leader.
pub trait CommandGate: Send + Sync {
    /// Whether a command has to pass. This is called for each, so it must be cheap.
    fn concerns(&self, command: &[u8]) -> bool;

    /// Checks a command.
    fn pass(&self, command: Bytes, timeout: Duration) -> Passage<'_>;
}
