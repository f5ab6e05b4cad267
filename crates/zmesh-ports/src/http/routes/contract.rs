//! What a route accepts: its methods, query parameters, guard headers and body.
//!
//! A client that sends a condition relies on it, so ignoring one loses data. Every request is
//! checked here before it reaches a handler, and whatever its route does not declare is rejected.
//! A new route therefore accepts nothing until it says otherwise.
//!
//! Pure. Invariant: a guard that reaches a handler is readable, and the handler has declared it.

use hyper::header::{CONTENT_ENCODING, CONTENT_TYPE, HeaderName, IF_NONE_MATCH, TRANSFER_ENCODING};
use hyper::{Method, StatusCode};

use super::HttpRoute;
use crate::http::conditions::Preconditions;
use crate::http::problem::HttpProblem;
use crate::http::request::{Form, Request};

/// What one method of a route accepts.
#[derive(Clone, Debug)]
pub(in crate::http) struct Contract {
    /// `GET` includes `HEAD`.
    method: Method,
    /// `None` accepts any, for files and probes, to which tools append their own.
    parameters: Option<&'static [&'static str]>,
    /// The parameters if the client asks for an event stream, and the route has one.
    stream_parameters: Option<&'static [&'static str]>,
    /// The guard headers that the handler honors.
    guards: &'static [&'static str],
    has_body: bool,
}

/// Headers that restrict or change the meaning of a write, besides the families in [`is_guard`].
const WRITE_GUARDS: &[&str] = &[
    "content-digest",
    "content-md5",
    "content-range",
    "digest",
    "http-method",
    "http-method-override",
    "method-override",
    "range",
    "repr-digest",
];

pub(in crate::http) fn get(parameters: &'static [&'static str]) -> Contract {
    Contract::new(Method::GET, parameters)
}

pub(in crate::http) fn put(parameters: &'static [&'static str]) -> Contract {
    Contract::new(Method::PUT, parameters)
}

pub(in crate::http) fn post(parameters: &'static [&'static str]) -> Contract {
    Contract::new(Method::POST, parameters)
}

pub(in crate::http) fn delete(parameters: &'static [&'static str]) -> Contract {
    Contract::new(Method::DELETE, parameters)
}

pub(in crate::http) fn get_with_any_parameters() -> Contract {
    Contract { parameters: None, ..get(&[]) }
}

/// Rejects a request that has anything which the route's handler would ignore.
pub(in crate::http) fn check(route: HttpRoute<'_>, request: &Request) -> Result<(), HttpProblem> {
    let all = route.contracts();
    let method = if request.is_read() { &Method::GET } else { &request.method };
    let Some(mut contract) = all.iter().find(|it| it.method == *method).cloned() else {
        let name = |it: &Contract| match it.method {
            Method::GET => "GET, HEAD".to_owned(),
            _ => it.method.to_string(),
        };
        return Err(HttpProblem::method(all.iter().map(name).collect::<Vec<_>>().join(", ")));
    };
    if contract.stream_parameters.is_some() && request.form() == Form::Events {
        contract = Contract { parameters: contract.stream_parameters, guards: &[], ..contract };
    }
    if let Some(known) = contract.parameters {
        request.parameters(known)?;
    }
    contract.check_guards(route, request)?;
    if request.is_read() {
        request.single("last-event-id").map(drop)
    } else {
        contract.check_body(request)
    }
}

/// Returns whether ignoring this header could make a request do what its client has ruled out.
/// Common misspellings count too.
pub(in crate::http) fn is_guard(name: &HeaderName, is_read: bool) -> bool {
    let name = name.as_str().replace('_', "-");
    let name = name.strip_prefix("x-").unwrap_or(&name);
    let is_condition =
        name == "if" || ["if-", "ifmatch", "ifnone"].iter().any(|prefix| name.starts_with(prefix));
    if is_read {
        // These only ask for a shorter response, and the full one is always valid.
        return is_condition && !["if-modified-since", "if-none-match", "if-range"].contains(&name);
    }
    let is_ours = name.starts_with("zmesh-") && !name.starts_with("zmesh-header-");
    is_condition || is_ours || name.starts_with("idempoten") || WRITE_GUARDS.contains(&name)
}

impl Contract {
    fn new(method: Method, parameters: &'static [&'static str]) -> Self {
        let parameters = Some(parameters);
        Self { method, parameters, stream_parameters: None, guards: &[], has_body: false }
    }

    pub(in crate::http) fn body(self) -> Self {
        Self { has_body: true, ..self }
    }

    pub(in crate::http) fn guards(self, guards: &'static [&'static str]) -> Self {
        Self { guards, ..self }
    }

    pub(in crate::http) fn stream(self, parameters: &'static [&'static str]) -> Self {
        Self { stream_parameters: Some(parameters), ..self }
    }

    fn check_guards(&self, route: HttpRoute<'_>, request: &Request) -> Result<(), HttpProblem> {
        // A response without an ETag satisfies any list of tags in `If-None-Match`, but not `*`.
        let excludes_all = Preconditions::of(request, None)?.excludes_all();
        let is_dropped = |name: &&HeaderName| {
            (is_guard(name, request.is_read()) || excludes_all && **name == IF_NONE_MATCH)
                && !self.guards.contains(&name.as_str())
        };
        let Some(name) = request.headers.keys().find(is_dropped) else { return Ok(()) };
        let method = &request.method;
        let path = route.pattern();
        let next = match (name.as_str(), route) {
            ("content-range", _) => "send the whole body, without this header".to_owned(),
            ("if-match" | "if-none-match", HttpRoute::Transactions) => {
                "put the condition in the transaction's \"if\" list".to_owned()
            }
            ("if-match" | "if-none-match", HttpRoute::Records { .. }) if !request.is_read() => {
                "use ?at=OFFSET for a conditional append".to_owned()
            }
            _ if self.guards.is_empty() => "omit the header if it is not needed".to_owned(),
            _ => format!("this route supports {}", self.guards.join(", ")),
        };
        let message = format!("{method} {path} does not support the header {name}");
        Err(HttpProblem::invalid(message).next(next))
    }

    fn check_body(&self, request: &Request) -> Result<(), HttpProblem> {
        for (name, plain, status) in [
            (CONTENT_ENCODING, "identity", StatusCode::UNSUPPORTED_MEDIA_TYPE),
            (TRANSFER_ENCODING, "chunked", StatusCode::NOT_IMPLEMENTED),
        ] {
            let values = request.headers.get_all(&name).into_iter();
            let codings = values.flat_map(|value| value.as_bytes().split(|byte| *byte == b','));
            let is_other =
                |it: &&[u8]| !it.is_empty() && !it.eq_ignore_ascii_case(plain.as_bytes());
            if let Some(coding) = codings.map(<[u8]>::trim_ascii).find(is_other) {
                let message = format!("{name} {} is not supported", coding.escape_ascii());
                return Err(HttpProblem::invalid(message).status(status).next("send a plain body"));
            }
        }
        if self.has_body {
            // The media type decides whether the body is the value or describes it.
            return request.single(CONTENT_TYPE.as_str()).map(drop);
        }
        // The body of a `DELETE` has no meaning in HTTP, and some clients cannot omit a JSON body.
        let is_empty = matches!(request.body.trim_ascii(), b"" | b"{}" | b"null");
        if is_empty || self.method == Method::DELETE {
            Ok(())
        } else {
            Err(HttpProblem::invalid("this route accepts no body")
                .next("put the parameters in the URL, after ?"))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use serde_json::Value;

    use super::*;

    /// Returns the names of an operation's parameters that are in the query or among the headers.
    fn described(document: &Value, operation: &Value, place: &str) -> BTreeSet<String> {
        let parameters = operation["parameters"].as_array().into_iter().flatten();
        let resolved = parameters.map(|it| match it["$ref"].as_str() {
            Some(name) => document.pointer(&name[1..]).unwrap(),
            None => it,
        });
        let names = resolved.filter(|it| it["in"] == place).map(|it| it["name"].as_str().unwrap());
        names.map(str::to_lowercase).filter(|name| name != "last-event-id").collect()
    }

    #[test]
    fn openapi_describes_exactly_what_each_route_accepts() {
        let document: Value = serde_json::from_str(include_str!("../openapi.json")).unwrap();
        let owned =
            |names: &[&str]| names.iter().map(|it| (*it).to_owned()).collect::<BTreeSet<_>>();
        for (path, methods) in document["paths"].as_object().unwrap() {
            for contract in HttpRoute::of(path).unwrap().contracts() {
                let operation = &methods[contract.method.as_str().to_lowercase()];
                let parameters = [contract.parameters, contract.stream_parameters];
                let parameters = parameters.map(Option::unwrap_or_default).concat();
                // A route that accepts any parameter may describe those that it reads.
                let query = contract.parameters.map(|_| described(&document, operation, "query"));
                let found = (
                    query.unwrap_or_default(),
                    described(&document, operation, "header"),
                    operation["requestBody"].is_object(),
                );
                let expected = (owned(&parameters), owned(contract.guards), contract.has_body);
                assert_eq!(found, expected, "{} {path}", contract.method);
            }
        }
    }
}
