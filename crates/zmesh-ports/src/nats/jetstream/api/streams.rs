//! Shell: The requests that define and describe streams.

use std::sync::Arc;

use serde_json::{Map, Value, json};
use zmesh_base::SmallSet;

use super::super::account::{AccountUsage, StreamPages};
use super::super::advisories::StreamAdvisory;
use super::super::announcements::announce;
use super::super::backend::StreamTopic;
use super::super::catalog::KnownStream;
use super::super::consumer_config::ConsumerConfig;
use super::super::descriptions::deleted_count;
use super::super::error::{ApiError, ApiResult, reject};
use super::super::json;
use super::super::stream_config::StreamConfig;
use super::{ApiCall, ApiListing, INFOS_MAX, NAMES_MAX};
use crate::access::Verb;
use crate::log::subjects::{SubjectFilter, SubjectStatus};
use crate::log::table::{CountSubjects, ListPresent};
use crate::log::{self, Refusal, define_subjects, request};
use crate::nats::inboxes::is_inbox;
use crate::nats::info::API_LEVEL;
use crate::port::credentials::is_visible;
use crate::port::subject::escape_pattern;

/// The most subjects, and the most deleted sequences, in a description.
const DETAILS_MAX: u32 = 100_000;
/// The size of the subjects after which a page of them ends early.
const DETAILS_BYTES_MAX: usize = 8 << 20;

#[derive(Default, serde::Deserialize)]
#[serde(default)]
struct StreamDetails {
    offset: u64,
    deleted_details: bool,
    subjects_filter: String,
}

impl ApiCall<'_> {
    pub(super) async fn create_stream(&self, name: &str) -> ApiResult<Value> {
        let config = StreamConfig::parse(name, &self.request.payload)?;
        ApiError::invalid_config("stream configuration for create can not be sealed")
            .when(config.sealed)?;
        ApiError::invalid_config("stream has no mirror but does have mirror direct")
            .when(config.mirror_direct)?;
        let topic = self.user().log.stream(name)?;
        let options = config.initial_options();
        let status = if let Some(status) = topic.existing().await? {
            check_restored(&status)?;
            let differs = StreamConfig::of(&topic.name, &status.options)
                != StreamConfig::of(&topic.name, &options);
            reject(differs, 10058, "stream name already in use with a different configuration")?;
            self.spread_change(&topic).await;
            status
        } else {
            self.check_captures(&config, &[])?;
            let defined = define_subjects(
                &self.native(&topic),
                options,
                None,
                config.first_seq.saturating_sub(1),
            )
            .await;
            let is_taken = matches!(defined, Err(log::Error::Refused(Refusal::NoSubjects)));
            reject(
                is_taken,
                10058,
                "stream name already in use by a topic whose records or settings this stream \
                 could discard: choose another name or, for an empty plain topic, set the limits \
                 afterwards",
            )?;
            let status = defined?;
            self.spread_change(&topic).await;
            StreamAdvisory::of_stream("CREATED", "create").publish(self.appender, name, None).await;
            status
        };
        let mut info = self.describer.stream(&topic, &status).await;
        info["did_create"] = true.into();
        // A single nats-server omits it here, and a test of nats.py expects that.
        if info["cluster"]["replicas"].is_null() {
            info["cluster"].take();
        }
        Ok(info)
    }

    pub(super) async fn update_stream(&self, name: &str) -> ApiResult<Value> {
        let config = StreamConfig::parse(name, &self.request.payload)?;
        let topic = self.user().log.stream(name)?;
        let status = topic.status().await?;
        check_restored(&status)?;
        let options = status.options;
        let old = StreamConfig::of(&topic.name, &options);
        let config = config.replacing(&old)?;
        self.check_captures(&config, &old.subjects)?;
        if config.consumer_limits != old.consumer_limits {
            check_consumers(&topic, &config).await?;
        }
        let status =
            define_subjects(&self.native(&topic), config.apply(options.clone()), Some(options), 0)
                .await?;
        self.spread_change(&topic).await;
        StreamAdvisory::of_stream("UPDATED", "modify").publish(self.appender, name, None).await;
        Ok(self.describer.stream(&topic, &status).await)
    }

    pub(super) async fn delete_stream(&self, name: &str) -> ApiResult<Value> {
        self.expect_empty()?;
        let topic = self.user().log.stream(name)?;
        // A topic without a subject index is no stream.
        topic.status().await?;
        self.native(&topic).delete().await?;
        self.spread_change(&topic).await;
        StreamAdvisory::of_stream("DELETED", "delete").publish(self.appender, name, None).await;
        Ok(json!({ "success": true }))
    }

    pub(super) async fn stream_info(&self, name: &str) -> ApiResult<Value> {
        let details: StreamDetails = json::parse(&self.request.payload)?;
        let topic = self.user().log.stream(name)?;
        let status = topic.status().await?;
        let mut info = self.describer.stream(&topic, &status).await;
        if details.deleted_details && deleted_count(&status) > 0 {
            let query =
                ListPresent { topic: topic.name.clone(), id: status.id, from: status.first };
            let runs = request::query(&topic.client, query).await?;
            let is_complete =
                runs.iter().map(|it| it.end - it.start).sum::<u64>() >= status.records;
            let ends =
                runs.iter().skip(1).map(|it| it.start).chain(is_complete.then_some(status.next));
            let deleted = runs.iter().zip(ends).flat_map(|(run, end)| run.end + 1..=end);
            info["state"]["deleted"] = deleted.take(DETAILS_MAX as usize).collect();
        }
        let (subjects, total) = subject_counts(&topic, &details).await?;
        let (offset, limit) = if total > 0 { (details.offset, DETAILS_MAX) } else { (0, 0) };
        info["state"]["subjects"] = (!subjects.is_empty()).then_some(subjects).into();
        info["total"] = total.into();
        info["offset"] = offset.into();
        info["limit"] = limit.into();
        Ok(info)
    }

    pub(super) async fn stream_names(&self) -> ApiResult<Value> {
        let listing: ApiListing = json::parse(&self.request.payload)?;
        let streams = self.visible_streams(&listing.subject).await?;
        let names =
            streams.iter().skip(listing.offset).take(NAMES_MAX).map(|it| json!(it.config.name));
        Ok(listing.page("streams", names.collect(), streams.len(), NAMES_MAX))
    }

    pub(super) async fn list_streams(&self) -> ApiResult<Value> {
        let listing: ApiListing = json::parse(&self.request.payload)?;
        let streams = self.visible_streams(&listing.subject).await?;
        let mut infos = Vec::new();
        for stream in streams.iter().skip(listing.offset).take(INFOS_MAX) {
            let topic = self.user().log.topic(stream.topic.clone());
            if let Some(status) = topic.existing().await? {
                infos.push(self.describer.stream(&topic, &status).await);
            }
        }
        Ok(listing.page("streams", infos, streams.len(), INFOS_MAX))
    }

    /// Describes the streams that the client may know of as an account without limits.
    pub(super) async fn account_info(&self) -> ApiResult<Value> {
        let mut usage = AccountUsage::default();
        let mut pages = StreamPages::new(&self.user().log);
        while let Some(page) = pages.next().await? {
            page.iter().for_each(|(topic, status)| usage.add(topic, status));
        }
        let AccountUsage { memory, storage, streams, consumers, .. } = usage;
        Ok(json!({
            "memory": memory, "storage": storage, "reserved_memory": 0, "reserved_storage": 0,
            "streams": streams, "consumers": consumers,
            "limits": {
                "max_memory": -1, "max_storage": -1, "max_streams": -1, "max_consumers": -1,
                "max_ack_pending": -1, "memory_max_stream_bytes": -1,
                "storage_max_stream_bytes": -1, "max_bytes_required": false,
            },
            "api": { "level": API_LEVEL, "total": 0, "errors": 0 },
        }))
    }

    /// Lets all ports act on a change of the subjects before the client hears of it.
    async fn spread_change(&self, topic: &StreamTopic) {
        tokio::join!(self.learn_change(topic), announce(&self.appender.router.node));
    }

    async fn visible_streams(&self, subject: &str) -> ApiResult<Vec<Arc<KnownStream>>> {
        let catalog = &self.appender.catalog;
        catalog.refresh_where(|_| true).await?;
        Ok(catalog.select(|it| {
            is_visible(&self.user().rights, &String::from_utf8_lossy(&it.topic))
                && (subject.is_empty() || it.config.overlaps(subject))
        }))
    }

    /// A stream receives what a subscription would, so new subjects need that right.
    fn check_captures(&self, config: &StreamConfig, old: &[String]) -> ApiResult<()> {
        let old = SmallSet::from_iter(old);
        config.subjects.iter().filter(|it| !old.contains(it)).try_for_each(|it| {
            let name = if is_inbox(it.as_bytes()) { it } else { &escape_pattern(it.as_bytes()) };
            self.user().require(Verb::Subscribe, name)
        })
    }
}

/// Checks that the existing consumers are within a stream's new limits.
async fn check_consumers(topic: &StreamTopic, config: &StreamConfig) -> ApiResult<()> {
    let mut names = Vec::new();
    let visiting = topic.visit_groups(|group| {
        let consumer = ConsumerConfig::of(&group.name, &group.definition);
        names.extend(
            consumer.check_limits(config.consumer_limits).is_err().then_some(consumer.name),
        );
    });
    visiting.await?;
    let description = format!("change to limits violates consumers: {}", names.join(", "));
    ApiError::new(500, 10069, description).when(!names.is_empty())
}

/// Returns a page of the requested subjects, and the number of all.
async fn subject_counts(
    topic: &StreamTopic,
    details: &StreamDetails,
) -> ApiResult<(Map<String, Value>, u64)> {
    let mut subjects = Map::new();
    let mut count = 0;
    let mut bytes = 0;
    if details.subjects_filter.is_empty() {
        return Ok((subjects, 0));
    }
    loop {
        let filter = SubjectFilter::new([&details.subjects_filter]);
        let skip = details.offset.saturating_add(count.into());
        let query =
            CountSubjects { topic: topic.name.clone(), filter, skip, limit: DETAILS_MAX - count };
        let page = request::query(&topic.client, query).await?;
        let is_last = page.rows.is_empty() || skip + page.rows.len() as u64 >= page.total;
        for (subject, records) in page.rows {
            count += 1;
            bytes += subject.len();
            subjects.insert(String::from_utf8_lossy(&subject).into(), records.into());
        }
        if is_last || count >= DETAILS_MAX || bytes >= DETAILS_BYTES_MAX {
            return Ok((subjects, page.total));
        }
    }
}

/// A configuration cannot be compared with the provisional options of a restore.
fn check_restored(status: &SubjectStatus) -> Result<(), log::Error> {
    if status.is_restoring { Err(Refusal::Restoring.into()) } else { Ok(()) }
}
