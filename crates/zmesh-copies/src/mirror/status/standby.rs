//! The state and lag of a standby, as reports on its keys and on each of its topics.
//!
//! Pure.

use std::time::Duration;

use zmesh_protocol::replica::copy::StandbyState;

use super::{Report, SILENT_MAX, State, Status};
use crate::cuts::note::StandbyNote;
use crate::log::changes::TopicPosition;
use crate::mirror::What;
use crate::mirror::all_keys;

/// The reports at `now`, on the standby's clock.
pub(super) fn reports(state: &StandbyState, topics: &[TopicPosition], now: u64) -> Vec<Report> {
    let note = StandbyNote::of(&state.note);
    let silent = Duration::from_millis(now.abs_diff(state.heard));
    let lacks_space = note.full_after.is_some();
    let state = if silent > SILENT_MAX || note.is_rewound {
        State::NoContact
    } else if note.is_catching_up || !note.is_whole || lacks_space {
        State::Copying
    } else {
        State::Following
    };
    let report = |what, position, lag: u64| {
        let status =
            Status { what, position, lag: lag.max(u64::from(state != State::Following)), silent };
        let behind = Some(silent + Duration::from_millis(note.lag_ms));
        Report { state, status, is_incomplete: false, behind, lacks_space }
    };
    let keys = report(all_keys(), note.position().map(|it| it.to_string()), note.revisions);
    let topics = topics.iter().map(|topic| {
        let name = String::from_utf8_lossy(&topic.topic).into_owned();
        let lag = note.records.get(&name).copied().unwrap_or(0);
        report(What::Topic(name), note.bookmark(topic), lag)
    });
    [keys].into_iter().chain(topics).collect()
}
