//! Hints for a topic that does not exist, whose name may be mistyped.

use clap::FromArgMatches;
use zmesh::ErrorCode;
use zmesh::log::{Error, Log};
use zmesh_commands::log::PAGE_ROWS_MAX;

use super::LogSession;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Names that differ by more edits are taken to be unrelated.
const EDITS_MAX: usize = 2;

/// Warns if `topic` is missing, for a command that then waits for it or creates it.
///
/// Fails only if the log does not respond.
pub(super) async fn warn_if_missing(log: &Log, topic: &str, outcome: &str) -> Result<(), Error> {
    match log.topic(topic).view().await {
        Err(error) if error.code() == ErrorCode::TopicUnknown => {
            let hint = similar(log, topic).await.map(|name| format!("; did you mean {name}?"));
            tracing::warn!("topic {topic} does not exist: {outcome}{}", hint.unwrap_or_default());
        }
        Err(error) if error.is_retryable() => return Err(error),
        Ok(_) | Err(_) => {}
    }
    Ok(())
}

/// Warns a user at a terminal if `topic` is missing and a similar one exists, for a command that
/// succeeds anyway. A script does not wait for the check.
pub(in crate::cli::commands::data) async fn warn_if_mistyped(
    session: &LogSession,
    topic: &str,
    context: &Context,
) {
    if context.out.is_terminal()
        && session
            .log
            .topic(topic)
            .view()
            .await
            .is_err_and(|it| it.code() == ErrorCode::TopicUnknown)
        && let Some(name) = similar(&session.log, topic).await
    {
        tracing::warn!("topic {topic} does not exist; did you mean {name}?");
    }
}

/// Runs a command, and names a similar topic if it fails because its topic or queue is missing.
pub(crate) async fn with_topic_hint(
    command: impl Future<Output = Result<(), Failure>>,
    context: &Context,
) -> Result<(), Failure> {
    let Err(failure) = command.await else { return Ok(()) };
    let matches = context.command_matches();
    let name = |id| matches.try_get_one::<String>(id).ok().flatten();
    if failure.is(ErrorCode::TopicUnknown)
        && let Some(topic) = name("topic").or_else(|| name("queue"))
        && let Ok(connect) = Connect::from_arg_matches(matches)
        && let Ok(session) = LogSession::open(&connect).await
    {
        let similar = similar(&session.log, topic).await;
        session.client.close().await;
        if let Some(name) = similar {
            return Err(failure.next(format!("did you mean {name}? See `zmesh log topics`")));
        }
    }
    Err(failure)
}

/// Only the first page of topics is searched, so that a hint takes little time.
async fn similar(log: &Log, topic: &str) -> Option<String> {
    let topic = topic.to_lowercase();
    let names = log.topics("", "", PAGE_ROWS_MAX).await.ok()?.into_iter().map(|it| it.0);
    let edits = names.map(|name| (strsim::damerau_levenshtein(&topic, &name.to_lowercase()), name));
    edits.min().filter(|(edits, _)| *edits <= EDITS_MAX.min(topic.len() / 3)).map(|(_, name)| name)
}
