//! `zmesh access audit`: prints the audit topic.

use std::time::{Duration, UNIX_EPOCH};

use serde_json::json;
use zmesh::Effect;
use zmesh::log::{self, Log, Refusal, Start, Stored};
use zmesh_node::access::AuditEvent;
use zmesh_protocol::access::AUDIT_TOPIC;

use super::{PolicySession, with_quorum_hint};
use crate::cli::interrupted;
use crate::cli::output::Output;
use crate::cli::output::failure::Failure;

/// Arguments of `zmesh access audit`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// How many of the latest records to print.
    #[arg(long, value_name = "N", default_value_t = 100)]
    last: u64,
    /// Keep printing new records until interrupted.
    #[arg(long)]
    follow: bool,
}

pub(super) async fn run(args: &Args, session: &PolicySession<'_>) -> Result<(), Failure> {
    let failed = |error: log::Error| {
        with_quorum_hint(Failure::from_code(error.code(), Effect::None, &error))
    };
    let log = Log::new(&session.client.node).with_timeout(session.client.timeout());
    let topic = log.topic(AUDIT_TOPIC);
    let view = match topic.view().await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) if !args.follow => return Ok(()),
        view => view.map_err(failed)?,
    };
    let mut next = view.next.saturating_sub(args.last).max(view.first);
    let mut tail = topic.tail(Start::Offset(next));
    while args.follow || next < view.next {
        let stored = tokio::select! {
            stored = tail.next() => stored.map_err(failed)?,
            () = interrupted() => break,
        };
        next = stored.offset + 1;
        print(&stored, session.context.out)?;
    }
    Ok(())
}

fn print(stored: &Stored, out: Output) -> Result<(), Failure> {
    let event = serde_json::from_slice::<AuditEvent>(&stored.record.value).ok();
    let raw = || String::from_utf8_lossy(&stored.record.value).into_owned();
    if out.is_json() {
        let mut json =
            event.map_or_else(|| json!({ "event": "unknown", "value": raw() }), |it| json!(it));
        json["offset"] = json!(stored.offset);
        json["timestamp"] = json!(stored.timestamp);
        return out.json(&json);
    }
    let time =
        UNIX_EPOCH + Duration::from_millis(stored.timestamp.min(u64::from(u32::MAX) * 1_000));
    let text = event.map_or_else(raw, |event| event.to_string());
    out.text(&format!("{} {}", humantime::format_rfc3339_seconds(time), text.replace('\n', " ")))
}
