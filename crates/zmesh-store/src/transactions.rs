//! Transactions and edits: evaluated on a draft of the store, and committed as a whole.
//!
//! With a clock, they work on logical keys. Without one they work on rows, and so does a transaction
//! that names a reserved row: it comes from a restore or mirror of an earlier release.
//!
//! Pure. Invariant: a failed transaction has changed nothing.

use bytes::Bytes;
use zmesh_base::feature::Feature;
use zmesh_commands::internals::*;
use zmesh_commands::log::jobs::{RESULT_PREFIX, SMALL_RESULT_BYTES};

use crate::capacity::SpacePriority;
use crate::draft::{Drafted, Purge};
use crate::keys::keyspace::{Keyspace, Object};
use crate::keys::purge;
use crate::keys::view::{FoundKey, KeyView};
use crate::kv::command::edit::{Expiry, KvEdit, Step};
use crate::kv::command::{
    Condition, Entry, Failure, Field, KeyRange, Operation, Page, Response, Selection, Settled,
    StepResult, Unmet, VALUE_BYTES_MAX,
};
use crate::leases::{LeaseTable, fence};
use crate::mirrors;
use crate::outbox::{EntryStamp, Outputs};
use crate::rows::layout::{Row, header_row};
use crate::rows::{is_note, is_of_system};

/// Maximum keys that [`Operation::ClearRange`] deletes below feature level 8.
const CLEARED_MAX: usize = zmesh_base::limit::CLEARED_KEYS;
/// Maximum result bytes per transaction: one maximum-size value plus overhead.
const RESULT_BYTES_MAX: usize = VALUE_BYTES_MAX + 64 * 1024;
/// A counter is a decimal number; the longest has a sign and 19 digits.
const COUNTER_BYTES_MAX: usize = 20;
/// The largest value with which a leased key or a mirror's checkpoint may use the reserve.
const LEASED_BYTES_MAX: usize = 4_096;
/// The latest expiry. Redis replies hold it in a signed number.
const EXPIRY_MAX: u64 = 1 << 62;

/// A transaction in progress.
pub(crate) struct Transactor<'a> {
    keys: Keyspace<'a>,
    /// The state before the transaction.
    before: KeyView<'a>,
    leases: &'a LeaseTable,
    revision: u64,
    /// The keys that the operations have written or deleted.
    named: Vec<Bytes>,
    /// The size of the results so far.
    result_bytes: usize,
    /// The number of keys that ranges have deleted so far.
    cleared: usize,
    /// Whether the branch that runs has one step and no outputs.
    is_single: bool,
}

impl<'a> Transactor<'a> {
    pub(crate) fn new(
        keys: Keyspace<'a>,
        before: KeyView<'a>,
        leases: &'a LeaseTable,
        revision: u64,
    ) -> Self {
        Self {
            keys,
            before,
            leases,
            revision,
            named: Vec::new(),
            result_bytes: 0,
            cleared: 0,
            is_single: false,
        }
    }

    /// Computes the changes and results; the revision is set when they are committed.
    ///
    /// # Errors
    ///
    /// The failure response, if the transaction is rejected.
    pub(crate) fn run(
        mut self,
        edit: &KvEdit,
        outputs: Option<Outputs<'_>>,
        least: SpacePriority,
        has_marks: bool,
    ) -> Result<(Drafted, Settled), Response> {
        let unmet = check(self.before, &edit.conditions)?;
        let steps = if unmet.is_none() { &edit.then } else { &edit.otherwise };
        self.is_single = steps.len() == 1 && outputs.is_none();
        let mut results = Vec::with_capacity(steps.len());
        for (number, step) in steps.iter().enumerate() {
            results.push(self.step(number, step).map_err(|failure| failed(number, failure))?);
        }
        let store = self.before.store;
        let stamp = EntryStamp::new(self.revision, self.keys.reading.time);
        let of_outputs = outputs.map(|it| it.write(&mut self.keys.draft, stamp, unmet.is_none()));
        let completes_job =
            of_outputs.is_some() && self.keys.draft.supports(Feature::ResultReserve);
        let of_steps = steps.iter().map(|step| priority(step, completes_job));
        let priority = of_steps.chain(of_outputs).min().unwrap_or_default();
        let fits = if self.is_logical() {
            self.keys.make_fit(0, priority.max(least))
        } else {
            self.keys.draft.fits_quota()
        };
        if !fits {
            let failure = Failure::Quota { bytes_max: store.limits.bytes_max };
            return Err(failed(steps.len().saturating_sub(1), failure));
        }
        if has_marks {
            mirrors::check(store, self.named.iter()).map_err(|failure| failed(0, failure))?;
        }
        Ok((self.keys.draft.finish(), Settled { revision: store.revision, unmet, results }))
    }

    fn is_logical(&self) -> bool {
        self.keys.draft.supports(Feature::LogicalKeys)
    }

    fn has_whole_ranges(&self) -> bool {
        self.keys.draft.supports(Feature::WholeRanges)
    }

    fn step(&mut self, number: usize, step: &Step) -> Result<StepResult, Failure> {
        let is_found = match step {
            Step::Operation(operation) => return self.operate(operation),
            Step::ClearAll { range } => return self.clear_all(range),
            Step::Expire { key, expiry } => return Ok(StepResult::Got(self.expire(key, *expiry))),
            Step::Stage { id, is_first, elements } => self.keys.stage(*id, *is_first, elements),
            Step::Discard { id } => self.keys.unstage(*id),
            Step::Publish { key, shape, id } => self.keys.publish(key, *shape, *id),
            Step::Patch { key, shape, elements, trims } => {
                self.keys.patch(key, *shape, elements, trims)
            }
            Step::SetCopy { key, value, writer } => {
                self.keys.set_copy(key, value, *writer);
                true
            }
        };
        self.named.extend(step.key().cloned());
        is_found
            .then_some(StepResult::Got(None))
            .ok_or(Failure::NoCollection { step: number as u64 })
    }

    fn operate(&mut self, operation: &Operation) -> Result<StepResult, Failure> {
        Ok(match operation {
            Operation::Add { key, delta } => self.add(key, *delta)?,
            Operation::Clear { key, wants_previous } => {
                let previous = self.previous(key, *wants_previous)?;
                StepResult::Cleared { was_there: self.clear(key), previous }
            }
            Operation::ClearRange { range } => self.clear_range(range)?,
            Operation::Get { key } => StepResult::Got(self.previous(key, true)?),
            Operation::List { selection } => StepResult::Listed(self.list(selection)?),
            Operation::Set { key, value, lease, wants_previous } => {
                let previous = self.previous(key, *wants_previous)?;
                let lease = lease.unwrap_or(0);
                if lease != 0 {
                    // Count every changed row as newly attached: slightly strict, but cheap.
                    self.leases.check(lease, self.keys.draft.changes.len() + 1)?;
                }
                self.named.push(key.clone());
                if self.is_logical() {
                    self.keys.set_leased(key, value, lease);
                } else {
                    self.keys.draft.put_leased(key, value, lease);
                }
                StepResult::Set { previous }
            }
        })
    }

    fn expire(&mut self, key: &Bytes, expiry: Expiry) -> Option<Entry> {
        self.named.push(key.clone());
        let entry = self.entry(key, false)?;
        let expiry = match expiry {
            Expiry::Never => None,
            Expiry::After(ttl) => Some(self.keys.now.saturating_add(Expiry::millis(ttl))),
            Expiry::At(time) => Some(self.keys.reading.time.to_log(time)),
        };
        let object = self.keys.find(key)?;
        if expiry.is_some() || object.expiry.is_some() {
            self.keys.expire(object, expiry.map(|expiry| expiry.min(EXPIRY_MAX)));
        }
        Some(entry)
    }

    fn add(&mut self, key: &Bytes, delta: i64) -> Result<StepResult, Failure> {
        let (number, lease) = match self.entry(key, true) {
            None => (0, 0),
            Some(entry) => (counter(&entry.value)?, entry.lease.unwrap_or(0)),
        };
        let sum = number.checked_add(delta).ok_or(Failure::NotNumber)?;
        self.named.push(key.clone());
        self.keys.draft.put_leased(key, sum.to_string().as_bytes(), lease);
        Ok(StepResult::Added(sum))
    }

    /// Deletes a key. Returns whether it existed.
    fn clear(&mut self, key: &Bytes) -> bool {
        self.named.push(key.clone());
        if self.is_logical() {
            return self.keys.delete(key);
        }
        let was_there = self.keys.draft.has(key);
        self.keys.draft.clear(key);
        was_there
    }

    fn clear_range(&mut self, range: &KeyRange) -> Result<StepResult, Failure> {
        if !self.has_whole_ranges() {
            let keys = self.keys_in(range, CLEARED_MAX);
            let (cleared, rest) = keys.split_at(keys.len().min(CLEARED_MAX));
            return Ok(self.clear_each(cleared, !rest.is_empty()));
        }
        // The draft holds each deleted key, so all ranges of a transaction share one limit.
        let keys_max = purge::threshold(self.before.store);
        let keys = self.keys_in(range, keys_max);
        if self.cleared + keys.len() <= keys_max {
            self.cleared += keys.len();
            Ok(self.clear_each(&keys, false))
        } else if self.is_single {
            self.clear_all(range)
        } else {
            Err(Failure::RangeTooLarge { keys_max: keys_max as u64 })
        }
    }

    /// The keys of a range in order: all of them, or more than the first `enough`.
    fn keys_in(&mut self, range: &KeyRange, enough: usize) -> Vec<Bytes> {
        let mut keys = self.changed(range);
        let untouched = self.before.keys(range);
        let untouched =
            untouched.filter(|key| keys.binary_search_by(|it| it[..].cmp(key)).is_err());
        let untouched: Vec<_> =
            untouched.take(enough.saturating_add(1)).map(Bytes::copy_from_slice).collect();
        keys.retain(|key| self.find(key).is_some());
        keys.extend(untouched);
        keys.sort_unstable();
        keys
    }

    fn clear_each(&mut self, keys: &[Bytes], has_more: bool) -> StepResult {
        for key in keys {
            self.clear(key);
        }
        let cleared = u32::try_from(keys.len()).unwrap_or(u32::MAX);
        StepResult::ClearedRange { cleared, has_more }
    }

    /// Deletes a range of any size. There is no other step, so the draft has no changes yet.
    fn clear_all(&mut self, range: &KeyRange) -> Result<StepResult, Failure> {
        let before = self.before;
        let store = before.store;
        let keys = || before.keys(range);
        if self.keys.draft.index.has_mirrors {
            mirrors::check_range(store, range, keys())?;
        }
        let count = keys().count();
        if count > purge::threshold(store) {
            self.keys.draft.purge = Some(Purge::Range(range.clone()));
        } else {
            for key in keys() {
                self.keys.delete(&Bytes::copy_from_slice(key));
            }
        }
        let cleared = u32::try_from(count).unwrap_or(u32::MAX);
        Ok(StepResult::ClearedRange { cleared, has_more: false })
    }

    /// The keys in a range that the transaction has changed so far, in order.
    fn changed(&self, range: &KeyRange) -> Vec<Bytes> {
        let keys = self
            .keys
            .draft
            .changes
            .rows()
            .filter_map(|row| if self.is_logical() { Row::of(row).key() } else { Some(row) });
        let mut keys =
            Vec::from_iter(keys.filter(|key| range.contains(key)).map(Bytes::copy_from_slice));
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// Reads a page that includes the transaction's changes so far.
    fn list(&mut self, selection: &Selection) -> Result<Page, Failure> {
        let (mut page, _) = self.before.page(selection);
        let is_cut_short = page.next.is_some() && page.entries.len() < selection.limit as usize;
        if is_cut_short && !selection.is_page() && self.has_whole_ranges() {
            return Err(Failure::ResultsTooLarge);
        }
        let seen = match (&page.next, selection.is_reverse) {
            (None, _) => selection.range.clone(),
            (Some(next), true) => {
                KeyRange::between(next.clone(), selection.range.end.clone()).without(next, false)
            }
            (Some(next), false) => KeyRange::between(selection.range.start.clone(), next.clone()),
        };
        for key in self.changed(&seen) {
            let was_there = self.before.get(&key).is_some();
            let now = self.entry(&key, !selection.keys_only);
            // A transaction that names a reserved row sees rows, and their page does not count
            // that of a pack. Releases wrap if it was deleted, and replicas must not differ.
            page.matched =
                page.matched.wrapping_add_signed(i64::from(now.is_some()) - i64::from(was_there));
            if !selection.count_only {
                page.entries.retain(|entry| entry.key != key);
                page.entries.extend(now);
            }
        }
        page.entries.sort_by(|left, right| {
            if selection.is_reverse { right.key.cmp(&left.key) } else { left.key.cmp(&right.key) }
        });
        let bytes = page.entries.iter().map(|entry| entry.key.len() + entry.value.len()).sum();
        self.count(bytes)?;
        Ok(page)
    }

    fn previous(&mut self, key: &Bytes, is_wanted: bool) -> Result<Option<Entry>, Failure> {
        let previous = if is_wanted { self.entry(key, true) } else { None };
        self.count(previous.as_ref().map_or(0, |entry| entry.value.len()))?;
        Ok(previous)
    }

    fn count(&mut self, bytes: usize) -> Result<(), Failure> {
        self.result_bytes += bytes;
        if self.result_bytes > RESULT_BYTES_MAX { Err(Failure::ResultsTooLarge) } else { Ok(()) }
    }

    fn find(&mut self, key: &Bytes) -> Option<Object> {
        if self.is_logical() {
            self.keys.find(key)
        } else {
            self.keys.draft.has(key).then(|| Object::string(key))
        }
    }

    /// The key's entry as it would be after committing the changes so far.
    fn entry(&mut self, key: &Bytes, wants_value: bool) -> Option<Entry> {
        let object = self.find(key)?;
        let row = if object.is_collection() { header_row(key) } else { key.clone() };
        let draft = &self.keys.draft;
        let stored = self.before.store.get(&row);
        let value = if !wants_value {
            Bytes::new()
        } else if object.is_collection() {
            object.kind.describe(object.length as u64)
        } else if object.has_chunks() {
            self.keys.value_of(key).into_owned().into()
        } else {
            Bytes::copy_from_slice(draft.get(&row)?)
        };
        let Some(new) = draft.changes.get(&row).flatten() else {
            return Some(Entry {
                key: key.clone(),
                value,
                ..FoundKey::plain(stored?).entry_without_value()
            });
        };
        let stored = stored.filter(|_| !new.is_new);
        let (created, version) = stored.map_or((self.revision, 0), |it| (it.created, it.version()));
        let lease = Some(new.lease).filter(|lease| *lease != 0);
        Some(Entry {
            key: key.clone(),
            value,
            revision: self.revision,
            created,
            version: version + 1,
            lease,
        })
    }
}

/// How much of the reserve a step may use. Steps that take no space do not restrict the others.
fn priority(step: &Step, completes_job: bool) -> SpacePriority {
    match step {
        Step::Operation(Operation::Set { key, value, lease, .. }) => {
            let is_note = is_note(key);
            if !is_note && is_of_system(key) {
                SpacePriority::Lock
            } else if (is_note || lease.is_some()) && value.len() <= LEASED_BYTES_MAX {
                SpacePriority::Leased
            } else if completes_job
                && key.starts_with(RESULT_PREFIX.as_bytes())
                && value.len() <= SMALL_RESULT_BYTES
            {
                SpacePriority::JobResult
            } else {
                SpacePriority::Ordinary
            }
        }
        Step::Expire { .. } => SpacePriority::Transient,
        Step::Operation(Operation::Add { .. })
        | Step::Patch { .. }
        | Step::SetCopy { .. }
        | Step::Stage { .. } => SpacePriority::Ordinary,
        Step::Operation(_)
        | Step::ClearAll { .. }
        | Step::Discard { .. }
        | Step::Publish { .. } => SpacePriority::Lock,
    }
}

fn failed(operation: usize, failure: Failure) -> Response {
    let operation = u8::try_from(operation).unwrap_or(u8::MAX);
    Response::Failed { operation, failure }
}

/// Returns the first failed condition, if any. A failed fence rejects the whole transaction.
fn check(view: KeyView<'_>, conditions: &[Condition]) -> Result<Option<Unmet>, Response> {
    let mut unmet = None;
    for (number, condition) in conditions.iter().enumerate() {
        let present = view.get(condition.key());
        if holds(view, present, condition) {
            continue;
        }
        if let Condition::Held { .. } = condition {
            return Err(failed(number, Failure::Fenced));
        }
        let condition_number = u8::try_from(number).unwrap_or(u8::MAX);
        let current = present.map_or(0, |found| found.row.revision);
        unmet = unmet.or(Some(Unmet { condition: condition_number, current }));
    }
    Ok(unmet)
}

fn holds<'a>(view: KeyView<'a>, present: Option<FoundKey<'a>>, condition: &Condition) -> bool {
    let row = present.map(|found| found.row);
    match condition {
        Condition::Absent { .. } => row.is_none(),
        Condition::Exists { .. } => row.is_some(),
        Condition::Held { token, .. } => fence::is_held(row, *token),
        Condition::Number { field, comparison, number, .. } => {
            let found = row.map_or(0, |version| match field {
                Field::Created => version.created,
                Field::Lease => version.lease,
                Field::Revision => version.revision,
                Field::Version => version.version(),
            });
            comparison.holds(found, *number)
        }
        Condition::Value { is_equal, value, .. } => {
            (present.and_then(|found| view.value(found)).as_deref() == Some(&value[..]))
                == *is_equal
        }
    }
}

/// Parses a counter. Also accepts non-canonical forms such as `+7` or `007`, up to
/// [`COUNTER_BYTES_MAX`] bytes.
fn counter(value: &[u8]) -> Result<i64, Failure> {
    let text = std::str::from_utf8(value).ok().filter(|text| text.len() <= COUNTER_BYTES_MAX);
    text.and_then(|text| text.parse().ok()).ok_or(Failure::NotNumber)
}
