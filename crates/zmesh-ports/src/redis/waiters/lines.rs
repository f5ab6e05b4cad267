//! Shell: The order in which blocked clients are woken and served.
//!
//! Clients that compete for the same elements stand in one *line*, in the order of the log entries
//! at which they blocked. Only the first of a line reacts to a change of its key, so a change costs
//! the same with any number of clients. Each port announces the first of its own lines to the other
//! ports, and defers to an older one.
//!
//! The announcements only decide the order. A lost one delays a client, and loses no element.
//!
//! ```text
//! announcement    key: value | class: value | log index u64, 0 none | asks for a reply u8
//! ```
//!
//! Invariant: whenever a client becomes the first of a line, the line counts as changed.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use tokio::sync::Notify;
use zmesh_base::SmallMap;

use crate::codec::{Malformed, Reader, Writer};
use crate::id::NodeId;
use crate::kv::redis::args::Args;
use crate::kv::redis::batch::Blocked;
use crate::kv::redis::commands::stream_id::Reading;

/// The class of a client that takes nothing, and so has a line of its own.
const READER: &[u8] = b"r";
/// The start of the class of a consumer group's client.
const GROUP: &[u8] = b"g";

/// A key, and what the clients in the line take from it.
pub(super) type LineName = (Bytes, Bytes);
/// A client's place in a line; the lower comes first.
#[derive(Clone, Copy, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct LinePlace {
    /// The log index at which the client blocked.
    pub(super) index: u64,
    /// Unique in this port.
    pub(super) number: u64,
}

/// The lines of one port.
#[derive(Default)]
pub(super) struct WaitLines {
    all: BTreeMap<LineName, WaitLine>,
    /// The lines to announce, and whether to ask the other ports for theirs.
    unannounced: BTreeMap<LineName, bool>,
}

#[derive(Default)]
struct WaitLine {
    clients: BTreeMap<LinePlace, Arc<Notify>>,
    /// Whether the key may have changed since the first client looked.
    is_changed: bool,
    /// The log index of the first client of each other port.
    remote: SmallMap<NodeId, u64>,
}

/// The lines in which a blocked command stands.
pub(super) fn names(blocked: &Blocked, number: u64) -> Vec<LineName> {
    let command = blocked.words.first().map(|name| name.to_ascii_lowercase()).unwrap_or_default();
    let class = match &command[..] {
        [b'x', ..] => {
            match Reading::read(&mut Args::new(&blocked.words)).ok().and_then(|it| it.group) {
                Some((group, _)) => [GROUP, &group[..]].concat(),
                None => [READER, &number.to_be_bytes()].concat(),
            }
        }
        [b'b', b'z', ..] => b"z".to_vec(),
        _ => b"l".to_vec(),
    };
    let class = Bytes::from(class);
    blocked.keys.iter().map(|key| (Bytes::copy_from_slice(key), class.clone())).collect()
}

impl WaitLines {
    pub(super) fn join(&mut self, name: &LineName, place: LinePlace, woken: &Arc<Notify>) {
        let line = self.all.entry(name.clone()).or_default();
        let is_new = line.clients.is_empty();
        line.clients.insert(place, Arc::clone(woken));
        if line.is_first(place) {
            line.change();
            self.announce(name, is_new);
        }
    }

    pub(super) fn leave(&mut self, name: &LineName, place: LinePlace) {
        let Some(line) = self.all.get_mut(name) else { return };
        let was_first = line.is_first(place);
        line.clients.remove(&place);
        if was_first {
            line.change();
            if line.clients.is_empty() {
                self.all.remove(name);
            }
            self.announce(name, false);
        }
    }

    /// Wakes the first client of each line of a key.
    pub(super) fn change(&mut self, key: Bytes) {
        let lines = self.all.range_mut((key.clone(), Bytes::new())..);
        lines.take_while(|(name, _)| name.0 == key).for_each(|(_, line)| line.change());
    }

    pub(super) fn change_all(&mut self) {
        self.all.values_mut().for_each(WaitLine::change);
    }

    /// Whether a client is the first of a changed line. It then has to look at the key.
    pub(super) fn take_change(&mut self, name: &LineName, place: LinePlace) -> bool {
        let line = self.all.get_mut(name).filter(|line| line.is_first(place));
        line.is_some_and(|line| std::mem::take(&mut line.is_changed))
    }

    /// The log index of the oldest client of another port, if it is ahead of this one.
    pub(super) fn ahead(&self, name: &LineName, index: u64) -> Option<u64> {
        self.all.get(name)?.remote.values().copied().min().filter(|oldest| *oldest < index)
    }

    /// Stops deferring to the remote client with this log index.
    pub(super) fn overtake(&mut self, name: &LineName, index: u64) {
        self.all.get_mut(name).into_iter().for_each(|it| it.remote.retain(|_, at| *at != index));
    }

    /// Takes the next announcement to send.
    pub(super) fn announcement(&mut self) -> Option<Bytes> {
        let (name, asks) = self.unannounced.pop_first()?;
        let first = self.all.get(&name).and_then(|line| line.clients.first_key_value());
        let mut out = BytesMut::new();
        out.put_value(&name.0);
        out.put_value(&name.1);
        out.put_u64_le(first.map_or(0, |(place, _)| place.index));
        out.put_u8(asks.into());
        Some(out.freeze())
    }

    /// Applies the announcement of another port.
    pub(super) fn receive(&mut self, from: NodeId, mut input: Bytes) -> Result<(), Malformed> {
        let name = (input.value()?, input.value()?);
        let index = input.u64()?;
        let asks = input.flag()?;
        let Some(line) = self.all.get_mut(&name) else { return Ok(()) };
        match index {
            0 => line.remote.remove(&from),
            _ => line.remote.insert(from, index),
        };
        line.wake();
        if asks {
            self.announce(&name, false);
        }
        Ok(())
    }

    /// The number of keys on which clients are blocked, and of those with a consumer group's client.
    pub(super) fn keys(&self) -> [usize; 2] {
        [&b""[..], GROUP].map(|prefix| {
            let mut last = None;
            let names = self.all.keys().filter(|(_, class)| class.starts_with(prefix));
            names.filter(|(key, _)| last.replace(key) != Some(key)).count()
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.all.is_empty()
    }

    fn announce(&mut self, name: &LineName, asks: bool) {
        if !name.1.starts_with(READER) {
            *self.unannounced.entry(name.clone()).or_default() |= asks;
        }
    }
}

impl WaitLine {
    fn is_first(&self, place: LinePlace) -> bool {
        self.clients.first_key_value().is_some_and(|(first, _)| *first == place)
    }

    fn change(&mut self) {
        self.is_changed = true;
        self.wake();
    }

    fn wake(&self) {
        self.clients.values().take(1).for_each(|woken| woken.notify_one());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const JOBS: LineName = (Bytes::from_static(b"jobs"), Bytes::from_static(b"l"));

    fn at(index: u64) -> LinePlace {
        LinePlace { index, number: 0 }
    }

    fn deliver(from: &mut WaitLines, name: &str, to: &mut WaitLines) {
        while let Some(announcement) = from.announcement() {
            to.receive(name.parse().unwrap(), announcement).unwrap();
        }
    }

    #[test]
    fn change_passes_to_the_next_client_when_the_first_leaves() {
        let mut lines = WaitLines::default();
        (1..4).for_each(|index| lines.join(&JOBS, at(index), &Arc::default()));
        let looks =
            |lines: &mut WaitLines| [1, 2, 3].map(|index| lines.take_change(&JOBS, at(index)));
        assert_eq!([looks(&mut lines), looks(&mut lines)], [[true, false, false], [false; 3]]);
        lines.leave(&JOBS, at(1));
        assert_eq!(looks(&mut lines), [false, true, false]);
    }

    #[test]
    fn client_defers_to_an_older_one_of_another_port_until_it_leaves() {
        let mut one = WaitLines::default();
        let mut other = WaitLines::default();
        one.join(&JOBS, at(5), &Arc::default());
        deliver(&mut one, "one", &mut other);
        other.join(&JOBS, at(7), &Arc::default());
        deliver(&mut other, "other", &mut one);
        deliver(&mut one, "one", &mut other);
        assert_eq!((one.ahead(&JOBS, 5), other.ahead(&JOBS, 7)), (None, Some(5)));
        one.leave(&JOBS, at(5));
        deliver(&mut one, "one", &mut other);
        assert_eq!(other.ahead(&JOBS, 7), None);
    }
}
