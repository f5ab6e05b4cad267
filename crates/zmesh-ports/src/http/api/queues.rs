//! Handlers for queues: their numbers, and enqueueing, listing, finding, showing, cancelling and requeuing jobs.

use std::time::Duration;

use hyper::{Method, Response, StatusCode};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_client::jobs::{Error, JobDetails, Jobs, QueueDetails};
use zmesh_commands::log::jobs::JobState;
use zmesh_mesh::internals::*;
use zmesh_protocol::json::Shape;

use super::idempotency;
use super::jobs::{named, problem};
use super::scheduled::When;
use crate::error::{Effect, ErrorCode};
use crate::http::input;
use crate::http::list::{ListBody, PageLimits};
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::http::response::{self, Body};
use crate::log::Record;

/// What the id of a job cannot have in a path.
const IN_PATH: &AsciiSet = &NON_ALPHANUMERIC.remove(b'-').remove(b'_');

/// How long a search for one page runs, so that a client can show its progress.
const SEARCH_TURN: Duration = Duration::from_secs(1);

/// Lists the queues with the numbers of their jobs.
#[erased]
pub(super) async fn list(mesh: &Mesh) -> Result<Response<Body>, HttpProblem> {
    let queues = QueueDetails::all(&mesh.kv, &mesh.log).await.map_err(problem)?;
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&json!({}), "queues", |writer| {
            writer.list(&queues, |writer, queue| writer.json(&queue.to_json()));
        });
    })?)
}

/// Describes one queue.
#[erased]
pub(super) async fn one(mesh: &Mesh, queue: &str) -> Result<Response<Body>, HttpProblem> {
    let details = QueueDetails::of(&named(mesh, queue)?.into_queue()).await.map_err(problem)?;
    Ok(response::json(StatusCode::OK, &details.to_json()))
}

/// Lists the jobs in a state, finds some, or enqueues one.
#[erased]
pub(super) async fn jobs(
    mesh: &Mesh,
    request: &Request,
    queue: &str,
) -> Result<Response<Body>, HttpProblem> {
    let jobs = named(mesh, queue)?.into_queue();
    if !request.is_read() {
        return enqueue(request, &jobs).await;
    }
    let parameters = request.query()?;
    let state =
        parameters.get("state")?.map(str::parse).transpose().map_err(HttpProblem::invalid)?;
    if let Some(text) = parameters.get("search")? {
        return search(mesh, request, &jobs, text, state).await;
    }
    let state = state.unwrap_or_default();
    let limits = PageLimits::of(&parameters)?;
    let mut pages = jobs.list_pages(state, parameters.get("from")?, limits.items);
    let mut body = ListBody::new(&mesh.replies)?;
    while limits.allows(body.bytes())
        && let Some(page) = pages.next_page().await.map_err(|it| body.problem(problem(it)))?
    {
        body.extend(&page, |writer, job| writer.text(job.to_json()))?;
    }
    let next = pages.rest().map(|from| {
        let queue = jobs.topic().name();
        let limit = limits.query();
        request.link(&format!("/v1/queues/{queue}/jobs?state={state}{limit}&from={from}"))
    });
    body.respond("jobs", &json!({ "next": next }))
}

#[erased]
async fn search(
    mesh: &Mesh,
    request: &Request,
    jobs: &Jobs,
    text: &str,
    state: Option<JobState>,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let limits = PageLimits::of(&parameters)?;
    let mut search = jobs.search(text).state(state).limit(limits.items);
    if let Some(from) = parameters.get("from")? {
        search = search.from(from).map_err(problem)?;
    }
    let clock = mesh.node.clock();
    let end = clock.now() + SEARCH_TURN;
    let mut body = ListBody::new(&mesh.replies)?;
    while let Some(page) = search.next_page().await.map_err(|it| body.problem(problem(it)))? {
        body.extend(&page, |writer, job| writer.text(job.to_json()))?;
        if !limits.allows(body.bytes()) || limits.items.is_some() && clock.now() >= end {
            break;
        }
    }
    let next = search.rest().map(|from| {
        let queue = jobs.topic().name();
        let text = utf8_percent_encode(text, NON_ALPHANUMERIC);
        let state = state.map(|it| format!("&state={it}")).unwrap_or_default();
        let limit = limits.query();
        request.link(&format!("/v1/queues/{queue}/jobs?search={text}{state}{limit}&from={from}"))
    });
    body.respond("jobs", &json!({ "next": next, "searched": search.searched() }))
}

/// The body is the payload itself.
async fn enqueue(request: &Request, jobs: &Jobs) -> Result<Response<Body>, HttpProblem> {
    let mut value = input::raw(request)?;
    if request.is_json() {
        value = value.slice(value.len() - input::text(request).len()..);
        Shape::check(&value).map_err(input::invalid)?;
    }
    let parameters = request.query()?;
    let record = Record { key: parameters.bytes("key"), value };
    let mut job = jobs.enqueue_record(record.with_headers(request.forwarded_headers()?));
    job = match When::of(request)? {
        Some(When::After(delay)) => job.after(delay),
        Some(When::At(time)) => job.at(time),
        None => job,
    };
    if let Some(keep) = parameters.duration("keep_result")? {
        job = job.keep_result(keep);
    }
    if let Some(key) = idempotency::key(request)? {
        job = job.once(key);
    }
    if let Some(id) = parameters.get("id")? {
        job = job.id(id);
    }
    let job = job.await.map_err(problem)?;
    let id = job.id();
    let path =
        format!("/v1/queues/{}/jobs/{}", jobs.topic().name(), utf8_percent_encode(&id, IN_PATH));
    let code = if job.is_duplicate() { StatusCode::OK } else { StatusCode::CREATED };
    Ok(response::json(code, &json!({ "id": id, "status": request.link(&path) })))
}

/// Returns the status of a job, or cancels, stops or requeues it.
#[erased]
pub(super) async fn job(
    mesh: &Mesh,
    request: &Request,
    queue: &str,
    id: &str,
) -> Result<Response<Body>, HttpProblem> {
    let job = named(mesh, queue)?.job(&decode_text(id)?).map_err(problem)?;
    if let Some(wait) = request.query()?.wait("wait")?
        && let Err(error @ (Error::Log(_) | Error::Store(_))) = job.result_bytes(wait).await
    {
        return Err(problem(error));
    }
    // A chosen id stands for the last job that has it, which need not be the one that the caller saw.
    if let Some(seen) = request.query()?.parsed::<u64>("enqueued")?
        && job.status().await.map_err(problem)?.enqueued != Some(seen)
    {
        let message = "this id no longer stands for the job that was enqueued at that time";
        return Err(HttpProblem::new(ErrorCode::CasFailed, Effect::None, message)
            .next("read its status, then decide whether to retry"));
    }
    let refusal = match request.method {
        Method::DELETE if request.query()?.flag("stop")? => {
            if job.stop().await.map_err(problem)? {
                return Ok(response::empty(StatusCode::NO_CONTENT));
            }
            "cannot be stopped"
        }
        Method::DELETE if !job.cancel().await.map_err(problem)? => "cannot be cancelled",
        Method::POST if !job.requeue().await.map_err(problem)? => "cannot be requeued",
        Method::DELETE | Method::POST => return Ok(response::empty(StatusCode::NO_CONTENT)),
        _ => {
            let details = JobDetails::of(&job).await.map_err(problem)?;
            return Ok(response::written(&mesh.replies, |writer| writer.text(details.to_json()))?);
        }
    };
    let state = job.status().await.map_err(problem)?.state;
    let message = format!("the job is {state}, and {refusal}");
    let conflict = HttpProblem::new(ErrorCode::CasFailed, Effect::None, message);
    Err(conflict.status(StatusCode::CONFLICT).next("read its status, then decide whether to retry"))
}
