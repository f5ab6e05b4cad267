//! Shell: What a store transaction asks the log: whether a topic accepts its records, which
//! consumer group a delivery belongs to, and where the records were appended.
//!
//! The first two are cached, so a busy worker needs one round trip per transaction.

use std::collections::BTreeMap;
use std::time::Duration;

use parking_lot::Mutex;
use uuid::Uuid;
use zmesh_base::{Time, erased, internals};
use zmesh_commands::log::relayed::{Intake, Lineage, Parcel, RelayedOffset};
use zmesh_commands::log::table::{FindRelayed, GetIntake, GetIntakeAt, GetLineage};
use zmesh_protocol::codec::Row;

use super::Topic;
use crate::log::{Error, request};
use crate::replica::Client;

/// How long a topic's options are trusted to accept records.
const INTAKE_TTL: Duration = Duration::from_secs(5);
/// How long a transaction waits for those options. The outbox exists to commit without the log.
const INTAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// The number of entries at which a cache is emptied.
const CACHED_MAX: usize = 1_024;

/// The answers that all handles of one `Log` share.
#[derive(Debug, Default)]
pub(super) struct RelayLookups {
    /// By topic, with the time of the query. `None` if the log did not answer.
    intakes: Mutex<BTreeMap<String, (Time, Option<Intake>)>>,
    /// By cluster, topic, consumer group and consumer id.
    lineages: Mutex<BTreeMap<(Uuid, String, String, u64), Lineage>>,
}

#[internals]
impl Topic {
    /// Whether the handle is for an [existing](Self::existing) topic.
    pub(crate) fn must_exist(&self) -> bool {
        self.must_exist
    }

    /// Fails if the cluster has no log, or if the topic is known to refuse the records. A missing
    /// topic is not a refusal: the records create it or wait for it.
    pub(crate) async fn check_parcel(&self, parcel: &Parcel) -> Result<(), Error> {
        let check = |intake: Option<Intake>| match intake {
            Some(Intake { view: None, .. }) if parcel.must_exist => Ok(()),
            Some(intake) => intake.check(parcel),
            None => Ok(()),
        };
        let intakes = &self.log.lookups.intakes;
        let now = self.clock().now();
        let cached = intakes.lock().get(self.name()).copied();
        if cached.is_some_and(|(at, it)| now.saturating_since(at) < INTAKE_TTL && check(it).is_ok())
        {
            return Ok(());
        }
        self.log.group_count().await?;
        let intake = tokio::time::timeout(INTAKE_TIMEOUT, self.intake(0)).await;
        let intake = intake.ok().and_then(Result::ok);
        remember(intakes, self.name().to_owned(), (self.clock().now(), intake));
        Ok(check(intake)?)
    }

    /// What the topic accepts, and what it has received from the store `source`.
    #[internal]
    pub(crate) async fn intake(&self, source: u64) -> Result<Intake, Error> {
        let query = GetIntake { topic: self.valid_name()?, source };
        request::query(&*self.client().await?, query).await
    }

    /// Waits for the offset of a transaction's first record, up to the handle's timeout.
    pub(crate) async fn relayed_offset(
        &self,
        source: u64,
        revision: u64,
    ) -> Result<RelayedOffset, Error> {
        let query = FindRelayed { topic: self.valid_name()?, source, revision }.request()?;
        request::decode(self.client().await?.wait(query).await?, FindRelayed::response)
    }

    /// Like [`intake`](Self::intake), without what the store has committed after `revision`. Returns
    /// `None` if the log no longer knows where that begins.
    #[internal]
    pub(crate) async fn intake_at(
        &self,
        source: u64,
        revision: u64,
    ) -> Result<Option<Intake>, Error> {
        let query = GetIntakeAt { topic: self.valid_name()?, source, revision };
        request::query(&*self.client().await?, query).await
    }

    /// The lineage of a consumer group, if it exists.
    #[internal]
    #[erased]
    pub(crate) async fn lineage(&self, group: &str) -> Result<Option<Lineage>, Error> {
        self.lineage_in(&self.client().await?.pinned().await?, group).await
    }

    /// The lineage of the consumer group that the consumer `member` joined, unless it has been
    /// deleted. With `may_be_cached`, a deletion may go unnoticed.
    pub(super) async fn joined_lineage(
        &self,
        group: &str,
        member: u64,
        may_be_cached: bool,
    ) -> Result<Option<Lineage>, Error> {
        let client = self.client().await?.pinned().await?;
        let cluster = client.cluster().unwrap_or_default();
        let lineages = &self.log.lookups.lineages;
        let key = (cluster, self.name().to_owned(), group.to_owned(), member);
        let cached = lineages.lock().get(&key).cloned();
        if cached.is_some() && may_be_cached {
            return Ok(cached);
        }
        // Both ids are log indexes, and a consumer joins after its consumer group is created.
        let lineage = self.lineage_in(&client, group).await?.filter(|it| it.id <= member);
        Ok(lineage.inspect(|lineage| remember(lineages, key, lineage.clone())))
    }

    async fn lineage_in(&self, client: &Client, group: &str) -> Result<Option<Lineage>, Error> {
        request::query(client, GetLineage { topic: self.valid_name()?, group: group.to_owned() })
            .await
    }
}

fn remember<K: Ord, V>(cache: &Mutex<BTreeMap<K, V>>, key: K, value: V) {
    let mut cache = cache.lock();
    if cache.len() >= CACHED_MAX {
        cache.clear();
    }
    cache.insert(key, value);
}
