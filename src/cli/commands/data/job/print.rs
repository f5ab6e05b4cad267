//! Prints queues and jobs.

use serde::Serialize;
use zmesh::jobs::{BatchProgress, JobState, JobStatus, QueueSummary};
use zmesh::log::Log;
use zmesh_client::jobs::{JobDetails, limits_of, payload_to_json};
use zmesh_commands::log::jobs::WORKERS;

use crate::cli::commands::data::log::print::{stop_remarks, time};
use crate::cli::output::failure::Failure;
use crate::cli::output::terminal::{escaped, one_line};
use crate::cli::output::{ListOutput, Output, TableRow};

/// The characters of a payload, a result or an error that a table shows.
const EXCERPT_CHARS: usize = 48;

/// Prints the queues, and then why the jobs of some wait.
pub(super) async fn queues(
    queues: Vec<QueueSummary>,
    log: &Log,
    out: Output,
) -> Result<(), Failure> {
    let rows = Vec::from_iter(queues.into_iter().map(QueueRow));
    out.table_or_json(&rows)?;
    for QueueRow(summary) in rows.iter().filter(|_| !out.is_json()) {
        stop_remarks(summary).try_for_each(|remark| out.text(&remark))?;
        let queue = &summary.queue;
        if summary.waiting > 0
            && summary.workers > 0
            && let Some(limits) = limits_of(&log.topic(queue).group(WORKERS)).await
        {
            out.text(&format!("the jobs of {queue} are limited to {limits}"))?;
        }
    }
    Ok(())
}

pub(super) fn job(details: &JobDetails, out: Output) -> Result<(), Failure> {
    if out.is_json() {
        return out.raw((details.to_json() + "\n").as_bytes());
    }
    let JobDetails { status: job, batch, reason } = details;
    let is_due = matches!(job.state, JobState::Retrying | JobState::Waiting);
    let record = job.record.as_ref().map(|it| &it.record);
    let failure = job.failure.as_ref();
    let fields = [
        ("id", Some(job.id.clone())),
        ("state", Some(job.state.to_string())),
        ("reason", reason.clone()),
        ("tries", Some(job.tries.to_string())),
        ("batch", batch.map(progress)),
        ("enqueued", job.enqueued.map(time)),
        ("started", job.started.filter(|_| job.state != JobState::Running).map(time)),
        (if is_due { "due" } else { "since" }, job.time.map(time)),
        ("worker", job.worker.clone()),
        ("key", record.and_then(|it| it.key.as_ref()).map(|it| one_line(it).to_string())),
        ("payload", record.map(|it| payload_to_json(&it.value))),
        ("result", job.result.as_deref().map(payload_to_json)),
        (
            "failed",
            failure
                .filter(|it| it.time > 0)
                .map(|it| format!("{} in {}", time(it.time), it.consumer)),
        ),
        ("error", failure.map(|it| it.error.clone())),
    ];
    let lines =
        fields.into_iter().filter_map(|(name, it)| Some(format!("{name:9}{}", one_line(&it?))));
    let traceback = job.traceback.iter().map(|it| format!("\n{}", escaped(it)));
    out.text(&Vec::from_iter(lines.chain(traceback)).join("\n"))
}

fn progress(batch: BatchProgress) -> String {
    let BatchProgress { total, waiting, running, retrying, done, dead, cancelled, .. } = batch;
    let others = [
        (waiting, "waiting"),
        (running, "running"),
        (retrying, "retrying"),
        (dead, "dead"),
        (cancelled, "cancelled"),
    ];
    let others =
        others.into_iter().filter(|it| it.0 > 0).map(|(count, it)| format!("{count} {it}"));
    Vec::from_iter([format!("{done} of {total} done")].into_iter().chain(others)).join(", ")
}

/// Prints jobs as they arrive.
pub(super) struct JobTable {
    out: Output,
    rows: ListOutput<JobRow>,
}

impl JobTable {
    pub(super) fn new(out: Output) -> Self {
        Self { out, rows: out.list() }
    }

    pub(super) fn add(&mut self, status: &JobStatus) -> Result<(), Failure> {
        if self.out.is_json() {
            return self.out.raw((status.to_json() + "\n").as_bytes());
        }
        let payload = status.record.as_ref().map(|it| payload_to_json(&it.record.value));
        let outcome = status.result.as_deref().map(payload_to_json);
        let outcome = outcome.or_else(|| status.failure.as_ref().map(|it| it.error.clone()));
        let cells = [status.time.map(time), payload.map(excerpt), outcome.map(excerpt)];
        let cells = cells.map(|it| it.unwrap_or_else(|| "-".to_owned()));
        let known =
            [one_line(&status.id).to_string(), status.state.to_string(), status.tries.to_string()];
        self.rows.extend([JobRow([known, cells].concat())])
    }

    pub(super) fn finish(self) -> Result<(), Failure> {
        self.rows.finish()
    }
}

fn excerpt(mut text: String) -> String {
    if let Some((end, _)) = text.char_indices().nth(EXCERPT_CHARS) {
        text.replace_range(end.., "…");
    }
    one_line(&text).to_string()
}

#[derive(Serialize)]
struct JobRow(Vec<String>);

impl TableRow for JobRow {
    const COLUMNS: &'static [&'static str] =
        &["id", "state", "tries", "time", "payload", "result or error"];

    fn cells(&self) -> Vec<String> {
        self.0.clone()
    }
}

struct QueueRow(QueueSummary);

impl Serialize for QueueRow {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.0.to_json().serialize(serializer)
    }
}

impl TableRow for QueueRow {
    const COLUMNS: &'static [&'static str] =
        &["queue", "waiting", "delayed", "running", "retrying", "dead", "workers"];

    fn cells(&self) -> Vec<String> {
        let it = &self.0;
        let name = format!("{}{}", it.queue, if it.is_paused { " (paused)" } else { "" });
        let numbers = [it.waiting, it.delayed, it.running, it.retrying, it.dead, it.workers];
        [name].into_iter().chain(numbers.map(|it| it.to_string())).collect()
    }
}
