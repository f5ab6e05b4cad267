//! Metrics of this cluster's mirrors, read from the local store replica.

use super::text::Text;
use crate::mirror::{Status, What};

/// Writes the lag of each mirror.
pub(super) fn mirrors(found: &[Status], text: &mut Text) {
    if found.is_empty() {
        return;
    }
    let labels = |of: &Status| match &of.what {
        What::Keys(prefix) => ("keys", prefix.clone()),
        What::Topic(name) => ("topic", name.clone()),
    };
    let help = "Lag of a mirror in records or revisions.";
    let mut lag = text.gauge("zmesh_mirror_lag", help);
    for mirror in found {
        let (kind, name) = labels(mirror);
        lag.with(&[("kind", kind), ("name", &name)], mirror.lag);
    }
    let help = "Time since a mirror last reported its progress.";
    let mut silent = text.gauge("zmesh_mirror_silent_seconds", help);
    for mirror in found {
        let (kind, name) = labels(mirror);
        silent.with(&[("kind", kind), ("name", &name)], mirror.silent.as_secs());
    }
}
