//! Metrics of the scheduled backups, read from what this member announces.

use std::time::Duration;

use zmesh_client::backup::{BackupPhase, BackupState};
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use super::text::MetricsText;

/// Writes the metrics, if the node has a target and has tried to read it.
pub(super) fn backups(node: &Node, text: &mut MetricsText) {
    let Some(state) =
        BackupState::of(&node.labels()).filter(|it| it.phase != BackupPhase::Starting)
    else {
        return;
    };
    let now_ms = node.wall().unix_ms();
    let help = "Time since the newest verified backup started; infinite if there is none.";
    text.gauge("zmesh_backup_age_seconds", help)
        .value(state.age(now_ms).map_or(f64::INFINITY, |age| age.as_secs_f64()));
    text.gauge("zmesh_backup_interval_seconds", "The configured time between backups.")
        .value(Duration::from_millis(state.interval_ms).as_secs_f64());
    text.gauge(
        "zmesh_backup_failing",
        "Whether this member's last use of the backup target failed.",
    )
    .value(state.error.is_some());
}
