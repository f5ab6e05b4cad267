//! Shell: Topics that were set aside instead of being deleted.
//!
//! ```text
//! NAME.replaced-N     what the topic was before a mirror replaced it
//! NAME.undone-N       the mirror's copy, after that was undone
//! ```
//!
//! `N` increases each time. It skips numbers, because a topic can be renamed only within its Raft
//! group, which depends on its name.

use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_mesh::Mesh;

use super::checkpoint::{self, Promoted};
use super::{MirrorError, What, target};
use crate::kv::command::outbox::Lane;
use crate::kv::outbox::{DELAYED, entry_rows};
use crate::kv::whole::PinnedView;
use crate::kv::{KeyRange, Kv};
use crate::log::control::MirrorAction;
use crate::log::scope::{REPLACED, UNDONE};
use crate::log::{
    Error, Log, NAME_BYTES_MAX, RECORD_BYTES_MAX, ReadLimits, Topic, TopicOptions, TopicView,
    group_of,
};

/// The longest name that leaves space for a suffix.
const STEM_BYTES_MAX: usize = NAME_BYTES_MAX - 32;

/// The topics that were set aside from one name.
pub(super) struct Siblings {
    name: String,
    raft_groups: u16,
    /// The number and name of the latest.
    latest: Option<(u32, String)>,
}

impl Siblings {
    pub(super) async fn of(log: &Log, name: &str) -> Result<Self, Error> {
        let prefix = format!("{}.", stem(name));
        let raft_groups = log.group_count().await?;
        let mut latest = None;
        for kind in [REPLACED, UNDONE] {
            let prefix = format!("{prefix}{kind}-");
            let siblings = log.topics(&prefix, "", None).await?;
            let numbered = siblings.into_iter().filter_map(|(sibling, _)| {
                let is_near = group_of(&sibling, raft_groups) == group_of(name, raft_groups);
                let number = sibling.strip_prefix(&prefix)?.parse::<u32>().ok()?;
                is_near.then_some((number, sibling))
            });
            latest = latest.max(numbered.max());
        }
        Ok(Self { name: name.to_owned(), raft_groups, latest })
    }

    /// The name of the topic that the latest replacement set aside, unless that replacement was
    /// undone.
    pub(super) fn replaced(&self) -> Option<String> {
        let (number, name) = self.latest.clone()?;
        (name == self.sibling(REPLACED, number.into())).then_some(name)
    }

    /// The name under which the next replacement sets the topic aside.
    pub(super) fn next_replaced(&self) -> String {
        self.unused(REPLACED)
    }

    /// Renames the topic `from` to the original name, and sets aside the topic that has that name.
    /// Returns the restored topic, and the new name of the displaced one, if there was one.
    pub(super) async fn restore(
        &self,
        topic: &Topic,
        from: &str,
    ) -> Result<(TopicView, Option<String>), Error> {
        let id = target::view(topic).await?.map(|view| view.id);
        let aside = self.unused(UNDONE);
        let action =
            MirrorAction::Restore { from: from.to_owned().into(), aside: aside.clone().into() };
        Ok((target::change(topic, id.unwrap_or(0), action).await?, id.map(|_| aside)))
    }

    /// The next name of this kind that belongs to the topic's Raft group.
    fn unused(&self, kind: &str) -> String {
        let first = self.latest.as_ref().map_or(1, |(number, _)| u64::from(*number) + 1);
        let wanted = group_of(&self.name, self.raft_groups);
        let mut names = (first..u64::MAX).map(|number| self.sibling(kind, number));
        names.find(|name| group_of(name, self.raft_groups) == wanted).unwrap_or_default()
    }

    fn sibling(&self, kind: &str, number: u64) -> String {
        format!("{}.{kind}-{number}", stem(&self.name))
    }
}

/// Makes `restored` skip the offsets that `present` has used. `present` accepts no more records
/// until it is renamed or promoted.
pub(super) async fn skip_used(present: &Topic, restored: &Topic) -> Result<(), Error> {
    if target::view(present).await?.is_none() {
        return Ok(());
    }
    target::mark(present).store(0).await?;
    let next = present.view().await?.next;
    let id = restored.view().await?.id;
    // Only a mirror can skip offsets.
    target::mark(restored).store(0).await?;
    target::count(restored, id, MirrorAction::Promote { next }).await.map(drop)
}

/// Moves the outbox's pending records for a replaced topic to the topic `aside`.
///
/// They belong to the history of the replaced topic. If they stayed in the outbox, a promotion
/// would append them to the copy, and repeat work that the other cluster has done. A standby keeps
/// the scheduled records for an undo, so it passes false for `moves_scheduled`.
#[erased]
pub(super) async fn move_waiting(
    store: &Kv,
    topic: &Topic,
    aside: &str,
    moves_scheduled: bool,
) -> Result<(), MirrorError> {
    let name = topic.name();
    let aside = target::topic(store.client().node(), aside);
    let has_scheduled = moves_scheduled && store.scheduled_counts().await?.contains_key(name);
    if !has_scheduled && store.pending_records(name).limit(1).await?.is_empty() {
        return Ok(());
    }
    let (view, pin) = PinnedView::pinned(store).await?;
    let delayed = if has_scheduled { KeyRange::prefix(DELAYED) } else { KeyRange::key(DELAYED) };
    let mut rows = view.rows([entry_rows(&Lane::records(topic.name_bytes()), 0), delayed]);
    let mut moved = 0;
    // Nobody consumes a topic that was set aside, so a full queue would stay full.
    if aside.queue_status().await?.is_full {
        let options = aside.view().await?.options;
        aside.configure(TopicOptions { bytes: None, records: None, ..options }).await?;
    }
    while let Some(row) = rows.next().await? {
        let entry = crate::kv::lane_entry(&row)?;
        if let Some(parcel) = entry.parcel().filter(|it| it.topic == name) {
            let records = parcel.decode_records().map_err(Error::from)?;
            let mut appended = aside.append_batch(records.clone()).await;
            // The records may have waited in the outbox because the topic's options refuse them.
            if let Err(Error::Refused(_)) = appended {
                let record_bytes_max = u32::try_from(RECORD_BYTES_MAX).unwrap_or(u32::MAX);
                aside
                    .configure(TopicOptions { record_bytes_max, ..TopicOptions::default() })
                    .await?;
                appended = aside.append_batch(records).await;
            }
            moved += appended?.count;
        }
    }
    pin.release().await;
    store.discard_pending(name, view.revision.number).await?;
    if has_scheduled {
        store.discard_scheduled(name).await?;
    }
    tracing::warn!(topic = aside.name(), moved, "set aside the records that waited in the store");
    Ok(())
}

/// Appends the records of `copy` from an offset on to `restored`.
pub(super) async fn append_later(copy: &Topic, from: u64, restored: &Topic) -> Result<(), Error> {
    let view = copy.view().await?;
    let mut offset = from.max(view.first);
    while offset < view.next {
        let (page, headers) = copy.read_with_headers(offset, ReadLimits::PAGE).await?;
        offset = page.records.last().map_or(view.next, |last| last.offset + 1);
        for (stored, headers) in page.records.into_iter().zip(headers) {
            restored.append(stored.record.with_headers(headers)).await?;
        }
    }
    Ok(())
}

/// Sets a topic aside, and puts an empty topic in its place that accepts no records, so that new
/// records stay in the outbox. Returns the new name of the old topic, and the id of the empty one.
pub(super) async fn fence(
    store: &Kv,
    topic: &Topic,
    view: &TopicView,
) -> Result<(String, u64), MirrorError> {
    let aside = Siblings::of(&Log::new(store.client().node()), topic.name()).await?.next_replaced();
    // Only the action that begins a mirror can rename a topic.
    let action = MirrorAction::Begin { aside: Some(aside.clone().into()), options: view.options };
    let empty = target::change(topic, view.id, action).await?;
    move_waiting(store, topic, &aside, false).await?;
    Ok((aside, empty.id))
}

/// Sets a topic aside without leaving another in its place, and returns its new name.
pub(super) async fn retire(
    store: &Kv,
    topic: &Topic,
    view: &TopicView,
) -> Result<String, MirrorError> {
    let (aside, empty) = fence(store, topic, view).await?;
    let topic = target::topic(store.client().node(), topic.name());
    target::count(&topic, empty, MirrorAction::Promote { next: 0 }).await?;
    topic.delete().await?;
    Ok(aside)
}

/// Shortens a name so that a suffix fits, and keeps it distinct.
fn stem(name: &str) -> String {
    match name.get(..STEM_BYTES_MAX - 9).filter(|_| name.len() > STEM_BYTES_MAX) {
        Some(start) => format!("{start}-{:08x}", crc32c::crc32c(name.as_bytes())),
        None => name.to_owned(),
    }
}

/// Describes what the target's topic holds, for the operator who replaces it.
#[erased]
pub(super) async fn describe(
    source: &Mesh,
    topic: &Topic,
    view: &TopicView,
) -> Result<String, MirrorError> {
    let mut text = match count(topic, view).await? {
        0 => format!("no records (next offset {})", view.next),
        records => format!("{records} records at offsets {} to {}", view.first, view.next - 1),
    };
    // After a failover, the present source has recorded how much of this topic it had copied.
    let promoted = Kv::new(source)
        .get(checkpoint::promoted_key(&What::Topic(topic.name().to_owned())))
        .await?;
    let Promoted { position, tail, is_of_standby, .. } =
        promoted.map(|entry| Promoted::of(&entry.value)).unwrap_or_default();
    let copied = checkpoint::number_of(position.as_deref());
    if position.is_some()
        && position == topic.bookmark(copied).map(|it| it.to_string())
        && copied.max(view.first) < view.next
    {
        let from = copied.max(view.first);
        let to = view.next - 1;
        text = format!("{text}, of which offsets {from} to {to} never reached the other cluster");
        if is_of_standby {
            text += ", which appends itself those that were already scheduled or emitted";
        } else if tail.is_some() {
            text += ", except those that its keys had emitted, which it has at later offsets";
        }
    }
    if let scheduled @ 1.. = topic.scheduled_count().await? {
        text = format!("{text}; {scheduled} scheduled records");
    }
    let cursors = target::cursors(topic).await?;
    let groups = target::groups(topic).await?;
    let cursors = list(cursors.iter().map(|(name, offset)| format!("{name} at {offset}")));
    let groups = list(groups.iter().map(|group| format!("{} at {}", group.name, group.floor)));
    Ok(format!("{text}; cursors: {cursors}; consumer groups: {groups}"))
}

/// Counts a topic's records. They are read only if their offsets have gaps.
async fn count(topic: &Topic, view: &TopicView) -> Result<u64, Error> {
    let mut pages = target::RecordPages::new(topic, view.first..view.next);
    let mut records = 0;
    while let Some(page) = pages.next().await? {
        if !page.gaps {
            return Ok(page.end.saturating_sub(page.first));
        }
        records += page.records.len() as u64;
    }
    Ok(records)
}

fn list(items: impl Iterator<Item = String>) -> String {
    items.reduce(|all, item| format!("{all}, {item}")).unwrap_or_else(|| "none".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{GROUPS_MAX, is_name};

    #[test]
    fn sibling_has_a_valid_name_in_the_same_raft_group() {
        for name in ["orders".to_owned(), "n".repeat(STEM_BYTES_MAX), "n".repeat(NAME_BYTES_MAX)] {
            for raft_groups in 1..=GROUPS_MAX {
                let latest = Some((u32::MAX, String::new()));
                let sibling = Siblings { name: name.clone(), raft_groups, latest }.unused(REPLACED);
                assert!(is_name(sibling.as_bytes()), "{sibling}");
                assert_eq!(group_of(&sibling, raft_groups), group_of(&name, raft_groups));
            }
        }
    }
}
