//! Shell: Reads the positions of a topic's consumer groups, and keeps what they have finished.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use zmesh_client::internals::*;
use zmesh_commands::log::consumers::table::{
    AsGroupRefusal, ListDeleted, ListFailures, ListPaused, NextPosition, NoteDeleted,
    RestoreFailures,
};
use zmesh_commands::log::consumers::{self, BATCH_MAX};
use zmesh_commands::log::groups::JobFailure;
use zmesh_log::position::{AsPosition, GroupPosition};

use crate::codec::{Encoding, Row};
use crate::log::relayed::Lineage;
use crate::log::table::{ChangeGroups, HoldRecords, QueryGroups};
use crate::log::{Error, Refusal, Topic, request};

/// The position of each consumer group, in the order of their names.
pub(crate) async fn positions(topic: &Topic) -> Result<Vec<(Lineage, GroupPosition)>, Error> {
    let mut all = Vec::<(Lineage, GroupPosition)>::new();
    loop {
        let after = all.last().map(|(_, position)| position.name.clone()).unwrap_or_default();
        let query = NextPosition { after: after.into() }.request().expect("the row has no check");
        let query = QueryGroups { topic: topic.name_bytes().try_into()?, query }.request()?;
        let answer = topic.client().await?.query(query).await?;
        let decode = |bytes: &Bytes| {
            let position = NextPosition::response(&QueryGroups::response(bytes)?)?;
            AsPosition::decode(position).ok()
        };
        match request::decode(answer, decode)? {
            Some(position) => all.push(position),
            None => return Ok(all),
        }
    }
}

/// The names of the paused consumer groups.
pub(crate) async fn paused(topic: &Topic) -> Result<Vec<String>, Error> {
    Ok(list(topic, &ListPaused {}).await?.unwrap_or_default())
}

/// The names of the deleted consumer groups.
pub(crate) async fn deleted(topic: &Topic) -> Result<Vec<String>, Error> {
    Ok(list(topic, &ListDeleted {}).await?.unwrap_or_default())
}

/// Runs a query of the consumer groups. Returns `None` if they refuse it.
async fn list<R: Row>(topic: &Topic, query: &R) -> Result<Option<R::Response>, Error> {
    let query = query.request().map_err(|_| Refusal::Name)?;
    let query = QueryGroups { topic: topic.name_bytes().try_into()?, query }.request()?;
    let answer = topic.client().await?.query(query).await?;
    request::decode(answer, |bytes| {
        let bytes = QueryGroups::response(bytes)?;
        match R::response(&bytes) {
            Some(response) => Some(Some(response)),
            None => AsGroupRefusal::decode(bytes).ok().map(|_: consumers::Refusal| None),
        }
    })
}

/// Keeps a poll from creating this consumer group.
pub(crate) async fn note_deleted(topic: &Topic, group: String) -> Result<(), Error> {
    let command = NoteDeleted { group }.request().map_err(|_| Refusal::Name)?;
    let command = ChangeGroups { topic: topic.name_bytes().try_into()?, command };
    request::command(&*topic.client().await?, command).await.map(drop)
}

/// Keeps the records of a queue from `offset` on for the copy `name`, even if they are consumed.
pub(crate) async fn hold(
    topic: &Topic,
    name: &str,
    offset: u64,
    duration: Duration,
) -> Result<(), Error> {
    let name = Bytes::from(name.to_owned()).try_into()?;
    let duration_ms = duration.as_secs() * 1_000;
    let hold = HoldRecords { topic: topic.name_bytes().try_into()?, name, offset, duration_ms };
    request::command(&*topic.client().await?, hold).await
}

/// The failures of a consumer group's dead letters.
pub(crate) async fn failures(
    topic: &Topic,
    group: &str,
) -> Result<BTreeMap<u64, JobFailure>, Error> {
    let mut all = BTreeMap::new();
    loop {
        let from = all.last_key_value().map_or(0, |(last, _)| last + 1);
        let query = ListFailures { group: group.to_owned(), from, max: u32::MAX };
        let Some(page) = list(topic, &query).await?.filter(|it| !it.is_empty()) else {
            return Ok(all);
        };
        all.extend(page);
    }
}

pub(crate) async fn restore_failures(
    topic: &Topic,
    group: &str,
    all: BTreeMap<u64, JobFailure>,
) -> Result<(), Error> {
    for failures in Vec::from_iter(all).chunks(BATCH_MAX) {
        let command = RestoreFailures { group: group.to_owned(), failures: failures.to_vec() };
        let command = command.request().map_err(|_| Refusal::Name)?;
        let command = ChangeGroups { topic: topic.name_bytes().try_into()?, command };
        request::command(&*topic.client().await?, command).await?;
    }
    Ok(())
}
