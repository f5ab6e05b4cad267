//! Shell: Serves watches on keys as event streams.
//!
//! The shared feed has every key. A client that may read only a part of its range uses it as a
//! signal, and gets the changes from the store, which filters them.

use std::sync::Arc;

use hyper::Response;
use tokio::sync::Semaphore;
use zmesh_base::limit::HTTP_WATCH_BYTES;
use zmesh_client::internals::*;
use zmesh_node::internals::*;

use super::events::{self, EventSender, event, last_event_id};
use crate::access::{Access, Verb};
use crate::codec::Row;
use crate::http::entries::change;
use crate::http::feed::{WatcherHandle, current_revision, page};
use crate::http::mesh::Mesh;
use crate::http::output::{Output, ReplyBudget, ReplyDropped, Writer};
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::Body;
use crate::http::watchers::WatchedKeys;
use crate::kv::table::GetEvents;
use crate::kv::{Error, KeyRange, Kv, Position, Revision};
use crate::port::credentials::Credentials;

/// One client's watch.
struct ClientWatch {
    kv: Kv,
    credentials: Credentials,
    access: Access,
    range: KeyRange,
    /// The position of the first change not yet sent to the client.
    next: Position,
    catching_up: Arc<Semaphore>,
    replies: ReplyBudget,
}

/// Responds with a stream of the changes to `keys`, in order.
pub(super) async fn watch(
    mesh: &Mesh,
    request: &Request,
    keys: WatchedKeys,
    after: Option<Revision>,
) -> Result<Response<Body>, HttpProblem> {
    let resumed = last_event_id(request).map(str::parse::<Revision>).transpose();
    let resumed =
        resumed.map_err(|error| HttpProblem::invalid(format!("Last-Event-ID: {error}")))?;
    let range = keys.range();
    let credentials = request.credentials.clone();
    covers(&credentials, &range)?;
    let after = match resumed.or(after) {
        // Reading any key at that revision checks that its history has not been compacted.
        Some(after) => mesh.own.kv.get("-").at(after).await.map(|_| after)?,
        None => current_revision(&mesh.own.kv).await?,
    };
    let next = Position::after(after.number);
    // Reject overlong keys before they reach the shared feed.
    GetEvents { query: page(range.clone(), next, 0) }.request().map_err(Error::from)?;
    let kv = mesh.kv.of_revision(after).pinned().await?;
    let catching_up = Arc::clone(&mesh.catching_up);
    let replies = mesh.replies.clone();
    let watch = ClientWatch {
        kv,
        credentials,
        access: mesh.node.access(),
        range,
        next,
        catching_up,
        replies,
    };
    events::respond(mesh, &mesh.streams, request, |out| watch.follow(mesh.feed.watch(keys), out))
}

/// Returns whether a client may read all keys of a range. Fails if it may read none.
fn covers(
    credentials: &Credentials,
    KeyRange { start, end }: &KeyRange,
) -> Result<bool, HttpProblem> {
    let rights = credentials.rights();
    if !rights.overlaps_range(Verb::Read, start, end) {
        credentials.require(Verb::Read, start)?;
    }
    Ok(rights.check_range(Verb::Read, start, end).is_ok())
}

impl ClientWatch {
    async fn follow(mut self, watcher: WatcherHandle, out: EventSender) {
        // A client that disconnects before the first change resumes from this id.
        let mut text = self.position();
        let mut policy = self.access.changes();
        while out.put(text).await {
            let changed = async {
                tokio::select! {
                    () = watcher.changed() => {}
                    Ok(()) = policy.changed() => {}
                }
            };
            out.wait(changed).await;
            let is_covered = match covers(&self.credentials, &self.range) {
                Ok(is_covered) => is_covered,
                Err(problem) => return out.fail(&problem).await,
            };
            let mut changes = Vec::new();
            if let Some((backlog, seen)) = watcher.take() {
                // If the feed and this watch follow different clusters, one of the clusters has
                // been replaced. Query the store: the query fails if this watch's cluster is the
                // old one.
                let is_ours = seen.cluster == self.kv.client().cluster();
                let from = if is_covered { backlog.from } else { seen.number };
                if !self.catch_up(if is_ours { from } else { self.next.revision }, &out).await {
                    return;
                }
                if is_ours && is_covered {
                    changes = backlog.changes;
                    changes.retain(|(revision, _)| *revision >= self.next.revision);
                    self.next = self.next.max(Position::after(seen.number));
                }
            }
            let changes = changes.iter().map(|(revision, text)| (*revision, &**text));
            text = self.text(changes, |writer, text| writer.append(text));
        }
    }

    /// Queries the store and sends the changes up to at least `revision`, never stopping in the
    /// middle of a revision. Returns whether the stream can continue.
    async fn catch_up(&mut self, revision: u64, out: &EventSender) -> bool {
        while self.next.revision <= revision || self.next.ordinal > 0 {
            let before = self.next;
            let text = match self.next_page().await {
                Ok(text) => text,
                // Keep the stream open after a transient error.
                Err(error) if error.is_retryable() => self.position(),
                Err(error) => {
                    out.fail(&HttpProblem::from(error).of_read()).await;
                    return false;
                }
            };
            if !out.put(text).await {
                return false;
            }
            if self.next == before {
                out.back_off().await;
            }
        }
        true
    }

    async fn next_page(&mut self) -> Result<Result<Output, ReplyDropped>, Error> {
        let _permit = self.catching_up.acquire().await;
        let found = self.kv.changes(page(self.range.clone(), self.next, HTTP_WATCH_BYTES)).await?;
        self.next = found.next;
        Ok(self.text(found.events.iter().map(|it| (it.revision, it)), change))
    }

    /// Formats a heartbeat with the resume position.
    fn position(&self) -> Result<Output, ReplyDropped> {
        self.text(std::iter::empty(), |_, ()| {})
    }

    /// Formats `changes` as events, followed by a heartbeat with the resume position. The changes
    /// must end just before `self.next`.
    fn text<T>(
        &self,
        changes: impl Iterator<Item = (u64, T)>,
        write: impl Fn(&mut Writer<'_>, T),
    ) -> Result<Output, ReplyDropped> {
        let id = |number| Revision { cluster: self.kv.client().cluster(), number }.to_string();
        let mut changes = changes.peekable();
        self.replies.write(|writer| {
            while let Some((revision, change)) = changes.next() {
                // The changes of one transaction share a revision, so only the last one has the id.
                let later = changes.peek().map_or(self.next.revision, |(later, _)| *later);
                let id = (revision < later).then(|| id(revision));
                event(writer, id.as_deref(), |writer| write(writer, change));
            }
            writer.text(events::heartbeat(&id(self.next.revision.saturating_sub(1))));
        })
    }
}
