//! Shell: Deletes the topics that a failback has set aside in vain.
//!
//! `--replace` sets every topic aside. After a failover, most hold only records that the other
//! cluster had copied. The record of its promotion proves that, and is copied with its keys.
//!
//! An undo needs these topics, so they stay until the operator confirms the replacement with a
//! promotion. They go earlier if no topic has received anything that the other cluster lacks.

use std::collections::BTreeSet;

use zmesh_client::log::discarding;
use zmesh_mesh::Mesh;

use crate::kv::Kv;
use crate::log::scope::replaced_name;
use crate::log::{self, PAGE_ROWS_MAX, Topic, TopicView};
use crate::mirror::checkpoint::{self, Promoted};
use crate::mirror::checks::views;
use crate::mirror::{MirrorError, OPERATION_TIMEOUT, What, target};

/// The topics that a standby has set aside.
#[derive(Default)]
struct ReplacedTopics {
    duplicates: Vec<Topic>,
    has_others: bool,
}

/// Deletes the duplicates of a standby that has caught up.
pub(super) async fn delete(standby: &Mesh) -> Result<(), MirrorError> {
    ReplacedTopics::of(standby).await?.delete_duplicates().await
}

/// Like [`delete`], but only if every topic that was set aside is a duplicate.
pub(super) async fn delete_if_nothing_else(standby: &Mesh) -> Result<(), MirrorError> {
    let replaced = ReplacedTopics::of(standby).await?;
    if replaced.has_others { Ok(()) } else { replaced.delete_duplicates().await }
}

impl ReplacedTopics {
    async fn of(standby: &Mesh) -> Result<Self, MirrorError> {
        let store = Kv::new(standby).with_timeout(OPERATION_TIMEOUT);
        let mut replaced = Self::default();
        for (aside, view) in views(standby).await? {
            let Some(name) = replaced_name(&aside) else { continue };
            let record = store.get(checkpoint::promoted_key(&What::Topic(name.to_owned()))).await?;
            let record = record.map(|it| Promoted::of(&it.value)).unwrap_or_default();
            let topic = target::topic(standby, &aside);
            let copy = target::topic(standby, name);
            if was_copied(&topic, &view, &record).await? && !has_more(&topic, &copy).await? {
                replaced.duplicates.push(topic);
            } else {
                replaced.has_others = true;
            }
        }
        Ok(replaced)
    }

    async fn delete_duplicates(self) -> Result<(), MirrorError> {
        for topic in self.duplicates {
            discarding(topic.clone()).delete().await?;
            tracing::warn!(topic = topic.name(), "deleted: the other cluster had all its records");
        }
        Ok(())
    }
}

/// Whether a promotion that has left this `record` had all records of the topic.
async fn was_copied(
    topic: &Topic,
    view: &TopicView,
    record: &Promoted,
) -> Result<bool, MirrorError> {
    // The lookup tells the handle which topic it stands for.
    topic.view().await?;
    let copied = checkpoint::number_of(record.position.as_deref());
    let bookmark = topic.bookmark(copied).map(|it| it.to_string());
    let is_whole = record.is_of_standby && !record.is_partial && !record.is_undo;
    Ok(is_whole && bookmark.is_some() && bookmark == record.position && copied >= view.next)
}

/// Whether a topic has scheduled records, consumer groups or cursors that the copy lacks. The record
/// of a promotion says nothing about those.
async fn has_more(topic: &Topic, copy: &Topic) -> Result<bool, log::Error> {
    if target::view(copy).await?.is_none() {
        // The other cluster has deleted the topic.
        return Ok(topic.scheduled_count().await? > 0);
    }
    if !reader_names(topic).await?.is_subset(&reader_names(copy).await?) {
        return Ok(true);
    }
    let mut after = 0;
    loop {
        let page = topic.scheduled(after, PAGE_ROWS_MAX).await?;
        let Some(last) = page.last() else { return Ok(false) };
        let copied = copy.scheduled(after, PAGE_ROWS_MAX).await?;
        if !copied.starts_with(&page) {
            return Ok(true);
        }
        after = last.id;
    }
}

async fn reader_names(topic: &Topic) -> Result<BTreeSet<String>, log::Error> {
    let groups = target::groups(topic).await?.into_iter().map(|it| it.name);
    Ok(groups.chain(target::cursors(topic).await?.into_iter().map(|(name, _)| name)).collect())
}
