//! Answers each query of the [table](crate::kv::table).
//!
//! Pure.

pub(crate) mod events;
pub(crate) mod pages;
mod waiting;
pub(crate) mod watches;

use std::cell::OnceCell;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use pages::ENTRY_BYTES;
use zmesh_commands::restriction::Restriction;
use zmesh_protocol::replica::merged::{self, MergedWriter};

use crate::clock::ClockReading;
use crate::codec::{Encoding, Feature, Row};
use crate::keys::view::KeyView;
use crate::kv::command::outbox::{BacklogList, Feed};
use crate::kv::command::replies::{LeaseList, Lookup};
use crate::kv::command::{
    Annotation, Annotations, Failure, InvalidCommand, KeyRange, LogTime, PAGE_BYTES_MAX,
    PAGE_LIMIT_MAX, Page, Response, Selection, State, Usage,
};
use crate::kv::table::{AtLeast, GetEntries, GetEntry, GetEvents, GetValue, ListKeys, StoreQuery};
use crate::mvcc::KeyStore;
use crate::outbox::due_times::DueTimes;
use crate::outbox::processed;
use crate::restricted::{listed, notified, owner, shows_feed};
use crate::rows::ReadMode;
use crate::rows::outbox::PROCESSED;
use crate::{KvMachine, capacity, failed};

/// About how much larger than the query for a key its answer is.
const USUAL_GROWTH: usize = 6;

/// A query, and what its envelopes have said.
#[derive(Debug)]
pub(crate) struct Unwrapped {
    pub(crate) query: StoreQuery,
    pub(crate) read_mode: ReadMode,
    /// See [`Logical`](crate::kv::table::Logical).
    as_of: u64,
    /// The revision that the store must have reached.
    pub(crate) at_least: u64,
    /// See [`WithWriters`](crate::kv::table::WithWriters).
    shows_writers: bool,
}

impl Unwrapped {
    /// Decodes a query that may have a restriction.
    pub(crate) fn restricted(bytes: &Bytes) -> (Option<Restriction>, Result<Self, InvalidCommand>) {
        let (restriction, inner) = Restriction::detach(bytes).unzip();
        (restriction, Self::decode(inner.as_ref().unwrap_or(bytes)))
    }

    pub(crate) fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        let inner = |bytes: &Bytes| StoreQuery::read(bytes, |feature| feature == Feature::Initial);
        let mut query = StoreQuery::read(bytes, |_| true)?;
        let mut read_mode = ReadMode::Rows;
        let mut as_of = 0;
        let mut at_least = 0;
        let mut shows_writers = false;
        if let StoreQuery::Logical(logical) = query {
            query = inner(&logical.query)?;
            read_mode = ReadMode::Keys;
            as_of = logical.as_of;
        } else if let StoreQuery::GetEntries(entries) = &query {
            read_mode = ReadMode::Keys;
            as_of = entries.as_of;
            at_least = entries.at_least;
        } else if let StoreQuery::GetRowEvents(rows) = query {
            query = StoreQuery::GetEvents(GetEvents { query: rows.query });
            read_mode = ReadMode::RowsOfKeys;
        } else if let StoreQuery::WithWriters(outer) = query {
            query = inner(&outer.query)?;
            shows_writers = true;
        }
        if let StoreQuery::AtLeast(outer) = query {
            if AtLeast::matches(&outer.query) {
                return Err(InvalidCommand::Unknown);
            }
            query = inner(&outer.query)?;
            at_least = outer.revision;
            if let StoreQuery::GetEvents(_) = query {
                return Err(InvalidCommand::Unknown);
            }
        }
        Ok(Self { query, read_mode, as_of, at_least, shows_writers })
    }

    /// The past revision at which it reads several keys, if any.
    pub(crate) fn past_revision(&self) -> Option<u64> {
        let revision = if let StoreQuery::ListKeys(it) = &self.query {
            it.selection.revision
        } else if let StoreQuery::GetEntries(it) = &self.query {
            it.revision
        } else {
            0
        };
        Some(revision).filter(|revision| *revision > 0)
    }
}

impl KvMachine {
    /// Returns the encoded response, or the refusal.
    pub(crate) fn answer(&self, bytes: &Bytes, reading: &ClockReading) -> Result<Bytes, Response> {
        use StoreQuery as Q;
        let (restriction, query) = Unwrapped::restricted(bytes);
        let Unwrapped { query, read_mode, as_of, at_least, shows_writers } =
            query.map_err(Response::Refused)?;
        let restriction = restriction.as_ref();
        let revision = self.revision();
        if revision < at_least {
            return Err(failed(Failure::Behind { revision }));
        }
        let rewound = OnceCell::new();
        let reader = KeyReader { machine: self, read_mode, reading, as_of, restriction, rewound };
        let answer = match query {
            Q::GetValue(it) => reader.value(&it.key),
            Q::GetEntry(it) => reader.entry(&it.key, it.revision),
            Q::GetEntries(it) => reader.entries(&it),
            Q::ListKeys(it) => reader.list(&it.selection, shows_writers),
            Q::GetHistory(it) => {
                it.answer(|it| Ok(self.store.history(&it.key, it.after, it.limit, read_mode)))
            }
            Q::GetEvents(it) => it.answer(|it| self.events(&it.query, read_mode, restriction)),
            Q::ListLeases(it) => it.answer(|it| Ok(reader.leases(it.after, it.limit))),
            Q::GetState(it) if read_mode == ReadMode::Keys => {
                it.answer(|_| Ok(self.state(reading)))
            }
            Q::GetState(it) => it.answer(|_| Ok(self.store.state())),
            Q::GetUsage(it) => it.answer(|_| Ok(self.usage(reading))),
            Q::GetStoredPolicy(it) => it.answer(|_| Ok(self.policy.stored())),
            Q::GetPolicy(it) => it.answer(|_| Ok(self.policy.definition.clone())),

            Q::MergedQueries(_) if restriction.is_none() => {
                return Ok(self.answer_merged(bytes, reading));
            }
            Q::QueryBatch(it) => return self.answer_batch(it.batch, restriction, reading),
            Q::ReadSpooled(it) => {
                it.answer(|it| Ok(self.spool.read(it.id, owner(restriction), it.offset)))
            }
            Q::CountLimited(it) => it.answer(|_| Ok(self.limited.load(Ordering::Relaxed))),
            Q::KillScript(it) if restriction.is_none() => {
                it.answer(|_| Ok(self.switch.interrupt()))
            }
            Q::FindScript(it) if restriction.is_none() => it.answer(|_| Ok(self.switch.find())),
            Q::KillFoundScript(it) if restriction.is_none() => {
                it.answer(|it| Ok(self.switch.kill(it.script)))
            }

            Q::ListBacklogs(it) => it.answer(|it| Ok(reader.backlogs(it.after))),
            Q::AwaitRelay(it) => it.answer(|it| Ok(self.has_relayed(&it.topic, it.revision))),
            Q::CountDelayed(it) => it.answer(|_| Ok(reader.delayed())),
            Q::ListSchedules(it) => {
                it.answer(|it| Ok(self.list_schedules(&it, reading.wall(), restriction)))
            }
            Q::LastDeclaration(it) => it.answer(|_| Ok(self.last_declaration())),
            Q::CheckTiming(it) => it
                .answer(|it| Ok(DueTimes::mistake(&it.timing, reading.wall()).unwrap_or_default())),
            Q::ReadLane(it) => it.answer(|it| Ok(self.read_lane(&it.lane, it.after))),
            Q::ListFeeds(it) => it.answer(|_| Ok(reader.feeds())),
            Q::ListProcessed(it) => it.answer(|it| reader.processed(it.revision)),
            Q::ListProcessors(it) => it.answer(|_| Ok(processed::groups(&self.store))),

            // Where these are valid, they were handled or unwrapped above.
            Q::AtLeast(_)
            | Q::FindScript(_)
            | Q::GetRowEvents(_)
            | Q::KillFoundScript(_)
            | Q::KillScript(_)
            | Q::Logical(_)
            | Q::MergedQueries(_)
            | Q::RestrictedQuery(_)
            | Q::WithWriters(_) => {
                return Err(Response::Refused(InvalidCommand::Unknown));
            }
        };
        answer.map_err(failed)
    }

    /// Answers merged queries, up to the first whose answer does not fit.
    fn answer_merged(&self, bytes: &Bytes, reading: &ClockReading) -> Bytes {
        let mut answers =
            MergedWriter::with_capacity((USUAL_GROWTH * bytes.len()).min(merged::BYTES_MAX));
        for query in merged::parts(bytes).into_iter().flatten() {
            let answer = StoreQuery::is_mergeable(Restriction::skip(query)).then(|| {
                self.answer(&bytes.slice_ref(query), reading).unwrap_or_else(|it| it.encode())
            });
            let answer = answer.unwrap_or_default();
            if !answers.fits(answer.len()) {
                break;
            }
            answers.push(&answer);
        }
        answers.finish()
    }

    /// Whether a waiting query has an answer, unless it waits for changes.
    pub(crate) fn is_ready(&self, query: &StoreQuery, at_least: u64) -> bool {
        if let StoreQuery::ListBacklogs(query) = query {
            // The relay of a standby forgets what it has seen, and then waits for the promotion.
            let has_news = || self.has_backlog_after(query.after);
            return self.standby.as_ref().map_or_else(has_news, |_| query.after > 0);
        }
        if let StoreQuery::AwaitRelay(query) = query {
            return self.has_relayed(&query.topic, query.revision);
        }
        if let StoreQuery::LastDeclaration(query) = query {
            return self.last_declaration() != query.seen;
        }
        self.revision() >= at_least
    }

    /// The current keys.
    pub(crate) fn view<'a>(&'a self, reading: &'a ClockReading) -> KeyView<'a> {
        KeyView {
            reading: Some(reading),
            has_headers: self.index.headers > 0,
            ..KeyView::rows(&self.store)
        }
    }

    /// The state, with the number of logical keys.
    fn state(&self, reading: &ClockReading) -> State {
        let hidden = self.index.inner_rows + self.index.expired(reading).count();
        State { keys: self.store.live.len().saturating_sub(hidden) as u64, ..self.store.state() }
    }

    fn usage(&self, reading: &ClockReading) -> Usage {
        let mut usage = Usage::default();
        usage.state = self.state(reading);
        usage.time = reading.time;
        usage.expiring = (self.index.timers.keys() - self.index.expired(reading).count()) as u64;
        usage.expired = self.gauge.expired;
        usage.leases = self.leases.open.len() as u64;
        usage.evicted = self.gauge.evicted;
        usage.is_full = self.gauge.is_full;
        usage.reserve_bytes = if reading.features().has(Feature::LogicalKeys) {
            capacity::reserve(self.store.limits)
        } else {
            0
        };
        usage.ceiling = self.store.ceiling;
        usage.configured_limits = self.store.ceiling.map(|_| self.store.configured);
        usage.eviction = self.index.eviction();
        usage
    }
}

/// The context of a query.
struct KeyReader<'a> {
    machine: &'a KvMachine,
    read_mode: ReadMode,
    reading: &'a ClockReading,
    as_of: u64,
    restriction: Option<&'a Restriction>,
    /// The store for a revision that only the archive has.
    rewound: OnceCell<Box<KeyStore>>,
}

impl KeyReader<'_> {
    fn value(&self, key: &[u8]) -> Result<Bytes, Failure> {
        let past = self.past_reading();
        let view = self.view(0, &past, Vec::new)?;
        let Some(found) = view.get(key).filter(|_| !self.hides(key, 0)) else {
            return Ok(Response::Absent { revision: self.machine.revision() }.encode());
        };
        let value = view.value(found).ok_or(Failure::WrongType { kind: found.header.kind })?;
        let revision = found.row.revision;
        let value = self.shown(value.into_owned().into());
        let response = Response::Value { revision, value };
        Ok(self.encode::<GetValue>(&response, Vec::from_iter(found.annotation(0)), false))
    }

    fn entry(&self, key: &Bytes, at: u64) -> Result<Bytes, Failure> {
        let revision = self.machine.revision();
        let past = self.past_reading();
        let view = self.view(at, &past, || vec![KeyRange::key(key.clone())])?;
        let Some(found) = view.get(key).filter(|_| !self.hides(key, at)) else {
            return Ok(self.encode::<GetEntry>(&Lookup::Absent { revision }, Vec::new(), false));
        };
        let mut entry = view.entry(found);
        entry.value = self.shown(entry.value);
        let response = Lookup::Found { revision, entry };
        Ok(self.encode::<GetEntry>(&response, Vec::from_iter(found.annotation(0)), false))
    }

    /// The caller's right to each key has been checked, so no restriction applies.
    fn entries(&self, query: &GetEntries) -> Result<Bytes, Failure> {
        let past = self.past_reading();
        let mut annotations = Vec::new();
        let ranges = || query.keys.iter().cloned().map(KeyRange::key).collect();
        let view = self.view(query.revision, &past, ranges)?;
        let mut page = Page { revision: view.revision, ..Page::default() };
        let mut bytes = 0;
        for key in &query.keys {
            let Some(found) = view.get(key) else { continue };
            bytes += view.size(found) + ENTRY_BYTES;
            if bytes > PAGE_BYTES_MAX as usize && !page.entries.is_empty() {
                page.next = Some(key.clone());
                break;
            }
            annotations.extend(found.annotation(page.entries.len()));
            page.entries.push(view.entry(found));
            page.matched += 1;
        }
        Ok(self.encode::<GetEntries>(&page, annotations, page.next.is_some()))
    }

    fn list(&self, selection: &Selection, shows_writers: bool) -> Result<Bytes, Failure> {
        let past = self.past_reading();
        let view = self.view(selection.revision, &past, || vec![selection.range.clone()])?;
        let view = KeyView { shows_writers, ..view };
        let (page, annotations) = match self.restriction {
            Some(it) => view.page_of(selection, &listed(view, &it.readable, &selection.range)),
            None => view.page(selection),
        };
        Ok(self.encode::<ListKeys>(&page, annotations, page.next.is_some()))
    }

    fn processed(&self, revision: u64) -> Result<(Vec<(Bytes, Bytes)>, bool), Failure> {
        let past = self.past_reading();
        self.view(revision, &past, || vec![KeyRange::prefix(PROCESSED)]).map(processed::newest_rows)
    }

    fn leases(&self, after: u64, limit: u32) -> LeaseList {
        let leases = self.machine.leases.after(after, self.restriction.map(|it| it.owner));
        let leases = leases.take(limit.clamp(1, PAGE_LIMIT_MAX) as usize).collect();
        LeaseList { revision: self.machine.revision(), leases }
    }

    fn backlogs(&self, after: u64) -> BacklogList {
        if self.machine.standby.is_some() {
            return BacklogList { revision: 0, backlogs: Vec::new() };
        }
        let mut backlogs = self.machine.backlogs(after);
        backlogs.retain(|it| {
            self.restriction.is_none_or(|own| own.topics.contains(it.topic.as_bytes()))
        });
        BacklogList { revision: self.machine.revision(), backlogs }
    }

    fn delayed(&self) -> Vec<(String, u64)> {
        let topics = self.machine.index.delayed.iter();
        let shown =
            topics.filter(|it| self.restriction.is_none_or(|own| own.topics.contains(it.0)));
        shown
            .map(|(topic, count, _)| (String::from_utf8_lossy(topic).into_owned(), count))
            .collect()
    }

    fn feeds(&self) -> Vec<Feed> {
        let mut feeds = self.machine.index.feeds.list();
        feeds.retain(|feed| self.restriction.is_none_or(|own| shows_feed(own, feed)));
        feeds
    }

    /// Encodes a response about keys. The reader of a page that `has_more` needs its time too.
    fn encode<R: Row>(
        &self,
        response: &R::Response,
        entries: Vec<Annotation>,
        has_more: bool,
    ) -> Bytes {
        if self.read_mode == ReadMode::Keys && (has_more || !entries.is_empty()) {
            Annotations { time: self.reading.time, entries }.attach::<R>(response)
        } else {
            R::Reply::encode(response)
        }
    }

    /// A single value. Only a row of notifications is read with a restriction.
    fn shown(&self, value: Bytes) -> Bytes {
        self.restriction.map(|it| notified(&it.readable, &value)).unwrap_or(value)
    }

    /// The reading for a past revision. Unless the query gives one, keys are as they were stored.
    fn past_reading(&self) -> ClockReading {
        ClockReading::new(LogTime { now: self.as_of, ahead: 0 }, None)
    }

    /// A view in which at least the keys in `ranges` are as they were at a revision.
    fn view<'a>(
        &'a self,
        revision: u64,
        past: &'a ClockReading,
        ranges: impl FnOnce() -> Vec<KeyRange>,
    ) -> Result<KeyView<'a>, Failure> {
        let KvMachine { store: current, pins, .. } = self.machine;
        let view = if revision == 0 || (revision == current.revision && self.as_of == 0) {
            self.machine.view(self.reading)
        } else {
            let mut store = pins.reader(current, revision);
            if revision < store.first {
                let rewound = store.rewound(&ranges(), self.read_mode, revision)?;
                store = self.rewound.get_or_init(|| Box::new(rewound));
            }
            KeyView {
                revision: store.readable(revision)?,
                reading: Some(past),
                ..KeyView::rows(store)
            }
        };
        Ok(KeyView { reading: view.reading.filter(|_| self.read_mode == ReadMode::Keys), ..view })
    }

    /// Whether the current row of a string has expired, which hides it from readers of rows too.
    fn hides(&self, key: &[u8], revision: u64) -> bool {
        let KvMachine { index, .. } = self.machine;
        self.read_mode == ReadMode::Rows
            && revision == 0
            && index.timers.next(0).is_some_and(|due| due <= self.reading.time.now)
            && !crate::kv::command::is_internal(key)
            && self.machine.view(self.reading).get(key).is_none()
    }
}
