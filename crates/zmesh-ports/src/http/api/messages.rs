//! Handlers that send calls, requests and ticks.

use bytes::Bytes;
use hyper::header::{HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_mesh::message::peer_choice::Filter;
use zmesh_protocol::json::{Checked, NoJsonForm};
use zmesh_protocol::payload::Format;

use crate::error::{Effect, ErrorCode};
use crate::http::input::{self, HttpPayload};
use crate::http::mesh::Mesh;
use crate::http::problem::HttpProblem;
use crate::http::request::{Form, Parameters, Request, decode_text};
use crate::http::response::{self, BYTES, Body};
use crate::id::NodeId;

/// The header that names the replying node.
const NODE: HeaderName = HeaderName::from_static("zmesh-node");

/// The recipient of a message.
enum Recipient {
    All(Filter),
    Any(Filter),
    Node(String),
}

impl Recipient {
    fn of(parameters: &Parameters) -> Result<Self, HttpProblem> {
        let filter = |name: &str| {
            let filter = parameters.get(name)?.map(str::parse::<Filter>).transpose();
            filter.map_err(|error| HttpProblem::invalid(error.to_string()))
        };
        let node = parameters.get("to")?.map(|node| Self::Node(node.to_owned()));
        let given = [node, filter("any")?.map(Self::Any), filter("all")?.map(Self::All)];
        let mut given = given.into_iter().flatten();
        match (given.next(), given.next()) {
            (Some(to), None) => Ok(to),
            _ => Err(HttpProblem::invalid(
                "specify one recipient: to=NAME, or any=FILTER such as role=math",
            )
            .next("add ?any= for any node; /v1/status lists the nodes")),
        }
    }
}

/// Sends a request to a server of its subject, and responds with the reply.
#[erased]
pub(super) async fn call(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let subject = decode_text(subject)?;
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let mut call = match input::payload(request)? {
        HttpPayload::Json(value) => node.call::<_, ()>(&subject, &value).undecoded(),
        HttpPayload::Raw(bytes) => node.call_raw(&subject, Format::Raw, bytes),
    };
    if parameters.flag("idempotent")? {
        call = call.idempotent();
    }
    if let Some(timeout) = parameters.wait("timeout")? {
        call = call.timeout(timeout);
    }
    let reply = call.await?;
    respond(mesh, request, &reply.peer, reply.format, reply.payload)
}

/// Sends a request and responds with its reply.
#[erased]
pub(super) async fn request(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let to = Recipient::of(&parameters)?;
    let subject = decode_text(subject)?;
    let timeout = parameters.wait("timeout")?;
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let call = match (to, input::payload(request)?) {
        (Recipient::Node(to), HttpPayload::Json(value)) => {
            node.request::<_, ()>(to, &subject, &value).undecoded()
        }
        (Recipient::Node(to), HttpPayload::Raw(bytes)) => {
            node.request_raw(to, &subject, bytes).undecoded()
        }
        (Recipient::Any(filter) | Recipient::All(filter), HttpPayload::Json(value)) => {
            node.any(filter).request::<_, ()>(&subject, &value).undecoded()
        }
        (Recipient::Any(filter) | Recipient::All(filter), HttpPayload::Raw(bytes)) => {
            node.any(filter).request_raw(&subject, bytes).undecoded()
        }
    };
    let reply = match timeout {
        Some(timeout) => call.timeout(timeout).await?,
        None => call.await?,
    };
    respond(mesh, request, &reply.peer, reply.format, reply.payload)
}

fn respond(
    mesh: &Mesh,
    request: &Request,
    from: &NodeId,
    format: Format,
    payload: Bytes,
) -> Result<Response<Body>, HttpProblem> {
    let mut response = match request.form() {
        Form::Bytes => response::buffered(StatusCode::OK, BYTES, payload),
        // The client of a port answers with the text of its JSON.
        Form::Events | Form::Json if format == Format::Raw && Checked::new(&payload).is_ok() => {
            response::written(&mesh.replies, |writer| writer.text(&payload))?
        }
        Form::Events | Form::Json => {
            let mut converted = Ok(());
            let response = response::written(&mesh.replies, |writer| {
                converted = writer.payload(format, &payload);
            });
            converted.map_err(|error| no_json_form(&error))?;
            response?
        }
    };
    if let Ok(node) = HeaderValue::from_str(from.as_str()) {
        response.headers_mut().insert(NODE, node);
    }
    Ok(response)
}

/// The handler has run, so the error must not claim that the request had no effect.
fn no_json_form(error: &NoJsonForm) -> HttpProblem {
    let message = format!("the request was handled, but its reply has no JSON form: {error}");
    HttpProblem::new(ErrorCode::InvalidPayload, Effect::Unknown, message)
        .next("to get such replies as MessagePack, send `Accept: application/octet-stream`")
}

/// Sends a tick and responds with the number of recipients.
pub(super) fn tick(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, HttpProblem> {
    let to = Recipient::of(&request.query()?)?;
    let subject = &decode_text(subject)?;
    let payload = input::payload(request)?;
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let sent = match (to, payload) {
        (Recipient::All(filter), HttpPayload::Json(it)) => node.tick_all(&filter, subject, &it),
        (Recipient::All(filter), HttpPayload::Raw(it)) => node.tick_all_raw(&filter, subject, it),
        (Recipient::Any(filter), HttpPayload::Json(it)) => {
            node.any(filter).tick(subject, &it).and(Ok(1))
        }
        (Recipient::Any(filter), HttpPayload::Raw(it)) => {
            node.any(filter).tick_raw(subject, it).and(Ok(1))
        }
        (Recipient::Node(to), HttpPayload::Json(it)) => node.tick(to, subject, &it).and(Ok(1)),
        (Recipient::Node(to), HttpPayload::Raw(it)) => node.tick_raw(to, subject, it).and(Ok(1)),
    }?;
    Ok(response::json(StatusCode::ACCEPTED, &json!({ "sent": sent })))
}
