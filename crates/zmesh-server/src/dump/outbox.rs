//! Shell: The feeds and pending records of a dump, as they are read and restored.

use bytes::Bytes;

use super::Header;
use super::line::{Blob, FeedLine, PendingLine, RecordLine};
use crate::kv::command::outbox::{Feed, OutboxCommand};
use crate::kv::{self, Kv};
use crate::log::relayed::Parcel;
use crate::log::{Record, is_name};

/// A part of the outbox, as it is restored.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Part {
    Feed(Feed),
    Pending(Parcel),
}

impl Part {
    pub(super) fn of_feed(line: FeedLine) -> Result<Self, String> {
        let mut feed =
            Feed::new(line.name, line.topic, line.prefix.bytes()?, line.record_bytes_max);
        feed.copying = line.copying.map(Blob::bytes).transpose()?;
        let command = OutboxCommand::CreateFeed { source: 0, feed: feed.clone() };
        command.encode().map(|_| Self::Feed(feed)).map_err(|error| error.to_string())
    }

    pub(super) fn of_pending(line: PendingLine) -> Result<Self, String> {
        if !is_name(line.topic.as_bytes()) {
            return Err("the topic name is invalid".to_owned());
        }
        let record = |RecordLine { key, value, headers }| -> Result<_, String> {
            let key = key.map(Blob::bytes).transpose()?;
            Ok(Record { key, value: value.bytes()? }.with_headers(headers))
        };
        let records = line.records.into_iter().map(record).collect::<Result<Vec<_>, _>>()?;
        let parcel = Parcel::new(Bytes::from(line.topic), line.existing, &records);
        parcel.map(Self::Pending).map_err(|error| error.to_string())
    }

    /// About how many bytes it takes in the store.
    pub(super) fn cost(&self) -> u64 {
        let bytes = match self {
            Self::Feed(feed) => feed.prefix.len() + feed.topic.len() + 2 * feed.name.len(),
            Self::Pending(parcel) => parcel.records.len() + 2 * parcel.topic.len(),
        };
        bytes as u64 + 150
    }

    /// Restores the part from this line of a dump. Repeating that changes nothing.
    pub(super) async fn restore(self, kv: &Kv, dump: &Header, line: u64) -> Result<(), kv::Error> {
        let source = kv.client().node().unique_id();
        let dump = dump.revision ^ u64::from(crc32c::crc32c(dump.cluster.as_bytes())) << 32;
        let command = match self {
            Self::Feed(feed) => OutboxCommand::CreateFeed { source, feed },
            Self::Pending(parcel) => OutboxCommand::Restore { source, dump, number: line, parcel },
        };
        kv.change_outbox(&command).await.map(drop)
    }
}
