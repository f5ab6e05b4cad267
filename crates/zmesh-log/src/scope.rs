//! Which topics are copied with their cluster, and which describe only that cluster.
//!
//! Pure.

use zmesh_protocol::access::AUDIT_TOPIC;

/// The kinds of topics that a mirror has set aside, as in `NAME.replaced-N`.
pub const REPLACED: &str = "replaced";
pub const UNDONE: &str = "undone";

/// Whether a topic is copied with its cluster.
pub fn is_of_cluster(topic: &str) -> bool {
    topic != AUDIT_TOPIC && !is_aside(topic)
}

fn is_aside(topic: &str) -> bool {
    let suffix = topic.rsplit_once('.').and_then(|(_, suffix)| suffix.split_once('-'));
    suffix.is_some_and(|(kind, number)| {
        [REPLACED, UNDONE].contains(&kind) && number.parse::<u32>().is_ok()
    })
}
