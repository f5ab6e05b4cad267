//! Shell: The requests that define and describe consumers.

use serde_json::{Value, json};
use zmesh_mesh::internals::*;

use super::super::advisories::StreamAdvisory;
use super::super::backend::StreamTopic;
use super::super::consumer_config::{ConsumerAction, ConsumerConfig, ConsumerRequest};
use super::super::error::{ApiError, ApiResult, reject};
use super::super::route::ApiPath;
use super::super::stream_config::StreamConfig;
use super::super::times::{self, ApiTime};
use super::super::{json, names};
use super::{ApiCall, ApiListing, INFOS_MAX, NAMES_MAX};
use crate::access::Verb;
use crate::log::subjects::{FilteredGroup, GroupDefinition, GroupVerdict};
use crate::log::table::{DefineGroup, RemoveGroup};
use crate::log::{self, Refusal, request};
use crate::nats::inboxes::is_inbox;
use crate::port::subject::escape;

const ON_STANDBY: ApiError = ApiError::fixed(
    500,
    10012,
    "a standby cannot create or change consumers, which listing keys and watching need too: \
     use the primary cluster, or `zmesh mirror promote`",
);

#[derive(serde::Deserialize)]
#[serde(deny_unknown_fields)]
struct ConsumerPause {
    pause_until: Option<ApiTime>,
}

impl ApiCall<'_> {
    pub(super) async fn define_consumer(
        &self,
        path: ApiPath<'_>,
        must_be_durable: bool,
    ) -> ApiResult<Value> {
        let request = ConsumerRequest::parse(path, must_be_durable, &self.request.payload)?;
        let topic = self.user().log.stream(path.stream)?;
        let action = request.action;
        let options = topic.status().await?.options;
        let stream = StreamConfig::of(&topic.name, &options);
        let is_repeatable = request.is_repeatable(&stream);
        let mut config = request.resolve(&stream, self.appender.router.node.unique_id())?;
        let Some(group) = topic.group(&config.name).await? else {
            reject(action == ConsumerAction::Update, 10149, "consumer does not exist")?;
            config.check_new(&stream)?;
            self.check_deliver_subject(&topic, &config)?;
            let group = self.define_group(&topic, &config, None).await?;
            StreamAdvisory::of_consumer("CREATED", "create")
                .publish(self.appender, path.stream, Some(&config.name))
                .await;
            return Ok(self.describer.unused_consumer(&topic, &group).await);
        };
        let old = ConsumerConfig::of(&group.name, &group.definition);
        config.pause_until = old.pause_until;
        if config == old && is_repeatable {
            return Ok(self.describer.consumer(&topic, &group).await);
        }
        reject(action == ConsumerAction::Create, 10148, "consumer already exists")?;
        config.check_update(&old)?;
        if config.deliver_subject != old.deliver_subject {
            reject(
                self.describer.is_bound(&topic, &group, &old),
                10013,
                "consumer name already in use",
            )?;
            self.check_deliver_subject(&topic, &config)?;
        }
        let group = self.define_group(&topic, &config, Some(group.definition)).await?;
        Ok(self.describer.consumer(&topic, &group).await)
    }

    pub(super) async fn pause_consumer(&self, path: ApiPath<'_>) -> ApiResult<Value> {
        let ConsumerPause { pause_until } = json::parse(&self.request.payload)?;
        let topic = self.user().log.stream(path.stream)?;
        let group = topic.group(path.consumer).await?.ok_or(ApiError::NO_CONSUMER)?;
        let mut config = ConsumerConfig::of(&group.name, &group.definition);
        config.pause_until = pause_until.filter(|it| it.unix_ms() > 0);
        let group = self.define_group(&topic, &config, Some(group.definition)).await?;
        let remaining = self.describer.pause_remaining(&group);
        let until = pause_until.map_or_else(|| times::format(0), String::from);
        Ok(
            json!({ "paused": remaining.is_some(), "pause_until": until, "pause_remaining": remaining }),
        )
    }

    pub(super) async fn delete_consumer(&self, path: ApiPath<'_>) -> ApiResult<Value> {
        self.expect_empty()?;
        let topic = self.user().log.stream(path.stream)?;
        let group = names::to_native(path.consumer).ok_or(ApiError::NO_CONSUMER)?;
        let if_idles = !self.user().rights.allows(Verb::Manage, &*topic.name);
        if !request::command(
            &topic.client,
            RemoveGroup { topic: topic.name.clone(), group, if_idles },
        )
        .await?
        {
            if topic.group(path.consumer).await?.is_some() {
                self.user().require(Verb::Manage, &*topic.name)?;
            }
            return Err(ApiError::NO_CONSUMER);
        }
        self.learn_change(&topic).await;
        StreamAdvisory::of_consumer("DELETED", "delete")
            .publish(self.appender, path.stream, Some(path.consumer))
            .await;
        Ok(json!({ "success": true }))
    }

    pub(super) async fn consumer_info(&self, path: ApiPath<'_>) -> ApiResult<Value> {
        self.expect_empty()?;
        let topic = self.user().log.stream(path.stream)?;
        // The counts include what earlier pull requests take.
        self.describer
            .dispatchers
            .waiting(&topic.name, &names::to_native(path.consumer).ok_or(ApiError::NO_CONSUMER)?)
            .await;
        let group = topic.group(path.consumer).await?.ok_or(ApiError::NO_CONSUMER)?;
        Ok(self.describer.consumer(&topic, &group).await)
    }

    pub(super) async fn consumer_names(&self, stream: &str) -> ApiResult<Value> {
        let listing: ApiListing = json::parse(&self.request.payload)?;
        let topic = self.user().log.stream(stream)?;
        let mut all = Vec::new();
        topic.visit_groups(|it| all.push(names::from_native(it.name.as_bytes()))).await?;
        let page = all.iter().skip(listing.offset).take(NAMES_MAX).map(|it| json!(it));
        Ok(listing.page("consumers", page.collect(), all.len(), NAMES_MAX))
    }

    pub(super) async fn list_consumers(&self, stream: &str) -> ApiResult<Value> {
        let listing: ApiListing = json::parse(&self.request.payload)?;
        let topic = self.user().log.stream(stream)?;
        let mut groups = Vec::new();
        let mut total = 0;
        let visiting = topic.visit_groups(|group| {
            total += 1;
            groups.extend((total > listing.offset && groups.len() < INFOS_MAX).then_some(group));
        });
        visiting.await?;
        let mut infos = Vec::new();
        for group in groups {
            infos.push(self.describer.consumer(&topic, &group).await);
        }
        Ok(listing.page("consumers", infos, total, INFOS_MAX))
    }

    async fn define_group(
        &self,
        topic: &StreamTopic,
        config: &ConsumerConfig,
        old: Option<GroupDefinition>,
    ) -> ApiResult<FilteredGroup> {
        let is_new = old.is_none();
        let command = DefineGroup {
            topic: topic.name.clone(),
            group: names::to_native(&config.name).ok_or(ApiError::NO_CONSUMER)?,
            start: config.start(),
            definition: config.definition(old.as_ref()).into(),
            replaces: old.map(Box::new),
        };
        let verdict = request::command(&topic.client, command).await;
        ON_STANDBY.when(matches!(verdict, Err(log::Error::Refused(Refusal::Mirror))))?;
        match verdict? {
            GroupVerdict::Changed => Err(ApiError::CONTENDED),
            GroupVerdict::Defined(group) => {
                self.learn_change(topic).await;
                Ok(*group)
            }
            GroupVerdict::Overlaps if is_new && config.filters().is_empty() => {
                Err(ApiError::fixed(
                    400,
                    10099,
                    "multiple non-filtered consumers not allowed on workqueue stream",
                ))
            }
            GroupVerdict::Overlaps => {
                Err(ApiError::fixed(400, 10100, "filtered consumer not unique on workqueue stream"))
            }
            GroupVerdict::TooMany => Err(ApiError::TOO_MANY_CONSUMERS),
        }
    }

    /// Pushing to a subject is publishing to it. An inbox needs no rule, unless it is another's.
    fn check_deliver_subject(&self, topic: &StreamTopic, config: &ConsumerConfig) -> ApiResult<()> {
        let subject = config.deliver_subject.as_bytes();
        let user = self.user();
        if config.is_push() && !is_inbox(subject) {
            user.require(Verb::Publish, &*escape(subject))
        } else if self.describer.bound(topic, config).iter().any(|it| *it != user.identity) {
            user.require(Verb::Publish, subject)
        } else {
            Ok(())
        }
    }
}
