//! Two kinds of clients: an editor that uses every way to change a document, and a mirror that only
//! applies patches.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use tokio::time::{sleep, timeout};
use zmesh::document::{Document, Documents, Error};

use crate::document::journal::Journal;

pub(crate) const DOCUMENT: &str = "plan";

pub(crate) struct Editor {
    pub(crate) name: String,
    pub(crate) documents: Documents,
    pub(crate) journal: Journal,
    pub(crate) rng: fastrand::Rng,
    pub(crate) stop: Arc<AtomicBool>,
}

impl Editor {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    async fn pause(&mut self, millis_max: u64) {
        sleep(Duration::from_millis(self.rng.u64(1..=millis_max))).await;
    }

    /// Edits the document and reopens it repeatedly, like a program that restarts.
    pub(crate) async fn edit(mut self) {
        for incarnation in 0.. {
            if !self.is_running() {
                return;
            }
            let Ok(document) = self.documents.open(DOCUMENT).await else { continue };
            let own = format!("{}.{incarnation}.", self.name);
            let mut others = document.changes();
            for number in 0..self.rng.usize(1..40) {
                if !self.is_running() {
                    break;
                }
                let item = format!("{own}{number}");
                let result = self.change(&document, &item).await;
                self.journal.tried(&item, &result, Error::effect);
                self.pause(30).await;
            }
            // All changes received so far must come from other editors.
            while let Ok(change) = timeout(Duration::ZERO, others.next()).await {
                let is_echo =
                    |patch: &Value| patch[0]["path"] != "" && patch.to_string().contains(&own);
                if change.as_ref().is_ok_and(|change| is_echo(&change.patch)) {
                    self.journal.fail(format!("{own} received its own change: {change:?}"));
                }
            }
        }
    }

    async fn change(&mut self, document: &Document, item: &str) -> Result<u64, Error> {
        let append = json!({ "op": "add", "path": "/items/-", "value": item });
        match self.rng.u8(..4) {
            0 => document.patch(json!([append])).await,
            1 => {
                let insert = |plan: &mut Value| {
                    let items = plan["items"].as_array_mut().expect("a list");
                    items.insert(items.len() / 2, json!(item));
                };
                document.change(insert).await
            }
            // A slow conditional edit of the title: of two concurrent ones, the second is refused.
            _ => {
                let seen = document.view()?.version;
                self.pause(60).await;
                let title = json!({ "op": "add", "path": "/title", "value": item });
                document.patch(json!([title, append])).on(seen).await
            }
        }
    }
}

/// Applies every patch to a local copy, until the copy has the latest version.
pub(crate) async fn mirror(document: Document, stop: Arc<AtomicBool>) -> Result<Value, String> {
    let mut changes = document.changes().from_start().with_own();
    let mut copy = Value::Null;
    let mut version = 0;
    loop {
        if stop.load(Ordering::Relaxed) {
            match document.refresh().await {
                Ok(last) if last.version == version => return Ok(copy),
                _ => {}
            }
        }
        let Ok(change) = timeout(Duration::from_millis(50), changes.next()).await else { continue };
        let change = change.map_err(|error| error.to_string())?;
        let patch: json_patch::Patch = serde_json::from_value(change.patch).unwrap();
        json_patch::patch(&mut copy, &patch).map_err(|error| error.to_string())?;
        version = change.version;
    }
}
