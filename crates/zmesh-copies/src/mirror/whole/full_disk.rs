//! Shell: Finds the records that a standby with a full disk can drop.
//!
//! A cut is staged whole before it drops anything, so a full standby would never reach the trim
//! that frees it. It therefore follows trims and deletions ahead of their cut. That leaves a state
//! which the source never had, so it happens only if the source's records then fit.

use std::collections::BTreeMap;

use zmesh_mesh::Mesh;

use crate::error::ErrorCode;
use crate::kv;
use crate::log::changes::TopicPosition;
use crate::log::scope::is_of_cluster;
use crate::log::{self, TopicView};
use crate::mirror::MirrorError;
use crate::mirror::checks::views;
use crate::replica::ClientError;

/// The standby's topics with the offset from which the source still has their records. The disk
/// has accepted `spare_bytes` of the last cut.
pub(super) async fn trims(
    source: &Mesh,
    standby: &Mesh,
    positions: &[TopicPosition],
    spare_bytes: u64,
) -> Result<Vec<(String, u64)>, log::Error> {
    let originals = views(source).await?;
    let needed_bytes = copied_bytes(&originals);
    let held_bytes = copied_bytes(&views(standby).await?);
    if needed_bytes > held_bytes + spare_bytes {
        tracing::debug!(needed_bytes, held_bytes, spare_bytes, "the source's topics do not fit");
        return Ok(Vec::new());
    }
    let trim = |copy: &TopicPosition| {
        let name = String::from_utf8_lossy(&copy.topic).into_owned();
        let original = originals.get(&name).filter(|it| it.id == copy.origin);
        let first = original.map_or(copy.next, |it| it.first.min(copy.next));
        (copy.origin > 0 && first > copy.first).then_some((name, first))
    };
    Ok(positions.iter().filter_map(trim).collect())
}

fn copied_bytes(topics: &BTreeMap<String, TopicView>) -> u64 {
    topics.iter().filter(|(name, _)| is_of_cluster(name)).map(|(_, view)| view.bytes).sum()
}

/// Replaces the usual advice for a full disk, since a standby refuses trims and deletions.
pub(super) fn error() -> MirrorError {
    let message = "the standby's disk is full: enlarge it, or trim or delete topics in the source";
    kv::Error::from(ClientError::Refused { code: ErrorCode::NoSpace, message: message.to_owned() })
        .into()
}
