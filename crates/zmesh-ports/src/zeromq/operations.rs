//! Shell: Runs a request on the mesh, the store or the log.

use std::time::Duration;

use bytes::Bytes;
use tokio::time::timeout;
use zmesh_base::limit::{ZEROMQ_PAGE_BYTES, ZEROMQ_PAGE_ITEMS};
use zmesh_protocol::payload::Format;

use super::multipart::Multipart;
use super::request::Request;
use super::shared::Shared;
use crate::call::Calling;
use crate::error::{Effect, ErrorCode};
use crate::kv::{KeyRange, Kv, Set};
use crate::log::{self, ReadLimits, Record, Start, Stored, Topic};
use crate::port::problem::Problem;
use zmesh_commands::internals::*;

/// The frames of a successful reply, and their format.
pub(super) type Reply = (Format, Vec<Bytes>);

pub(super) async fn run(shared: &Shared, request: Request<'_>) -> Result<Reply, Problem> {
    let Shared { node, kv, log, .. } = shared;
    let frames = match request {
        Request::Add { key, number: delta } => vec![number(kv.add(key, delta).await?)],
        Request::Append { topic, values } => {
            let records = values.iter().cloned().map(Record::new).collect();
            vec![number(log.topic(topic).append_batch::<Record>(records).await?.first)]
        }
        Request::Call { subject, payload, timeout } => {
            let call = node.call_raw(subject, Format::Raw, payload);
            let reply = timeout.into_iter().fold(call, Calling::timeout).await?;
            return Ok((reply.format, Multipart::split(reply.payload, &reply.headers).body));
        }
        Request::Delete { key } => vec![number(kv.clear(key).await?.revision)],
        Request::Get { key } => {
            let absent = || Problem::new(ErrorCode::NotFound, Effect::None, "key not found");
            vec![kv.get(key).await?.ok_or_else(absent)?.value]
        }
        Request::List { prefix, after } => list(kv, prefix, after).await?,
        Request::Publish { subject, payload } => {
            vec![number(node.publish_raw(subject, payload).await?)]
        }
        Request::Read { topic, from, wait } => {
            let records = read(&log.topic(topic), from, wait).await?;
            records.into_iter().flat_map(|it| [number(it.offset), it.record.value]).collect()
        }
        Request::Set { key, value, ttl, if_absent } => {
            let set = ttl.into_iter().fold(kv.set(key, value), Set::ttl);
            vec![number(if if_absent { set.if_absent() } else { set }.await?.revision)]
        }
        Request::Swap { key, expected, value } => {
            vec![number(kv.set(key, value).if_value(expected).await?.revision)]
        }
    };
    Ok((Format::Raw, frames))
}

/// Returns keys and values. Only the end of the listing returns none.
async fn list(kv: &Kv, prefix: Bytes, after: Option<&Bytes>) -> Result<Vec<Bytes>, Problem> {
    let after = after.filter(|after| **after >= prefix);
    let range = after.into_iter().fold(KeyRange::prefix(prefix), |it, key| it.without(key, false));
    let mut pages = kv.list(range).limit(ZEROMQ_PAGE_ITEMS).bytes_max(ZEROMQ_PAGE_BYTES).pages();
    while let Some(page) = pages.next().await? {
        if !page.entries.is_empty() {
            return Ok(page.entries.into_iter().flat_map(|it| [it.key, it.value]).collect());
        }
    }
    Ok(Vec::new())
}

/// Returns a page of records. If there is none yet, waits up to `wait` for the first.
async fn read(
    topic: &Topic,
    from: Start,
    wait: Option<Duration>,
) -> Result<Vec<Stored>, log::Error> {
    let limits = ReadLimits { records: ZEROMQ_PAGE_ITEMS, bytes: ZEROMQ_PAGE_BYTES };
    let page = async {
        let offset = match from {
            Start::End => topic.view().await?.next,
            Start::First => topic.view().await?.first,
            Start::Offset(offset) => offset,
        };
        Ok::<_, log::Error>((offset, topic.read(offset, limits).await?.records))
    };
    let (offset, wait) = match (page.await, wait) {
        (Ok((offset, records)), Some(wait)) if records.is_empty() => (offset, wait),
        (Err(error), Some(wait)) if error.code() == ErrorCode::TopicUnknown => {
            (if let Start::Offset(offset) = from { offset } else { 0 }, wait)
        }
        (page, _) => return page.map(|(_, records)| records),
    };
    let mut tail = topic.tail(Start::Offset(offset)).with_limits(limits);
    timeout(wait, tail.next()).await.ok().into_iter().collect()
}

fn number(number: impl std::fmt::Display) -> Bytes {
    number.to_string().into()
}
