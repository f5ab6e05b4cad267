//! Shell: Reads and deletes the [held](super) records in the target's store, and notes their offsets.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use uuid::Uuid;
use zmesh_client::internals::*;

use super::{HeldKind, HeldLane, HeldName, HeldTail, is_released};
use crate::codec::Wire;
use crate::kv::whole::PinnedView;
use crate::kv::{Error, KeyRange, Kv, OPERATIONS_MAX, Operation, Txn};
use crate::log::relayed::Placements;
use crate::log::table::ListPlacements;
use crate::log::{self, Topic, request};
use crate::mirror::revisions::clear_range;
use crate::mirror::status::entries_of;

/// Reads the held records that a topic ending at offset `end` lacks, given keys at these revisions.
pub(in crate::mirror) async fn tail(
    view: &PinnedView,
    topic: &str,
    revisions: &BTreeMap<Uuid, u64>,
    end: u64,
) -> Result<HeldTail, Error> {
    let mut rows = view.rows([KeyRange::prefix(HeldKind::Released.prefix())]);
    let mut released = BTreeSet::new();
    while let Some(row) = rows.next().await? {
        released.extend(is_released(&row.key, revisions).then_some(row.value));
    }
    let mut lanes = BTreeMap::<Uuid, HeldLane>::new();
    let mut rows =
        view.rows(HeldKind::OF_TOPICS.map(|kind| KeyRange::prefix(kind.of_topic(topic))));
    while let Some(row) = rows.next().await? {
        if let Some(name) = HeldName::parse(&row.key).filter(|_| !released.contains(&row.key)) {
            lanes.entry(name.cluster).or_default().add(&name, row)?;
        }
    }
    let mut tail = HeldTail::default();
    for (cluster, lane) in lanes {
        if let Some(revision) = revisions.get(&cluster) {
            lane.add_to(&mut tail, cluster, *revision, end)?;
        }
    }
    Ok(tail)
}

/// The topics for which entries are held.
pub(in crate::mirror) async fn topics(view: &PinnedView) -> Result<BTreeSet<String>, Error> {
    let mut topics = BTreeSet::new();
    for kind in [HeldKind::Entries, HeldKind::Delayed, HeldKind::Scheduled] {
        let mut rest = KeyRange::prefix(kind.prefix());
        while let Some(name) =
            view.rows([rest.clone()]).next().await?.and_then(|it| HeldName::parse(&it.key))
        {
            rest.start = KeyRange::prefix(kind.of_topic(&name.topic)).end;
            topics.insert(name.topic);
        }
    }
    Ok(topics)
}

/// Deletes the held entries that a copy ending at offset `end` already has. The latest placements
/// that prove this are kept.
pub(in crate::mirror) async fn trim(store: &Kv, topic: &str, end: u64) -> Result<(), Error> {
    let mut lanes = BTreeMap::<Uuid, HeldLane>::new();
    let mut placed = Vec::new();
    for entry in entries_of(store, HeldKind::Placements.of_topic(topic)).await? {
        let Some(name) = HeldName::parse(&entry.key) else { continue };
        lanes.entry(name.cluster).or_default().add(&name, entry.clone())?;
        placed.push((name, entry.key));
    }
    let is_copied = |name: &HeldName, margin: u128| {
        lanes.get(&name.cluster).is_some_and(|lane| name.last + margin <= lane.copied(end))
    };
    let mut keys = if lanes.is_empty() {
        Vec::new()
    } else {
        names(store, HeldKind::Entries.of_topic(topic)).await?
    };
    keys.retain(|key| HeldName::parse(key).is_some_and(|name| is_copied(&name, 0)));
    keys.extend(placed.into_iter().filter(|(name, _)| is_copied(name, 1)).map(|(_, key)| key));
    let scheduled = names(store, HeldKind::Scheduled.of_topic(topic)).await?.into_iter();
    keys.extend(
        scheduled.filter(|key| HeldName::parse(key).is_some_and(|it| it.last < end.into())),
    );
    delete(store, keys).await
}

/// Deletes the delayed entries that were released before the keys reached these revisions.
pub(in crate::mirror) async fn forget_released(
    store: &Kv,
    revisions: &BTreeMap<Uuid, u64>,
) -> Result<(), Error> {
    let marks = entries_of(store, HeldKind::Released.prefix()).await?.into_iter();
    let marks = marks.filter(|it| {
        is_released(&it.key, revisions) && it.value.starts_with(super::PREFIX.as_bytes())
    });
    delete(store, marks.flat_map(|it| [it.value, it.key]).collect()).await
}

/// Deletes everything that is held for a topic.
pub(in crate::mirror) async fn clear(store: &Kv, topic: &str) -> Result<(), Error> {
    for kind in HeldKind::OF_TOPICS {
        clear_range(store, &KeyRange::prefix(kind.of_topic(topic))).await?;
    }
    Ok(())
}

/// Asks a topic at which offsets it has appended the entries of the store `source` that follow the
/// sequence number `after`.
pub(in crate::mirror) async fn placements(
    topic: &Topic,
    source: u64,
    after: u128,
) -> Result<Placements, log::Error> {
    let query = ListPlacements { topic: topic.name_bytes().try_into()?, source, after };
    request::query(&*topic.client().await?, query).await
}

/// The write that notes placements.
pub(in crate::mirror) fn note(topic: &str, cluster: Uuid, placements: &Placements) -> Operation {
    let first = placements.appends.first().map_or(placements.through, |(before, _)| *before);
    Operation::set(
        HeldKind::Placements.key(topic, cluster, first, placements.through),
        placements.to_bytes(),
    )
}

/// The keys with a prefix.
pub(in crate::mirror) async fn names(store: &Kv, prefix: String) -> Result<Vec<Bytes>, Error> {
    let mut pages = store.list(KeyRange::prefix(prefix)).keys_only().pages();
    let mut names = Vec::new();
    while let Some(page) = pages.next().await? {
        names.extend(page.entries.into_iter().map(|entry| entry.key));
    }
    Ok(names)
}

/// Deletes keys in this order.
pub(in crate::mirror) async fn delete(store: &Kv, keys: Vec<Bytes>) -> Result<(), Error> {
    for keys in keys.chunks(OPERATIONS_MAX) {
        keys.iter().cloned().map(Operation::clear).fold(store.txn(), Txn::then).await?;
    }
    Ok(())
}
