//! Shell: Redis publish/subscribe. A channel maps to the mesh subject of the same name.
//!
//! Bytes that are invalid in a subject are percent-encoded, and an empty word becomes `%`.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use tokio::sync::mpsc;
use tokio::task::JoinSet;

use crate::error::Effect;
use crate::kv::redis::args::Args;
use crate::kv::redis::glob::Glob;
use crate::kv::redis::reply::{Answer, Reply};
use crate::node::Node;
use crate::port::problem::Problem;
use crate::protocol::envelope::Format;
use crate::protocol::json::to_json;
use crate::publish::Subscription;

const ESCAPED: &AsciiSet = &CONTROLS.add(b' ').add(b'%').add(b'*').add(b'>');
/// The queue limit per subscription, in messages and in bytes.
const QUEUED_MAX: (usize, usize) = (16_384, 2 << 20);

/// Whether a subscription is to a pattern, and its channel or pattern.
type Name = (bool, Bytes);
type Sender = mpsc::Sender<(Name, Answer)>;

/// The subscriptions of one connection.
pub(super) struct Channels {
    /// The forwarding task of each subscription. Dropping its `JoinSet` aborts the task.
    tasks: BTreeMap<Name, JoinSet<()>>,
    sender: Sender,
    receiver: mpsc::Receiver<(Name, Answer)>,
}

impl Default for Channels {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(16);
        Self { tasks: BTreeMap::new(), sender, receiver }
    }
}

impl Channels {
    pub(super) fn len(&self) -> usize {
        self.tasks.len()
    }

    pub(super) fn names(&self, of_patterns: bool) -> Vec<Bytes> {
        self.tasks.keys().filter(|name| name.0 == of_patterns).map(|name| name.1.clone()).collect()
    }

    /// Subscribes, and returns once every linked publisher has registered the subscription.
    pub(super) async fn subscribe(
        &mut self,
        node: &Node,
        is_pattern: bool,
        name: &[u8],
    ) -> Answer<()> {
        let glob = is_pattern.then(|| Glob::new(name)).transpose()?;
        let subjects = glob.as_ref().map_or_else(|| subject(name), subjects);
        if let std::collections::btree_map::Entry::Vacant(entry) =
            self.tasks.entry((is_pattern, Bytes::copy_from_slice(name)))
        {
            let messages = node.subscribe(&subjects).echo().queue(QUEUED_MAX.0, QUEUED_MAX.1).await;
            let messages = messages
                .map_err(|error| Problem::new(error.code(), Effect::None, error.to_string()))?;
            let task = forward(messages, entry.key().clone(), glob, self.sender.clone());
            entry.insert(JoinSet::new()).spawn(task);
        }
        Ok(())
    }

    pub(super) fn unsubscribe(&mut self, is_pattern: bool, name: &Bytes) {
        self.tasks.remove(&(is_pattern, name.clone()));
    }

    /// Returns the next messages. An error in the list marks lost messages. Cancel safe.
    pub(super) async fn next(&mut self) -> Vec<Answer> {
        let mut all = Vec::new();
        self.receiver.recv_many(&mut all, usize::MAX).await;
        all.into_iter()
            .filter(|(name, _)| self.tasks.contains_key(name))
            .map(|(_, message)| message)
            .collect()
    }
}

async fn forward(mut messages: Subscription, name: Name, glob: Option<Glob>, sender: Sender) {
    while let Some(next) = messages.next().await.transpose() {
        let reply = next.map_err(|loss| format!("ERR {loss}").into()).map(|message| {
            let mut reply =
                vec![if name.0 { "pmessage" } else { "message" }.into(), Reply::from(&name.1)];
            if let Some(glob) = &glob {
                reply.push(
                    Some(channel(message.subject())).filter(|it| glob.matches(it, &mut 0))?.into(),
                );
            }
            reply.push(match message.format {
                Format::Raw => message.payload.into(),
                Format::MessagePack => to_json(message.format, &message.payload).to_string().into(),
            });
            Some(Reply::Push(reply))
        });
        if let Some(reply) = reply.transpose()
            && sender.send((name.clone(), reply)).await.is_err()
        {
            return;
        }
    }
}

/// Runs `PUBLISH`.
pub(super) async fn publish(node: &Node, args: &mut Args<'_>) -> Answer {
    let sent = node.publish_raw(&subject(args.word()?), Bytes::copy_from_slice(args.word()?)).await;
    Ok(sent.map_err(|error| Problem::new(error.code(), error.effect(), error.to_string()))?.into())
}

/// Runs `PUBSUB`.
pub(super) fn describe(node: &Node, args: &mut Args<'_>) -> Answer {
    let (mut channels, mut patterns) = (BTreeMap::<Bytes, usize>::new(), BTreeSet::new());
    for subscriber in node.subscribers().into_iter().filter(|it| it.linked) {
        match subscriber.pattern.contains(['*', '>']) {
            true => patterns.extend([subscriber.pattern]),
            false => *channels.entry(channel(&subscriber.pattern)).or_default() += 1,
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

fn subject(channel: &[u8]) -> String {
    let word = |word: &[u8]| {
        if word.is_empty() { "%".to_owned() } else { percent_encode(word, ESCAPED).to_string() }
    };
    let subject = channel.split(|byte| *byte == b'.').map(word).collect::<Vec<_>>().join(".");
    // Subjects that start with `_` are reserved for the system.
    subject.strip_prefix('_').map(|rest| format!("%5F{rest}")).unwrap_or(subject)
}

fn channel(subject: &str) -> Bytes {
    let words: Vec<&str> =
        subject.split('.').map(|word| if word == "%" { "" } else { word }).collect();
    percent_decode_str(&words.join(".")).collect()
}

/// Returns a subject pattern that covers every channel that `glob` matches.
fn subjects(glob: &Glob) -> String {
    let prefix = glob.prefix();
    prefix
        .iter()
        .rposition(|byte| *byte == b'.')
        .map_or_else(|| ">".to_owned(), |dot| subject(&prefix[..dot]) + ".>")
}

#[cfg(test)]
mod tests {
    use super::*;

    proptest::proptest! {
        #[test]
        fn every_channel_has_a_subject(name in "[a_.%*> é\n25]{0,8}") {
            let subject = subject(name.as_bytes());
            assert!(crate::protocol::envelope::Subject::new(&subject).is_ok() && !subject.starts_with('_'));
            assert_eq!(channel(&subject), name);
        }
    }
}
