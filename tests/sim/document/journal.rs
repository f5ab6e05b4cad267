//! What happened in a world, and what must be true in the end.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use zmesh::Effect;

/// What became of a change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Outcome {
    Made,
    Refused,
    Unknown,
}

/// Shared by everybody in the world.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    text: String,
    items: BTreeMap<String, Outcome>,
    deaths: u64,
    failure: Option<String>,
}

impl Journal {
    pub(crate) fn line(&self, line: std::fmt::Arguments<'_>) {
        writeln!(self.0.lock().text, "{line}").expect("memory");
    }

    pub(crate) fn text(&self) -> String {
        self.0.lock().text.clone()
    }

    pub(crate) fn death(&self) {
        self.0.lock().deaths += 1;
    }

    /// The first thing that was wrong.
    pub(crate) fn fail(&self, what: String) {
        self.0.lock().failure.get_or_insert(what);
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.0.lock().failure.clone()
    }

    /// Somebody tried to add this item to the document.
    pub(crate) fn tried<T, E: std::fmt::Display>(
        &self,
        item: &str,
        result: &Result<T, E>,
        effect: impl Fn(&E) -> Effect,
    ) {
        let outcome = match result {
            Ok(_) => Outcome::Made,
            Err(error) if effect(error) == Effect::None => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        let why = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        self.line(format_args!("{item}: {outcome:?} {why}"));
        self.0.lock().items.insert(item.to_owned(), outcome);
    }

    /// Whether a document has what it has to have.
    pub(crate) fn check(&self, document: &Value) -> Result<(), String> {
        let items = document["items"].as_array().ok_or_else(|| format!("no items: {document}"))?;
        let mut found: BTreeMap<&str, usize> = BTreeMap::new();
        for item in items {
            *found.entry(item.as_str().unwrap_or_default()).or_default() += 1;
        }
        for (item, outcome) in &self.0.lock().items {
            let times = found.remove(item.as_str()).unwrap_or(0);
            let fits = match outcome {
                Outcome::Made => times == 1,
                Outcome::Refused => times == 0,
                Outcome::Unknown => times <= 1,
            };
            if !fits {
                return Err(format!("{item} was {outcome:?}, and is there {times} times"));
            }
        }
        if found.is_empty() { Ok(()) } else { Err(format!("nobody has added {found:?}")) }
    }

    /// Changes that were made, refused, and of unknown outcome; and deaths of hosts.
    pub(crate) fn counts(&self) -> (usize, usize, usize, u64) {
        let entries = self.0.lock();
        let of = |outcome| entries.items.values().filter(|it| **it == outcome).count();
        (of(Outcome::Made), of(Outcome::Refused), of(Outcome::Unknown), entries.deaths)
    }
}
