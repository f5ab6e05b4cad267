//! Handlers for jobs that have a result, and for periodic jobs.

use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};
use zmesh_base::erased;
use zmesh_client::jobs::{Error, Jobs, PeriodicStatus};
use zmesh_commands::kv::command::schedules::Timing;
use zmesh_protocol::headers::Headers;

use super::{idempotency, topics};
use crate::error::{Effect, ErrorCode};
use crate::http::input;
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::http::response::{self, Body};
use crate::log::{Stored, WithHeaders};

/// Appends a job whose worker stores a result.
#[erased]
pub(super) async fn enqueue(
    mesh: &Mesh,
    request: &Request,
    topic: &str,
) -> Result<Response<Body>, HttpProblem> {
    let jobs = named(mesh, topic)?;
    let mut job = jobs.enqueue_record(one_record(request, request.forwarded_headers()?)?);
    if let Some(keep) = request.query()?.duration("keep_result")? {
        job = job.keep_result(keep);
    }
    if let Some(key) = idempotency::key(request)? {
        job = job.once(key);
    }
    let id = job.await.map_err(problem)?.id();
    let result = request.link(&format!("/v1/topics/{}/jobs/{id}", jobs.topic().name()));
    Ok(response::json(StatusCode::CREATED, &json!({ "id": id, "result": result })))
}

/// Returns the result of a job. A failed job is no HTTP error, which a proxy would retry.
#[erased]
pub(super) async fn result(
    mesh: &Mesh,
    request: &Request,
    topic: &str,
    id: &str,
) -> Result<Response<Body>, HttpProblem> {
    let job = named(mesh, topic)?.job(&decode_text(id)?).map_err(problem)?;
    Ok(match job.result_bytes(request.query()?.wait("wait")?.unwrap_or_default()).await {
        Ok(value) => {
            response::written(&mesh.replies, |it| it.valued(json!({ "state": "done" }), &value))?
        }
        Err(Error::Failed(failure)) => {
            response::json(StatusCode::OK, &json!({ "state": "failed", "failure": failure }))
        }
        Err(Error::Timeout(_)) => {
            response::json(StatusCode::ACCEPTED, &json!({ "state": "pending" }))
        }
        Err(error) => return Err(HttpProblem::new(error.code(), Effect::None, error.to_string())),
    })
}

/// Lists the periodic jobs of a topic.
#[erased]
pub(super) async fn list_periodic(mesh: &Mesh, topic: &str) -> Result<Response<Body>, HttpProblem> {
    let all = named(mesh, topic)?.periodic_jobs().await.map_err(problem)?;
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&json!({}), "periodic", |writer| {
            writer.list(&all, |writer, job| writer.json(&fields(job)));
        });
    })?)
}

/// Reads, declares or deletes a periodic job.
#[erased]
pub(super) async fn periodic(
    mesh: &Mesh,
    request: &Request,
    topic: &str,
    name: &str,
) -> Result<Response<Body>, HttpProblem> {
    let jobs = named(mesh, topic)?;
    let name = decode_text(name)?;
    let missing =
        || HttpProblem::new(ErrorCode::NotFound, Effect::None, format!("no periodic job {name}"));
    if request.is_read() {
        let job = jobs.periodic_job(&name).await.map_err(problem)?.ok_or_else(missing)?;
        return Ok(response::written(&mesh.replies, |writer| match &job.record {
            Some(it) => writer.valued(fields(&job), &it.record.value),
            None => writer.json(&fields(&job)),
        })?);
    }
    if request.method == Method::DELETE {
        let existed = jobs.delete_periodic(&name).await.map_err(problem)?;
        return existed.then(|| response::empty(StatusCode::NO_CONTENT)).ok_or_else(missing);
    }
    let parameters = request.query()?;
    let timing =
        match (parameters.duration("every")?, parameters.get("cron")?, parameters.get("zone")?) {
            (Some(interval), None, None) => Timing::every(interval),
            (None, Some(expression), zone) => Timing::cron(expression, zone.unwrap_or("UTC")),
            _ => {
                return Err(HttpProblem::invalid(
                    "give either \"every\", or \"cron\" and its \"zone\"",
                ));
            }
        };
    // The runs do not belong to the trace of this request.
    let job = jobs.periodic_record(&name, timing, one_record(request, request.message_headers()?)?);
    let has_changed = job.skip_overlap(parameters.flag("skip_overlap")?).await.map_err(problem)?;
    Ok(response::json(StatusCode::OK, &json!({ "changed": has_changed })))
}

pub(super) fn named(mesh: &Mesh, topic: &str) -> Result<Jobs, HttpProblem> {
    Ok(Jobs::of(&mesh.kv, &mesh.log.topic(decode_text(topic)?)))
}

fn one_record(request: &Request, headers: Headers) -> Result<WithHeaders, HttpProblem> {
    let records = <[_; 1]>::try_from(input::records(request, headers)?);
    records.map(|[record]| record).map_err(|_| HttpProblem::invalid("a job is exactly one record"))
}

pub(super) fn problem(error: Error) -> HttpProblem {
    HttpProblem::new(error.code(), error.effect(), error.to_string()).shortened()
}

/// Converts a periodic job to JSON, except for its value.
fn fields(job: &PeriodicStatus) -> Value {
    let PeriodicStatus { topic, name, timing, skips_overlap, next, runs, missed, skipped, .. } =
        job;
    let mut fields = json!({
        "topic": topic, "name": name, "timing": timing, "skip_overlap": skips_overlap,
        "next": next, "runs": runs, "missed": missed, "skipped": skipped,
    });
    if let Some(WithHeaders { record, headers, .. }) = &job.record {
        let stored = Stored { offset: 0, timestamp: 0, record: record.clone() };
        let content = topics::fields(&stored, headers);
        // Only a run has an offset and a timestamp.
        let content = content.as_object().into_iter().flatten();
        for (name, value) in content.filter(|it| it.0 != "offset" && it.0 != "timestamp") {
            fields[name] = value.clone();
        }
    }
    fields
}
