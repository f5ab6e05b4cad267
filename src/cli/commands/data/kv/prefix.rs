//! `zmesh kv clear --prefix`, which is one write.

use bytes::Bytes;
use serde_json::json;
use zmesh::ErrorCode;
use zmesh::kv::{KeyRange, StepResult};
use zmesh::replica::Acks;
use zmesh_commands::kv::PAGE_BYTES_MAX;
use zmesh_store::rows::{MARKS, is_of_system};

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
    let kv = store.fenced_kv(fenced).with_acks(acks);
    let mut clear = kv.txn().then_clear_all(range);
    if let Some(fence) = &fenced.fence {
        clear = clear.fenced_by(fence);
    }
    let settled = store.write(&kv, clear).await?;
    let revision = settled.revision;
    let mut keys = 0;
    if let Some(StepResult::ClearedRange { cleared, .. }) = settled.results.first() {
        keys = *cleared;
    }
    let first = (keys > 0).then_some(revision);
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

/// Fails if a mirror protects a key with the prefix.
async fn refuse_mirrored(store: &StoreSession, prefix: &Bytes) -> Result<(), Failure> {
    if is_of_system(prefix) {
        return Ok(());
    }
    let mut marks = store.kv().list(KeyRange::prefix(MARKS)).keys_only().pages();
    // A caller may lack the right to list the marks. The store then refuses the write itself.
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
