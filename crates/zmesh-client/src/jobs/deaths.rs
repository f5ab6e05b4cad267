//! Shell: Enqueues a job for each job that dies, so that a hook can run.
//!
//! A job can die without its worker, as in a crash. So the consumer group lists each new dead letter
//! until a worker has enqueued the job of the hook, and has confirmed that. Several workers may see
//! the same death, and an idempotency key makes one job of it.

use zmesh_base::backoff::ExponentialBackoff;
use zmesh_base::erased;
use zmesh_commands::log::WithHeaders;
use zmesh_commands::log::consumers::Settlement;
use zmesh_commands::log::consumers::table::{ConfirmDeaths, GetJobPolicy, ListFailures};
use zmesh_commands::log::jobs::{JobPlace, WORKERS, key_hash};
use zmesh_protocol::headers::Headers;
use zmesh_protocol::replica::submission::IdempotencyKey;

use super::id::JobId;
use super::{Error, JobStatus, Jobs};
use crate::log::groups::{Delivery, Group, Worker};

/// Holds the id of the job that has died.
const DEAD_HEADER: &str = "zmesh-dead";
/// Holds its last error, on one line.
const ERROR_HEADER: &str = "zmesh-error";
const DEATHS_PER_STEP: u32 = 64;
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(100, 10_000);

/// The job for which a [hook](super::QueueWorker::on_dead) runs.
#[derive(Clone, Debug, Eq, PartialEq)]
#[non_exhaustive]
pub struct DeadJob {
    /// Its id.
    pub id: String,
    /// Why its last attempt has failed.
    pub error: String,
}

impl Delivery {
    /// In a [hook](super::QueueWorker::on_dead), the job that has died.
    pub fn dead_job(&self) -> Option<DeadJob> {
        let id = self.headers().get(DEAD_HEADER)?.to_owned();
        Some(DeadJob { id, error: self.headers().get(ERROR_HEADER)?.to_owned() })
    }
}

/// The name of the queue whose jobs run the hook of a consumer group.
pub fn hook_queue(queue: &str, group: Option<&str>) -> String {
    match group.filter(|group| *group != WORKERS) {
        Some(group) => format!("{queue}.{group}.dead"),
        None => format!("{queue}.dead"),
    }
}

/// Enqueues the jobs of a consumer group's hook, until `worker` has ended.
pub fn announce_deaths(group: Group, worker: &Worker) {
    let node = group.topic().log().node.clone();
    worker.accompany(&node, async move {
        let mut failures = 0;
        loop {
            let Err(error) = announce_next(&group).await else {
                failures = 0;
                continue;
            };
            if failures > 0 {
                let queue = group.topic().name();
                tracing::warn!(queue, %error, "cannot enqueue the hook of a dead job; retrying");
            }
            tokio::time::sleep(BACKOFF.delay(failures, 0.0)).await;
            failures = failures.saturating_add(1);
        }
    });
}

/// Waits for deaths, and announces them. One that fails does not hold up the others.
#[erased]
async fn announce_next(group: &Group) -> Result<(), Error> {
    let name = || group.name().to_owned();
    let (_, (_, deaths)) = group.wait(GetJobPolicy { group: name(), max: 1 }).await?;
    if deaths.is_empty() {
        return Ok(());
    }
    // The replica that has answered may lag behind a confirmation.
    let (_, deaths) = group.job_policy(DEATHS_PER_STEP).await?;
    let mut announced = Vec::new();
    let mut outcome = Ok(());
    for death in deaths {
        match announce(group, death).await {
            Ok(()) => announced.push(death),
            Err(error) => outcome = Err(error),
        }
    }
    if announced.is_empty() {
        // That replica would answer again at once.
        tokio::time::sleep(BACKOFF.first).await;
    } else {
        group.command(ConfirmDeaths { group: name(), deaths: announced }).await?;
    }
    outcome
}

async fn announce(group: &Group, death: Settlement) -> Result<(), Error> {
    let jobs = Jobs::beside(group.topic());
    let queue = group.topic().name();
    let place = Some(JobPlace::Offset(death.offset));
    let report = jobs.handle(JobId { place, ..JobId::default() }).report(true).await?;
    let Some(JobStatus { id, record: Some(WithHeaders { record, headers, .. }), .. }) =
        report.map(JobStatus::of)
    else {
        return Ok(());
    };
    let query = ListFailures { group: group.name().to_owned(), from: death.offset, max: 1 };
    let failures = group.topic().query_groups(query).await?;
    let failure = failures.into_iter().find(|(offset, _)| *offset == death.offset);
    let failure = failure.map(|(_, failure)| failure).unwrap_or_default();
    let error = failure.error.replace(char::is_control, " ");
    let mut own = Headers::from_pairs([(DEAD_HEADER, &id[..]), (ERROR_HEADER, error.trim())])
        .map_err(Error::invalid)?;
    for (name, value) in headers.iter().filter(|(name, _)| !name.starts_with("zmesh-")) {
        let _unless_full = own.insert(name, value);
    }
    let hooks = jobs.sibling(hook_queue(queue, Some(group.name())));
    let death = format!("{} {id} {}", hooks.topic.name(), death.delivery);
    let name = u128::from(key_hash(death.as_bytes())) << 64;
    let name = name | u128::from(key_hash(format!("{} {death}", failure.time).as_bytes()));
    hooks.enqueue_record(record.with_headers(own)).once(IdempotencyKey::new(name, 0)).await?;
    Ok(())
}
