//! The alert rules that hold now, and since when.
//!
//! A warning appears as soon as its condition holds. It is firing once that has lasted as long as
//! its rule requires, which is when Prometheus would send the alert.
//!
//! Pure.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use super::conditions::{AlertLabels, Facts, Finding};
use super::rules::RULES;
use crate::time::Time;

/// The warnings by the position of their rule and their labels, each with its start.
#[derive(Debug, Default)]
pub(in crate::http) struct Warnings(BTreeMap<(usize, AlertLabels), (Time, Finding)>);

impl Warnings {
    /// Evaluates every rule.
    pub(super) fn update(&mut self, now: Time, facts: &Facts<'_>) {
        let before = std::mem::take(&mut self.0);
        for (at, rule) in RULES.iter().enumerate() {
            for finding in (rule.check)(facts) {
                let key = (at, finding.labels.clone());
                let since = before.get(&key).map_or(now, |(since, _)| *since);
                self.0.insert(key, (since, finding));
            }
        }
    }

    /// Converts the warnings to JSON, except for those about topics that are not visible.
    pub(in crate::http) fn to_json(&self, now: Time, is_visible: impl Fn(&str) -> bool) -> Value {
        let visible = self
            .0
            .iter()
            .filter(|((_, labels), _)| labels.get("topic").is_none_or(|topic| is_visible(topic)));
        let warnings = visible.map(|((at, labels), (since, finding))| {
            let rule = &RULES[*at];
            let seconds = (now - *since).as_secs();
            json!({
                "alert": rule.alert, "severity": rule.severity, "labels": labels,
                "summary": rule.summarize(finding), "detail": finding.detail, "next": rule.next,
                "seconds": seconds, "is_firing": seconds >= rule.for_seconds,
            })
        });
        warnings.collect()
    }
}
