//! Shell: The queries and commands with which dumps and mirrors access a topic's subject index. The
//! topic may have no index.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_client::internals::*;

use crate::log::subjects::details::{DetailKey, IndexDetail};
use crate::log::subjects::{FilteredGroup, GroupTerms, SubjectStatus};
use crate::log::table::{GetDetail, ListFiltered, RestoreDetail};
use crate::log::{Error, PAGE_ROWS_MAX, Refusal, Topic, request};

/// Returns the state of the index, if the topic exists and has one.
pub(crate) async fn index_of(topic: &Topic) -> Result<Option<SubjectStatus>, Error> {
    match topic.subject_status().await {
        Err(Error::Refused(Refusal::NoSubjects | Refusal::TopicUnknown)) => Ok(None),
        status => status.map(Some),
    }
}

/// Returns the terms of each consumer group, if the topic has an index.
pub(crate) async fn group_terms(topic: &Topic) -> Result<BTreeMap<String, GroupTerms>, Error> {
    let mut all = BTreeMap::<String, _>::new();
    let mut has_more = index_of(topic).await?.is_some();
    while has_more {
        let known = all.len();
        let from = all.keys().next_back().map_or("", String::as_str);
        let page = groups_from(topic, from, PAGE_ROWS_MAX).await?;
        all.extend(page.into_iter().map(|group| (group.name, group.definition.terms)));
        has_more = all.len() > known;
    }
    Ok(all)
}

/// Returns a page of the consumer groups from a name on.
pub(crate) async fn groups_from(
    topic: &Topic,
    from: &str,
    limit: u16,
) -> Result<Vec<FilteredGroup>, Error> {
    let from = Bytes::from(from.to_owned()).try_into()?;
    let query = ListFiltered { topic: topic.name_bytes().try_into()?, from, limit };
    request::query(&*topic.client().await?, query).await
}

/// Returns a detail of the index, if the topic still exists and has it.
pub(crate) async fn detail(topic: &Topic, key: DetailKey) -> Result<Option<IndexDetail>, Error> {
    let query = GetDetail { topic: topic.name_bytes().try_into()?, key };
    match request::query(&*topic.client().await?, query).await {
        Err(Error::Refused(Refusal::NoSubjects | Refusal::TopicUnknown)) => Ok(None),
        found => found,
    }
}

pub(crate) async fn restore_detail(
    topic: &Topic,
    id: u64,
    detail: IndexDetail,
) -> Result<(), Error> {
    let command = RestoreDetail { topic: topic.name_bytes().try_into()?, id, detail };
    request::command(&*topic.client().await?, command).await
}
