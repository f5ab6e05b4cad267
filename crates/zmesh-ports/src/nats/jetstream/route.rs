//! What a subject under `$JS.` asks for.
//!
//! Pure.

use super::acks::AckSubject;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ApiRoute<'a> {
    Ack(AckSubject<'a>),
    /// A request with a response in JSON.
    Call(ApiOperation, ApiPath<'a>),
    DirectGet {
        stream: &'a str,
        subject: &'a str,
    },
    FlowControl(ApiPath<'a>),
    Pull(ApiPath<'a>),
    /// A request for the feature with this name.
    Unsupported(&'static str),
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum ApiOperation {
    AccountInfo,
    ConsumerCreate,
    ConsumerDelete,
    ConsumerInfo,
    ConsumerList,
    ConsumerNames,
    ConsumerPause,
    DurableCreate,
    MessageDelete,
    MessageGet,
    StreamCreate,
    StreamDelete,
    StreamInfo,
    StreamList,
    StreamNames,
    StreamPurge,
    StreamUpdate,
}

/// The words after an operation. Missing ones are empty.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct ApiPath<'a> {
    pub(super) stream: &'a str,
    pub(super) consumer: &'a str,
    pub(super) rest: &'a str,
}

/// Each operation with its subject, the possible lengths of its path, and the name of its response.
const OPERATIONS: [(ApiOperation, &str, &[usize], &str); 17] = [
    (ApiOperation::AccountInfo, "INFO", &[0], "account_info"),
    (ApiOperation::ConsumerCreate, "CONSUMER.CREATE", &[1, 2, 3], "consumer_create"),
    (ApiOperation::ConsumerDelete, "CONSUMER.DELETE", &[2], "consumer_delete"),
    (ApiOperation::ConsumerInfo, "CONSUMER.INFO", &[2], "consumer_info"),
    (ApiOperation::ConsumerList, "CONSUMER.LIST", &[1], "consumer_list"),
    (ApiOperation::ConsumerNames, "CONSUMER.NAMES", &[1], "consumer_names"),
    (ApiOperation::ConsumerPause, "CONSUMER.PAUSE", &[2], "consumer_pause"),
    (ApiOperation::DurableCreate, "CONSUMER.DURABLE.CREATE", &[2], "consumer_create"),
    (ApiOperation::MessageDelete, "STREAM.MSG.DELETE", &[1], "stream_msg_delete"),
    (ApiOperation::MessageGet, "STREAM.MSG.GET", &[1], "stream_msg_get"),
    (ApiOperation::StreamCreate, "STREAM.CREATE", &[1], "stream_create"),
    (ApiOperation::StreamDelete, "STREAM.DELETE", &[1], "stream_delete"),
    (ApiOperation::StreamInfo, "STREAM.INFO", &[1], "stream_info"),
    (ApiOperation::StreamList, "STREAM.LIST", &[0], "stream_list"),
    (ApiOperation::StreamNames, "STREAM.NAMES", &[0], "stream_names"),
    (ApiOperation::StreamPurge, "STREAM.PURGE", &[1], "stream_purge"),
    (ApiOperation::StreamUpdate, "STREAM.UPDATE", &[1], "stream_update"),
];

const UNSUPPORTED: [(&str, &str); 11] = [
    ("ACCOUNT", "accounts"),
    ("CONSUMER.LEADER", "leader changes through JetStream"),
    ("CONSUMER.RESET", "consumer reset"),
    ("CONSUMER.UNPIN", "priority groups"),
    ("META", "leader changes through JetStream"),
    ("SERVER", "peer removal through JetStream"),
    ("STREAM.LEADER", "leader changes through JetStream"),
    ("STREAM.PEER", "peer removal through JetStream"),
    ("STREAM.RESTORE", "the restore of stream snapshots"),
    ("STREAM.SNAPSHOT", "stream snapshots"),
    ("STREAM.TEMPLATE", "stream templates"),
];

impl<'a> ApiRoute<'a> {
    /// Returns `None` for a subject that JetStream does not serve.
    #[inline]
    pub(super) fn parse(subject: &'a [u8]) -> Option<Self> {
        match str::from_utf8(subject.strip_prefix(b"$JS.")?).ok()?.split_once('.')? {
            ("ACK", rest) => AckSubject::parse(rest).map(Self::Ack),
            ("API", rest) => Self::of_api(rest),
            ("FC", rest) => ApiPath::parse(rest, &[3]).map(Self::FlowControl),
            (_, rest) => after(rest, "API").map(|_| Self::Unsupported("JetStream domains")),
        }
    }

    fn of_api(subject: &'a str) -> Option<Self> {
        if let Some(rest) = after(subject, "CONSUMER.MSG.NEXT") {
            return ApiPath::parse(rest, &[2]).map(Self::Pull);
        }
        if let Some(rest) = after(subject, "DIRECT.GET") {
            let (stream, subject) = split(rest);
            return Some(Self::DirectGet { stream, subject });
        }
        for (operation, prefix, lengths, _) in OPERATIONS {
            if let Some(rest) = after(subject, prefix) {
                return Some(Self::Call(operation, ApiPath::parse(rest, lengths)?));
            }
        }
        let unsupported = UNSUPPORTED.iter().find(|(prefix, _)| after(subject, prefix).is_some());
        unsupported.map(|(_, feature)| Self::Unsupported(feature))
    }
}

impl ApiOperation {
    /// The `type` of its response.
    pub(super) fn response_type(self) -> String {
        let name = OPERATIONS.iter().find(|row| row.0 == self).map_or("", |row| row.3);
        format!("io.nats.jetstream.api.v1.{name}_response")
    }
}

impl<'a> ApiPath<'a> {
    fn parse(words: &'a str, lengths: &[usize]) -> Option<Self> {
        let (stream, rest) = split(words);
        let (consumer, rest) = split(rest);
        let length = [stream, consumer, rest].iter().filter(|it| !it.is_empty()).count();
        lengths.contains(&length).then_some(Self { stream, consumer, rest })
    }
}

/// Returns the words that follow those of `prefix`.
fn after<'a>(subject: &'a str, prefix: &str) -> Option<&'a str> {
    let rest = subject.strip_prefix(prefix)?;
    if rest.is_empty() { Some(rest) } else { rest.strip_prefix('.') }
}

fn split(words: &str) -> (&str, &str) {
    words.split_once('.').unwrap_or((words, ""))
}
