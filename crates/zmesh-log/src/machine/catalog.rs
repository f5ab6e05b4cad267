//! The list of the topics with a subject index, which the NATS ports follow, and the claims on subjects.
//!
//! Pure and deterministic.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use bytes::Bytes;

use super::scan::one_page;
use super::timers::LogTimer;
use super::{LogMachine, page};
use crate::codec::{List, Name, Value, Wire};
use crate::log::subjects::filter::any_overlap;
use crate::log::subjects::{CatalogEntry, CatalogPage, SubjectStatus};
use crate::log::table::{ClaimSubjects, FindOverlap, ListCatalog};
use crate::log::{PAGE_ROWS_MAX, Refusal};
use crate::position::{hash, mix};
use crate::scope::is_of_cluster;
use crate::subjects::detached;

/// How long a definition may follow its claim.
const CLAIM_MS: u64 = 8_000;
/// The claim lasts this much longer, because the Raft groups' clocks differ.
const SKEW_MS: u64 = 2_000;
/// Further callers wait.
const CLAIMS_MAX: usize = 64;

#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct SubjectCatalog {
    /// Derived from the topics, like their sum.
    versions: BTreeMap<Bytes, u64>,
    pub(super) version: u64,
    pub(super) claims: Vec<SubjectClaim>,
}

#[derive(Clone, Debug, Eq, PartialEq, Wire)]
pub(super) struct SubjectClaim {
    #[wire(with = Name)]
    topic: Bytes,
    token: u64,
    /// In log time.
    until: u64,
    #[wire(with = List<Value>)]
    patterns: Vec<Bytes>,
}

impl LogMachine {
    /// Brings the catalog and the timer of a topic's index up to date.
    pub(super) fn update_catalog(&mut self, name: &Bytes) {
        let SubjectCatalog { versions, version: sum, .. } = &mut self.catalog;
        let found = self.topics.get_key_value(name);
        let Some(((name, topic), index)) = found.zip(found.and_then(|it| it.1.subjects.as_ref()))
        else {
            if let Some(old) = versions.remove(name) {
                *sum = sum.wrapping_sub(old);
                self.timers.set(LogTimer::Subjects(name.clone()), None);
            }
            return;
        };
        let new = mix(mix(topic.id) ^ index.head.revision) ^ hash(name);
        *sum = sum.wrapping_add(new).wrapping_sub(versions.insert(name.clone(), new).unwrap_or(0));
        self.timers.set(LogTimer::Subjects(name.clone()), topic.index_timer(self.time.ahead));
    }

    pub(super) fn list_catalog(
        &self,
        query: &ListCatalog,
        is_listed: impl Fn(&Bytes) -> bool,
    ) -> CatalogPage {
        let row =
            |name: &Bytes, version: &u64| (is_served(name) && is_listed(name)).then_some(*version);
        let page = page(&self.catalog.versions, &[], &query.after, PAGE_ROWS_MAX, row);
        CatalogPage { version: self.catalog.version, topics: page.rows, more: page.more }
    }

    pub(super) fn list_subjects(
        &self,
        after: &Bytes,
        is_listed: impl Fn(&Bytes) -> bool,
    ) -> Vec<(Bytes, SubjectStatus)> {
        let later = self.catalog.versions.range::<Bytes, _>((Excluded(after), Unbounded));
        let names = later.map(|(name, _)| name).filter(|name| is_served(name) && is_listed(name));
        let rows = names.filter_map(|name| Some((name.clone(), self.subject_status(name).ok()?)));
        one_page(rows, |(name, status)| name.len() + status.size())
    }

    pub(super) fn catalog_entry(&self, name: &Bytes) -> Result<CatalogEntry, Refusal> {
        let (topic, index) = self.indexed(name, 0)?;
        Ok(CatalogEntry {
            id: topic.id,
            version: self.catalog.versions.get(name).copied().unwrap_or(0),
            options: index.head.options.clone(),
            pushed: topic.groups.pushed(),
            revisions: topic.groups.revisions(),
            has_work: index.head.has_work,
        })
    }

    pub(super) fn has_overlap(&self, query: &FindOverlap) -> bool {
        let others =
            self.catalog.versions.keys().filter(|name| **name != *query.topic && is_served(name));
        let indexes = others.filter_map(|name| self.topics.get(name)?.subjects.as_ref());
        let captured = Vec::from_iter(indexes.flat_map(|it| &it.head.options.captures).cloned());
        is_served(&query.topic) && any_overlap(&captured, &query.patterns)
    }

    pub(super) fn claim_subjects(&mut self, command: ClaimSubjects) -> Option<u64> {
        let ClaimSubjects { topic, token, patterns } = command;
        let now = self.time.time;
        let claims = &mut self.catalog.claims;
        claims.retain(|it| it.until > now && (it.token, &it.topic) != (token, &*topic));
        let is_taken =
            |it: &SubjectClaim| it.topic != *topic && any_overlap(&it.patterns, &patterns);
        if patterns.is_empty() || claims.len() >= CLAIMS_MAX || claims.iter().any(is_taken) {
            return None;
        }
        let topic = (*topic).clone();
        let until = now + CLAIM_MS + SKEW_MS;
        claims.push(detached(&SubjectClaim { topic, token, until, patterns }));
        Some(self.wall() + CLAIM_MS)
    }
}

/// A topic that was moved aside leaves its subjects to the one that has taken its place.
fn is_served(name: &[u8]) -> bool {
    str::from_utf8(name).is_ok_and(is_of_cluster)
}
