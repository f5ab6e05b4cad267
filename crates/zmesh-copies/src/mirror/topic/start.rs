//! Shell: Decides whether a topic mirror resumes, begins or replaces the target's topic.

use zmesh_base::erased;

use crate::kv::{Condition, Kv, Operation, Revision};
use crate::log::control::{GUARDED, MirrorAction};
use crate::log::{Bookmark, Error, Log, Refusal, Topic, TopicOptions, TopicView};
use crate::mirror::checkpoint::{self, MirrorCheckpoint, OutboxCheckpoint};
use crate::mirror::checks::{Clusters, check_start, first_contact};
use crate::mirror::{
    Mirror, MirrorError, OPERATION_TIMEOUT, REPORT_INTERVAL, aside, outbox, target,
};
use crate::subjects::index_of;
use zmesh_client::internals::*;

/// A copy that is ready for records.
pub(super) struct StartedCopy {
    /// The bookmark that identifies the source topic, and that topic's state.
    pub(super) origin: Bookmark,
    pub(super) source: TopicView,
    pub(super) copy: TopicView,
}

/// Makes the target's topic a mirror of the source's, unless it is one.
#[erased]
pub(super) async fn start(
    mirror: &Mirror,
    store: &Kv,
    source: &Topic,
    topic: &Topic,
) -> Result<StartedCopy, MirrorError> {
    let what = || mirror.what.clone();
    let clusters = first_contact(mirror, Clusters::of_mirror(mirror)).await?;
    clusters.check_distinct(mirror)?;
    let used = check_target(mirror, topic).await?;
    let found = target::view(source).await?.zip(source.bookmark(0));
    let Some((view, origin)) = found else {
        let would_replace = used.is_some() && mirror.may_replace();
        return Err(if would_replace { MirrorError::SourceEmpty(what()) } else { missing(mirror) });
    };
    check_unindexed(mirror, source).await?;
    let former = match used {
        Some(_) => copied_from(mirror, store, topic).await?,
        None => None,
    };
    if let Some(copy) = used.filter(|_| former == Some(origin)) {
        // The copy was read first, and both ends include the offsets that were skipped.
        if view.next < copy.next {
            record_rewound(mirror, store).await?;
        }
        let stored = store.get(checkpoint::key(&mirror.what)).await?;
        let stored = stored.as_ref().map(MirrorCheckpoint::of).transpose()?;
        if stored.is_none_or(|checkpoint| !checkpoint.is_rewound) {
            return Ok(StartedCopy { origin, source: view, copy });
        }
        if !mirror.may_replace() {
            return Err(mirror.rewound());
        }
    }
    check_start(mirror, &clusters).await?;
    let mut aside = None;
    let copy = match used {
        None => begin(mirror, topic, view.options).await?,
        Some(old) if mirror.may_replace() => {
            let (copy, name) = replace(mirror, topic, &old, &view).await?;
            aside = Some(name);
            copy
        }
        Some(old) => {
            let contents = aside::describe(&mirror.source, topic, &old).await?;
            tracing::warn!(what = %mirror.what, "replacing the topic would set aside {contents}");
            return Err(former.map_or_else(
                || MirrorError::InUse(what()),
                |former| other_source(mirror, former, origin),
            ));
        }
    };
    // The topic comes first: a checkpoint of the new source must never describe the old records.
    let position = Some(origin.at(view.first).to_string());
    let end = view.next;
    let told = mirror.now();
    let is_catching_up = view.first < view.next;
    let lacks_scheduled = source.scheduled_count().await? > 0;
    let checkpoint = MirrorCheckpoint {
        position,
        end,
        told,
        is_catching_up,
        lacks_scheduled,
        outbox: first_notes(mirror, store, source, &copy).await?,
        ..MirrorCheckpoint::default()
    };
    if !store_first(mirror, store, &checkpoint).await? {
        target::mark(topic).clear().await?;
        return Err(MirrorError::Ended(what()));
    }
    if let Some(aside) = aside {
        aside::move_waiting(store, topic, &aside, true).await?;
    }
    Ok(StartedCopy { origin, source: view, copy })
}

/// Checks that the target can hold the copy. Returns the state of its topic, if that was used.
async fn check_target(mirror: &Mirror, topic: &Topic) -> Result<Option<TopicView>, MirrorError> {
    let used = target::used(topic).await?;
    if used.is_none() {
        check_unindexed(mirror, topic).await?;
    }
    Ok(used)
}

/// Stores the first checkpoint. Returns false if the topic was promoted.
async fn store_first(
    mirror: &Mirror,
    store: &Kv,
    first: &MirrorCheckpoint,
) -> Result<bool, MirrorError> {
    let write = Operation::set(checkpoint::key(&mirror.what), first.to_bytes());
    let is_wanted = Condition::absent(checkpoint::promoted_key(&mirror.what));
    Ok(store.txn().when(is_wanted).then(write).await?.unmet.is_none())
}

/// The first outbox notes of a new copy. They relate it to the keys of its source, so that a
/// promotion knows which records it lacks.
async fn first_notes(
    mirror: &Mirror,
    target: &Kv,
    source: &Topic,
    copy: &TopicView,
) -> Result<OutboxCheckpoint, MirrorError> {
    // A copy without records begins again at every start, so it keeps its earlier notes.
    if let Some(entry) = target.get(checkpoint::key(&mirror.what)).await? {
        let MirrorCheckpoint { position, outbox, is_rewound, .. } = MirrorCheckpoint::of(&entry)?;
        let origin = position.and_then(|it| it.parse::<Bookmark>().ok()).map(|it| it.at(0));
        if origin == source.bookmark(0) && outbox.copy_id == copy.id && !is_rewound {
            return Ok(outbox);
        }
    }
    let store = Kv::new(&mirror.source).with_timeout(REPORT_INTERVAL);
    // A topic mirrored without keys needs neither the source's store nor the right to read it.
    let Ok(store_id) = outbox::store_id(&store).await else {
        return Ok(OutboxCheckpoint::default());
    };
    Ok(OutboxCheckpoint {
        through: Some(Revision { cluster: store.client().cluster(), number: 0 }.to_string()),
        copy_id: copy.id,
        unguarded_through: Some(0),
        is_unused: store_id.is_none(),
        ..OutboxCheckpoint::default()
    })
}

/// Records that the source is behind the copy, so that the mirror does not resume when the source
/// has given those offsets to other records.
pub(super) async fn record_rewound(mirror: &Mirror, store: &Kv) -> Result<(), MirrorError> {
    let key = checkpoint::key(&mirror.what);
    let Some(stored) = store.get(key.clone()).await? else { return Ok(()) };
    let checkpoint = MirrorCheckpoint { is_rewound: true, ..MirrorCheckpoint::of(&stored)? };
    let is_same = Condition::revision(key.clone(), stored.revision);
    match store.txn().when(is_same).then(Operation::set(key, checkpoint.to_bytes())).await?.unmet {
        Some(_) => Err(MirrorError::Overtaken),
        None => Ok(()),
    }
}

/// Checks that the source has the topic, and that it can be mirrored by itself.
pub(in crate::mirror) async fn check_can_begin(
    mirror: &Mirror,
    name: &str,
) -> Result<(), MirrorError> {
    let source = target::topic(&mirror.source, name);
    target::view(&source).await?.ok_or_else(|| missing(mirror))?;
    check_unindexed(mirror, &source).await
}

/// Refuses a topic with a subject index. The mirror reads as a client does, so it would not see
/// which records the index removes.
pub(super) async fn check_unindexed(mirror: &Mirror, topic: &Topic) -> Result<(), MirrorError> {
    index_of(topic).await?.map_or(Ok(()), |_| Err(MirrorError::Indexed(mirror.what.clone())))
}

/// Protects a mirror that an earlier release began from being trimmed or deleted.
pub(super) async fn guard(topic: &Topic) -> Result<(), Error> {
    match target::mark(topic).store_if(Some(0), GUARDED).await {
        Err(Error::Refused(Refusal::CursorMismatch { .. })) => Ok(()),
        stored => stored,
    }
}

pub(super) fn missing(mirror: &Mirror) -> MirrorError {
    MirrorError::SourceMissing(mirror.what.clone())
}

fn other_source(mirror: &Mirror, former: Bookmark, present: Bookmark) -> MirrorError {
    let [former, present] = [former, present].map(|bookmark| bookmark.to_string());
    let reason = if checkpoint::cluster_of(&former) == checkpoint::cluster_of(&present) {
        "the source's topic was deleted and recreated"
    } else {
        "the source is another cluster"
    };
    MirrorError::OtherSource { what: mirror.what.clone(), reason: reason.to_owned() }
}

/// Returns the source of the target's topic, at offset 0, if it is a mirror.
async fn copied_from(
    mirror: &Mirror,
    store: &Kv,
    topic: &Topic,
) -> Result<Option<Bookmark>, MirrorError> {
    let stored = store.get(checkpoint::key(&mirror.what)).await?;
    let stored = stored.as_ref().map(MirrorCheckpoint::of).transpose()?;
    let position = stored.and_then(|checkpoint| checkpoint.position);
    let origin = position.and_then(|position| position.parse::<Bookmark>().ok());
    Ok(target::mark(topic).load().await?.and(origin).map(|origin| origin.at(0)))
}

/// Marks a topic that is missing or never had a record.
async fn begin(
    mirror: &Mirror,
    topic: &Topic,
    options: TopicOptions,
) -> Result<TopicView, MirrorError> {
    match target::change(topic, 0, MirrorAction::Begin { aside: None, options }).await {
        Err(Error::Refused(Refusal::OffsetMismatch { .. })) => {
            Err(MirrorError::InUse(mirror.what.clone()))
        }
        // The handle must refer to the new topic, also if it has seen an earlier one.
        begun => Ok(begun.and(topic.view().await)?),
    }
}

/// Sets the target's topic aside, and logs what it holds. Returns the empty copy, and the new name
/// of the old topic.
async fn replace(
    mirror: &Mirror,
    topic: &Topic,
    old: &TopicView,
    source: &TopicView,
) -> Result<(TopicView, String), MirrorError> {
    // A source that never had a record was probably created by a stray consumer.
    if source.next == 0
        && target::used(&target::topic(&mirror.source, topic.name())).await?.is_none()
    {
        return Err(MirrorError::SourceEmpty(mirror.what.clone()));
    }
    let name = topic.name();
    check_can_begin(mirror, name).await?;
    let contents = aside::describe(&mirror.source, topic, old).await?;
    let log = Log::new(&mirror.target).with_timeout(OPERATION_TIMEOUT);
    let siblings = aside::Siblings::of(&log, name).await?;
    let aside = siblings.next_replaced();
    tracing::warn!(
        what = %mirror.what,
        "replacing the target's topic, which has {contents}. It is kept as topic {aside} until you \
         delete that, and `zmesh mirror undo --topic {name}` brings it back"
    );
    let action = MirrorAction::Begin { aside: Some(aside.clone().into()), options: source.options };
    target::change(topic, old.id, action).await?;
    Ok((topic.view().await?, aside))
}
