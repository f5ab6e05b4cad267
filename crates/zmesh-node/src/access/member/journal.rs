//! Shell: Appends the journal of policy changes to the audit topic, each change once.

use zmesh_base::erased;
use zmesh_client::log::{self, Log, Topic};
use zmesh_commands::kv::command::policy::PolicyChange;
use zmesh_commands::log::{Refusal, TopicView};
use zmesh_protocol::access::AUDIT_TOPIC;

use crate::access::audit::{AuditEvent, create, encode};

/// Appends the changes of the journal that the topic lacks. It may have some, because a leader can
/// fail between its append and the removal of the changes from the journal.
#[erased]
pub(super) async fn append_changes(log: &Log, journal: &[PolicyChange]) -> Result<(), log::Error> {
    let topic = log.topic(AUDIT_TOPIC).existing();
    let view = match topic.view().await {
        Err(log::Error::Refused(Refusal::TopicUnknown)) => create(&topic).await?,
        view => view?,
    };
    let recorded = latest_changes(&topic, &view).await?;
    let new = unrecorded(journal, &recorded).iter();
    let records = Vec::from_iter(new.map(|change| encode(&AuditEvent::Changed(change.clone()))));
    if !records.is_empty() {
        // The expected offset excludes a late append of the previous leader.
        topic.append_at(view.next, &records).await?;
    }
    Ok(())
}

/// The changes on the last page of the topic that has any.
async fn latest_changes(topic: &Topic, view: &TopicView) -> Result<Vec<PolicyChange>, log::Error> {
    const PAGE_RECORDS: u32 = 256;
    let limits = log::ReadLimits { records: PAGE_RECORDS, ..log::ReadLimits::default() };
    let mut found = Vec::new();
    let mut end = view.next;
    while found.is_empty() && end > view.first {
        let start = end.saturating_sub(PAGE_RECORDS.into()).max(view.first);
        let mut from = start;
        while from < end {
            let records = topic.read(from, limits).await?.records;
            from = records.last().map_or(end, |last| last.offset + 1);
            for stored in records {
                if let Ok(AuditEvent::Changed(it)) = serde_json::from_slice(&stored.record.value) {
                    found.push(it);
                }
            }
        }
        end = start;
    }
    Ok(found)
}

/// The part of the journal after its last recorded change. A recovery can reuse a revision, so whole
/// changes are compared.
fn unrecorded<'a>(journal: &'a [PolicyChange], recorded: &[PolicyChange]) -> &'a [PolicyChange] {
    let last = journal.iter().rposition(|change| recorded.contains(change));
    &journal[last.map_or(0, |last| last + 1)..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_leader_skips_the_changes_that_are_recorded() {
        let change = |revision: u64, time: u64| {
            let json = serde_json::json!({ "revision": revision, "time": time, "by": "ops", "differences": [] });
            serde_json::from_value::<PolicyChange>(json).unwrap()
        };
        let journal = [change(6, 60), change(7, 70)];
        assert_eq!(unrecorded(&journal, &[change(5, 50), change(6, 60)]), &journal[1..]);
        assert!(unrecorded(&journal, &journal).is_empty());
        assert_eq!(
            unrecorded(&journal, &[change(7, 1)]),
            journal,
            "a recovery reused the revision"
        );
    }
}
