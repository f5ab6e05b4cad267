//! Handler that tells a caller its identity, and what it may do with a key or a topic.

use hyper::{Response, StatusCode};
use serde_json::json;

use crate::access::Verb;
use crate::http::problem::HttpProblem;
use crate::http::request::Request;
use crate::http::response::{self, Body};

/// Describes the caller. A missing right is an answer here, so it is not audited as a denial.
pub(super) fn describe(request: &Request) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    let identity = request.credentials.identity();
    let rights = request.credentials.rights();
    let verbs = [
        ("key", Verb::Read),
        ("key", Verb::Write),
        ("topic", Verb::Append),
        ("topic", Verb::Consume),
        ("topic", Verb::Manage),
    ];
    let allowed = verbs.into_iter().filter(|(parameter, verb)| {
        parameters.bytes(parameter).is_some_and(|name| rights.allows(*verb, name))
    });
    let may = Vec::from_iter(allowed.map(|(_, verb)| verb.to_string()));
    let caller = json!({
        "name": identity.name(), "role": identity.role().to_string(), "may": may,
        "is_restricted": !rights.is_unrestricted(),
    });
    Ok(response::json(StatusCode::OK, &caller))
}
