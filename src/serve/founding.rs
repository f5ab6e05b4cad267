//! Shell: Gives a new cluster its first identities and its first join token.
//!
//! The node's record is written afterwards, so an interrupted creation can simply be repeated.

use std::time::Duration;

use zmesh_base::Clock;

use super::enrollment::RecordKeeper;
use super::error::{Error, ErrorKind};
use crate::Node;
use crate::access::JoinToken;
use crate::host::Host;
use crate::join::{self, Terms, Token};
use crate::keys::Role;

/// The time that the new cluster has for each step.
const STEP_TIMEOUT: Duration = Duration::from_secs(30);
/// The pause before the next attempt to add the first identities.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Returns the first token, which admits members for `ttl`.
pub(super) async fn found(
    node: &Node,
    host: &Host,
    keeper: &RecordKeeper,
    ttl: Option<Duration>,
) -> Result<(Token, JoinToken), Error> {
    for (_, replica) in host.replicas() {
        let ready = replica.ready(STEP_TIMEOUT).await;
        ready.map_err(|error| Error::new(ErrorKind::Unreachable, error))?;
    }
    let clock = Clock::start();
    let deadline = clock.now() + STEP_TIMEOUT;
    while let Err(error) = keeper.add_identities(node, STEP_TIMEOUT).await {
        if clock.now() >= deadline {
            return Err(Error::new(ErrorKind::Founding, error));
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
    let issued = join::issue(node, &Terms::new(Role::Peer, ttl), STEP_TIMEOUT).await;
    issued.map_err(|error| Error::new(ErrorKind::Founding, error))
}
