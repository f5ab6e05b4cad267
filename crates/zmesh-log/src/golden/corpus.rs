//! Every command and query of the log in the released format, written without the codecs under
//! test.

use std::collections::BTreeMap;

use bytes::Bytes;
use zmesh_protocol::internals::*;

use crate::LogMachine;
use crate::codec::Row;
use crate::consumers::table::{FetchRecords, JoinGroup};
use crate::log::table::ChangeGroups;

const START: u64 = 1_800_000_000_000;
const TOPICS: [&str; 5] = ["a", "b", "c", "m", "old"];

/// Concatenates fields.
macro_rules! fields {
    ($($field:expr),* $(,)?) => { [$(CorpusField::bytes(&$field)),*].concat() };
}

trait CorpusField {
    fn bytes(&self) -> Vec<u8>;
}

macro_rules! numbers {
    ($($number:ty),*) => {$(
        impl CorpusField for $number {
            fn bytes(&self) -> Vec<u8> {
                self.to_le_bytes().into()
            }
        }
    )*};
}

numbers!(u8, u16, u32, u64, u128, f64);

impl CorpusField for &str {
    fn bytes(&self) -> Vec<u8> {
        [&[u8::try_from(self.len()).unwrap()], self.as_bytes()].concat()
    }
}

impl CorpusField for Vec<u8> {
    fn bytes(&self) -> Vec<u8> {
        self.clone()
    }
}

/// What the responses have revealed about a topic, so that commands hit existing state.
#[derive(Clone, Copy, Default)]
struct SeenTopic {
    id: u64,
    next: u64,
    group: u64,
    member: u64,
    offset: u64,
    delivery: u64,
    scheduled: u64,
}

/// A seeded generator.
#[derive(Default)]
pub(super) struct Corpus {
    /// Whether it includes the commands and queries that feature level 5 has added.
    pub(super) has_level_5: bool,
    /// Whether it includes those of feature level 7.
    pub(super) has_level_7: bool,
    state: u64,
    elapsed: u64,
    revision: u64,
    known: BTreeMap<&'static str, SeenTopic>,
}

impl Corpus {
    pub(super) fn command(&mut self) -> Bytes {
        let (topic, known) = self.topic();
        if self.has_level_7 && self.below(6) == 0 {
            return self.since_level_7(topic, known).into();
        }
        if self.has_level_5 && self.below(4) == 0 {
            return self.since_level_5(topic, known).into();
        }
        let id = known.id;
        let near = known.next.saturating_sub(self.below(4));
        let cursor = self.pick(&["c", "c", "c", "d", "d", "_mirror", "_restoring"]);
        let mut command = match self.below(60) {
            0..=7 => fields![1_u8, topic, self.pick(&[0_u8, 0, 2]), 0_u64, self.records()],
            8..=10 => fields![1_u8, topic, self.pick(&[1_u8, 3]), near, self.records()],
            11 | 12 => fields![self.pick(&[2_u8, 3]), topic, self.options()],
            13 if self.below(4) == 0 => fields![4_u8, topic],
            13 => fields![5_u8, topic, near / 2],
            14 => fields![6_u8, topic, cursor, self.pick(&[0_u8, 1]), 0_u64, self.below(3)],
            15 => fields![6_u8, topic, cursor, 2_u8, self.below(3), self.below(3)],
            16..=19 => fields![7_u8, topic, cursor],
            20 => fields![8_u8, self.pick(&[0_u32, 1]), 1_u32],
            21 => fields![11_u8, topic, id, 0_u64, near, 0_u32],
            22 => fields![11_u8, topic, id, 7_u64, near, 1_u32, 7_u64, 7_u32, self.batch(near)],
            23 | 24 => fields![12_u8, topic, id, known.next, self.batch(known.next + near % 2)],
            25..=28 => fields![13_u8, topic, id, self.action(known)],
            29..=38 => self.since_level_4(topic, known),
            39 => fields![self.pick(&[0_u8, 10, 15, 19, 22, 24, 30, 255]), topic],
            _ => fields![9_u8, topic, self.group_command(known)],
        };
        if command[0] <= 11 && self.below(6) == 0 {
            command.extend(fields![id + self.below(2)]);
        }
        command.into()
    }

    fn since_level_4(&mut self, topic: &'static str, known: SeenTopic) -> Vec<u8> {
        let SeenTopic { id, next, scheduled, .. } = known;
        let flag = self.pick(&[0_u8, 1]);
        let now = START + self.elapsed;
        match self.below(20) {
            0..=3 => fields![16_u8, topic, flag, 1_u8, self.below(9_000), 1_u32, self.record()],
            4 => {
                fields![16_u8, topic, flag, 0_u8, self.pick(&[now, now * 9]), 1_u32, self.record()]
            }
            5 | 6 => fields![17_u8, topic, id * u64::from(flag), 2_u32, scheduled, 7_u64],
            7 | 8 => fields![18_u8, topic, id, flag, next, self.batch(scheduled + 1)],
            9..=13 => {
                self.revision += self.below(2);
                let revision = self.revision;
                let sequence = u128::from(self.revision) << 64;
                let append = fields![1_u8, topic, flag * 2, 0_u64, self.records()];
                fields![20_u8, 9_u64, sequence, sequence + 1, 1_u32, revision, 0_u64, append]
            }
            14..=17 => fields![21_u8, topic, "g", known.group, 1_u32, self.below(2), known.offset],
            18 if self.below(8) == 0 => vec![21],
            18 => fields![14_u8, topic, known.group, 1_u32, 0_u64, 2_u64, 1_u32, 1_u64, 9_u64],
            _ => fields![23_u8, flag, topic, id],
        }
    }

    fn since_level_5(&mut self, topic: &'static str, known: SeenTopic) -> Vec<u8> {
        let SeenTopic { member, offset, .. } = known;
        let flags = [(); 3].map(|()| self.pick(&[0_u8, 0, 1]));
        let start = self.pick(&[vec![0], vec![1], fields![2_u8, offset]]);
        match self.below(11) {
            0 => fields![26_u8, topic, flags.to_vec()],
            1 => fields![27_u8, topic, "hold", offset, self.below(3) * 900],
            2 => fields![9_u8, topic, 19_u8, "g", group_options(), self.policy()],
            3 => fields![9_u8, topic, 20_u8, "g", flags[0]],
            4 => fields![9_u8, topic, 21_u8, "g", start],
            5 | 6 => fields![9_u8, topic, 22_u8, self.pick(&["g", "h"]), "w"],
            7 => fields![9_u8, topic, 23_u8, "g", member],
            8 => fields![9_u8, topic, 25_u8, "h"],
            _ => fields![9_u8, topic, 24_u8, "g", member, 2_u32],
        }
    }

    fn query_since_level_5(&mut self, topic: &'static str, known: SeenTopic) -> Vec<u8> {
        self.pick(&[
            vec![24],
            fields![25_u8, known.id],
            fields![26_u8, topic],
            fields![27_u8, ""],
            fields![28_u8, topic, 9_u64, 0_u128],
            fields![7_u8, topic, 96_u8],
            fields![7_u8, topic, 97_u8, "g", known.offset],
            fields![7_u8, topic, 98_u8],
        ])
    }

    fn since_level_7(&mut self, topic: &'static str, known: SeenTopic) -> Vec<u8> {
        let SeenTopic { id, member, offset, delivery, .. } = known;
        let flag = self.pick(&[0_u8, 1]);
        let place = self.job_place(known);
        let texts = fields![1_u16, b'e', 1_u32, 1_u16, b't'];
        let failure = fields!["g", member, flag, 1_u32, offset, delivery, texts];
        let state = self.pick(&[1_u8, 3, 4]);
        let note = fields![offset, 0_u8, state, 2_u32, START, START * 2, 0_u8];
        let group = self.pick(&["", "g"]);
        let stop_reason = self.pick(&[1_u8, 2]);
        match self.below(10) {
            0 => fields![34_u8, 0_u8, topic],
            1..=3 => fields![34_u8, 1_u8, topic, id, place, 0_u64, 9_000_u64, flag],
            4 => fields![34_u8, 2_u8, topic, id, group, 0_u64, 1_u32, note],
            5 => fields![34_u8, 3_u8, topic, id, 1_u32, 9_u128, 3_u64, offset],
            6 => fields![9_u8, topic, 30_u8, "g", member, stop_reason, flag],
            _ => fields![9_u8, topic, 29_u8, failure],
        }
    }

    fn query_since_level_7(&mut self, topic: &'static str, known: SeenTopic) -> Vec<u8> {
        let place = self.job_place(known);
        let first = fields![0_u8, 0_u64];
        let state = self.pick(&[0_u8, 1, 2, 3, 4]);
        let group = self.pick(&["", "g"]);
        self.pick(&[
            fields![34_u8, 0_u8, topic, place, 0_u8, 1_u8],
            fields![34_u8, 1_u8, topic, known.id, place, 0_u64],
            fields![34_u8, 2_u8, topic, state, first, 9_u16],
            fields![34_u8, 3_u8, ""],
            fields![34_u8, 4_u8, topic, group, first],
            fields![34_u8, 6_u8, topic, known.id],
        ])
    }

    fn job_place(&mut self, known: SeenTopic) -> Vec<u8> {
        self.pick(&[
            fields![0_u8, known.offset],
            fields![0_u8, known.next.saturating_sub(1)],
            fields![1_u8, known.scheduled],
        ])
    }

    fn group_command(&mut self, known: SeenTopic) -> Vec<u8> {
        let SeenTopic { member, offset, delivery, .. } = known;
        let group = self.pick(&["g", "g", "g", "h"]);
        let settled = fields![1_u32, offset, delivery];
        let start = self.pick(&[vec![0], vec![1], fields![2_u8, offset]]);
        let verdict = self.pick(&[vec![0], fields![1_u8, 900_u64], vec![2], vec![3], vec![4]]);
        let count = 1_025_u32;
        let many = |bytes: usize| vec![0_u8; 1_025 * bytes];
        match self.below(33) {
            0 => fields![0_u8, group, start, group_options()],
            1 => fields![1_u8, group],
            2..=6 => fields![2_u8, group, self.pick(&["w", "x"])],
            7 | 8 => fields![self.pick(&[3_u8, 4, 4]), group, member],
            9..=16 => fields![5_u8, group, member, 2_u32],
            17..=22 => fields![6_u8, group, member, verdict, settled],
            23 | 24 => fields![self.pick(&[7_u8, 8]), group, 1_u32, offset],
            25 => fields![9_u8, group, known.group, self.pick(&[0_u8, 1]), self.below(3)],
            26..=28 => fields![16_u8, group, start, group_options(), self.policy()],
            29 => fields![17_u8, group, member, settled],
            30 => fields![18_u8, group, member, settled, offset, offset + self.below(3)],
            31 => fields![6_u8, group, member, 1_u8, u64::MAX, settled],
            _ => self.pick(&[
                fields![6_u8, "?", member, verdict, count, many(16)],
                fields![6_u8, group, member, verdict, count, many(16)],
                fields![7_u8, group, count, many(8)],
                fields![17_u8, "?", member, count, many(16)],
                fields![17_u8, group, member, count, many(16)],
            ]),
        }
    }

    fn action(&mut self, known: SeenTopic) -> Vec<u8> {
        let dead = fields![1_u32, 1_u64, 2_u32];
        let backlog = fields![1_u32, 9_u64, 1_u8, 1_u64, 2_u64, 3_u64, 1_u64];
        let keys = self.pick(&[fields![0_u32], backlog]);
        let head = fields!["g", group_options(), self.policy(), 3_u64, 0_u64];
        match self.below(9) {
            0 => fields![0_u8, self.pick(&["", "", "old"]), self.options()],
            1 => fields![1_u8, self.below(3), known.next + self.below(2)],
            2 => fields![2_u8, 1_u32, "c", 1_u64, 1_u32, "g"],
            3 | 4 => fields![self.pick(&[3_u8, 6]), head, 1_u32, 0_u64, dead, keys],
            5 => fields![5_u8, self.pick(&TOPICS), self.pick(&TOPICS)],
            _ => fields![4_u8, known.next + self.below(2)],
        }
    }

    pub(super) fn query(&mut self) -> Bytes {
        let (topic, known) = self.topic();
        if self.has_level_7 && self.below(4) == 0 {
            return self.query_since_level_7(topic, known).into();
        }
        if self.has_level_5 && self.below(4) == 0 {
            return self.query_since_level_5(topic, known).into();
        }
        let id = known.id * self.below(2);
        let from = known.next.saturating_sub(self.below(4));
        let after = self.pick(&["", "", "a"]);
        let flag = self.pick(&[0_u8, 1]);
        let revision = self.revision.saturating_sub(self.below(9)) + 1;
        let read = fields![1_u8, topic, id, from, 200_u32, 3_u32];
        let topics = fields![4_u8, self.pick(&["", "o"]), after, 3_u16];
        let counts = fields![17_u8, after];
        let spans = fields![1_u32, 1_u32, b'b', 1_u32, b'n'];
        let restriction = fields![30_u8, 34_u32, 1_u64, 0_u32, 0_u32, spans, 0_u32];
        let of_group = self.pick(&[
            fields![0_u8, after, 9_u32],
            fields![1_u8, "g"],
            fields![2_u8, "g", 0_u64, 9_u32],
            fields![3_u8, "g", 0_u64, 9_u32],
            fields![4_u8, "g", known.member],
            vec![16],
            vec![17],
            vec![17, b'g'],
        ]);
        let query = match self.below(29) {
            0 => read,
            1 => fields![read, 1_u8],
            2 => fields![2_u8, topic, self.below(9)],
            3 => fields![3_u8, topic],
            4 => topics,
            5 => fields![5_u8, topic, "c"],
            6 => fields![6_u8, topic, after, 1_u16],
            7 => fields![8_u8, self.pick(&[0_u64, 1 << 30])],
            8 => fields![9_u8, after],
            9 => fields![10_u8, topic, known.id, from * self.below(2)],
            10 => fields![14_u8, after, known.group],
            11 => fields![16_u8, topic, 0_u64, 2_u32, flag],
            12 => counts,
            13 => fields![18_u8, 1_u32],
            14 => fields![20_u8, topic, 9_u64],
            15 | 16 => fields![21_u8, flag * 2, topic, 9_u64, revision],
            17 => fields![21_u8, 1_u8, topic, "g"],
            18 => fields![21_u8, 3_u8, topic, "g", known.group],
            19 => vec![23],
            20 => fields![restriction, self.pick(&[topics, counts, read, vec![4, 1]])],
            21 => fields![self.pick(&[0_u8, 11, 15, 19, 22, 24, 255]), topic],
            _ => fields![7_u8, topic, of_group],
        };
        query.into()
    }

    /// Truncates, extends or alters the bytes.
    pub(super) fn damage(&mut self, bytes: &[u8]) -> Bytes {
        let mut bytes = bytes.to_vec();
        let at = usize::try_from(self.below(bytes.len().max(1) as u64)).unwrap();
        match (self.below(6), bytes.get_mut(at)) {
            (0, _) | (_, None) => bytes.extend(self.pick(&[vec![0], vec![1], vec![0; 8]])),
            (1 | 2, _) => bytes.truncate(at),
            (3, Some(byte)) => *byte ^= 1,
            (_, Some(byte)) => *byte = self.pick(&[0, 1, 2, 47, 128, 255]),
        }
        bytes.into()
    }

    /// Advances the time of the stamps.
    pub(super) fn later(&mut self) -> u64 {
        self.elapsed += self.below(60);
        START + self.elapsed
    }

    pub(super) fn learn(
        &mut self,
        index: u64,
        command: &Bytes,
        response: &Bytes,
        log: &LogMachine,
    ) {
        for topic in TOPICS {
            let known = self.known.entry(topic).or_default();
            (known.id, known.next) =
                log.topic(topic.as_bytes()).map_or((0, 0), |it| (it.id, it.next));
            if !command.get(1..).is_some_and(|rest| rest.starts_with(&fields![topic])) {
                continue;
            }
            if let [16, added @ ..] = &response[..] {
                known.scheduled = u64::from_le_bytes(added[..8].try_into().unwrap());
            }
            let Some(response) = ChangeGroups::response(response) else { continue };
            if let Some((member, _)) = JoinGroup::response(&response) {
                known.member = member;
                known.group = if known.group < known.id { index } else { known.group };
            } else if let Some([first, ..]) = FetchRecords::response(&response).as_deref() {
                known.offset = first.offset;
                known.delivery = first.delivery;
            }
        }
    }

    fn topic(&mut self) -> (&'static str, SeenTopic) {
        let topic = self.pick(&TOPICS);
        (topic, self.known.get(topic).copied().unwrap_or_default())
    }

    fn options(&mut self) -> Vec<u8> {
        let age = self.pick(&[0_u64, 0, 9]);
        let records = self.pick(&[0_u64, 0, 40]);
        let limits = fields![age, 0_u64, records, self.pick(&[7_u32, 1 << 20, 1 << 20])];
        let compaction = self.pick(&[vec![], vec![0; 17], fields![1_u8, 0_u64, 5_u64]]);
        fields![limits, compaction]
    }

    fn policy(&mut self) -> Vec<u8> {
        fields![100_u64, 2.0, 900_u64, 0.5, self.pick(&[0_u8, 1, 1])]
    }

    /// A record without a key, with one, or with headers.
    fn record(&mut self) -> Vec<u8> {
        let keyed = fields![1_u32, self.pick(b"kl"), b'v'];
        let headers = zmesh_protocol::headers::Headers::from_pairs([("h", "i")]).unwrap();
        let headers = headers.as_bytes().to_vec();
        match self.below(8) {
            0 => fields![0_u16, 1_u32, b'v'],
            1 => fields![0x8001_u16, keyed, u16::try_from(headers.len()).unwrap(), headers],
            _ => fields![1_u16, keyed],
        }
    }

    /// The end of an append: timestamp, count and records.
    fn records(&mut self) -> Vec<u8> {
        fields![self.below(9), 2_u32, self.record(), self.record()]
    }

    fn batch(&mut self, base: u64) -> Vec<u8> {
        let record = self.record();
        fields![base, START + self.elapsed, 1_u32, u32::try_from(record.len()).unwrap(), record]
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.below(choices.len() as u64)).unwrap()].clone()
    }

    /// `SplitMix64`, which no upgrade of a dependency can change.
    fn below(&mut self, end: u64) -> u64 {
        self.state = self.state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        let mixed = (self.state ^ (self.state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        (mixed ^ (mixed >> 31)) % end
    }
}

fn group_options() -> Vec<u8> {
    fields![2_000_u64, 9_000_u64, 2_u32, 8_u32, 4_u32, 2_u32]
}

pub(super) fn append_to_large_topic() -> Bytes {
    fields![1_u8, "large", 0_u8, 0_u64, 1_u64, 1_u32, 0_u16, 1_u32, b'v'].into()
}

/// The command that the leader proposes after this response, if any.
pub(super) fn requested(query: &[u8], response: &Bytes) -> Option<Bytes> {
    match (query.first()?, &response[..]) {
        (8 | 10, [9, _, ..]) => Some([&[10], &response[1..]].concat().into()),
        (14, [14, ..]) => Some(response.clone()),
        (18, [9, _, ..]) => Some(response.slice(1..)),
        (23, [a, b, c, d, 23, ..]) => {
            Some(response.slice(4..4 + u32::from_le_bytes([*a, *b, *c, *d]) as usize))
        }
        _ => None,
    }
}
