//! Proposes the [key scans](KeyScan) of ordered consumer groups.

use zmesh_log::upkeep::KeyScan;
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError};

/// A scan that is proposed twice changes nothing, so a step can be cancelled anywhere.
#[derive(Default)]
pub(super) struct KeyScanner {
    /// The consumer groups take turns after this scan, whether or not it succeeded.
    last: KeyScan,
}

impl LeaderTask for KeyScanner {
    const NAME: &'static str = "key scans";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let command = leader.wait(self.last.next_query()).await?;
        let Some(scan) = KeyScan::peek(&command) else { return Ok(()) };
        self.last = scan;
        if self.last.is_empty() {
            let topic = self.last.topic.escape_ascii();
            let error = "an ordered consumer group stalls: this leader cannot read its records";
            return Err(format!("{error} in {topic}").into());
        }
        leader.propose(command).await?;
        Ok(())
    }
}
