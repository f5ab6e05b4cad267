//! Requests and ticks to nodes.

use hyper::header::{HeaderName, HeaderValue};
use hyper::{Method, Response, StatusCode};
use serde_json::{Value, json};

use super::idempotency;
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::{Form, Parameters, Request, text_of};
use crate::gateway::response::{self, BYTES, Body};
use crate::node::route::{Choice, Filter};
use crate::protocol::json::to_json;

/// The header that names the node which replied.
const NODE: HeaderName = HeaderName::from_static("zmesh-node");

/// Whom a message is for.
enum To {
    All(Filter),
    Any(Filter),
    Node(String),
}

impl To {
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
                "say for whom it is: to=NAME, or any=FILTER such as role=math",
            )
            .next("add ?any= for any node; see /v1/status for who is there")),
        }
    }
}

/// Sends a request, and answers with the reply.
pub(super) async fn request(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, Problem> {
    if request.method != Method::POST {
        return Err(Problem::method("POST"));
    }
    idempotency::refuse(request)?;
    let parameters = request.parameters(&["to", "any", "timeout"])?;
    let (to, subject) = (To::of(&parameters)?, text_of(subject)?);
    let timeout = parameters.wait("timeout")?;
    let bytes = request.is_bytes().then(|| request.body.clone());
    let value = if bytes.is_some() { Value::Null } else { payload(request)? };
    let node = mesh.node.with_headers(request.passed_headers()?);
    let call = match (to, bytes) {
        (To::Node(to), Some(bytes)) => node.request_raw(to, &subject, bytes).undecoded(),
        (To::Node(to), None) => node.request::<_, Value>(to, &subject, &value).undecoded(),
        (To::Any(filter) | To::All(filter), Some(bytes)) => {
            node.any(filter).request_raw(&subject, bytes).undecoded()
        }
        (To::Any(filter) | To::All(filter), None) => {
            node.request_any::<_, Value>(&filter, &subject, &value).undecoded()
        }
    };
    let reply = match timeout {
        Some(timeout) => call.timeout(timeout).await?,
        None => call.await?,
    };
    let mut answer = match request.form() {
        Form::Bytes => response::whole(StatusCode::OK, BYTES, reply.payload),
        Form::Events | Form::Json => {
            response::json(StatusCode::OK, &to_json(reply.format, &reply.payload))
        }
    };
    if let Ok(node) = HeaderValue::from_str(reply.peer.as_str()) {
        answer.headers_mut().insert(NODE, node);
    }
    Ok(answer)
}

/// Sends a tick, and says to how many nodes.
pub(super) fn tick(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, Problem> {
    if request.method != Method::POST {
        return Err(Problem::method("POST"));
    }
    idempotency::refuse(request)?;
    let to = To::of(&request.parameters(&["to", "any", "all"])?)?;
    let (subject, payload) = (text_of(subject)?, payload(request)?);
    let node = mesh.node.with_headers(request.passed_headers()?);
    let sent = match to {
        To::All(filter) => node.tick_all(&filter, &subject, &payload)?,
        To::Any(filter) => {
            node.tick_any(&filter, &Choice::default(), &subject, &payload).map(|_| 1)?
        }
        To::Node(to) => node.tick(to, &subject, &payload).map(|()| 1)?,
    };
    Ok(response::json(StatusCode::ACCEPTED, &json!({ "sent": sent })))
}

/// The JSON that is sent; none is `null`.
pub(super) fn payload(request: &Request) -> Result<Value, Problem> {
    if request.body.is_empty() {
        return Ok(Value::Null);
    }
    request.json().map_err(|problem| {
        problem
            .next("send JSON, or bytes as they are with `Content-Type: application/octet-stream`")
    })
}
