//! The commands and queries of subject indexes in `docs/internals/wire-store.md`.

use std::time::Duration;

use bytes::Bytes;
use zmesh::log::Record;
use zmesh::log::subjects::{
    AppendTerms, PurgeRange, Rollup, SubjectFilter, SubjectOptions, SubjectRetention,
};
use zmesh_base::feature::Feature;
use zmesh_commands::log::subjects::details::{DetailKey, IndexDetail};
use zmesh_commands::log::subjects::{
    AckMode, GroupDefinition, GroupStart, GroupTerms, OffsetVerdict, RecordDemand, RecordSearch,
};
use zmesh_commands::log::table::{LogCommand, LogQuery};
use zmesh_commands::log::{Append, table as rows};
use zmesh_protocol::codec::{Row, Wire};

use super::check_rows;

fn name<T: TryFrom<Bytes, Error: std::fmt::Debug>>(text: &'static str) -> T {
    Bytes::from(text).try_into().unwrap()
}

fn filter() -> SubjectFilter {
    SubjectFilter::new(["a.*"])
}

fn count(rows: &[(&[u8], &str, Feature)]) -> usize {
    rows.iter().filter(|row| row.2 == Feature::Subjects).count()
}

#[test]
fn table_of_subject_commands_has_the_bytes_of_the_code() {
    let mut terms = AppendTerms::default();
    let mut options = SubjectOptions::default();
    terms.subject_end = Some(7);
    terms.rollup = Some(Rollup::Subject);
    options.retention = SubjectRetention::WorkQueue;
    options.records = Some(9);
    options.allows_rollups = true;
    options.id_window = Duration::from_secs(1);
    let group_terms = GroupTerms { filter: filter(), acks: AckMode::None, ..GroupTerms::default() };
    let definition = GroupDefinition { terms: group_terms, ..GroupDefinition::default() }.into();
    let append = Append::with_headers("t", 1_000, &[Record::with_key("k", "v").into()]).unwrap();
    let demand = Some(RecordDemand { records: 9, bytes: 256, record_overhead: 0, takes_one: true });
    let verdicts = vec![(7, OffsetVerdict::Ack)];
    let start = GroupStart::End;
    let t = || name("t");
    let g = || name("g");
    let options = options.into();
    let commands = [
        rows::AppendEach { id: 2, terms: vec![terms], append }.request(),
        rows::DefineSubjects {
            topic: t(),
            first: 7,
            deadline: 0,
            options,
            replaces: None,
            adopts: None,
            is_restore: false,
        }
        .request(),
        rows::ClaimSubjects { topic: t(), token: 7, patterns: vec!["a.*".into()] }.request(),
        rows::PurgeRecords { topic: t(), filter: filter(), range: PurgeRange::Keep(9) }.request(),
        rows::DefineGroup { topic: t(), group: g(), start, definition, replaces: None }.request(),
        rows::ExchangeRecords { topic: t(), group: g(), id: 2, verdicts, demand }.request(),
        rows::RemoveGroup { topic: t(), group: g(), if_idles: true }.request(),
        rows::RestoreDetail { topic: t(), id: 2, detail: IndexDetail::Dues(vec![]) }.request(),
        rows::PlaceBarrier { covers: 7 }.request(),
    ];
    assert_eq!(commands.len(), count(LogCommand::ROWS));
    check_rows("Commands of subject indexes", commands.into_iter().map(Result::unwrap));
}

#[test]
fn table_of_subject_queries_has_the_bytes_of_the_code() {
    let t = || name("t");
    let empty = || Wire::from_bytes(Bytes::from_static(&[0])).unwrap();
    let find = rows::FindRecords {
        topic: t(),
        filter: filter(),
        search: RecordSearch::Last,
        records_max: 9,
        bytes_max: 256,
        counts: true,
    };
    let queries = [
        rows::GetSubjects { topic: t() }.request(),
        find.request(),
        rows::ReadOffsets { topic: t(), id: 2, bytes_max: 256, offsets: vec![7] }.request(),
        rows::CountSubjects { topic: t(), filter: filter(), skip: 7, limit: 9 }.request(),
        rows::ListPresent { topic: t(), id: 2, from: 7 }.request(),
        rows::ListFiltered { topic: t(), from: empty(), limit: 9 }.request(),
        rows::ListReady { topic: t(), known: 2 }.request(),
        rows::ListCatalog { after: empty(), known: Some(7) }.request(),
        rows::GetCatalogEntry { topic: t() }.request(),
        rows::FindOverlap { topic: t(), patterns: vec!["a.*".into()] }.request(),
        rows::GetDueWork { topic: t() }.request(),
        rows::GetDetail { topic: t(), key: DetailKey::Head }.request(),
        rows::GetErasure {}.request(),
        rows::GetSkippedIds { topic: t() }.request(),
    ];
    assert_eq!(queries.len(), count(LogQuery::ROWS));
    check_rows("Queries of subject indexes", queries.into_iter().map(Result::unwrap));
}
