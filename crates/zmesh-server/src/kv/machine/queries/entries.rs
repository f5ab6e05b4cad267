//! Answers the query that reads several keys. Its response is bounded like any other page.
//!
//! Pure.

use bytes::Bytes;

use super::super::events::Lens;
use super::super::moment::Moment;
use super::super::pages::ENTRY_BYTES;
use super::super::{KvMachine, failed};
use super::Reader;
use crate::kv::command::entries::EntriesQuery;
use crate::kv::command::{Annotated, Annotation, Failure, PAGE_BYTES_MAX, Page, Response};

impl KvMachine {
    /// The caller's right to each key has been checked, so no restriction applies.
    pub(super) fn answer_entries(&self, query: &EntriesQuery, moment: &Moment) -> Bytes {
        let as_of = query.as_of;
        let reader = Reader { machine: self, lens: Lens::Keys, moment, as_of, restriction: None };
        let mut annotations = Vec::new();
        let response = reader.entries(query, &mut annotations).map_or_else(failed, Response::Page);
        Annotated { time: moment.time, annotations, response }.encode()
    }
}

impl Reader<'_> {
    fn entries(
        &self,
        query: &EntriesQuery,
        annotations: &mut Vec<Annotation>,
    ) -> Result<Page, Failure> {
        let (revision, then) = (self.machine.revision(), self.then());
        if revision < query.at_least {
            return Err(Failure::Behind { revision });
        }
        let view = self.view(query.revision, &then)?;
        let (mut page, mut bytes) = (Page { revision: view.revision, ..Page::default() }, 0);
        for key in &query.keys {
            let Some(found) = view.get(key) else { continue };
            bytes += key.len() + found.row.value().len() + ENTRY_BYTES;
            if bytes > PAGE_BYTES_MAX as usize && !page.entries.is_empty() {
                page.next = Some(key.clone());
                break;
            }
            annotations.extend(found.annotation(page.entries.len()));
            page.entries.push(found.entry());
            page.matched += 1;
        }
        Ok(page)
    }
}
