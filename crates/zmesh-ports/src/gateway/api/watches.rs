//! Shell: Changes of keys as a stream of events.

use std::sync::Arc;

use hyper::Response;
use tokio::sync::Semaphore;

use super::events::{self, Out, event, last_event_id};
use crate::gateway::entries::change;
use crate::gateway::feed::{Fed, page, present};
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::Request;
use crate::gateway::response::Body;
use crate::gateway::watchers::{BACKLOG_BYTES_MAX, Change, Keys};
use crate::kv::{Error, KeyRange, Kv, Position, Query, Revision};

/// One client's watch.
struct Watch {
    kv: Kv,
    range: KeyRange,
    /// The first change that the client has not been sent.
    next: Position,
    catching_up: Arc<Semaphore>,
}

/// Changes, one after the other.
pub(super) async fn watch(
    mesh: &Mesh,
    request: &Request,
    keys: Keys,
    after: Option<Revision>,
) -> Result<Response<Body>, Problem> {
    let resumed = last_event_id(request).map(str::parse::<Revision>).transpose();
    let resumed = resumed.map_err(|error| Problem::invalid(format!("Last-Event-ID: {error}")))?;
    let after = match resumed.or(after) {
        // Whether everything since then is still known, the store says for any key.
        Some(after) => mesh.kv.get("-").at(after).await.map(|_| after)?,
        None => present(&mesh.kv).await?,
    };
    let (range, next) = (keys.range(), Position::after(after.number));
    // Keys that are too long must not reach the feed of all.
    Query::Events(page(range.clone(), next, 0)).encode().map_err(Error::from)?;
    let kv = mesh.kv.of_revision(after).pinned().await?;
    let watch = Watch { kv, range, next, catching_up: Arc::clone(&mesh.catching_up) };
    events::answer(mesh, &mesh.streams, request, |out| watch.follow(mesh.feed.watch(keys), out))
}

impl Watch {
    async fn follow(mut self, fed: Fed, out: Out) {
        // A client that is cut off before the first change goes on from here.
        let mut text = self.text(&[]);
        while out.put(text).await {
            out.wait(fed.news()).await;
            let mut changes = Vec::new();
            if let Some((backlog, seen)) = fed.take() {
                // If the feed is of another cluster, one question shows which of the two is gone.
                let is_ours = seen.cluster == self.kv.client().cluster();
                if !self
                    .catch_up(if is_ours { backlog.from } else { self.next.revision }, &out)
                    .await
                {
                    return;
                }
                if is_ours {
                    changes = backlog.changes;
                    changes.retain(|(revision, _)| *revision >= self.next.revision);
                    self.next = self.next.max(Position::after(seen.number));
                }
            }
            text = self.text(&changes);
        }
    }

    /// Sends the changes up to a revision at least, in whole revisions. Returns whether the stream goes on.
    async fn catch_up(&mut self, revision: u64, out: &Out) -> bool {
        while self.next.revision <= revision || self.next.ordinal > 0 {
            let before = self.next;
            let text = match self.next_page().await {
                Ok(text) => text,
                // Whoever waits does not give up.
                Err(error) if error.is_retryable() => self.text(&[]),
                Err(error) => {
                    out.fail(&Problem::from(error).of_read()).await;
                    return false;
                }
            };
            if !out.put(text).await {
                return false;
            }
            if self.next == before {
                out.rest().await;
            }
        }
        true
    }

    async fn next_page(&mut self) -> Result<String, Error> {
        let _turn = self.catching_up.acquire().await;
        let found = self.kv.changes(page(self.range.clone(), self.next, BACKLOG_BYTES_MAX)).await?;
        self.next = found.next;
        let changes = found.events.iter().map(|it| (it.revision, change(it).to_string().into()));
        Ok(self.text(&changes.collect::<Vec<_>>()))
    }

    /// The last changes before `next` as events, and then where the client would go on.
    fn text(&self, changes: &[Change]) -> String {
        let id = |number| Revision { cluster: self.kv.client().cluster(), number }.to_string();
        let later =
            changes.iter().skip(1).map(|(revision, _)| *revision).chain([self.next.revision]);
        // Changes of one transaction have the same revision: the last of them ends it.
        let events = changes.iter().zip(later).map(|((revision, data), later)| {
            event((*revision < later).then(|| id(*revision)).as_deref(), data)
        });
        events.chain([events::pulse(&id(self.next.revision.saturating_sub(1)))]).collect()
    }
}
