//! Shell: Learns the feature level of a cluster before it is copied, or receives a copy.

use std::time::Duration;

use zmesh_base::erased;
use zmesh_base::feature::LEVEL_MAX;
use zmesh_mesh::internals::*;
use zmesh_protocol::replica::labels::understood;

use crate::replica::{Client, ClientError};

/// How long the members of a new cluster may take to agree on their feature level, and how often
/// the level is checked meanwhile.
const AGREEMENT_TIMEOUT: Duration = Duration::from_secs(3);
const AGREEMENT_POLL: Duration = Duration::from_millis(20);

/// Waits briefly until a Raft group has the highest feature level that its connected members
/// support. A copy that began earlier would drop what only that level stores.
#[erased]
pub(crate) async fn await_agreement(client: &Client) -> Result<(), ClientError> {
    let client = client.pinned().await?;
    let mut supported = LEVEL_MAX;
    for member in client.replicas() {
        if let Some(peer) = client.node().peer(member.as_str()) {
            supported = supported.min(understood(&peer.labels));
        }
    }
    // An absent member may hold the level back for good, and the copy then has the lower level.
    let clock = client.node().clock();
    let deadline = clock.now() + AGREEMENT_TIMEOUT;
    while client.agreed_level() < supported && clock.now() < deadline {
        tokio::time::sleep(AGREEMENT_POLL).await;
    }
    Ok(())
}
