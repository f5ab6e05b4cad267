//! What restores leave for the operator: topics that are held, and restores that are unfinished.

use std::time::Duration;

use zmesh::Node;
use zmesh::dump::Import;
use zmesh::kv::{self, Kv};
use zmesh::log::{self, Log, Refusal};

/// How long the search may delay the status.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// Says why a topic is held, and how to end that.
pub(super) fn explain(topic: &str) -> String {
    format!(
        "topic {topic} is held after its restore: its consumer groups get no records, because they \
         would repeat the jobs since the dump. Skip the finished ones with `zmesh log groups move \
         {topic} GROUP --to OFFSET --yes`. To end the hold, run `{}`",
        release_command(topic)
    )
}

pub(super) fn release_command(topic: &str) -> String {
    format!("zmesh log cursors clear {topic} {}", Import::HOLD_CURSOR)
}

/// Returns the warnings of `zmesh status` about restores.
pub(crate) async fn remarks(node: &Node, has_log: bool) -> Vec<String> {
    let mut remarks = Vec::new();
    let search = async {
        for key in zmesh_copies::unfinished_restores(&Kv::new(node)).await? {
            remarks.push(format!(
                "warning: a restore is running or was interrupted; continue it with --resume, or \
                 abandon it with `zmesh kv clear {}`",
                key.escape_ascii()
            ));
        }
        if has_log {
            find_held(&Log::new(node), &mut remarks).await?;
        }
        Ok::<_, kv::Error>(())
    };
    // The status must also work without a quorum, and without the right to read.
    let _incomplete = tokio::time::timeout(SEARCH_TIMEOUT, search).await;
    remarks
}

async fn find_held(log: &Log, remarks: &mut Vec<String>) -> Result<(), log::Error> {
    for (name, _) in log.topics("", "", None).await?.iter().filter(|(_, view)| view.cursors > 0) {
        match log.topic(name).cursor(Import::HOLD_CURSOR).load().await {
            Ok(Some(_)) => remarks.push(format!("warning: {}", explain(name))),
            Ok(None) | Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(())
}
