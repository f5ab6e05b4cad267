//! Shell: Stateless consumers: there is no background task, and each call may run on a different
//! node.
//!
//! A consumer is identified by its name, and a delivery by its [`Receipt`].

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use tokio::time::timeout;
use zmesh_base::{Clock, erased, internals};
use zmesh_commands::log::consumers::table::{FetchRecords, JoinUnlessDeleted};
use zmesh_commands::log::consumers::{Delivered, Outcome, Refusal, Settlement, Verdict};
use zmesh_protocol::headers::Headers;

use super::FailureText;
use super::claim::{Claim, Claimed};
use super::delivery::Delivery;
use super::error::GroupError;
use super::group::{DeliveryReport, Group, decode};
use crate::log::{self, Bookmark, Error, ReadLimits, Stored};

/// Byte limit of one fetch. Records beyond it are released.
const FETCHED_BYTES_MAX: usize = 1 << 20;
/// Delay between fetches, in case a lagging replica wrongly reported records as available.
const PAUSE: Duration = Duration::from_millis(20);

/// Identifies one delivery of one record. The text form is `MEMBER.DELIVERY.BOOKMARK`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub struct Receipt {
    member: u64,
    delivery: u64,
    record: Bookmark,
}

/// A record delivered to a consumer.
#[derive(Debug)]
pub struct Fetched {
    /// The record.
    pub record: Stored,
    /// The headers of the record.
    pub headers: Headers,
    /// How often the record has been delivered.
    pub tries: u32,
    /// What settles this delivery.
    pub receipt: Receipt,
}

#[internals]
impl Group {
    /// Fetches up to `max` records as the consumer `name`, joining if necessary. Waits up to `wait`
    /// if none are available.
    #[internal]
    #[erased]
    pub(crate) async fn fetch_as(
        &self,
        name: &str,
        max: u32,
        wait: Duration,
    ) -> Result<Vec<Fetched>, GroupError> {
        let clock = Clock::start();
        let group = self.pinned().await?;
        let mut member = match group.member_named(name).await {
            Err(GroupError::Refused(Refusal::NoGroup)) => group.join_unless_deleted(name).await?,
            member => member?,
        };
        loop {
            let fetch = FetchRecords { group: self.name().to_owned(), member, max };
            let answer = group.propose(fetch).await?;
            let index = answer.1.index;
            let fetched = match decode::<FetchRecords>(answer) {
                Ok(given) => group.read(member, &given).await?,
                // The consumer's session has just expired.
                Err(GroupError::Refused(Refusal::NotMember)) => Vec::new(),
                Err(error) => return Err(error),
            };
            let left = wait.saturating_sub(clock.now().since_start());
            if !fetched.is_empty() || left.is_zero() {
                return Ok(fetched);
            }
            match timeout(left, group.ready(member)).await {
                Ok(Ok(Some(seen))) if seen > index => {}
                // The next fetch shows whether records are available.
                Ok(_) => tokio::time::sleep(PAUSE).await,
                Err(_) => return Ok(fetched),
            }
            // A consumer group that was deleted meanwhile must not be recreated.
            member = group.member_named(name).await?;
        }
    }

    /// Settles a delivery with the given verdict.
    #[internal]
    pub(crate) async fn settle(
        &self,
        receipt: Receipt,
        verdict: Verdict,
    ) -> Result<(), GroupError> {
        self.report_one(receipt, DeliveryReport::Verdict(verdict), "").await
    }

    /// Reports a failed delivery, which is redelivered after the backoff.
    #[internal]
    pub(crate) async fn retry(&self, receipt: Receipt) -> Result<(), GroupError> {
        self.report_one(receipt, DeliveryReport::Retry, "").await
    }

    async fn report_one(
        &self,
        receipt: Receipt,
        report: DeliveryReport,
        error: &str,
    ) -> Result<(), GroupError> {
        let Receipt { member, delivery, record: Bookmark { origin, offset } } = receipt;
        let group = self.topic().pinned_to(Some(origin)).await?.group(self.name());
        let errors = vec![FailureText::new(error, "")];
        match group.report(member, report, vec![Settlement { offset, delivery }], errors).await?[..]
        {
            [Outcome::Done] => Ok(()),
            _ => Err(GroupError::Stale { offset }),
        }
    }

    pub(super) async fn settle_all(
        &self,
        member: u64,
        verdict: Verdict,
        deliveries: Vec<Settlement>,
    ) -> Result<Vec<Outcome>, GroupError> {
        if deliveries.is_empty() {
            return Ok(Vec::new());
        }
        self.report(member, DeliveryReport::Verdict(verdict), deliveries, Vec::new()).await
    }

    /// Returns the id of the consumer called `name` in an existing consumer group. Joins only if
    /// there is no such consumer, because rejoining would release the records assigned to it.
    #[erased]
    async fn member_named(&self, name: &str) -> Result<u64, GroupError> {
        match self.members().await?.iter().find(|member| member.name == name) {
            Some(member) => Ok(member.id),
            None => self.join_unless_deleted(name).await,
        }
    }

    /// A consumer group that a poll recreated would deliver the whole topic again.
    #[erased]
    async fn join_unless_deleted(&self, name: &str) -> Result<u64, GroupError> {
        let group = self.name().to_owned();
        let name = name.to_owned();
        Ok(self.command(JoinUnlessDeleted { group, name }).await?.0)
    }

    async fn read(&self, member: u64, given: &[Delivered]) -> Result<Vec<Fetched>, GroupError> {
        let mut fetched = Vec::new();
        let mut gone = Vec::new();
        let mut unread = Vec::new();
        let mut bytes = 0;
        let mut ahead = BTreeMap::new();
        for &Delivered { offset, delivery, tries } in given {
            if bytes > FETCHED_BYTES_MAX {
                unread.push(Settlement { offset, delivery });
                continue;
            }
            let mut is_compacted = false;
            if !ahead.contains_key(&offset) {
                // One read covers all that follow closely, as new records do.
                let distances = given.iter().filter_map(|it| it.offset.checked_sub(offset));
                let last = distances.filter(|it| *it < 4 * given.len() as u64).max().unwrap_or(0);
                let records = u32::try_from(last + 1).unwrap_or(1);
                let limits = ReadLimits { records, ..ReadLimits::PAGE };
                let (origin, page, headers) = match self.topic().read_of(None, offset, limits).await
                {
                    // Retention removed the record; the consumer group will drop it too.
                    Err(Error::Refused(log::Refusal::OffsetTooOld { .. })) => continue,
                    read => read?,
                };
                // Topic and consumer ids are the log indexes of the commands that created them, so a
                // higher topic id means that the topic was created after this consumer joined.
                if origin.id > member {
                    return Err(GroupError::TopicRemade { topic: self.topic().name().to_owned() });
                }
                is_compacted = page.gaps && (!page.records.is_empty() || page.end <= offset);
                let records = page.records.into_iter().zip(headers);
                ahead = records.map(|(it, headers)| (it.offset, (origin, it, headers))).collect();
            }
            match ahead.remove(&offset) {
                Some((origin, record, headers)) => {
                    bytes += record.value().len();
                    let receipt = Receipt { member, delivery, record: Bookmark { origin, offset } };
                    fetched.push(Fetched { record, headers, tries, receipt });
                }
                None if is_compacted => gone.push(Settlement { offset, delivery }),
                None => unread.push(Settlement { offset, delivery }),
            }
        }
        self.settle_all(member, Verdict::Ack, gone).await?;
        self.settle_all(member, Verdict::Release, unread).await?;
        Ok(fetched)
    }
}

#[internals]
impl Delivery {
    /// Names the delivery for another process, which can then acknowledge it in a transaction.
    #[internal]
    pub(crate) fn path(&self) -> String {
        let Settlement { offset, delivery } = self.settlement();
        let record = Bookmark { origin: self.origin, offset };
        Receipt { member: self.member(), delivery, record }.path(&self.group)
    }
}

impl fmt::Display for Receipt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.member, self.delivery, self.record)
    }
}

impl Receipt {
    /// Like [`Delivery::fail`], or with `buries` like [`Delivery::bury_with`].
    ///
    /// # Errors
    ///
    /// As [`Delivery::fail`].
    pub async fn fail(self, group: &Group, error: &str, buries: bool) -> Result<(), GroupError> {
        group.report_one(self, DeliveryReport::Failed { buries }, error).await
    }

    /// Like [`Delivery::postpone`].
    ///
    /// # Errors
    ///
    /// As [`Delivery::postpone`].
    pub async fn postpone(self, group: &Group, after: Duration) -> Result<(), GroupError> {
        group.report_one(self, DeliveryReport::Postponed(after), "").await
    }

    /// The path that names the delivery in HTTP, and in the `ack` of a JSON transaction.
    pub fn path(self, group: &Group) -> String {
        format!("/v1/topics/{}/groups/{}/deliveries/{self}", group.topic().name(), group.name())
    }

    /// The delivery, for a store transaction that acknowledges it.
    pub fn claim(self, group: &Group) -> Claim {
        Claim {
            group: group.clone().into(),
            member: self.member,
            delivery: self.delivery,
            record: Claimed::Receipt(self.record),
        }
    }

    /// Reads the text form of a receipt.
    pub fn parse(text: &str) -> Option<Self> {
        let (member, rest) = text.split_once('.')?;
        let (delivery, record) = rest.split_once('.')?;
        Some(Self {
            member: member.parse().ok()?,
            delivery: delivery.parse().ok()?,
            record: record.parse().ok()?,
        })
    }
}
