//! The model of publish/subscribe: which messages a subscription must get, and how it must be
//! notified of the others.

use std::ops::Range;

use zmesh::Node;
use zmesh::publish::{Loss, Message};

/// What one publisher has published: the numbers from 0, in order.
#[derive(Clone, Debug, Default)]
pub struct Published {
    /// The publisher's name.
    pub from: String,
    /// The number of its messages.
    pub count: u64,
    /// The messages for which a stated limit was exceeded. Their loss must be counted.
    pub over_limit: Vec<Range<u64>>,
    /// If the publisher has started while it could not reach the subscriber: how many items the
    /// subscription had returned by then. Its first messages may be missing, but a later item must
    /// then be a possible gap.
    pub unaware_after: Option<usize>,
}

/// An item that a subscription has returned.
#[derive(Clone, Debug, Eq, PartialEq)]
pub enum Seen {
    /// The message of a publisher with this number.
    Message(String, u64),
    /// This many messages of a publisher are missing.
    Missed(String, u64),
    /// A possible gap.
    Gap,
}

impl Seen {
    /// Converts an item of [`publish`].
    pub fn of(item: Result<Message, Loss>) -> Self {
        match item {
            Ok(message) => {
                let number = u64::from_le_bytes(*message.payload.first_chunk().unwrap());
                assert_eq!(message.headers.get(HEADER), header_of(number).as_deref());
                Self::Message(message.from.to_string(), number)
            }
            Err(Loss::Missed { count: 0, .. }) => Self::Gap,
            Err(Loss::Missed { from, count }) => Self::Missed(from.to_string(), count),
            Err(other) => panic!("{other}"),
        }
    }
}

/// Publishes the message with this number, of at least `bytes` bytes. Some numbers have a header.
pub async fn publish(node: &Node, subject: &str, number: u64, bytes: usize) {
    let mut payload = vec![0; bytes.max(8)];
    payload[..8].copy_from_slice(&number.to_le_bytes());
    let message = node.publish_raw(subject, payload);
    match header_of(number) {
        Some(value) => message.header(HEADER, value).await.unwrap(),
        None => message.await.unwrap(),
    };
}

const HEADER: &str = "group";

/// Consecutive messages have the same value, different ones, or none.
fn header_of(number: u64) -> Option<String> {
    (number % 5 < 3).then(|| (number / 2).to_string())
}

impl Published {
    /// Compares all that a subscription has returned with the guarantee.
    pub fn check(&self, seen: &[Seen]) -> Result<(), String> {
        let mut next = 0;
        let mut reported = 0;
        // The end stands for one more message, so that the last losses are checked like all others.
        let end = Seen::Message(self.from.clone(), self.count);
        for item in seen.iter().chain([&end]) {
            match item {
                Seen::Missed(from, count) if *from == self.from => reported += count,
                Seen::Message(from, number) if *from == self.from => {
                    let checked = self.check_missing(next..*number, reported, seen);
                    checked.map_err(|fault| format!("{from}, {next}..{number}: {fault}"))?;
                    next = number + 1;
                    reported = 0;
                }
                Seen::Gap | Seen::Message(..) | Seen::Missed(..) => {}
            }
        }
        Ok(())
    }

    /// Checks the messages that are `missing` between two that have arrived.
    fn check_missing(
        &self,
        missing: Range<u64>,
        reported: u64,
        seen: &[Seen],
    ) -> Result<(), String> {
        let count = missing.end.checked_sub(missing.start).ok_or("repeated or out of order")?;
        let counted = missing.end.saturating_sub(reported)..missing.end;
        let may_lose = |number| self.over_limit.iter().any(|range| range.contains(&number));
        if reported > count {
            return Err(format!("{reported} were reported as missed"));
        }
        if let Some(number) = counted.into_iter().find(|number| !may_lose(*number)) {
            return Err(format!("{number} was lost within the limits"));
        }
        match self.unaware_after.filter(|_| missing.start == 0) {
            _ if reported == count => Ok(()),
            Some(items) if seen[items..].contains(&Seen::Gap) => Ok(()),
            Some(_) => Err("missing without a possible gap".to_owned()),
            None => Err(format!("missing, and only {reported} were reported")),
        }
    }
}
