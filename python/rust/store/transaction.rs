//! Shell: Transactions, from the conditions and operations that `zmesh.txn` describes.

use std::sync::Arc;
use std::time::{Duration, UNIX_EPOCH};

use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use zmesh::jobs::Prepared;
use zmesh::kv::{self, Comparison, DeliveryTime, Field, KeyRange, Kv, OutboxTxn, StepResult};
use zmesh::log::{Log, WithHeaders};
use zmesh::{Effect, ErrorCode};
use zmesh_client::internals::*;

use super::entry::{Cluster, Entry, cluster_of};
use super::outbox::Committed;
use crate::convert::Seconds;
use crate::data::{Data, Unsigned};
use crate::engine::Engine;
use crate::error::Failure;
use crate::log::{Delivery, Job, NewRecord};
use crate::new_jobs::NewJobs;

/// How long a transaction outlasts its timeout, so that a request that times out can give its reason.
const REPORT_TIME: Duration = Duration::from_millis(50);

/// A `zmesh.txn.Condition`.
pub(super) struct Condition(pub(super) kv::Condition);

impl<'py> FromPyObject<'_, 'py> for Condition {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let text = |name| object.getattr(name)?.extract::<String>();
        let Data(key) = object.getattr("key")?.extract()?;
        let operand = object.getattr("operand")?;
        let comparison = match text("how")?.as_str() {
            "==" => Comparison::Equal,
            "!=" => Comparison::NotEqual,
            "<" => Comparison::Less,
            ">" => Comparison::Greater,
            other => return Err(unknown("comparison", other)),
        };
        let number = || operand.extract::<Unsigned>().map(|number| number.0);
        let field = match text("kind")?.as_str() {
            "absent" => return Ok(Self(kv::Condition::Absent { key })),
            "exists" => return Ok(Self(kv::Condition::Exists { key })),
            "held" => return Ok(Self(kv::Condition::Held { key, token: number()? })),
            "value" => {
                let Data(value) = operand.extract()?;
                let is_equal = comparison == Comparison::Equal;
                return Ok(Self(kv::Condition::Value { key, is_equal, value }));
            }
            "created" => Field::Created,
            "lease" => Field::Lease,
            "revision" => Field::Revision,
            "version" => Field::Version,
            other => return Err(unknown("field", other)),
        };
        Ok(Self(kv::Condition::Number { key, field, comparison, number: number()? }))
    }
}

/// A `zmesh.txn.Operation`: one or two steps of the library's transaction.
pub(super) struct Operation {
    main: Option<kv::Operation>,
    /// The key whose TTL is then set or removed.
    expiry: Option<(bytes::Bytes, Option<Duration>)>,
    /// What it does to the log instead.
    output: Option<Output>,
}

enum Output {
    /// With the result of the job.
    Ack(Arc<Job>, Option<Data>),
    Append(String, WithHeaders),
    Schedule(String, WithHeaders, DeliveryTime),
    /// Until the transaction runs, and from then on.
    Enqueue(Box<NewJobs>),
    Prepared(Prepared),
}

impl From<Output> for Operation {
    fn from(output: Output) -> Self {
        Self { main: None, expiry: None, output: Some(output) }
    }
}

impl<'py> FromPyObject<'_, 'py> for Operation {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, 'py, PyAny>) -> PyResult<Self> {
        let Data(key) = object.getattr("key")?.extract()?;
        let operand = object.getattr("operand")?;
        let wants_previous = object.getattr("previous")?.is_truthy()?;
        let ttl = object.getattr("ttl")?.extract::<Option<Seconds>>()?.map(|ttl| ttl.0);
        let expiry = ttl.map(|ttl| (key.clone(), Some(ttl)));
        let main = match object.getattr("kind")?.extract::<String>()?.as_str() {
            "ack" => {
                let job = object.getattr("subject")?.extract::<PyRef<'_, Delivery>>()?.job()?;
                return Ok(Output::Ack(job, operand.extract().ok()).into());
            }
            "enqueue" => {
                return Ok(Output::Enqueue(Box::new(object.getattr("subject")?.extract()?)).into());
            }
            "append" => {
                let (topic, NewRecord(record)) = object.getattr("subject")?.extract()?;
                return Ok(Output::Append(topic, record).into());
            }
            "schedule" => {
                let (topic, NewRecord(record), Seconds(time), is_delay) =
                    object.getattr("subject")?.extract::<(_, _, _, bool)>()?;
                // A time that cannot be represented is as far away as the longest delay.
                let at = UNIX_EPOCH.checked_add(time).filter(|_| !is_delay);
                return Ok(Output::Schedule(
                    topic,
                    record,
                    at.map_or_else(|| time.into(), Into::into),
                )
                .into());
            }
            "add" => kv::Operation::Add { key, delta: operand.extract()? },
            "clear" => kv::Operation::Clear { key, wants_previous },
            "clear_all" => kv::Operation::ClearRange { range: KeyRange::prefix(key) },
            "expire" => return Ok(Self { main: None, expiry: Some((key, ttl)), output: None }),
            "get" => kv::Operation::Get { key },
            "set" => {
                let Data(value) = operand.extract()?;
                let lease = object.getattr("lease")?.extract()?;
                kv::Operation::Set { key, value, lease, wants_previous }
            }
            other => return Err(unknown("operation", other)),
        };
        Ok(Self { main: Some(main), expiry, output: None })
    }
}

/// The result of one operation.
#[derive(IntoPyObject)]
pub(super) enum Returned {
    Entries(Vec<Entry>),
    Entry(Option<Entry>),
    Flag(bool),
    Number(i64),
    Text(String),
}

/// The revision and its cluster, the index of the condition that failed, the results, and the
/// outcome in the outbox.
type Outcome = ((u64, Cluster), Option<u8>, Vec<Returned>, Option<Committed>);

pub(super) async fn run(
    engine: &'static Engine,
    (kv, log): (Kv, Log),
    when: Vec<Condition>,
    mut then: Vec<Operation>,
    mut otherwise: Vec<Operation>,
) -> Result<Outcome, Failure> {
    for Operation { output, .. } in then.iter_mut().chain(&mut otherwise) {
        if let Some(Output::Enqueue(new)) = output.take_if(|it| matches!(it, Output::Enqueue(_))) {
            *output = Some(Output::Prepared(new.prepare(&kv, &log).await?));
        }
    }
    let mut txn = when.into_iter().fold(kv.txn(), |txn, condition| txn.when(condition.0));
    for Operation { main, expiry, .. } in &then {
        txn = main.iter().cloned().fold(txn, kv::Txn::then);
        txn = expiry.iter().fold(txn, |txn, (key, ttl)| txn.then_expire(key.clone(), *ttl));
    }
    for Operation { main, expiry, .. } in &otherwise {
        txn = main.iter().cloned().fold(txn, kv::Txn::otherwise);
        txn = expiry.iter().fold(txn, |txn, (key, ttl)| txn.otherwise_expire(key.clone(), *ttl));
    }
    let (kv::Settled { revision, unmet, results }, committed) =
        commit(txn, &log, &then, &otherwise).await?;
    let revision_in = (revision, cluster_of(&kv));
    let branch = if unmet.is_none() { then } else { otherwise };
    let was_processed = committed.as_ref().is_some_and(|it| it.was_processed);
    let mut results = results.into_iter();
    let mut returned = Vec::new();
    for Operation { main, expiry, output } in branch.into_iter().filter(|_| !was_processed) {
        let main = main.and_then(|_| results.next());
        let expiry = expiry.and_then(|_| results.next());
        returned.push(match main {
            None => match output {
                Some(Output::Prepared(prepared)) => Returned::Text(prepared.jobs()[0].id()),
                Some(_) => Returned::Entry(None),
                None => Returned::Flag(matches!(expiry, Some(StepResult::Got(Some(_))))),
            },
            Some(StepResult::Added(sum)) => Returned::Number(sum),
            Some(StepResult::Cleared { was_there, previous: None }) => Returned::Flag(was_there),
            Some(StepResult::ClearedRange { cleared, has_more: true }) => {
                return Err(cleared_in_part(cleared));
            }
            Some(StepResult::ClearedRange { cleared, .. }) => Returned::Number(cleared.into()),
            Some(
                StepResult::Cleared { previous: entry, .. }
                | StepResult::Got(entry)
                | StepResult::Set { previous: entry },
            ) => Returned::Entry(Entry::typed(&kv, entry, revision).await),
            Some(StepResult::Listed(page)) => {
                let entry = |it| Entry::new(it, kv::Attributes::default(), cluster_of(&kv));
                Returned::Entries(page.entries.into_iter().map(entry).collect())
            }
        });
    }
    let committed = committed.map(|committed| Committed::new(engine, committed));
    Ok((revision_in, unmet.map(|unmet| unmet.condition), returned, committed))
}

/// Limits a whole transaction. One with records or jobs first asks the log, and each of its requests
/// has the full timeout.
pub(super) async fn within(
    timeout: Duration,
    transaction: impl Future<Output = Result<Outcome, Failure>>,
) -> Result<Outcome, Failure> {
    let outcome = tokio::time::timeout(timeout.saturating_add(REPORT_TIME), transaction).await;
    outcome.unwrap_or_else(|_| {
        let message = format!("no response within {timeout:?}; the transaction may have committed");
        Err(Failure::new(ErrorCode::RequestTimeout, message))
    })
}

/// Commits through the outbox only if an operation needs it, because a plain transaction is cheaper.
async fn commit(
    txn: kv::Txn,
    log: &Log,
    then: &[Operation],
    otherwise: &[Operation],
) -> Result<(kv::Settled, Option<kv::Committed>), kv::Error> {
    let [then, otherwise] = [then, otherwise]
        .map(|branch| branch.iter().filter_map(|it| it.output.as_ref()).collect::<Vec<_>>());
    if then.is_empty() && otherwise.is_empty() {
        return Ok((txn.await?, None));
    }
    let add = |txn: OutboxTxn, output: &&Output| match output {
        Output::Ack(job, result) => {
            let txn = txn.then_claim(job.claim.clone());
            match job.completion.as_ref().zip(result.as_ref()) {
                Some((completion, result)) => completion.add_to(txn, result.0.clone()),
                None => txn,
            }
        }
        Output::Append(topic, record) => txn.then_append(&log.topic(topic), record.clone()),
        Output::Enqueue(_) => unreachable!("the jobs have been prepared"),
        Output::Prepared(jobs) => txn.then_enqueue(jobs),
        Output::Schedule(topic, record, when) => {
            txn.then_schedule(&log.topic(topic), record.clone(), *when)
        }
    };
    let txn = then.iter().fold(OutboxTxn::from(txn), add);
    let txn = otherwise.iter().fold(txn.swapped(), add).swapped();
    let mut committed = txn.await?;
    for output in then.into_iter().chain(otherwise) {
        if let Output::Ack(job, _) = output {
            job.forget_if_processed().await;
        }
    }
    let unmet = committed.unmet.take();
    let results = std::mem::take(&mut committed.results);
    Ok((kv::Settled { revision: committed.revision, unmet, results }, Some(committed)))
}

/// Until all members are upgraded, one operation deletes a limited number of keys.
fn cleared_in_part(cleared: u32) -> Failure {
    let message = format!(
        "the transaction is committed, but `clear_all` has deleted only {cleared} keys, because a \
         member runs an earlier release"
    );
    let failure = Failure::new(ErrorCode::Outdated, message).effect(Effect::Unknown);
    failure.next_step("repeat `clear_all` to delete the rest")
}

fn unknown(what: &str, name: &str) -> PyErr {
    PyValueError::new_err(format!("a transaction has no {what} {name:?}"))
}
