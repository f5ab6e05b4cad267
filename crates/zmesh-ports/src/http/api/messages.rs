//! Handlers that send requests and ticks to nodes.

use hyper::header::{HeaderName, HeaderValue};
use hyper::{Response, StatusCode};
use serde_json::{Value, json};

use crate::error::{Effect, ErrorCode};
use crate::http::mesh::Mesh;
use crate::http::problem::Problem;
use crate::http::request::{Form, Parameters, Request, decode_text};
use crate::http::response::{self, BYTES, Body};
use crate::node::route::{Choice, Filter};
use crate::protocol::json::{InvalidJson, NoJsonForm, try_to_json};

/// The header that names the replying node.
const NODE: HeaderName = HeaderName::from_static("zmesh-node");

/// The recipient of a message.
enum Recipient {
    All(Filter),
    Any(Filter),
    Node(String),
}

impl Recipient {
    fn of(parameters: &Parameters) -> Result<Self, Problem> {
        let filter = |name: &str| {
            let filter = parameters.get(name)?.map(str::parse::<Filter>).transpose();
            filter.map_err(|error| Problem::invalid(error.to_string()))
        };
        let node = parameters.get("to")?.map(|node| Self::Node(node.to_owned()));
        let given = [node, filter("any")?.map(Self::Any), filter("all")?.map(Self::All)];
        let mut given = given.into_iter().flatten();
        match (given.next(), given.next()) {
            (Some(to), None) => Ok(to),
            _ => Err(Problem::invalid(
                "specify one recipient: to=NAME, or any=FILTER such as role=math",
            )
            .next("add ?any= for any node; /v1/status lists the nodes")),
        }
    }
}

/// Sends a request and responds with its reply.
pub(super) async fn request(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, Problem> {
    let parameters = request.query()?;
    let (to, subject) = (Recipient::of(&parameters)?, decode_text(subject)?);
    let timeout = parameters.wait("timeout")?;
    let bytes = request.is_bytes().then(|| request.body.clone());
    let value = if bytes.is_some() { Value::Null } else { payload(request)? };
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let call = match (to, bytes) {
        (Recipient::Node(to), Some(bytes)) => node.request_raw(to, &subject, bytes).undecoded(),
        (Recipient::Node(to), None) => node.request::<_, Value>(to, &subject, &value).undecoded(),
        (Recipient::Any(filter) | Recipient::All(filter), Some(bytes)) => {
            node.any(filter).request_raw(&subject, bytes).undecoded()
        }
        (Recipient::Any(filter) | Recipient::All(filter), None) => {
            node.request_any::<_, Value>(&filter, &subject, &value).undecoded()
        }
    };
    let reply = match timeout {
        Some(timeout) => call.timeout(timeout).await?,
        None => call.await?,
    };
    let mut response = match request.form() {
        Form::Bytes => response::buffered(StatusCode::OK, BYTES, reply.payload),
        Form::Events | Form::Json => {
            let value = try_to_json(reply.format, &reply.payload);
            response::json(StatusCode::OK, &value.map_err(|error| no_json_form(&error))?)
        }
    };
    if let Ok(node) = HeaderValue::from_str(reply.peer.as_str()) {
        response.headers_mut().insert(NODE, node);
    }
    Ok(response)
}

/// The handler has run, so the error must not claim that the request had no effect.
fn no_json_form(error: &NoJsonForm) -> Problem {
    let message = format!("the request was handled, but its reply has no JSON form: {error}");
    Problem::new(ErrorCode::InvalidPayload, Effect::Unknown, message)
        .next("to get such replies as MessagePack, send `Accept: application/octet-stream`")
}

/// Sends a tick and responds with the number of recipients.
pub(super) fn tick(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, Problem> {
    let to = Recipient::of(&request.query()?)?;
    let (subject, payload) = (decode_text(subject)?, payload(request)?);
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let sent = match to {
        Recipient::All(filter) => node.tick_all(&filter, &subject, &payload)?,
        Recipient::Any(filter) => {
            node.tick_any(&filter, &Choice::default(), &subject, &payload).map(|_| 1)?
        }
        Recipient::Node(to) => node.tick(to, &subject, &payload).map(|()| 1)?,
    };
    Ok(response::json(StatusCode::ACCEPTED, &json!({ "sent": sent })))
}

/// Parses the body as JSON. An empty body is `null`.
pub(super) fn payload(request: &Request) -> Result<Value, Problem> {
    if request.body.is_empty() {
        return Ok(Value::Null);
    }
    request.json().map_err(|problem| {
        problem.next(format!(
            "send JSON ({}), or raw bytes with `Content-Type: application/octet-stream`",
            InvalidJson::ADVICE
        ))
    })
}
