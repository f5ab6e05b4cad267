//! Shell: Messages persisted in a topic of the log, for subscribers that start late or must miss
//! nothing.
//!
//! The publisher appends the messages to the topic, and such subscribers read only from the topic.
//! So there is a single order, with no gap or duplicate between historical and live messages.

use std::collections::{BTreeMap, VecDeque};
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use zmesh_base::Incarnation;
use zmesh_base::pending::Pending;
use zmesh_client::log::{Error, ReadLimits, Stored, Tail, Topic};
use zmesh_commands::log::{Record, Refusal, Start, WithHeaders};
use zmesh_mesh::Mesh;
use zmesh_mesh::internals::*;
use zmesh_protocol::access::{Denied, Verb};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::pattern::Pattern;
use zmesh_protocol::payload::Format;

use super::error::SubscribeError;
use super::message::{Loss, Message, PatternId};
use super::subscriber::Options;
use super::wire::{Kept, Publication};

/// Where a subscriber of a topic starts. Later messages follow without a gap.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub enum History {
    /// Everything that the topic retains.
    First,
    /// The latest message of each subject.
    Latest,
    /// Only what is published from now on.
    Now,
    /// The message at this offset of the topic, and all after it.
    Offset(u64),
}

/// Reads the messages of a topic.
#[derive(Debug)]
pub(super) struct Reader {
    node: Mesh,
    topic: Topic,
    pattern: Pattern,
    /// Messages from this incarnation are skipped.
    excluded: Option<Incarnation>,
    /// Messages to deliver before the tail.
    first: VecDeque<Message>,
    /// `None` while a read is pending.
    tail: Option<Tail>,
    waiting: Pending<(Tail, Result<Stored, Error>)>,
    /// Completes when the policy no longer allows the pattern.
    denial: Pending<Denied>,
    has_ended: bool,
}

/// Builds the record that stores a message. The record's key is the subject, so that a compacted
/// topic retains the latest message of each subject.
pub(super) fn record(node: &Mesh, content: &Publication) -> WithHeaders {
    let kept =
        Kept { origin: node.incarnation(), from: node.id().clone(), content: content.clone() };
    let record = Record::with_key(content.subject.as_str().to_owned(), kept.encode());
    record.with_headers(content.headers.clone())
}

/// Returns the payload of the message that a record stores, if it stores one.
pub(crate) fn payload(key: &[u8], value: &Bytes) -> Option<(Format, Bytes)> {
    let Publication { format, subject, payload, .. } = Kept::decode(value.clone()).ok()?.content;
    (subject.as_str().as_bytes() == key).then_some((format, payload))
}

impl Reader {
    /// Creates a reader at the position that `history` selects.
    pub(super) async fn open(
        node: &Mesh,
        options: &Options,
        topic: Topic,
        history: History,
    ) -> Result<Self, SubscribeError> {
        let mut reader = Self {
            node: node.weak(),
            topic,
            pattern: Pattern::new(&options.pattern)?,
            excluded: (!options.echo).then(|| node.incarnation()),
            first: VecDeque::new(),
            tail: None,
            waiting: Pending::default(),
            denial: Pending::default(),
            has_ended: false,
        };
        let start = match history {
            History::First => Start::First,
            History::Offset(offset) => Start::Offset(offset),
            History::Latest | History::Now => match reader.topic.view().await {
                Ok(view) if history == History::Latest => {
                    reader.first = reader.latest(view.first, view.next, options).await?;
                    Start::Offset(view.next)
                }
                Ok(view) => Start::Offset(view.next),
                // Read the topic from its first record once it is created.
                Err(Error::Refused(Refusal::TopicUnknown)) => Start::First,
                Err(error) => return Err(error.into()),
            },
        };
        reader.tail = Some(reader.topic.tail(start));
        Ok(reader)
    }

    /// Returns the latest message of each subject between two offsets, in offset order.
    async fn latest(
        &self,
        mut next: u64,
        end: u64,
        options: &Options,
    ) -> Result<VecDeque<Message>, SubscribeError> {
        let mut latest: BTreeMap<Box<str>, Message> = BTreeMap::new();
        let mut bytes = 0;
        while next < end {
            let (page, headers) = match self.topic.read_with_headers(next, ReadLimits::PAGE).await {
                Err(Error::Refused(Refusal::OffsetTooOld { first })) => {
                    next = first;
                    continue;
                }
                page => page?,
            };
            let Some(last) = page.records.last() else { break };
            next = last.offset + 1;
            let found = page.records.into_iter().zip(headers);
            for (stored, headers) in found.take_while(|(stored, _)| stored.offset < end) {
                let Some(mut message) = self.message(stored, headers) else { continue };
                bytes += message.payload.len();
                if let Some(before) = latest.get(message.subject()) {
                    bytes -= before.payload.len();
                    message.replaced = before.replaced + 1;
                }
                latest.insert(message.subject().into(), message);
                if latest.len() > options.messages_max || bytes > options.bytes_max {
                    return Err(SubscribeError::TooManySubjects { subjects: latest.len() });
                }
            }
        }
        let mut latest: Vec<Message> = latest.into_values().collect();
        latest.sort_by_key(|message| message.offset);
        Ok(latest.into())
    }

    /// The next message or loss; `None` after a permanent error.
    pub(super) fn poll(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Message, Loss>>> {
        if !self.has_ended
            && let Poll::Ready(denied) = self.poll_denial(cx)
        {
            self.has_ended = true;
            self.first = VecDeque::new();
            self.waiting = Pending::default();
            return Poll::Ready(Some(Err(Loss::Denied(denied))));
        }
        loop {
            if let Some(message) = self.first.pop_front() {
                return Poll::Ready(Some(Ok(message)));
            }
            if self.has_ended {
                return Poll::Ready(None);
            }
            let tail = &mut self.tail;
            let (tail, next) = ready!(self.waiting.poll(cx, || {
                let tail = tail.take();
                async move {
                    let mut tail = tail.expect("the tail is present unless a read is pending");
                    let next = tail.next().await;
                    (tail, next)
                }
            }));
            let position = tail.position();
            let headers = tail.headers().clone();
            self.tail = Some(tail);
            match next {
                Ok(stored) => {
                    if let Some(message) = self.message(stored, headers) {
                        return Poll::Ready(Some(Ok(message)));
                    }
                }
                Err(Error::Refused(Refusal::OffsetTooOld { first })) => {
                    self.tail = Some(self.topic.tail(Start::Offset(first)));
                    let count = first.saturating_sub(position.unwrap_or(first));
                    return Poll::Ready(Some(Err(Loss::Removed { count })));
                }
                Err(error) => {
                    self.has_ended = !error.is_retryable();
                    return Poll::Ready(Some(Err(error.into())));
                }
            }
        }
    }

    fn poll_denial(&mut self, cx: &mut Context<'_>) -> Poll<Denied> {
        self.denial.poll(cx, || {
            let node = self.node.clone();
            let pattern = self.pattern.clone();
            async move {
                let rights = || node.own_rights().of(node.acts_for());
                node.until_denied(|| rights().check(Verb::Subscribe, pattern.as_str())).await
            }
        })
    }

    /// The message in a record, if it matches the subscription.
    fn message(&self, stored: Stored, headers: Headers) -> Option<Message> {
        let subject = std::str::from_utf8(stored.key()?).ok()?;
        if !self.pattern.matches(subject) {
            return None;
        }
        let Kept { origin, from, content } = Kept::decode(stored.value().clone()).ok()?;
        let Publication { format, subject, payload, .. } = content;
        let offset = Some(stored.offset);
        let pattern = PatternId::FIRST;
        let sender = zmesh_mesh::rights::permissions::Principal::default();
        let message = Message {
            from,
            format,
            payload,
            headers,
            replaced: 0,
            offset,
            pattern,
            subject,
            sender,
        };
        (self.excluded != Some(origin)).then_some(message)
    }
}
