//! Shell: What a client does instead while the members have not agreed on topic ids or on record
//! headers.

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::topic::Topic;
use crate::codec::Row;
use crate::id::NodeId;
use crate::log::bookmark::TopicOrigin;
use crate::log::command::Expected;
use crate::log::command::refusal::Refusal;
use crate::log::error::Error;
use crate::log::table::SetCursor;
use crate::replica::{Applied, Client};
use crate::time::Time;

impl Topic {
    /// Checks the topic's id and then submits a command. This is best effort: the topic may be
    /// recreated in between.
    pub(super) async fn propose_without_id(
        &self,
        origin: TopicOrigin,
        command: Bytes,
        began: Time,
    ) -> Result<(NodeId, Applied), Error> {
        self.check(origin, began).await?;
        Ok(self.client_of(Some(origin), began).await?.command(command).await?)
    }

    /// Resets a cursor to 0 if the topic was recreated before `offset` was stored, so that no
    /// record of the new topic is skipped.
    pub(super) async fn undo_if_recreated(
        &self,
        origin: TopicOrigin,
        cursor: &Bytes,
        offset: u64,
    ) -> Result<(), Error> {
        let checked = self.check(origin, self.clock().now()).await;
        let Err(Error::Refused(Refusal::TopicRemade { .. })) = checked else { return Ok(()) };
        let topic = self.valid_name()?;
        let cursor = cursor.clone().try_into()?;
        let expected = Expected::Offset(offset);
        // A refusal means that the offset was not stored in the new topic.
        self.propose(None, SetCursor { topic, cursor, expected, offset: 0 }.request()?).await?;
        checked
    }
}

/// Reads without headers, because older replicas reject a request for them. But a client may not
/// know the agreed level yet, or the level may rise while the read waits, so it is then repeated.
pub(super) async fn read<T, F>(
    client: &Client,
    plain: Bytes,
    with_headers: Bytes,
    send: impl Fn(Bytes) -> F,
) -> Result<T, Error>
where
    F: Future<Output = Result<T, Error>>,
{
    let found = send(plain).await?;
    let headers = Feature::RecordHeaders;
    if !headers.is_enabled_at(client.agreed_level()) && client.has_replica_below(headers.level()) {
        return Ok(found);
    }
    match send(with_headers).await {
        Err(Error::Refused(Refusal::Invalid)) => Ok(found),
        repeated => repeated,
    }
}
