//! Shell: Writes denials and policy changes to the audit topic.
//!
//! Clients may not append to it, and nodes behind a hub cannot reach it. So once a second, a node
//! passes its denials to the node that it has its policy from, with the request `_access.denied`,
//! until they reach a member. Each node on the way applies the same limits as to its own denials.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use zmesh_base::error::ErrorCode;
use zmesh_base::limit::AUDIT_TOPIC_BYTES;
use zmesh_client::log::{self, Log, Topic};
use zmesh_commands::kv::command::policy::PolicyChange;
use zmesh_commands::log::{Record, Refusal, TopicOptions, TopicView};
use zmesh_mesh::internals::*;
use zmesh_mesh::rights::guard::{Denial, Denials};
use zmesh_mesh::{Call, HandlerError, RegisterError};
use zmesh_protocol::access::AUDIT_TOPIC;
use zmesh_transport::keys::Role;

use super::follower::PolicyFollower;
use crate::Node;

const SUBJECT: &str = "_access.denied";
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// More than the largest report.
const REPORT_BYTES_MAX: usize = 64 << 10;

/// One record of the audit topic, which stores it as JSON.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "snake_case", tag = "event")]
#[non_exhaustive]
pub enum AuditEvent {
    /// The policy was changed.
    Changed(PolicyChange),
    /// An operation was denied.
    Denied(Denial),
    /// Further operations were denied, beyond the rate that the topic records.
    Suppressed {
        /// How many.
        count: u64,
    },
}

impl fmt::Display for AuditEvent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Changed(PolicyChange { revision, by, differences, .. }) => {
                write!(f, "revision {revision} by {by}: {}", differences.join("; "))
            }
            Self::Denied(Denial { denied, count, node, reported_by, .. }) => {
                write!(f, "denied {count}x")?;
                node.iter().try_for_each(|node| write!(f, " on {node}"))?;
                reported_by
                    .iter()
                    .try_for_each(|client| write!(f, " (says the client {client})"))?;
                write!(f, ": {denied}")
            }
            Self::Suppressed { count } => write!(f, "{count} more denials were not recorded"),
        }
    }
}

/// Starts reporting the denials of a new node.
pub(super) fn start(node: &Node, follower: Arc<PolicyFollower>) -> Result<(), RegisterError> {
    let on = node.on_system(SUBJECT, Role::Client).ordered();
    on.request_raw(|call| std::future::ready(receive(&call)))?;
    node.spawn_task(report(node.weak(), follower));
    Ok(())
}

/// Appends events, and creates the topic if necessary.
async fn append(log: &Log, events: &[AuditEvent]) -> Result<(), log::Error> {
    let records = Vec::from_iter(events.iter().map(encode));
    let topic = log.topic(AUDIT_TOPIC).existing();
    match topic.append_batch(records.clone()).await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => {}
        appended => return appended.map(drop),
    }
    create(&topic).await?;
    topic.append_batch(records).await.map(drop)
}

pub(super) async fn create(topic: &Topic) -> Result<TopicView, log::Error> {
    topic.create(TopicOptions { bytes: Some(AUDIT_TOPIC_BYTES), ..TopicOptions::default() }).await
}

pub(super) fn encode(event: &AuditEvent) -> Record {
    Record::new(serde_json::to_vec(event).expect("events have text keys"))
}

/// Queues the denials of another node. What a client reports is attributed to it.
fn receive(call: &Call) -> Result<Bytes, HandlerError> {
    let json = Some(&call.payload).filter(|json| json.len() <= REPORT_BYTES_MAX);
    let report = json.and_then(|json| serde_json::from_slice::<Denials>(json).ok());
    let invalid = || HandlerError::new(ErrorCode::InvalidPayload, "not a report of denials");
    let mut report = report.ok_or_else(invalid)?;
    let client = call.peer.identity().filter(|identity| !identity.is_admin());
    for denial in &mut report.distinct {
        denial.node.get_or_insert_with(|| call.peer.id().clone());
        if let Some(client) = client {
            denial.reported_by = Some(client.name().clone());
        }
    }
    call.peer.node().guard().relay(report);
    Ok(Bytes::new())
}

async fn report(node: Node, follower: Arc<PolicyFollower>) {
    // The denials that could not be delivered.
    let mut lost = 0_u64;
    loop {
        let mut denials = node.guard().take_denials().await;
        for denial in &mut denials.distinct {
            if denial.node.is_none() {
                tracing::info!(count = denial.count, reason = %denial.denied, "access denied");
                denial.node = Some(node.id().clone());
            }
        }
        denials.suppressed = denials.suppressed.saturating_add(lost);
        let total = denials.total();
        // A mesh without a policy has no audit topic.
        let is_done = node.guard().policy().revision() == 0
            || deliver(&node, &follower, denials).await.is_some();
        lost = if is_done { 0 } else { total };
        tokio::time::sleep(REPORT_INTERVAL).await;
    }
}

async fn deliver(node: &Node, follower: &PolicyFollower, denials: Denials) -> Option<()> {
    let Some(member) = follower.member() else {
        let to = follower.upstream(node)?;
        let json = serde_json::to_vec(&denials).ok()?;
        return node.system_request(to, SUBJECT, json.into()).await.ok().map(drop);
    };
    let Denials { distinct, suppressed: count } = denials;
    let mut events = Vec::from_iter(distinct.into_iter().map(AuditEvent::Denied));
    events.extend((count > 0).then_some(AuditEvent::Suppressed { count }));
    append(&member.log?, &events).await.ok()
}
