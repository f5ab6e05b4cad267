//! The record of a run, and the checks on the final document.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::Value;
use zmesh::Effect;

/// The outcome of a change.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Outcome {
    Applied,
    Refused,
    Unknown,
}

/// The record of a run. Clones share state.
#[derive(Clone, Debug, Default)]
pub(crate) struct Journal(Arc<Mutex<Entries>>);

#[derive(Debug, Default)]
struct Entries {
    text: String,
    items: BTreeMap<String, Outcome>,
    kills: u64,
    failure: Option<String>,
}

impl Journal {
    pub(crate) fn line(&self, line: std::fmt::Arguments<'_>) {
        writeln!(self.0.lock().text, "{line}").expect("memory");
    }

    pub(crate) fn text(&self) -> String {
        self.0.lock().text.clone()
    }

    pub(crate) fn record_kill(&self) {
        self.0.lock().kills += 1;
    }

    /// Records a violation. Only the first is kept.
    pub(crate) fn fail(&self, what: String) {
        self.0.lock().failure.get_or_insert(what);
    }

    pub(crate) fn failure(&self) -> Option<String> {
        self.0.lock().failure.clone()
    }

    /// Records an attempt to add `item` to the document.
    pub(crate) fn tried<T, E: std::fmt::Display>(
        &self,
        item: &str,
        result: &Result<T, E>,
        effect: impl Fn(&E) -> Effect,
    ) {
        let outcome = match result {
            Ok(_) => Outcome::Applied,
            Err(error) if effect(error) == Effect::None => Outcome::Refused,
            Err(_) => Outcome::Unknown,
        };
        let why = result.as_ref().err().map(ToString::to_string).unwrap_or_default();
        self.line(format_args!("{item}: {outcome:?} {why}"));
        self.0.lock().items.insert(item.to_owned(), outcome);
    }

    /// Checks that the items of `document` match the recorded outcomes.
    pub(crate) fn check(&self, document: &Value) -> Result<(), String> {
        let items = document["items"].as_array().ok_or_else(|| format!("no items: {document}"))?;
        let mut found: BTreeMap<&str, usize> = BTreeMap::new();
        for item in items {
            *found.entry(item.as_str().unwrap_or_default()).or_default() += 1;
        }
        for (item, outcome) in &self.0.lock().items {
            let times = found.remove(item.as_str()).unwrap_or(0);
            let fits = match outcome {
                Outcome::Applied => times == 1,
                Outcome::Refused => times == 0,
                Outcome::Unknown => times <= 1,
            };
            if !fits {
                return Err(format!("{item} was {outcome:?}, but occurs {times} times"));
            }
        }
        if found.is_empty() { Ok(()) } else { Err(format!("no client added {found:?}")) }
    }

    /// The numbers of applied, refused and unknown changes, and of killed hosts.
    pub(crate) fn counts(&self) -> (usize, usize, usize, u64) {
        let entries = self.0.lock();
        let of = |outcome| entries.items.values().filter(|it| **it == outcome).count();
        (of(Outcome::Applied), of(Outcome::Refused), of(Outcome::Unknown), entries.kills)
    }
}
