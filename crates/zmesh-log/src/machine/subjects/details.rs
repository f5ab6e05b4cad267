//! Reads and restores the [details](IndexDetail) of a subject index, for a dump.
//!
//! Pure and deterministic. Restoring a detail again changes nothing.

use std::ops::Bound;

use bytes::Bytes;

use crate::log::Refusal;
use crate::log::subjects::details::{
    DETAIL_IDS_MAX, DETAIL_ITEMS_MAX, DetailKey, DumpedId, IndexDetail,
};
use crate::log::table::{GetDetail, RestoreDetail};
use crate::machine::LogMachine;
use crate::subjects::{IdHash, PurgeRule, StoredSubject, SubjectIndex};

impl LogMachine {
    pub(in crate::machine) fn detail(
        &self,
        query: GetDetail,
    ) -> Result<Option<IndexDetail>, Refusal> {
        let (topic, SubjectIndex { head, rows, ids, expired, .. }) =
            self.indexed(&query.topic, 0)?;
        Ok(match query.key {
            DetailKey::Head => Some(IndexDetail::Head {
                created: head.created,
                last_time: head.last_time,
                last_id: head.last_id.clone(),
            }),
            DetailKey::Ids(offsets) => {
                let ids = ids.since(offsets.start).take_while(|id| id.offset < offsets.end);
                let ids =
                    ids.map(|id| DumpedId { hash: id.hash.0, offset: id.offset, time: id.time });
                first_items(ids, DETAIL_IDS_MAX).map(IndexDetail::Ids)
            }
            DetailKey::Dues { time, offset } => {
                let dues = rows.dues.range((Bound::Excluded((time, offset)), Bound::Unbounded));
                first_items(dues.copied(), DETAIL_ITEMS_MAX).map(IndexDetail::Dues)
            }
            DetailKey::Expired(after) => {
                let from = after
                    .map_or(Bound::Unbounded, |it| Bound::Excluded(StoredSubject(it[..].into())));
                let all =
                    expired.range((from, Bound::Unbounded)).map(|it| Bytes::copy_from_slice(&it.0));
                first_items(all, DETAIL_ITEMS_MAX).map(IndexDetail::Expired)
            }
            DetailKey::Purge(skipped) => {
                // The others start again when the options are restored.
                let mut purges = head.purges.iter().filter(|it| it.rule == PurgeRule::All);
                let purge = purges.nth(skipped as usize).cloned();
                purge.map(|it| IndexDetail::Purge { filter: it.filter, offsets: it.offsets })
            }
            DetailKey::Group(name) => {
                topic.groups.history(&name).map(|history| IndexDetail::Group { name, history })
            }
        })
    }

    pub(in crate::machine) fn restore_detail(
        &mut self,
        command: RestoreDetail,
    ) -> Result<(), Refusal> {
        let RestoreDetail { topic: name, id, detail } = command;
        let end = self.indexed(&name, id)?.0.end();
        let wall = self.wall();
        if !matches!(detail, IndexDetail::Group { .. }) {
            self.mirror(&name, id)?;
        }
        self.with(&name, |topic| {
            let Some(mut edit) = topic.edit(wall) else { return };
            let SubjectIndex { head, rows, ids, expired, .. } = &mut *edit.index;
            match detail {
                IndexDetail::Head { created, last_time, last_id } => {
                    head.created = created;
                    head.last_id = Bytes::copy_from_slice(&last_id);
                    head.last_time = head.last_time.max(last_time.min(wall));
                }
                IndexDetail::Ids(all) => {
                    all.iter().for_each(|id| {
                        ids.push(IdHash(id.hash).seen(id.offset, id.time.min(wall)))
                    });
                }
                IndexDetail::Dues(all) => {
                    for (due, offset) in all {
                        if rows.get(offset).is_some_and(|row| row.due != due) {
                            rows.set_due(offset, due);
                        }
                    }
                }
                IndexDetail::Expired(all) => {
                    head.unmarked_since = wall;
                    let absent = all.iter().filter(|subject| rows.id(subject).is_none());
                    absent.for_each(|subject| expired.insert(StoredSubject(subject[..].into())));
                }
                IndexDetail::Purge { filter, offsets } => {
                    edit.purge(
                        PurgeRule::All,
                        filter,
                        offsets.start.min(end)..offsets.end.min(end),
                    );
                }
                IndexDetail::Group { name, history } => edit.groups.restore_history(&name, history),
            }
        })
    }
}

fn first_items<T>(items: impl Iterator<Item = T>, limit: usize) -> Option<Vec<T>> {
    Some(Vec::from_iter(items.take(limit))).filter(|it| !it.is_empty())
}
