//! A third-party client, which uses only the store and the format in docs/guide/documents.md, as a
//! client in another language would.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use serde_json::{Value, json};
use zmesh::Effect;
use zmesh::kv::{Condition, Error, KeyRange, Kv, Operation};

use crate::document::editor::DOCUMENT;
use crate::document::journal::Journal;

const ORIGIN: &str = "0123456789abcdef";

/// Appends to the list until `stop` is set.
pub(crate) async fn edit(kv: Kv, journal: Journal, stop: Arc<AtomicBool>, forgets_condition: bool) {
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            return;
        }
        let item = format!("foreign.{number}");
        loop {
            let result = append(&kv, &item, forgets_condition).await;
            // Retry if another client wrote first.
            if !matches!(result, Ok(false)) {
                journal.tried(&item, &result, |error| {
                    error.as_ref().map_or(Effect::None, Error::effect)
                });
                break;
            }
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// The error of the write. `None` if a read failed or the document does not exist yet.
struct Failed(Option<Error>);

impl Failed {
    fn as_ref(&self) -> Option<&Error> {
        self.0.as_ref()
    }
}

impl std::fmt::Display for Failed {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.as_ref().map_or(Ok(()), |error| write!(f, "{error}"))
    }
}

async fn append(kv: &Kv, item: &str, forgets_condition: bool) -> Result<bool, Failed> {
    let read = |error: Error| {
        drop(error);
        Failed(None)
    };
    let head = format!("_document/{DOCUMENT}");
    let last = kv.get(head.clone()).await.map_err(read)?.ok_or(Failed(None))?;
    let last = String::from_utf8(last.value.to_vec()).unwrap();
    let (version, life) = last.split_once('@').unwrap();
    let version = version.parse::<u64>().unwrap() + 1;
    let prefix = format!("_document.changes/{DOCUMENT}/");
    // A real client would read the changes before it edits.
    let listed = kv.list(KeyRange::prefix(prefix.clone())).keys_only().await.map_err(read)?;
    assert!(!listed.entries.is_empty(), "the document has a version but no changes");
    let patch = json!([{ "op": "add", "path": "/items/-", "value": item }]);
    let change: Value =
        json!({ "from": "foreign", "origin": ORIGIN, "life": life, "patch": patch });
    let mut write = kv.txn();
    if !forgets_condition {
        write = write.when(Condition::value(head.clone(), last.clone()));
    }
    let key = format!("{prefix}{version:016x}");
    let written = write
        .then(Operation::set(head, format!("{version}@{life}")))
        .then(Operation::set(key, change.to_string()))
        .await;
    Ok(written.map_err(|error| Failed(Some(error)))?.unmet.is_none())
}
