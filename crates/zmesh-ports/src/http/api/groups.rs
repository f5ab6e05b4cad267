//! Handlers for consumer groups, whose consumers share the records of a topic.

use hyper::{Method, Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_base::limit::HTTP_FETCH_RECORDS;
use zmesh_client::internals::*;

use super::topics::fields;
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::http::response::{self, Body};
use crate::log::groups::{
    Fetched, Group, GroupOptions, GroupPolicy, Receipt, Start, TIMEOUT_MAX, Verdict,
};
use crate::log::{NAME_BYTES_MAX, is_name};

const VERDICTS: &str = "\"verdict\" must be ack, nack, retry, postpone, extend or bury; postpone \
    needs \"after\" (max 24h), retry and bury accept \"error\", and nack accepts one of the two";

/// Returns the consumer group that a path refers to.
pub(super) fn named(mesh: &Mesh, topic: &str, group: &str) -> Result<Group, HttpProblem> {
    Ok(mesh
        .log
        .topic(decode_text(topic)?)
        .group(checked("the consumer group", &decode_text(group)?)?))
}

/// Creates, changes or deletes a consumer group, or returns its status.
#[erased]
pub(super) async fn one(request: &Request, group: Group) -> Result<Response<Body>, HttpProblem> {
    match request.method {
        Method::GET | Method::HEAD => {
            let mut status = json!(group.status().await?);
            status["policy"] = json!(group.policy_status().await?);
            // The ages need a record, which the caller may have no right to read.
            let mut ages = group.topic().group_ages().await.into_iter().flatten();
            let ages = ages.find(|it| it.group == group.name()).unwrap_or_default();
            status["oldest_waiting_ms"] = json!(ages.waiting.map(|it| it.as_millis()));
            status["oldest_running_ms"] = json!(ages.running.map(|it| it.as_millis()));
            return Ok(response::json(StatusCode::OK, &status));
        }
        Method::PUT => create(request, &group).await?,
        Method::POST => change(request, &group).await?,
        Method::DELETE => {
            group.delete().await?;
        }
        _ => return Err(HttpProblem::method("GET, HEAD, PUT, POST, DELETE")),
    }
    Ok(response::empty(StatusCode::NO_CONTENT))
}

async fn create(request: &Request, group: &Group) -> Result<(), HttpProblem> {
    let start = start(request)?;
    let options = options(request, GroupOptions::default())?;
    let policy = policy(request, GroupPolicy::default())?;
    Ok(group.create_with(start.unwrap_or_default(), options, policy).await?)
}

/// Changes what the parameters name. All are checked first.
async fn change(request: &Request, group: &Group) -> Result<(), HttpProblem> {
    let before = (group.status().await?.options, group.policy_status().await?.policy);
    let after = (options(request, before.0)?, policy(request, before.1)?);
    let start = start(request)?;
    let parameters = request.query()?;
    let pauses = parameters.get("paused")?.map(|_| parameters.flag("paused")).transpose()?;
    if after != before {
        group.configure(after.0, after.1).await?;
    }
    if pauses == Some(true) {
        group.pause().await?;
    }
    if let Some(start) = start {
        group.move_to(start).await?;
    }
    if pauses == Some(false) {
        group.resume().await?;
    }
    Ok(())
}

fn start(request: &Request) -> Result<Option<Start>, HttpProblem> {
    let parameters = request.query()?;
    Ok(match parameters.get("from")? {
        None => None,
        Some("first") => Some(Start::First),
        Some("end") => Some(Start::End),
        Some(_) => parameters.parsed("from")?.map(Start::Offset),
    })
}

fn options(request: &Request, mut options: GroupOptions) -> Result<GroupOptions, HttpProblem> {
    let parameters = request.query()?;
    if let Some(timeout) = parameters.duration("timeout")? {
        // An HTTP consumer sends no heartbeats while it processes a record.
        options.ack_timeout = timeout;
        options.session_timeout = timeout;
    }
    options.tries_max = parameters.parsed("tries")?.unwrap_or(options.tries_max);
    let invalid =
        |_| HttpProblem::invalid("\"timeout\" must be 1s to 24h, and \"tries\" at least 1");
    options.check().map(|()| options).map_err(invalid)
}

fn policy(request: &Request, base: GroupPolicy) -> Result<GroupPolicy, HttpProblem> {
    let parameters = request.query()?;
    let backoff =
        parameters.duration("backoff")?.map_or(base.backoff, |it| base.backoff.initial(it));
    let backoff = backoff
        .factor(parameters.parsed("backoff_factor")?.unwrap_or(backoff.factor))
        .maximum(parameters.duration("backoff_max")?.unwrap_or(backoff.maximum))
        .jitter(parameters.parsed("backoff_jitter")?.unwrap_or(backoff.jitter));
    let is_ordered = base.ordered_by_key || parameters.flag("ordered_by_key")?;
    let policy = base.backoff(backoff).ordered_by_key(is_ordered);
    let limits = "\"backoff\" must not exceed \"backoff_max\", which is at most 24h, \
                  \"backoff_factor\" 1 to 1000, and \"backoff_jitter\" 0 to 1";
    policy.check().map(|()| policy).map_err(|_| HttpProblem::invalid(limits))
}

/// Delivers records to a consumer.
#[erased]
pub(super) async fn fetch(
    mesh: &Mesh,
    request: &Request,
    group: Group,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let member =
        checked("the parameter \"member\"", parameters.get("member")?.unwrap_or_default())?;
    let limit = parameters.positive("limit")?.unwrap_or(1).min(HTTP_FETCH_RECORDS);
    let fetched =
        group.fetch_as(member, limit, parameters.wait("wait")?.unwrap_or_default()).await?;
    let record = |writer: &mut Writer<'_>, fetched: &Fetched| {
        let mut json = fields(&fetched.record, &fetched.headers);
        json["tries"] = fetched.tries.into();
        json["delivery"] = request.link(&fetched.receipt.path(&group)).into();
        writer.valued(json, fetched.record.value());
    };
    Ok(response::written(&mesh.replies, |writer| {
        writer.object(&json!({}), "records", |writer| writer.list(&fetched, record));
    })?)
}

/// Settles a delivery with the consumer's verdict.
#[erased]
pub(super) async fn settle(
    request: &Request,
    group: Group,
    delivery: &str,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let unknown = || HttpProblem::invalid("invalid delivery URL");
    let receipt = Receipt::parse(&decode_text(delivery)?).ok_or_else(unknown)?;
    let verdict = parameters.get("verdict")?.unwrap_or("ack");
    match (verdict, parameters.duration("after")?, parameters.get("error")?) {
        ("ack", None, None) => group.settle(receipt, Verdict::Ack).await?,
        ("bury", None, None) => group.settle(receipt, Verdict::Bury).await?,
        ("bury", None, Some(error)) => receipt.fail(&group, error, true).await?,
        ("extend", None, None) => group.settle(receipt, Verdict::Extend).await?,
        ("nack", after, None) if after <= Some(TIMEOUT_MAX) => {
            group.settle(receipt, Verdict::Again { after: after.unwrap_or_default() }).await?;
        }
        ("nack" | "retry", None, Some(error)) => receipt.fail(&group, error, false).await?,
        ("postpone", Some(after), None) if after <= TIMEOUT_MAX => {
            receipt.postpone(&group, after).await?;
        }
        ("retry", None, None) => group.retry(receipt).await?,
        _ => return Err(HttpProblem::invalid(VERDICTS)),
    }
    Ok(response::empty(StatusCode::NO_CONTENT))
}

fn checked<'a>(what: &str, name: &'a str) -> Result<&'a str, HttpProblem> {
    let rule =
        || format!("{what} needs a name of 1 to {NAME_BYTES_MAX} letters, digits, - _ and .");
    if is_name(name.as_bytes()) { Ok(name) } else { Err(HttpProblem::invalid(rule())) }
}
