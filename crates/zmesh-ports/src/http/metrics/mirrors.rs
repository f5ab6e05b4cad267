//! Metrics of this cluster's mirrors, read from the local store replica.

use super::text::MetricsText;
use crate::mirror::{Report, State, What};

const STATES: [State; 4] = [State::Copying, State::Following, State::NoContact, State::Promoted];

/// Writes the state of each mirror, and the lag of those that were not promoted.
pub(super) fn mirrors(found: &[Report], text: &mut MetricsText) {
    if found.is_empty() {
        return;
    }
    let help = "1 for the state of a mirror: copying, following, no_contact or promoted.";
    let mut states = text.gauge("zmesh_mirror_state", help);
    for mirror in found {
        let [kind, name] = labels(mirror);
        for state in STATES {
            states.with(&[kind, name, ("state", state.name())], mirror.state == state);
        }
    }
    let present = || found.iter().filter(|mirror| mirror.state != State::Promoted);
    let help = "Lag of a mirror in records or revisions; at least 1 unless it is following.";
    let mut lag = text.gauge("zmesh_mirror_lag", help);
    for mirror in present() {
        lag.with(&labels(mirror), mirror.status.lag);
    }
    let help = "The time whose writes a standby may lack.";
    let mut behind = text.gauge("zmesh_mirror_lag_seconds", help);
    for (mirror, time) in present().filter_map(|mirror| Some((mirror, mirror.behind?))) {
        behind.with(&labels(mirror), time.as_secs());
    }
    let help = "Time since a mirror last reported its progress.";
    let mut silent = text.gauge("zmesh_mirror_silent_seconds", help);
    for mirror in present() {
        silent.with(&labels(mirror), mirror.status.silent.as_secs());
    }
}

fn labels(mirror: &Report) -> [(&'static str, &str); 2] {
    let kind = match mirror.status.what {
        What::Keys(_) => "keys",
        What::Topic(_) => "topic",
    };
    [("kind", kind), ("name", mirror.status.what.name())]
}
