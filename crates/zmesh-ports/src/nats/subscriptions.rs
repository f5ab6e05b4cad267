//! The subscriptions of a port's clients, and who gets a message.
//!
//! An [`SubjectInterest`] is what the mesh knows as one subscription: all plain subscribers of a
//! pattern, or one member of a queue group. It is *retired* when its last subscriber leaves, and
//! kept until the mesh has stopped sending for it.
//!
//! Pure. Invariant: the trie has exactly the interests that are not retired.

use std::collections::BTreeMap;

use super::trie::{Trie, words};

/// The memory of a subscription, and of each word of its pattern, apart from their texts.
const SUBSCRIPTION_BYTES: usize = 5 << 9;
const WORD_BYTES: usize = 3 << 7;

/// Identifies a client. Slots are reused; serial numbers are not.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct ClientId {
    pub(super) slot: usize,
    pub(super) serial: u64,
}

/// Identifies an interest. Ids are not reused.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) struct InterestId(u64);

/// The clients that may get a message.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Audience {
    All,
    Except(ClientId),
    Only(ClientId),
}

impl Audience {
    pub(super) fn has(self, client: ClientId) -> bool {
        match self {
            Self::All => true,
            Self::Except(other) => client != other,
            Self::Only(other) => client == other,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct SubjectTable {
    trie: Trie<InterestId>,
    interests: BTreeMap<InterestId, SubjectInterest>,
    /// The interests without a queue group, by pattern.
    plain: BTreeMap<Box<[u8]>, InterestId>,
    clients: BTreeMap<ClientId, Client>,
    last_id: u64,
    last_turn: u64,
    /// The interests that were retired, for the caller to take.
    pub(super) retired: Vec<InterestId>,
}

#[derive(Debug)]
pub(super) struct SubjectInterest {
    pub(super) pattern: Box<[u8]>,
    pub(super) group: Option<Box<[u8]>>,
    pub(super) is_retired: bool,
    /// A member of a queue group remains here after it has left.
    subscribers: Vec<NatsSubscriber>,
    /// When it last got a message.
    turn: u64,
}

impl SubjectInterest {
    /// The client, if this is a member of a queue group.
    pub(super) fn member(&self) -> Option<ClientId> {
        self.group.as_ref().and_then(|_| self.subscribers.first()).map(|it| it.client)
    }

    pub(super) fn clients(&self) -> impl Iterator<Item = ClientId> {
        self.subscribers.iter().map(|it| it.client)
    }
}

#[derive(Debug)]
struct NatsSubscriber {
    client: ClientId,
    sid: Box<[u8]>,
    delivered: u64,
    delivered_max: u64,
}

#[derive(Debug, Default)]
struct Client {
    sids: BTreeMap<Box<[u8]>, InterestId>,
    memory: usize,
}

impl SubjectTable {
    /// Adds a subscription, unless the client already uses `sid`. Returns its interest, and whether
    /// that is new.
    pub(super) fn subscribe(
        &mut self,
        client: ClientId,
        sid: &[u8],
        pattern: &[u8],
        group: Option<&[u8]>,
    ) -> Option<(InterestId, bool)> {
        let own = self.clients.entry(client).or_default();
        if own.sids.contains_key(sid) {
            return None;
        }
        let known = self.plain.get(pattern).copied().filter(|_| group.is_none());
        self.last_id += 1;
        let id = known.unwrap_or(InterestId(self.last_id));
        let interest = self.interests.entry(id).or_insert_with(|| {
            self.trie.insert(pattern, id);
            self.plain.extend(group.is_none().then(|| (pattern.into(), id)));
            let pattern = pattern.into();
            let group = group.map(Into::into);
            let subscribers = Vec::with_capacity(1);
            SubjectInterest { pattern, group, is_retired: false, subscribers, turn: 0 }
        });
        let subscriber =
            NatsSubscriber { client, sid: sid.into(), delivered: 0, delivered_max: u64::MAX };
        interest.subscribers.push(subscriber);
        own.sids.insert(sid.into(), id);
        own.memory += memory_of(sid, pattern);
        Some((id, known.is_none()))
    }

    /// Ends a subscription once it has had `after` messages in all.
    pub(super) fn unsubscribe(&mut self, client: ClientId, sid: &[u8], after: u64) {
        let Some(own) = self.clients.get_mut(&client) else { return };
        let Some(&id) = own.sids.get(sid) else { return };
        let Some(interest) = self.interests.get_mut(&id) else { return };
        let is_it = |it: &NatsSubscriber| it.client == client && *it.sid == *sid;
        let Some(at) = interest.subscribers.iter().position(is_it) else { return };
        if interest.subscribers[at].delivered < after {
            interest.subscribers[at].delivered_max = after;
            return;
        }
        own.sids.remove(sid);
        own.memory -= memory_of(sid, &interest.pattern);
        if interest.group.is_none() {
            interest.subscribers.swap_remove(at);
            if !interest.subscribers.is_empty() {
                return;
            }
            self.plain.remove(&interest.pattern);
        }
        interest.is_retired = true;
        self.trie.remove(&interest.pattern, id);
        self.retired.push(id);
    }

    /// Ends those subscriptions of a client whose interest `ends`.
    pub(super) fn unsubscribe_all(
        &mut self,
        client: ClientId,
        ends: impl Fn(&SubjectInterest) -> bool,
    ) {
        let sids = self.clients.get(&client).into_iter().flat_map(|own| &own.sids);
        let sids = sids.filter(|(_, id)| self.interests.get(id).is_some_and(&ends));
        for sid in sids.map(|(sid, _)| sid.clone()).collect::<Vec<_>>() {
            self.unsubscribe(client, &sid, 0);
        }
        if self.memory(client) == 0 {
            self.clients.remove(&client);
        }
    }

    /// Drops a retired interest.
    pub(super) fn forget(&mut self, id: InterestId) {
        self.interests.remove(&id);
    }

    /// Calls `send` for each subscriber of an interest, and returns how many accepted the message.
    pub(super) fn deliver(
        &mut self,
        id: InterestId,
        audience: Audience,
        mut send: impl FnMut(ClientId, &[u8]) -> bool,
    ) -> usize {
        let Some(interest) = self.interests.get_mut(&id) else { return 0 };
        self.last_turn += 1;
        interest.turn = self.last_turn;
        let mut count = 0;
        let mut completed = Vec::new();
        for it in &mut interest.subscribers {
            if it.delivered < it.delivered_max
                && audience.has(it.client)
                && send(it.client, &it.sid)
            {
                count += 1;
                it.delivered += 1;
                if it.delivered == it.delivered_max && !interest.is_retired {
                    completed.push((it.client, it.sid.clone()));
                }
            }
        }
        completed.into_iter().for_each(|(client, sid)| self.unsubscribe(client, &sid, 0));
        count
    }

    /// Fills `found` with the interests that get a message: each plain one that matches, and of
    /// each queue group the member that was served least recently.
    pub(super) fn choose(&self, subject: &[u8], audience: Audience, found: &mut Vec<InterestId>) {
        self.choose_among(subject, |member| audience.has(member), found);
    }

    /// Returns all interests that match a subject. `found` is a buffer.
    pub(super) fn matching(
        &self,
        subject: &[u8],
        found: &mut Vec<InterestId>,
    ) -> impl Iterator<Item = &SubjectInterest> {
        found.clear();
        self.trie.matching(subject, found);
        found.iter().map(|id| &self.interests[id])
    }

    /// Like [`choose`](Self::choose), with a test for the members of queue groups.
    pub(super) fn choose_among(
        &self,
        subject: &[u8],
        is_eligible: impl Fn(ClientId) -> bool,
        found: &mut Vec<InterestId>,
    ) {
        found.clear();
        self.trie.matching(subject, found);
        // The chosen ones are moved to the front.
        let mut chosen = 0;
        for at in 0..found.len() {
            let id = found[at];
            let interest = &self.interests[&found[at]];
            if let Some(member) = interest.member() {
                if !is_eligible(member) {
                    continue;
                }
                let is_rival =
                    |other: &&mut InterestId| self.interests[other].group == interest.group;
                if let Some(rival) = found[..chosen].iter_mut().find(is_rival) {
                    if interest.turn < self.interests[rival].turn {
                        *rival = id;
                    }
                    continue;
                }
            }
            found[chosen] = id;
            chosen += 1;
        }
        found.truncate(chosen);
    }

    pub(super) fn interest(&self, id: InterestId) -> Option<&SubjectInterest> {
        self.interests.get(&id)
    }

    /// The number of subscriptions of all clients.
    pub(super) fn count(&self) -> usize {
        self.clients.values().map(|client| client.sids.len()).sum()
    }

    pub(super) fn has_sid(&self, client: ClientId, sid: &[u8]) -> bool {
        self.clients.get(&client).is_some_and(|own| own.sids.contains_key(sid))
    }

    pub(super) fn interests_of(&self, client: ClientId) -> impl Iterator<Item = InterestId> {
        self.clients.get(&client).into_iter().flat_map(|own| own.sids.values().copied())
    }

    /// The memory of a client's subscriptions.
    pub(super) fn memory(&self, client: ClientId) -> usize {
        self.clients.get(&client).map_or(0, |own| own.memory)
    }
}

/// The memory of one subscription.
pub(super) fn memory_of(sid: &[u8], pattern: &[u8]) -> usize {
    SUBSCRIPTION_BYTES + WORD_BYTES * words(pattern).count() + 2 * sid.len() + 4 * pattern.len()
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn client(slot: usize) -> ClientId {
        ClientId { slot, serial: 0 }
    }

    /// Delivers a message, and returns the slots of its recipients.
    fn publish(table: &mut SubjectTable, subject: &[u8], audience: Audience) -> Vec<usize> {
        let mut found = Vec::new();
        let mut slots = Vec::new();
        table.choose(subject, audience, &mut found);
        for id in found {
            table.deliver(id, audience, |client, _| {
                slots.push(client.slot);
                true
            });
        }
        slots.sort_unstable();
        slots
    }

    #[test]
    fn members_of_a_queue_group_take_turns_across_patterns() {
        let mut table = SubjectTable::default();
        table.subscribe(client(0), b"1", b"a.b", None);
        table.subscribe(client(1), b"1", b"a.*", Some(b"g"));
        table.subscribe(client(2), b"1", b"a.b", Some(b"g"));
        table.subscribe(client(3), b"1", b">", Some(b"h"));
        assert_eq!(publish(&mut table, b"a.b", Audience::All), [0, 2, 3]);
        assert_eq!(publish(&mut table, b"a.b", Audience::All), [0, 1, 3]);
        assert_eq!(publish(&mut table, b"a.b", Audience::Except(client(2))), [0, 1, 3]);
    }

    #[test]
    fn the_count_of_an_unsubscribe_includes_earlier_messages() {
        let mut table = SubjectTable::default();
        let (id, _) = table.subscribe(client(0), b"1", b"a", None).unwrap();
        assert_eq!(table.subscribe(client(1), b"1", b"a", None), Some((id, false)));
        assert_eq!(publish(&mut table, b"a", Audience::All), [0, 1]);
        table.unsubscribe(client(0), b"1", 1);
        table.unsubscribe(client(1), b"1", 2);
        assert_eq!(publish(&mut table, b"a", Audience::All), [1]);
        assert!(publish(&mut table, b"a", Audience::All).is_empty());
        assert_eq!((table.memory(client(1)), table.retired), (0, vec![id]));
    }

    #[test]
    fn a_member_that_has_left_gets_only_what_was_sent_to_it() {
        let mut table = SubjectTable::default();
        let (id, _) = table.subscribe(client(0), b"1", b"a", Some(b"g")).unwrap();
        table.unsubscribe_all(client(0), |_| true);
        assert!(publish(&mut table, b"a", Audience::All).is_empty());
        assert_eq!(table.deliver(id, Audience::All, |_, _| true), 1);
        table.forget(id);
        assert!(table.interests.is_empty() && table.clients.is_empty());
    }
}
