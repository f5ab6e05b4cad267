//! The mirrors in this cluster, as the store on this node knows them.

use super::text::Text;
use crate::mirror::{Status, What};

/// Writes how far each mirror is behind.
pub(super) fn mirrors(found: &[Status], text: &mut Text) {
    if found.is_empty() {
        return;
    }
    let labels = |of: &Status| match &of.what {
        What::Keys(prefix) => ("keys", prefix.clone()),
        What::Topic(name) => ("topic", name.clone()),
    };
    let help = "Records, or revisions, that a mirror lacks.";
    let mut lag = text.gauge("zmesh_mirror_lag", help);
    for mirror in found {
        let (kind, name) = labels(mirror);
        lag.with(&[("kind", kind), ("name", &name)], mirror.lag);
    }
    let help = "Time since a mirror has told how far it is.";
    let mut silent = text.gauge("zmesh_mirror_silent_seconds", help);
    for mirror in found {
        let (kind, name) = labels(mirror);
        silent.with(&[("kind", kind), ("name", &name)], mirror.silent.as_secs());
    }
}
