//! The wire format of pub/sub, specified in `docs/internals/publish.md`.
//!
//! Numbers are little-endian. Bytes after the last field are ignored, so that later builds may
//! append fields.
//!
//! Pure; decoding never panics, and never allocates based on a declared length.

use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use zmesh_base::{Incarnation, NODE_ID_BYTES_MAX, NodeId};
use zmesh_mesh::wire::entry::{Entry, Validator};
use zmesh_protocol::codec::{Malformed, Reader, Writer};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::internals::*;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;

use super::selection::{BATCH_MESSAGES_MAX, Selection};

/// The request that sends a subscriber's [`Interest`] to a publisher.
pub(super) const INTEREST: &str = "_publish.interest";
/// The request for the [`Interest`] that a silent node has sent to a peer.
pub(super) const LOOKUP: &str = "_publish.lookup";
/// The request for an [`Acknowledgement`].
pub(super) const RECEIPT: &str = "_publish.receipt";
/// The request that asks a peer to publish a message on the sender's behalf.
pub(super) const RELAY: &str = "_publish.relay";
/// The tick that carries one message, from or to a node without batches.
pub(super) const MESSAGE: &str = "_publish.message";
/// The tick that carries a batch of messages. Without messages, it carries
/// the final counts of a publisher that stops.
pub(super) const BURST: &str = "_publish.burst";
/// The tick that says that the messages up to its counts have either arrived or are lost.
pub(super) const NOTICE: &str = "_publish.notice";

/// The id of the target that carries a tick's [`TickPosition`]. No subscription has it.
const POSITION_ID: u64 = 0;
/// The byte that precedes the selections of a batch. No entry starts with it.
const SELECTIONS_MARK: u8 = 0x80;

/// The typical size of a small message in a burst, from which their number is estimated.
const BURST_MESSAGE_BYTES: usize = 64;

/// A node's subscription changes and progress reports.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Interest {
    /// The revision that this delta applies to; 0 for a full list.
    pub(super) base: u64,
    /// The subscription revision after this update. It increases with each subscribe and
    /// unsubscribe of one incarnation.
    pub(super) revision: u64,
    pub(super) added: Vec<Wanted>,
    pub(super) removed: Vec<u64>,
    pub(super) progress: Vec<ReadProgress>,
    /// Whether the node follows the positions of ticks, so that they can be repeated.
    pub(super) supports_bursts: bool,
    /// See [`Acknowledgement::losses`].
    pub(super) losses: u64,
}

/// The place of a tick in the stream from a publisher to one node.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct TickPosition {
    pub(super) number: u64,
    /// The publisher no longer has the ticks up to this number.
    pub(super) floor: u64,
}

/// The reply to [`RECEIPT`].
#[derive(Debug, Default, Eq, PartialEq)]
pub(super) struct Acknowledgement {
    /// Increases whenever the node loses messages of this publisher. Unlike the count of a
    /// subscription, it outlasts one that the loss ends.
    pub(super) losses: u64,
    /// The number up to which the ticks have arrived or are below the floor.
    pub(super) received: u64,
    /// The size of the largest payload that the node accepts.
    pub(super) bytes_max: Option<u64>,
}

impl Acknowledgement {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.losses);
        out.put_list(&[self.received], |out, received| {
            out.put_u64_le(POSITION_ID);
            out.put_u64_le(*received);
        });
        if let Some(bytes_max) = self.bytes_max {
            out.put_u64_le(bytes_max);
        }
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let losses = input.u64()?;
        let counts = input.list(|input| Ok((input.u64()?, input.u64()?)))?;
        let Some(&(POSITION_ID, received)) = counts.first() else { return Err(Malformed) };
        Ok(Self { losses, received, bytes_max: input.u64().ok() })
    }
}

/// One subscription.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Wanted {
    /// Unique and increasing within one incarnation.
    pub(super) id: u64,
    pub(super) pattern: Box<str>,
    /// What the subjects must also start with. A publisher may ignore it.
    pub(super) prefix: Box<str>,
    /// The queue group; empty if there is none.
    pub(super) group: Box<str>,
    /// Whether the node also receives its own messages.
    pub(super) echo: bool,
    /// How long the publisher waits for capacity; 0 if it never waits.
    pub(super) wait_ms: u32,
    /// Maximum number of messages in transit or queued, if the publisher waits.
    pub(super) messages_max: u32,
    /// The same limit in bytes.
    pub(super) bytes_max: u64,
    /// The counts that the subscriber has already accounted for.
    pub(super) counts: SentCounts,
}

/// The message counts of one publisher for one subscription.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct SentCounts {
    /// Messages sent.
    pub(super) sent: u64,
    /// Messages that the publisher had to drop.
    pub(super) dropped: u64,
}

/// A subscription's progress through the messages sent to it.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct ReadProgress {
    pub(super) id: u64,
    /// The number of sent messages that were consumed or lost.
    pub(super) taken: u64,
    /// How many of the `taken` messages were lost.
    pub(super) lost: u64,
}

/// The response to an [`Interest`].
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) enum Answer {
    /// The publisher applied the update, and returns its counts for each added or removed
    /// subscription. A minimal client sends no [`Continuity`].
    Known(Vec<(u64, SentCounts)>, Option<Continuity>),
    /// The delta does not match the publisher's revision: it needs the full list.
    Unknown,
}

/// What a subscriber needs in order to detect messages that the counts do not cover.
#[derive(Clone, Copy, Debug, Default, Eq, PartialEq)]
pub(super) struct Continuity {
    /// Changes if the publisher has forgotten the subscriber since its previous response.
    pub(super) epoch: u64,
    /// The time since the publisher last published on any subject; `None` if it never has.
    pub(super) idle: Option<Duration>,
    /// How often the publisher has given the subscriber up. It could not name the subscriber to
    /// other publishers meanwhile.
    pub(super) absences: u64,
    /// Whether the publisher has waited for the first list in vain, and has published without it.
    pub(super) is_late: bool,
}

/// Published messages for one node.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct PublishEnvelope {
    /// The incarnation of the sender, which maintains the counts in `targets`.
    pub(super) origin: Incarnation,
    /// A minimal client sends none, and never repeats a tick.
    pub(super) position: Option<TickPosition>,
    /// The target subscription ids, each with its counts up to and including its first message.
    pub(super) targets: Vec<(u64, SentCounts)>,
    /// The messages of each target; empty if each gets all.
    pub(super) selections: Vec<Selection>,
    /// The original publisher, if the sender is a relay.
    pub(super) from: Option<NodeId>,
    pub(super) contents: Vec<Publication>,
}

/// The content of a published message.
#[derive(Clone, Debug, Default, Eq, PartialEq)]
pub(super) struct Publication {
    pub(super) format: Format,
    pub(super) subject: Subject,
    pub(super) payload: Bytes,
    /// Outside a batch, the headers are carried in the envelope of the tick or request, or in the
    /// topic record.
    pub(super) headers: Headers,
}

/// A message that is stored in a topic.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Kept {
    /// The incarnation that published the message.
    pub(super) origin: Incarnation,
    pub(super) from: NodeId,
    pub(super) content: Publication,
}

impl Interest {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64_le(self.base);
        out.put_u64_le(self.revision);
        out.put_list(&self.added, |out, wanted| {
            out.put_u64_le(wanted.id);
            out.put_name(wanted.pattern.as_bytes());
            out.put_name(wanted.group.as_bytes());
            out.put_u8(u8::from(wanted.echo));
            out.put_u32_le(wanted.wait_ms);
            out.put_u32_le(wanted.messages_max);
            out.put_u64_le(wanted.bytes_max);
            put_counts(out, wanted.counts);
        });
        out.put_list(&self.removed, |out, id| out.put_u64_le(*id));
        out.put_list(&self.progress, |out, progress| {
            out.put_u64_le(progress.id);
            out.put_u64_le(progress.taken);
            out.put_u64_le(progress.lost);
        });
        if self.supports_bursts {
            out.put_u8(1);
            let narrowed = Vec::from_iter(self.added.iter().filter(|it| !it.prefix.is_empty()));
            if !narrowed.is_empty() || self.losses > 0 {
                out.put_list(&narrowed, |out, wanted| {
                    out.put_u64_le(wanted.id);
                    out.put_name(wanted.prefix.as_bytes());
                });
            }
            if self.losses > 0 {
                out.put_u64_le(self.losses);
            }
        }
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let input = &mut input;
        let mut interest = Self {
            base: input.u64()?,
            revision: input.u64()?,
            added: input.list(|input| {
                Ok(Wanted {
                    id: input.u64()?,
                    pattern: input.text()?.into(),
                    prefix: Box::default(),
                    group: input.text()?.into(),
                    echo: input.flag()?,
                    wait_ms: input.u32()?,
                    messages_max: input.u32()?,
                    bytes_max: input.u64()?,
                    counts: counts(input)?,
                })
            })?,
            removed: input.list(Reader::u64)?,
            progress: input.list(|input| {
                Ok(ReadProgress { id: input.u64()?, taken: input.u64()?, lost: input.u64()? })
            })?,
            supports_bursts: input.u8().is_ok_and(|byte| byte == 1),
            losses: 0,
        };
        let prefixes = input.list(|input| Ok((input.u64()?, input.text()?)));
        if interest.supports_bursts && prefixes.is_ok() {
            interest.losses = input.u64().unwrap_or(0);
        }
        for (id, prefix) in prefixes.unwrap_or_default() {
            if let Ok(at) = interest.added.binary_search_by_key(&id, |wanted| wanted.id) {
                interest.added[at].prefix = prefix.into();
            }
        }
        Ok(interest)
    }
}

impl Answer {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        match self {
            Self::Known(counts, continuity) => {
                out.put_u8(0);
                out.put_list(counts, |out, (id, counts)| put_target(out, *id, *counts));
                if let Some(Continuity { epoch, idle, absences, is_late }) = continuity {
                    let idle_ms = idle.and_then(|idle| u64::try_from(idle.as_millis()).ok());
                    out.put_u64_le(*epoch);
                    out.put_u64_le(idle_ms.unwrap_or(u64::MAX));
                    out.put_u64_le(*absences);
                    out.put_u8(u8::from(*is_late));
                }
            }
            Self::Unknown => out.put_u8(1),
        }
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        if input.flag()? {
            return Ok(Self::Unknown);
        }
        let counts = targets(&mut input)?;
        let continuity = input.u64().ok().zip(input.u64().ok()).map(|(epoch, idle_ms)| {
            let idle = (idle_ms != u64::MAX).then(|| Duration::from_millis(idle_ms));
            let absences = input.u64().unwrap_or(0);
            Continuity { epoch, idle, absences, is_late: input.flag().unwrap_or(false) }
        });
        Ok(Self::Known(counts, continuity))
    }
}

impl PublishEnvelope {
    /// Encodes the start of a tick, which differs from node to node.
    pub(super) fn head(
        origin: Incarnation,
        position: TickPosition,
        targets: &[(u64, SentCounts)],
        from: Option<&NodeId>,
    ) -> BytesMut {
        let from = from.map_or("", NodeId::as_str);
        let mut out =
            BytesMut::with_capacity(FIXED_BYTES + (1 + targets.len()) * TARGET_BYTES + from.len());
        out.put_u64_le(origin.0);
        out.put_u32_le(u32::try_from(1 + targets.len()).unwrap_or(u32::MAX));
        let TickPosition { number, floor } = position;
        put_target(&mut out, POSITION_ID, SentCounts { sent: number, dropped: floor });
        targets.iter().for_each(|(id, counts)| put_target(&mut out, *id, *counts));
        out.put_name(from.as_bytes());
        out
    }

    /// Appends to the head of a batch which messages each target gets, unless each gets all.
    pub(super) fn put_selections(head: &mut BytesMut, selections: &[Selection]) {
        if !selections.is_empty() {
            head.put_u8(SELECTIONS_MARK);
            selections.iter().for_each(|selection| head.put_name(&selection.bitmap()));
        }
    }

    /// Reads a [`MESSAGE`].
    pub(super) fn decode(mut input: Bytes, headers: &Headers) -> Result<Self, Malformed> {
        let head = Self::decode_head(&mut input)?;
        let content = Publication::decode(input)?;
        let payload = detached(&content.payload, &content.payload);
        Ok(Self {
            contents: vec![Publication { payload, headers: headers.clone(), ..content }],
            ..head
        })
    }

    /// Reads a [`BURST`].
    pub(super) fn decode_burst(mut input: Bytes) -> Result<Self, Malformed> {
        let mut envelope = Self::decode_head(&mut input)?;
        if input.first() == Some(&SELECTIONS_MARK) {
            input.u8()?;
            for _ in &envelope.targets {
                envelope.selections.push(Selection::from_bitmap(&input.name()?).ok_or(Malformed)?);
            }
        }
        let contents = &mut envelope.contents;
        contents.reserve_exact((input.len() / BURST_MESSAGE_BYTES).min(BATCH_MESSAGES_MAX));
        let mut validator = Validator::default();
        let mut rest = &input[..];
        while !rest.is_empty() && contents.len() < BATCH_MESSAGES_MAX {
            let entry = Entry::read(&mut rest).ok_or(Malformed)?;
            let payload = detached(&input, entry.payload);
            contents.push(Publication::of_entry(&entry, payload, &mut validator).ok_or(Malformed)?);
        }
        let is_valid = rest.is_empty()
            && (contents.len() <= 1 || envelope.targets.len() <= BURST_TARGETS_MAX)
            && envelope.selections.iter().all(|selection| selection.end() <= contents.len());
        if is_valid { Ok(envelope) } else { Err(Malformed) }
    }

    fn decode_head(input: &mut Bytes) -> Result<Self, Malformed> {
        let origin = Incarnation(input.u64()?);
        let mut targets = targets(input)?;
        let position = targets.first().is_some_and(|(id, _)| *id == POSITION_ID).then(|| {
            let (_, SentCounts { sent, dropped }) = targets.remove(0);
            TickPosition { number: sent, floor: dropped }
        });
        let from = match &*input.text()? {
            "" => None,
            from => Some(NodeId::new(from).map_err(|_| Malformed)?),
        };
        Ok(Self { origin, position, targets, selections: Vec::new(), from, contents: Vec::new() })
    }
}

/// A payload within a tick. A small one is copied, so that it does not keep the whole tick in
/// memory.
#[inline]
fn detached(tick: &Bytes, payload: &[u8]) -> Bytes {
    if payload.len() <= COPIED_MAX {
        Bytes::copy_from_slice(payload)
    } else {
        tick.slice_ref(payload)
    }
}

impl Publication {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(self.len());
        self.put(&mut out);
        out.freeze()
    }

    fn put(&self, out: &mut BytesMut) {
        out.put_u8(u8::from(self.format == Format::Raw));
        out.put_name(self.subject.as_str().as_bytes());
        out.put_slice(&self.payload);
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let format = if input.flag()? { Format::Raw } else { Format::MessagePack };
        let subject = Subject::new(&input.text()?).map_err(|_| Malformed)?;
        Ok(Self { format, subject, payload: input, headers: Headers::new() })
    }

    /// The message of an entry with this payload; `None` if its subject or headers are invalid.
    #[inline]
    pub(super) fn of_entry(
        entry: &Entry<'_>,
        payload: Bytes,
        validator: &mut Validator,
    ) -> Option<Self> {
        let subject = validator.subject(entry).filter(|subject| !subject.is_empty())?;
        Some(Self { format: entry.format, subject, payload, headers: validator.headers(entry)? })
    }

    /// What it counts in the window of a blocking subscription.
    #[inline]
    pub(super) fn counted_bytes(&self) -> usize {
        self.payload.len() + self.headers.as_bytes().len()
    }

    fn len(&self) -> usize {
        2 + self.subject.as_bytes().len() + self.payload.len()
    }
}

impl Kept {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = BytesMut::with_capacity(KEPT_BYTES + self.content.len());
        out.put_u64_le(self.origin.0);
        out.put_name(self.from.as_str().as_bytes());
        self.content.put(&mut out);
        out.freeze()
    }

    pub(super) fn decode(mut input: Bytes) -> Result<Self, Malformed> {
        let origin = Incarnation(input.u64()?);
        let from = NodeId::new(&input.text()?).map_err(|_| Malformed)?;
        Ok(Self { origin, from, content: Publication::decode(input)? })
    }
}

/// Maximum number of targets of a burst, including the position.
const BURST_TARGETS_MAX: usize = 1_000;
/// Maximum number of subscriptions per message; a node with more gets several messages.
pub(super) const TARGETS_MAX: usize = BURST_TARGETS_MAX - 1;
/// The largest payload that is copied out of its tick.
const COPIED_MAX: usize = 4_096;
/// Maximum size of a stored message without its content.
const KEPT_BYTES: usize = 8 + 1 + NODE_ID_BYTES_MAX;
/// Bytes of a message without targets, publisher and content.
const FIXED_BYTES: usize = 8 + 4 + 1;
const TARGET_BYTES: usize = 24;

fn put_counts(out: &mut BytesMut, counts: SentCounts) {
    out.put_u64_le(counts.sent);
    out.put_u64_le(counts.dropped);
}

fn counts(input: &mut Bytes) -> Result<SentCounts, Malformed> {
    Ok(SentCounts { sent: input.u64()?, dropped: input.u64()? })
}

fn put_target(out: &mut BytesMut, id: u64, counts: SentCounts) {
    out.put_u64_le(id);
    put_counts(out, counts);
}

fn targets(input: &mut Bytes) -> Result<Vec<(u64, SentCounts)>, Malformed> {
    input.list(|input| Ok((input.u64()?, counts(input)?)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    fn interest() -> Interest {
        Interest {
            base: 1,
            revision: 3,
            added: vec![Wanted {
                prefix: Box::default(),
                id: 3,
                pattern: "a.*".into(),
                group: "g".into(),
                echo: true,
                wait_ms: 1_000,
                messages_max: 16,
                bytes_max: 4_096,
                counts: SentCounts { sent: 7, dropped: 2 },
            }],
            removed: vec![1],
            progress: vec![ReadProgress { id: 2, taken: 5, lost: 1 }],
            supports_bursts: false,
            losses: 0,
        }
    }

    /// `docs/internals/publish.md` shows these bytes: clients in other languages are tested with
    /// them.
    fn assert_documented(rows: &[(&str, Bytes)]) {
        let document = include_str!("../../../../docs/internals/publish.md");
        for (name, bytes) in rows {
            let row = format!("| `{name}` | `{}` |", hex(bytes));
            assert!(document.contains(&row), "docs/internals/publish.md lacks {row}");
        }
    }

    #[test]
    fn bytes_of_interests_and_answers_are_those_of_the_document() {
        let counts = vec![(3, SentCounts { sent: 7, dropped: 2 })];
        let idle = Some(Duration::from_secs(1));
        let continuity = Continuity { epoch: 4, idle, absences: 2, is_late: false };
        let acknowledgement = Acknowledgement { losses: 1, received: 6, bytes_max: Some(4_096) };
        let continued = Answer::Known(counts.clone(), Some(continuity));
        let known = Answer::Known(counts, None);
        assert_documented(&[
            ("interest", interest().encode()),
            ("known", known.encode()),
            ("continued", continued.encode()),
            ("unknown", Answer::Unknown.encode()),
            ("receipt", acknowledgement.encode()),
        ]);
        assert_eq!(Interest::decode(interest().encode()), Ok(interest()));
        assert_eq!(Answer::decode(continued.encode()), Ok(continued));
        assert_eq!(Acknowledgement::decode(acknowledgement.encode()), Ok(acknowledgement));
        assert_eq!(Answer::decode(known.encode()), Ok(known));
        assert_eq!(Answer::decode(Answer::Unknown.encode()), Ok(Answer::Unknown));
    }

    #[test]
    fn bytes_of_messages_are_those_of_the_document() {
        let content = Publication {
            format: Format::MessagePack,
            subject: Subject::new("a.b").unwrap(),
            payload: Bytes::from_static(b"\xa2hi"),
            headers: Headers::new(),
        };
        let position = TickPosition { number: 6, floor: 4 };
        let envelope = PublishEnvelope {
            origin: Incarnation(0x1122),
            position: Some(position),
            targets: vec![(3, SentCounts { sent: 8, dropped: 2 })],
            selections: Vec::new(),
            from: Some("ada".parse().unwrap()),
            contents: vec![content.clone()],
        };
        let origin = envelope.origin;
        let from = envelope.from.as_ref();
        let head = PublishEnvelope::head(origin, position, &envelope.targets, from);
        let sent = Bytes::from([&head[..], &content.encode()].concat());
        let entry = Entry {
            format: content.format,
            subject: b"a.b",
            headers: &[],
            payload: &content.payload,
        };
        let mut burst = head.to_vec();
        (0..2).for_each(|_| entry.put(0, &mut burst));
        let mut selected = head;
        PublishEnvelope::put_selections(&mut selected, &[Selection::only(1)]);
        let mut selected = selected.to_vec();
        let headers = Headers::from_pairs([("k", "v")]).unwrap();
        entry.put(0, &mut selected);
        Entry { headers: headers.as_bytes(), ..entry }.put(0, &mut selected);
        let decoded = PublishEnvelope::decode_burst(selected.clone().into()).unwrap();
        assert_eq!(
            (decoded.selections, &decoded.contents[1].headers),
            (vec![Selection::only(1)], &headers)
        );
        let burst = Bytes::from(burst);
        assert_eq!(
            PublishEnvelope::decode_burst(burst.clone()).unwrap().contents,
            vec![content.clone(); 2]
        );
        assert_eq!(PublishEnvelope::decode_burst(burst.slice(..burst.len() - 1)), Err(Malformed));
        let kept = Kept { origin, from: "ada".parse().unwrap(), content: content.clone() };
        assert_documented(&[
            ("message", sent.clone()),
            ("burst", burst),
            ("selected", selected.into()),
            ("relay", content.encode()),
            ("kept", kept.encode()),
        ]);
        assert_eq!(PublishEnvelope::decode(sent, &Headers::new()), Ok(envelope));
        assert_eq!(Publication::decode(content.encode()), Ok(content));
        assert_eq!(Kept::decode(kept.encode()), Ok(kept));
    }

    /// Later builds may append fields; truncated input is rejected.
    #[test]
    fn trailing_bytes_are_ignored_and_truncation_is_rejected() {
        let whole = interest().encode();
        for end in 0..whole.len() {
            assert_eq!(Interest::decode(whole.slice(..end)), Err(Malformed), "{end} bytes");
        }
        let longer = [&whole[..], b"more"].concat();
        assert_eq!(Interest::decode(longer.into()), Ok(interest()));
        // A bogus list length of four billion allocates no memory.
        let announced = [&[0; 16][..], &[0xff; 4]].concat();
        assert_eq!(Interest::decode(announced.into()), Err(Malformed));
    }
}
