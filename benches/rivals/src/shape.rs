//! The shapes of traffic that are measured. A shape is named by words, such as `tick 8192 header`.

use bytes::Bytes;

/// The shapes that are timed on both runtimes.
const TIMED: [&str; 32] = [
    "call",
    "call pipelined",
    "call pipelined header",
    "call pipelined 8192",
    "call pipelined 262144",
    "call pipelined relay",
    "call pipelined libzmq",
    "call pipelined 65536 encrypted",
    "tick",
    "tick header",
    "tick subjects",
    "tick 8192",
    "tick 262144",
    "tick relay",
    "tick site",
    "tick rules",
    "tick libzmq",
    "publication",
    "publication 1024",
    "publication 8192",
    "publication 262144",
    "publication header",
    "publication subjects",
    "publication group",
    "publication workers",
    "publication relay",
    "publication site",
    "publication encrypted",
    "publication rules",
    "publication libzmq",
    "publication 65536",
    "publication 65536 encrypted",
];

/// How many subjects, and how many values of a header, take turns.
pub(crate) const VARIANTS: usize = 16;

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Kind {
    Call,
    Tick,
    Publication,
}

/// One shape of traffic.
#[derive(Clone, Debug)]
pub(crate) struct Shape {
    pub(crate) name: String,
}

impl Shape {
    /// The whole matrix.
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        let names = TIMED.into_iter();
        names.flat_map(|name| [name.to_owned(), format!("{name} multi-thread")]).map(Self::new)
    }

    pub(crate) fn new(name: String) -> Self {
        Self { name }
    }

    /// Whether the name has a word:
    ///
    /// - `pipelined`: many calls are in flight;
    /// - `header`: each message has a header, whose value changes;
    /// - `subjects`: consecutive messages have different subjects;
    /// - `group`, `workers`: one or three nodes subscribe in a queue group;
    /// - `relay`, `site`: a third process forwards, within the site or as its hub;
    /// - `libzmq`, `encrypted`: the transport;
    /// - `rules`: encrypted, and under a policy of 1,000 rules;
    /// - `multi-thread`: the runtime of `#[tokio::main]`.
    pub(crate) fn has(&self, word: &str) -> bool {
        self.name.split(' ').any(|other| other == word)
    }

    /// The same shape without some words.
    pub(crate) fn without(&self, words: &[&str]) -> Self {
        let kept = self.name.split(' ').filter(|word| !words.contains(word));
        Self::new(Vec::from_iter(kept).join(" "))
    }

    pub(crate) fn kind(&self) -> Kind {
        if self.has("call") {
            Kind::Call
        } else if self.has("tick") {
            Kind::Tick
        } else {
            Kind::Publication
        }
    }

    /// The size of a payload, which is the only number in the name.
    pub(crate) fn bytes(&self) -> usize {
        self.name.split(' ').find_map(|word| word.parse().ok()).unwrap_or(128)
    }

    pub(crate) fn payload(&self) -> Bytes {
        Bytes::from_static(vec![b'x'; self.bytes()].leak())
    }

    pub(crate) fn in_flight(&self) -> usize {
        if self.has("pipelined") { ((1 << 20) / self.bytes()).min(64) } else { 1 }
    }

    /// The number of messages after which a receiver reports.
    pub(crate) fn batch(&self) -> usize {
        let is_lone_call = self.kind() == Kind::Call && !self.has("pipelined");
        if is_lone_call { 256 } else { ((4 << 20) / self.bytes()).min(4_096) }
    }

    pub(crate) fn receivers(&self) -> usize {
        if self.has("workers") { 3 } else { 1 }
    }

    pub(crate) fn is_grouped(&self) -> bool {
        self.has("group") || self.has("workers")
    }

    pub(crate) fn is_forwarded(&self) -> bool {
        self.has("relay") || self.has("site")
    }

    pub(crate) fn is_encrypted(&self) -> bool {
        self.has("encrypted") || self.has("rules")
    }

    /// The subjects of consecutive messages.
    pub(crate) fn subjects(&self) -> [&'static str; VARIANTS] {
        let count = if self.has("subjects") { VARIANTS } else { 1 };
        std::array::from_fn(|turn| &*format!("news.{}", turn % count).leak())
    }

    /// The values of the header of consecutive messages.
    pub(crate) fn headers(&self) -> Option<[&'static str; VARIANTS]> {
        self.has("header").then(|| std::array::from_fn(|turn| &*format!("tenant-{turn}").leak()))
    }
}
