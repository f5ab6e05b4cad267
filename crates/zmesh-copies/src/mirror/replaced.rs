//! Shell: Keeps the keys that a mirror replaces, so that the replacement can be undone.
//!
//! ```text
//! _mirror/undo/PREFIX       the manifest: {"id": 7, "since": 812, "keys": 2, "until": null}
//! _mirror/was/ID/N/name     expiry u64, 0 none | the name of the Nth key
//! _mirror/was/ID/N/value    its content, of any type
//! _mirror/was/ID/~N         the name of a key that a standby has got with an early revision
//! ```
//!
//! Keys are numbered because a name may already have the maximum length. Keys that are equal in
//! both clusters are not kept.
//!
//! Invariant: no key is replaced before the manifest has `keys`, and no kept key expires before the
//! manifest does.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::{Buf, Bytes};
use serde::{Deserialize, Serialize};
use zmesh_base::erased;
use zmesh_client::internals::*;
use zmesh_commands::internals::*;
use zmesh_mesh::internals::*;
use zmesh_store::rows::SET_ASIDE_FOR;

use super::compare::{KeyComparison, KeyMatch, next_mirrored};
use super::revisions::{LeaseTtls, clear_range};
use super::{MirrorError, What};
use crate::kv::command::ValueWriter;
use crate::kv::command::edit::{Expiry, Step};
use crate::kv::whole::{
    KeyContent, PinnedView, Writer, collection_cost, string_cost, string_steps,
};
use crate::kv::{Error, KeyRange, Kv, Operation, PAGE_BYTES_MAX};

/// How much longer the kept keys live than their manifest.
const MARGIN: Duration = Duration::from_secs(3600);
/// An upper bound on the name of a kept key.
const NAME_BYTES: usize = 64;
/// How many of the discarded keys the warning names.
const NAMED_MAX: usize = 10;

/// The last replacement of a prefix.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
pub(super) struct Replacement {
    /// The key and the expiry of the manifest.
    #[serde(skip)]
    key: Bytes,
    #[serde(skip)]
    expires_at: Option<u64>,
    id: u64,
    /// The target's revision before any key was replaced.
    since: u64,
    /// The number of kept keys, once all of them are kept.
    keys: Option<u64>,
    /// The target's revision when the mirror ended. Later writes are not the mirror's.
    until: Option<u64>,
}

impl Replacement {
    /// Reports what a replacement discards, and checks that the target has space to keep it.
    /// Returns the step that starts it, to be applied with the mark.
    pub(super) async fn plan(
        target: &Kv,
        prefix: &str,
        source_view: &PinnedView,
        target_view: &PinnedView,
    ) -> Result<Step, MirrorError> {
        let what = What::Keys(prefix.to_owned());
        let range = KeyRange::prefix(prefix.to_owned());
        let mut comparison = KeyComparison::new(source_view, target_view, &range);
        let mut changed = 0_u64;
        let mut deleted = 0_u64;
        let mut bytes = 0;
        let mut names = Vec::new();
        while let Some(pair) = comparison.next().await? {
            let KeyMatch::Different { source, target: Some(key) } = pair else { continue };
            *(if source.is_some() { &mut changed } else { &mut deleted }) += 1;
            bytes += target_view.cost(&key).await? + collection_cost(2 * NAME_BYTES);
            bytes += string_cost(NAME_BYTES, size_of::<u64>() + key.name.len(), true);
            if names.len() < NAMED_MAX {
                names.push(key.name.escape_ascii().to_string());
            }
        }
        let state = target.state().await?;
        let free = state.limits.bytes_max.saturating_sub(state.bytes);
        if bytes > free {
            return Err(MirrorError::NoSpace { what, keys: changed + deleted, bytes, free });
        }
        tracing::warn!(
            %what, changed, deleted, first = names.join(" "),
            "replacing the target's keys; those that differ from the source are kept for undo"
        );
        if let Some(former) = Self::load(target, prefix).await? {
            former.retire(target).await?;
        }
        let id = target.client().node().unique_id();
        let manifest = Self { id, ..Self::default() }.to_bytes();
        Ok(Step::Operation(Operation::set(manifest_key(prefix), manifest)))
    }

    /// Plans the replacement of a whole store, and keeps its differing keys. `lift` runs once it is
    /// certain that they fit, before anything is written. Returns whether there is a replacement to
    /// undo.
    pub(super) async fn of_whole(
        target: &Kv,
        source_view: &PinnedView,
        target_view: &PinnedView,
        lift: impl Future<Output = Result<(), Error>>,
    ) -> Result<bool, MirrorError> {
        let start = Self::plan(target, "", source_view, target_view).await?;
        let range = KeyRange::prefix("");
        lift.await?;
        target.txn().then_step(start).await?;
        let Some(replacement) = Self::load(target, "").await? else { return Ok(false) };
        let prefix = replacement.kept_prefix();
        let mut writer = Writer::new(target, None);
        replacement.keep(target, &mut writer, &range, source_view, target_view).await?;
        // An undo recognizes added keys by their creation revision. A standby's keys keep the
        // source's revisions, which may be too low for that, so those keys are listed by name.
        let mut comparison = KeyComparison::new(source_view, target_view, &range);
        let mut count = 0_u64;
        while let Some(pair) = comparison.next().await? {
            if let KeyMatch::Different { source: Some(key), target: None } = pair
                && key.created <= target_view.revision.number
            {
                writer
                    .push(vec![Step::Operation(Operation::set(
                        format!("{prefix}~{count}"),
                        key.name,
                    ))])
                    .await?;
                count += 1;
            }
        }
        writer.flush().await?;
        Ok(true)
    }

    #[erased]
    pub(super) async fn load(target: &Kv, prefix: &str) -> Result<Option<Self>, Error> {
        let Some((entry, attributes)) = target.get(manifest_key(prefix)).with_attributes().await?
        else {
            return Ok(None);
        };
        let key = entry.key;
        let expires_at = attributes.expires_at;
        let stored = serde_json::from_slice(&entry.value).map_err(|_| crate::undecodable(&key))?;
        Ok(Some(Self { key, expires_at, ..stored }))
    }

    /// Whether keys were set aside, and the mirror has not been promoted since.
    pub(super) fn is_unconfirmed(&self) -> bool {
        self.until.is_none() && self.keys.is_some_and(|keys| keys > 0)
    }

    /// Says what [`undo`](Self::undo) would do.
    pub(super) async fn describe_undo(&self, target: &Kv, prefix: &str) -> Result<String, Error> {
        let (view, pin) = PinnedView::pinned(target).await?;
        let mut present = view.keys(&KeyRange::prefix(prefix.to_owned())).without_elements();
        let until = self.until.unwrap_or(u64::MAX);
        let mut added = 0;
        while let Some(key) = next_mirrored(&mut present).await? {
            added +=
                u64::from(key.created > self.since && !view.is_written_after(&key, until).await?);
        }
        pin.release().await;
        Ok(format!(
            "delete {added} keys that the mirror added, and set up to {} keys back to what they \
             were before it replaced them",
            self.keys.unwrap_or(0)
        ))
    }

    /// Keeps the target's keys that differ from the source's, unless that was already done. The
    /// mark must have been in place when `target_view` was taken.
    pub(super) async fn keep(
        mut self,
        target: &Kv,
        writer: &mut Writer,
        range: &KeyRange,
        source_view: &PinnedView,
        target_view: &PinnedView,
    ) -> Result<(), Error> {
        if self.keys.is_some() {
            return Ok(());
        }
        clear_range(target, &self.kept()).await?;
        let mut comparison = KeyComparison::new(source_view, target_view, range);
        let mut leases = LeaseTtls::new(target);
        let mut count = 0_u64;
        let now = target_view.time.to_wall(target_view.time.now);
        while let Some(pair) = comparison.next().await? {
            let KeyMatch::Different { target: Some(key), .. } = pair else { continue };
            // The lease will be gone, so the key is kept as one that expires when the lease would.
            let ttl = leases.ttl(key.lease).await?;
            let lease_end = ttl.map(|ttl| now.saturating_add(Expiry::millis(ttl)));
            let expires_at = key.expires_at.into_iter().chain(lease_end).min().unwrap_or(0);
            let [name, value] = ["name", "value"]
                .map(|it| Bytes::from(format!("{}{count:012}/{it}", self.kept_prefix())));
            let mut steps = writer.copy(target_view, &key, value, None).await?;
            let record = [&expires_at.to_le_bytes()[..], &key.name].concat();
            steps.push(Step::Operation(Operation::set(name, record)));
            writer.push(steps).await?;
            count += 1;
        }
        self.since = target_view.revision.number;
        self.keys = Some(count);
        writer.push(self.steps()).await?;
        writer.flush().await
    }

    /// Sets the expiry of the kept keys and their manifest.
    #[erased]
    pub(super) async fn retire(&self, target: &Kv) -> Result<(), Error> {
        if self.expires_at.is_some() {
            return Ok(());
        }
        if self.keys.is_none() {
            return self.discard(target).await;
        }
        let mut writer = Writer::new(target, None);
        let mut range = Some(self.kept());
        while let Some(rest) = range {
            let page = target.list(rest.clone()).keys_only().bytes_max(PAGE_BYTES_MAX).await?;
            for entry in page.entries {
                let expiry = Expiry::After(SET_ASIDE_FOR + MARGIN);
                writer.push(vec![Step::Expire { key: entry.key, expiry }]).await?;
            }
            range = page.next.map(|next| rest.starting_at(&next, false));
        }
        let expiry = Expiry::After(SET_ASIDE_FOR);
        writer.push(vec![Step::Expire { key: self.key.clone(), expiry }]).await?;
        writer.flush().await
    }

    /// Records that the mirror has ended. Returns `None` if it had not replaced anything.
    pub(super) async fn close(mut self, target: &Kv) -> Result<Option<Self>, Error> {
        if self.keys.is_none() {
            return self.discard(target).await.map(|()| None);
        }
        if self.until.is_none() {
            self.until = Some(target.state().await?.revision);
            self.steps().into_iter().fold(target.txn(), |txn, step| txn.then_step(step)).await?;
        }
        Ok(Some(self))
    }

    /// Deletes the keys that the mirror added and restores those that it replaced, except for keys
    /// written since it ended. Returns the number of restored keys.
    pub(super) async fn undo(self, target: &Kv, range: &KeyRange) -> Result<u64, Error> {
        let (view, pin) = PinnedView::pinned(target).await?;
        let mut writer = Writer::new(target, None);
        let restored = self.restore(&view, &mut writer, range).await;
        writer.abandon().await;
        pin.release().await;
        let restored = restored?;
        // A key that was not restored may still be wanted, so its copy is left to expire.
        if Some(restored) == self.keys {
            self.discard(target).await?;
        } else {
            self.retire(target).await?;
        }
        Ok(restored)
    }

    #[erased]
    async fn restore(
        &self,
        view: &PinnedView,
        writer: &mut Writer,
        range: &KeyRange,
    ) -> Result<u64, Error> {
        let mut present = view.keys(range).without_elements();
        let until = self.until.unwrap_or(0);
        let mut newer = BTreeSet::new();
        while let Some(key) = next_mirrored(&mut present).await? {
            if view.is_written_after(&key, until).await? {
                newer.insert(Bytes::copy_from_slice(&key.name));
            } else if key.created > self.since {
                writer.push(vec![Step::Operation(Operation::clear(key.name))]).await?;
            }
        }
        let added = format!("{}~", self.kept_prefix());
        let mut names = view.keys(&KeyRange::prefix(added.clone()));
        while let Some(record) = names.next().await? {
            if let KeyContent::String(name) = record.value
                && !newer.contains(&name)
            {
                writer.push(vec![Step::Operation(Operation::clear(name))]).await?;
            }
        }
        let mut kept = view.keys(&KeyRange::between(self.kept_prefix(), added));
        let mut restored = 0;
        while let (Some(record), Some(key)) = (kept.next().await?, kept.next().await?) {
            let KeyContent::String(mut name) = record.value else { continue };
            let expires_at = name.try_get_u64_le().ok().filter(|time| *time > 0);
            if !newer.contains(&name) {
                let steps = writer.copy(view, &key, name, expires_at).await?;
                writer.push(steps).await?;
                restored += 1;
            }
        }
        writer.flush().await.map(|()| restored)
    }

    async fn discard(&self, target: &Kv) -> Result<(), Error> {
        target.clear(self.key.clone()).await?;
        clear_range(target, &self.kept()).await
    }

    /// The steps that write the manifest.
    fn steps(&self) -> Vec<Step> {
        string_steps(self.key.clone(), self.to_bytes(), ValueWriter::Native, self.expires_at)
    }

    fn to_bytes(&self) -> Bytes {
        serde_json::to_vec(self).unwrap_or_default().into()
    }

    fn kept_prefix(&self) -> String {
        format!("_mirror/was/{:016x}/", self.id)
    }

    fn kept(&self) -> KeyRange {
        KeyRange::prefix(self.kept_prefix())
    }
}

fn manifest_key(prefix: &str) -> Bytes {
    format!("_mirror/undo/{prefix}").into()
}
