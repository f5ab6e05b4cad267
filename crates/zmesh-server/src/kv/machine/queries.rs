//! Answers the store's queries.
//!
//! Pure.

mod entries;

use bytes::Bytes;
use zmesh_base::feature::Feature;

use super::super::command::entries::EntriesQuery;
use super::super::command::extension::ExtendedQuery;
use super::super::command::outbox::OutboxQuery;
use super::super::command::policy::POLICY_QUERY;
use super::super::command::{
    Annotated, Annotation, Failure, InvalidCommand, LogTime, PAGE_LIMIT_MAX, Query, Response,
    State, Usage,
};
use super::events::Lens;
use super::moment::Moment;
use super::redis::batch::BATCH;
use super::restricted::{filter_outbox, listed, notified};
use super::view::View;
use super::{KvMachine, capacity, failed};
use crate::restriction::Restriction;

/// A decoded query.
#[derive(Debug)]
pub(super) enum Request {
    /// Redis commands, which are decoded later.
    Batch,
    Entries(EntriesQuery),
    /// For `as_of`, see [`Annotated::query`].
    Native {
        query: Query,
        lens: Lens,
        as_of: u64,
    },
    Outbox(OutboxQuery),
    Policy,
    Usage,
}

impl Request {
    /// Decodes a query that may have a restriction.
    pub(super) fn decode_restricted(
        bytes: &Bytes,
    ) -> (Option<Restriction>, Result<Self, InvalidCommand>) {
        let (restriction, inner) = Restriction::detach(bytes).unzip();
        (restriction, Self::decode(inner.as_ref().unwrap_or(bytes)))
    }

    pub(super) fn decode(bytes: &Bytes) -> Result<Self, InvalidCommand> {
        if let Some((as_of, query)) = Annotated::split_query(bytes) {
            return Ok(Self::Native { query: Query::decode(&query)?, lens: Lens::Keys, as_of });
        }
        if let Some(query) = OutboxQuery::decode(bytes) {
            return Ok(Self::Outbox(query));
        }
        let (query, lens) = match ExtendedQuery::decode(bytes) {
            Some(ExtendedQuery::Entries(query)) => return Ok(Self::Entries(query)),
            Some(ExtendedQuery::RowEvents(events)) => (Query::Events(events), Lens::RowsOfKeys),
            Some(ExtendedQuery::Usage) => return Ok(Self::Usage),
            None if bytes.first() == Some(&BATCH) => return Ok(Self::Batch),
            None if bytes == POLICY_QUERY => return Ok(Self::Policy),
            None => (Query::decode(bytes)?, Lens::Rows),
        };
        Ok(Self::Native { query, lens, as_of: 0 })
    }
}

impl KvMachine {
    pub(super) fn answer(&self, bytes: &Bytes, moment: &Moment) -> Bytes {
        let (restriction, request) = Request::decode_restricted(bytes);
        let restriction = restriction.as_ref();
        match request {
            Ok(Request::Batch) => {
                self.answer_batch(&bytes.slice_ref(Restriction::skip(bytes)), restriction, moment)
            }
            Ok(Request::Entries(query)) => self.answer_entries(&query, moment),
            Ok(Request::Native { query, lens, as_of }) => {
                let mut annotations = Vec::new();
                let reader = Reader { machine: self, lens, moment, as_of, restriction };
                let response = reader.answer(&query, &mut annotations).unwrap_or_else(failed);
                match lens {
                    Lens::Keys => Annotated { time: moment.time, annotations, response }.encode(),
                    Lens::Rows | Lens::RowsOfKeys => response.encode(),
                }
            }
            Ok(Request::Outbox(query)) => {
                let mut response = self.answer_outbox(&query);
                restriction.inspect(|restriction| filter_outbox(restriction, &mut response));
                response.encode()
            }
            Ok(Request::Policy) => self.policy.answer(),
            Ok(Request::Usage) => self.usage(moment).encode(),
            Err(reason) => Response::Refused(reason).encode(),
        }
    }

    /// The current keys.
    pub(super) fn view<'a>(&'a self, moment: &'a Moment) -> View<'a> {
        View {
            moment: Some(moment),
            has_headers: self.index.headers > 0,
            ..View::rows(&self.store)
        }
    }

    /// The state, with the number of logical keys.
    fn state(&self, moment: &Moment) -> State {
        let hidden = self.index.inner_rows + self.index.expired(moment).count();
        State { keys: self.store.live.len().saturating_sub(hidden) as u64, ..self.store.state() }
    }

    fn usage(&self, moment: &Moment) -> Usage {
        let mut usage = Usage::default();
        (usage.state, usage.time) = (self.state(moment), moment.time);
        usage.expiring = (self.index.timers.keys() - self.index.expired(moment).count()) as u64;
        usage.expired = self.gauge.expired;
        usage.leases = self.leases.open.len() as u64;
        (usage.evicted, usage.is_full) = (self.gauge.evicted, self.gauge.is_full);
        usage.reserve_bytes = if moment.features().has(Feature::LogicalKeys) {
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

/// The context of a native query.
struct Reader<'a> {
    machine: &'a KvMachine,
    lens: Lens,
    moment: &'a Moment,
    as_of: u64,
    restriction: Option<&'a Restriction>,
}

impl Reader<'_> {
    fn answer(
        &self,
        query: &Query,
        annotations: &mut Vec<Annotation>,
    ) -> Result<Response, Failure> {
        let KvMachine { store, leases, .. } = self.machine;
        let (revision, then) = (store.revision, self.then());
        Ok(match query {
            Query::AtLeast { revision: least, .. } if revision < *least => {
                return Err(Failure::Behind { revision });
            }
            Query::AtLeast { query, .. } => self.answer(query, annotations)?,
            Query::Entry { key, revision: at } => match self.view(*at, &then)?.get(key) {
                Some(found) if !self.hides(key, *at) => {
                    annotations.extend(found.annotation(0));
                    let mut entry = found.entry();
                    entry.value = self.shown(entry.value);
                    Response::Entry { revision, entry }
                }
                _ => Response::Absent { revision },
            },
            Query::Events(events) => {
                Response::Events(self.machine.events(events, self.lens, self.restriction)?)
            }
            Query::Get { key } => match self.view(0, &then)?.get(key) {
                Some(found) if !self.hides(key, 0) => {
                    let value =
                        found.value().ok_or(Failure::WrongType { kind: found.header.kind })?;
                    annotations.extend(found.annotation(0));
                    Response::Value {
                        revision: found.row.revision,
                        value: self.shown(Bytes::copy_from_slice(value)),
                    }
                }
                _ => Response::Absent { revision },
            },
            Query::History { key, after, limit } => {
                Response::Events(store.history(key, *after, *limit, self.lens))
            }
            Query::Leases { after, limit } => {
                let limit = (*limit).clamp(1, PAGE_LIMIT_MAX) as usize;
                let leases = leases.after(*after, self.restriction.map(|it| it.owner));
                Response::Leases { revision, leases: leases.take(limit).collect() }
            }
            Query::List(selection) => {
                let view = self.view(selection.revision, &then)?;
                let page;
                (page, *annotations) = match self.restriction {
                    Some(it) => {
                        view.page_of(selection, &listed(view, &it.readable, &selection.range))
                    }
                    None => view.page(selection),
                };
                Response::Page(page)
            }
            Query::State if self.lens == Lens::Keys => {
                Response::State(self.machine.state(self.moment))
            }
            Query::State => Response::State(store.state()),
        })
    }

    /// A single value. Only a row of notifications is read with a restriction.
    fn shown(&self, value: Bytes) -> Bytes {
        self.restriction.map(|it| notified(&it.readable, &value)).unwrap_or(value)
    }

    /// The moment for a past revision. Unless the query gives one, keys are as they were stored.
    fn then(&self) -> Moment {
        Moment::new(LogTime { now: self.as_of, ahead: 0 }, None)
    }

    fn view<'a>(&'a self, revision: u64, then: &'a Moment) -> Result<View<'a>, Failure> {
        let KvMachine { store: current, pins, .. } = self.machine;
        let view = if revision == 0 || (revision == current.revision && self.as_of == 0) {
            self.machine.view(self.moment)
        } else {
            let store = pins.reader(current, revision);
            View {
                store,
                revision: store.readable(revision)?,
                moment: Some(then),
                has_headers: true,
            }
        };
        Ok(View { moment: view.moment.filter(|_| self.lens == Lens::Keys), ..view })
    }

    /// Whether the current row of a string has expired, which hides it from readers of rows too.
    fn hides(&self, key: &[u8], revision: u64) -> bool {
        let KvMachine { index, .. } = self.machine;
        self.lens == Lens::Rows
            && revision == 0
            && index.timers.next(0).is_some_and(|due| due <= self.moment.time.now)
            && !crate::kv::command::is_internal(key)
            && self.machine.view(self.moment).get(key).is_none()
    }
}
