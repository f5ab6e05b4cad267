//! Shell: Redis publish/subscribe. A channel maps to the mesh subject of the same name.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use bytes::Bytes;

use crate::error::Effect;
use crate::kv::redis::args::Args;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, Reply};
use crate::memory::Priority;
use crate::node::Node;
use crate::port::caller::Caller;
use crate::port::charge::Charge;
use crate::port::payload;
use crate::port::problem::Problem;
use crate::port::subject::{escape, unescape};
use crate::publish::{Loss, Message, OnSlow, PatternId, SubscribeError, Subscription};

/// The size of the messages by which a connection may lag. It is Redis's 32 MB, plus a margin for
/// the overhead that the queue counts for each message.
const LAG_BYTES_MAX: usize = 40 << 20;
/// The memory of a subscription, apart from its name and its messages.
const SUBSCRIPTION_BYTES: usize = 1 << 10;

/// Whether a subscription is to a pattern, and its channel or pattern.
type Name = (bool, Bytes);

/// The subscriptions of one connection. They share one queue, which keeps each publisher's order.
#[derive(Default)]
pub(super) struct Channels {
    messages: Option<Subscription>,
    ids: BTreeMap<Name, PatternId>,
    names: BTreeMap<PatternId, (Bytes, Option<Glob>)>,
    /// The memory of the subscriptions, and its reservation.
    memory: usize,
    charge: Charge,
}

impl Channels {
    pub(super) fn len(&self) -> usize {
        self.ids.len()
    }

    pub(super) fn names(&self, of_patterns: bool) -> Vec<Bytes> {
        self.ids.keys().filter(|name| name.0 == of_patterns).map(|name| name.1.clone()).collect()
    }

    /// Subscribes, and returns once the linked publishers have registered the subscription.
    pub(super) async fn subscribe(
        &mut self,
        node: &Node,
        caller: &Caller,
        is_pattern: bool,
        name: &Bytes,
    ) -> Answer<()> {
        if self.ids.contains_key(&(is_pattern, name.clone())) {
            return Ok(());
        }
        let glob = is_pattern.then(|| Glob::new(name)).transpose()?;
        let memory = self.memory + memory_of(name);
        self.charge.set(caller, Priority::Subscription, memory)?;
        let added = self
            .add(node, &glob.as_ref().map_or_else(|| escape(name).into_owned(), subjects))
            .await;
        if added.is_ok() {
            self.memory = memory;
        }
        self.settle(caller);
        let id = added.map_err(|it| Problem::new(it.code(), Effect::None, it.to_string()))?;
        let name = Bytes::copy_from_slice(name);
        self.ids.insert((is_pattern, name.clone()), id);
        self.names.insert(id, (name, glob));
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, caller: &Caller, is_pattern: bool, name: &Bytes) {
        let Some(id) = self.ids.remove(&(is_pattern, name.clone())) else { return };
        self.names.remove(&id);
        match &mut self.messages {
            Some(messages) if !self.ids.is_empty() => messages.remove(id),
            Some(_) | None => self.messages = None,
        }
        self.memory -= memory_of(name);
        self.settle(caller);
    }

    /// Waits for the next message. After an error, messages are lost. Cancel safe.
    pub(super) async fn next(&mut self, caller: &Caller) -> Answer {
        loop {
            let Some(messages) = &mut self.messages else { return std::future::pending().await };
            match messages.next().await {
                Ok(Some(message)) => {
                    if let Some(push) = self.push(caller, message) {
                        return push;
                    }
                }
                Ok(None) => return Err("ERR the node has stopped".into()),
                // A publisher vanished. Redis does not report that either.
                Err(loss) if loss.is_possible_gap() => {}
                Err(loss @ Loss::TooSlow { .. }) => {
                    let limit = format!(
                        "a subscriber may lag by {} MiB, within the node's memory budget for \
                         subscriptions (--memory-max)",
                        LAG_BYTES_MAX >> 20,
                    );
                    return Err(format!("ERR {loss}; {limit}").into());
                }
                Err(loss) => return Err(format!("ERR {loss}").into()),
            }
        }
    }

    /// Like [`next`](Self::next), but does not wait.
    pub(super) fn try_next(&mut self, caller: &Caller) -> Option<Answer> {
        match pin!(self.next(caller)).poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(answer) => Some(answer),
            Poll::Pending => None,
        }
    }

    async fn add(&mut self, node: &Node, subjects: &str) -> Result<PatternId, SubscribeError> {
        if let Some(messages) = &mut self.messages {
            return messages.add(subjects).await;
        }
        let first = node.subscribe(subjects).echo().on_slow(OnSlow::Fail);
        self.messages = Some(first.queue(usize::MAX, LAG_BYTES_MAX).await?);
        Ok(PatternId::FIRST)
    }

    /// Releases the memory that no subscription uses.
    fn settle(&mut self, caller: &Caller) {
        let _shrinks = self.charge.set(caller, Priority::Subscription, self.memory);
    }

    /// Returns the reply for a message, unless the client has unsubscribed or its glob differs.
    fn push(&self, caller: &Caller, message: Message) -> Option<Answer> {
        let mut reply = match self.names.get(&message.pattern)? {
            (name, None) => vec![Bytes::from_static(b"message").into(), name.into()],
            (name, Some(glob)) => {
                let channel =
                    Some(unescape(message.subject())).filter(|it| glob.matches(it, &mut 0));
                vec![Bytes::from_static(b"pmessage").into(), name.into(), channel?.into()]
            }
        };
        let payload = payload::for_client(caller, message.format, message.payload);
        Some(payload.map_err(Into::into).map(|payload| {
            reply.push(payload.into());
            Reply::Push(reply)
        }))
    }
}

/// Returns the memory of a subscription: its name is also kept as a glob and as a subject.
fn memory_of(name: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + 4 * name.len()
}

/// Runs `PUBLISH`.
pub(super) async fn publish(node: &Node, args: &mut Args<'_>) -> Answer {
    let sent = node.publish_raw(&escape(args.word()?), Bytes::copy_from_slice(args.word()?)).await;
    Ok(sent.map_err(|error| Problem::new(error.code(), error.effect(), error.to_string()))?.into())
}

/// Runs `PUBSUB`.
pub(super) fn describe(node: &Node, args: &mut Args<'_>) -> Answer {
    let (mut channels, mut patterns) = (BTreeMap::<Bytes, usize>::new(), BTreeSet::new());
    for subscriber in node.subscribers().into_iter().filter(|it| it.linked) {
        match subscriber.pattern.contains(['*', '>']) {
            true => patterns.extend([subscriber.pattern]),
            false => *channels.entry(unescape(&subscriber.pattern)).or_default() += 1,
        }
    }
    Ok(
        match args
            .option(&["CHANNELS", "NUMSUB", "NUMPAT"])
            .ok_or_else(|| args.unknown_subcommand())?
        {
            "CHANNELS" => {
                let glob = args.word().map_or(Ok(Glob::ALL), |it| Glob::new(it))?;
                Reply::array(channels.keys().filter(|name| glob.matches(name, &mut 0)))
            }
            "NUMSUB" => Reply::array(args.rest().iter().flat_map(|name| {
                [Reply::from(name), channels.get(name).map_or(0, |it| *it).into()]
            })),
            _ => patterns.len().into(),
        },
    )
}

/// Returns a subject pattern that covers every channel that `glob` matches.
fn subjects(glob: &Glob) -> String {
    let prefix = glob.prefix();
    prefix
        .iter()
        .rposition(|byte| *byte == b'.')
        .map_or_else(|| ">".to_owned(), |dot| escape(&prefix[..dot]).into_owned() + ".>")
}
