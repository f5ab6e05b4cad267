//! `zmesh kv clear --prefix`.
//!
//! This is one write. Below feature level 4, a large prefix takes several: whatever could refuse a
//! later one is checked before the first, and a failure in between reports what is already deleted.

use bytes::Bytes;
use serde_json::json;
use zmesh::ErrorCode;
use zmesh::kv::{KeyRange, Operation, PAGE_BYTES_MAX, StepResult};
use zmesh::replica::Acks;
use zmesh_server::kv::layout::{Header, header_rows};
use zmesh_server::kv::mirror::{MARKS, is_of_system};

use super::review::{Review, preview};
use super::{Fenced, StoreSession, print};
use crate::cli::Context;
use crate::cli::output::failure::{Exit, Failure};

const BEYOND_HISTORY: &str =
    ", more than the history holds: it cannot be undone, and watches may fail with COMPACTED";
/// The prefixes of the keys that record mirrors and what they replaced.
const MIRROR_STATE: [&[u8]; 3] = [MARKS, b"_mirror/topics/", b"_mirror/undo/"];

/// Deletes all keys with a prefix, and prints how many.
pub(super) async fn clear(
    store: &mut StoreSession,
    prefix: &Bytes,
    fenced: &Fenced,
    acks: Acks,
    review: &Review,
    context: &Context,
) -> Result<(), Failure> {
    refuse_mirror_state(store, prefix).await?;
    refuse_mirrored(store, prefix).await?;
    let range = KeyRange::prefix(prefix.clone());
    let usage = store.read(store.kv().usage()).await?;
    let count = store.read(store.kv().count(range.clone())).await?;
    let is_final = count > usage.state.limits.history_changes_max;
    let effect = format!("deletes {count} keys{}", if is_final { BEYOND_HISTORY } else { "" });
    if review.dry_run {
        return preview(&effect, json!({ "keys": count }), context);
    }
    if is_final {
        store.confirm(review, &effect)?;
    } else if prefix.is_empty()
        && let Some(loss) = loss_of_everything(store).await?
    {
        store.confirm(review, &loss)?;
    }
    let is_atomic = usage.unix_ms().is_some();
    let mut keys = 0;
    let mut first = None;
    let revision = loop {
        let kv = store.fenced_kv(fenced).with_acks(acks);
        let mut clear = if is_atomic {
            kv.txn().then_clear_all(range.clone())
        } else {
            kv.txn().then(Operation::ClearRange { range: range.clone() })
        };
        if let Some(fence) = &fenced.fence {
            clear = clear.fenced_by(fence);
        }
        let settled = store.write(&kv, clear).await.map_err(|failure| match first {
            Some(first) => incomplete(failure, keys, first),
            None => failure,
        })?;
        let Some(StepResult::ClearedRange { cleared, has_more }) = settled.results.first() else {
            break settled.revision;
        };
        keys += u64::from(*cleared);
        first = first.or_else(|| (*cleared > 0).then_some(settled.revision));
        if !has_more {
            break settled.revision;
        }
    };
    if !is_atomic {
        refuse_collections(store, &range).await?;
    }
    let line = json!({ "revision": revision, "cleared": keys, "first_revision": first });
    if context.out.is_json() {
        context.out.json(&line)
    } else {
        context.out.text(&format!("OK revision {revision}, {keys} keys cleared"))
    }
}

/// Describes the deletion of an empty prefix, which is usually an unset shell variable. Returns
/// `None` for an empty store.
pub(super) async fn loss_of_everything(store: &StoreSession) -> Result<Option<String>, Failure> {
    let state = store.read(store.kv().state()).await?;
    Ok((state.keys > 0).then(|| {
        format!(
            "deletes all {} keys of the store, because the prefix is empty (`zmesh dump \
             --revision {}` reads them while the history lasts)",
            state.keys, state.revision
        )
    }))
}

/// Fails if the prefix covers the state of a mirror without naming it.
async fn refuse_mirror_state(store: &StoreSession, prefix: &Bytes) -> Result<(), Failure> {
    for state in MIRROR_STATE.into_iter().filter(|it| it.starts_with(prefix) && it != prefix) {
        if store.read(store.kv().count(KeyRange::prefix(state))).await? > 0 {
            let message = "the prefix covers the state of a mirror, or the keys that one has \
                           replaced; nothing was written";
            return Err(Failure::coded(Exit::Refused, ErrorCode::Refused, message).next(format!(
                "use a longer prefix, or see `zmesh mirror status`; to discard that state, clear \
                 the prefix {} first",
                state.escape_ascii()
            )));
        }
    }
    Ok(())
}

/// Fails if Redis collections remain, which only the Redis port deletes below feature level 4.
async fn refuse_collections(store: &StoreSession, range: &KeyRange) -> Result<(), Failure> {
    let mut pages = store.kv().rows().list(header_rows(range)).pages();
    while let Some(page) = store.read(pages.next()).await? {
        let mut headers = page.entries.iter().filter_map(|row| Header::decode(&row.value).ok());
        if headers.any(|header| header.is_collection()) {
            let message = "strings were deleted, but Redis collections were not, because a member \
                           runs an earlier release";
            return Err(Failure::coded(Exit::Refused, ErrorCode::Outdated, message)
                .next("delete them through the Redis port, or finish the upgrade first"));
        }
    }
    Ok(())
}

/// Fails if a mirror protects a key with the prefix.
async fn refuse_mirrored(store: &StoreSession, prefix: &Bytes) -> Result<(), Failure> {
    if is_of_system(prefix) {
        return Ok(());
    }
    let mut marks = store.kv().list(KeyRange::prefix(MARKS)).keys_only().pages();
    // Permissions need feature level 4, where the store itself refuses the one write.
    let unless_denied = |it: Failure| if it.is(ErrorCode::Refused) { Ok(None) } else { Err(it) };
    while let Some(page) = store.read(marks.next()).await.or_else(unless_denied)? {
        for mark in &page.entries {
            let mirrored = mark.key.slice(MARKS.len()..);
            let Some(shared) = overlap(prefix, &mirrored) else { continue };
            let list = store.kv().list(KeyRange::prefix(shared.clone())).keys_only();
            let page = store.read(list.bytes_max(PAGE_BYTES_MAX)).await?;
            if page.entries.iter().any(|entry| !is_of_system(&entry.key)) {
                let message = format!(
                    "the prefix {:?} is a mirror of another cluster, and only `zmesh mirror` \
                     changes it; nothing was written",
                    print::text(&mirrored)
                );
                return Err(Failure::coded(Exit::Refused, ErrorCode::Refused, message)
                    .next("delete its keys in the source cluster; see `zmesh mirror status`"));
            }
        }
    }
    Ok(())
}

/// Returns the prefix of the keys that have both prefixes, if there can be any.
fn overlap<'a>(one: &'a Bytes, other: &'a Bytes) -> Option<&'a Bytes> {
    let (short, long) = if one.len() <= other.len() { (one, other) } else { (other, one) };
    long.starts_with(short).then_some(long)
}

/// Reports a failure after earlier steps have deleted keys, the first of them at `revision`.
fn incomplete(failure: Failure, keys: u64, revision: u64) -> Failure {
    failure.after_changes(&format!("earlier steps had already deleted {keys} keys")).next(format!(
        "repeat the command to delete the rest, or read the deleted keys with `zmesh dump \
         --revision {}`",
        revision.saturating_sub(1)
    ))
}

#[cfg(test)]
mod tests {
    use std::process::ExitCode;

    use super::*;

    #[test]
    fn timeout_after_the_first_step_does_not_claim_that_nothing_changed() {
        let failure = incomplete(Failure::new(Exit::Unreachable, "timed out"), 4_096, 7);
        assert_eq!(failure.exit_code(), ExitCode::from(Exit::Unknown));
        let text = format!("{failure:?}");
        assert!(text.contains("deleted 4096 keys") && text.contains("--revision 6"), "{text}");
    }
}
