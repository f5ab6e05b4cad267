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

/// The name that a topic had before a mirror replaced it.
pub fn replaced_name(aside: &str) -> Option<&str> {
    let (name, suffix) = aside.rsplit_once('.')?;
    (is_aside(aside) && suffix.starts_with(REPLACED)).then_some(name)
}

fn is_aside(topic: &str) -> bool {
    let suffix = topic.rsplit_once('.').and_then(|(_, suffix)| suffix.split_once('-'));
    suffix.is_some_and(|(kind, number)| {
        [REPLACED, UNDONE].contains(&kind) && number.parse::<u32>().is_ok()
    })
}
