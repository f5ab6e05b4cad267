//! A parsed HTTP request: its path, query parameters and body.
//!
//! Pure. Unknown parameters are rejected, so that a misspelled one is not silently ignored.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ACCEPT, AsHeaderName, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Method, Uri};
use parking_lot::Mutex;
use percent_encoding::percent_decode_str;
use zmesh_base::limit::HTTP_WAIT;
use zmesh_protocol::headers::Headers;

use super::problem::HttpProblem;
use super::response::{BYTES, EVENTS, JSON};
use crate::memory::Reservation;
use crate::port::charge::FREE_BYTES;
use crate::port::credentials::Credentials;

/// The name prefix of headers that are forwarded to a message's recipients.
const FORWARDED_PREFIX: &str = "zmesh-header-";
/// The trace context headers, which are forwarded under their own names.
const TRACE_HEADERS: [&str; 3] = ["traceparent", "tracestate", "baggage"];

/// A request with its complete body.
#[derive(Debug)]
pub(super) struct Request {
    pub(super) method: Method,
    /// The URI without the [`prefix`](Self::prefix).
    pub(super) uri: Uri,
    /// The path below which the client reaches the gateway, if any.
    pub(super) prefix: Option<Arc<str>>,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) credentials: Credentials,
    /// The memory of the body and of its parsed form.
    pub(super) memory: Mutex<Reservation>,
}

/// The response format that the client wants.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Form {
    Bytes,
    Events,
    Json,
}

impl Request {
    /// Returns whether the method is `GET` or `HEAD`.
    pub(super) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    /// Returns the link by which this client reaches one of the gateway's paths.
    pub(super) fn link(&self, path: &str) -> String {
        [self.prefix.as_deref().unwrap_or_default(), path].concat()
    }

    /// Returns the supported format that the client prefers, or JSON by default.
    pub(super) fn form(&self) -> Form {
        match preferred(&self.headers, &[BYTES, EVENTS, JSON]) {
            Some(BYTES) => Form::Bytes,
            Some(EVENTS) => Form::Events,
            Some(_) | None => Form::Json,
        }
    }

    /// Returns whether the content type is raw bytes.
    pub(super) fn is_bytes(&self) -> bool {
        self.text(CONTENT_TYPE).is_some_and(|kind| is_kind(kind, BYTES))
    }

    /// Returns whether the content type is JSON.
    pub(super) fn is_json(&self) -> bool {
        self.text(CONTENT_TYPE).is_some_and(|kind| is_kind(kind, JSON))
    }

    /// Sets the memory that is reserved for the parsed body, until the request ends.
    pub(super) fn reserve(&self, bytes: usize) -> Result<(), HttpProblem> {
        let total = Some(self.body.len() + bytes).filter(|it| *it > FREE_BYTES).unwrap_or(0);
        let mut memory = self.memory.lock();
        memory.shrink_to(total);
        let missing = total - memory.bytes();
        Ok(memory.try_grow(missing)?)
    }

    /// Returns the value of a header that must not be misread: it is an error if the header is not
    /// ASCII, or is repeated with another value.
    pub(super) fn single(&self, name: &str) -> Result<Option<&str>, HttpProblem> {
        let mut values = self.headers.get_all(name).iter();
        let Some(value) = values.next() else { return Ok(None) };
        if values.any(|other| other != value) {
            let problem = HttpProblem::invalid(format!("the header {name} has several values"));
            return Err(problem.next("send the header once"));
        }
        value.to_str().map(|text| Some(text.trim())).map_err(|_| {
            let value = value.as_bytes().escape_ascii();
            HttpProblem::invalid(format!("the header {name} is not ASCII: {value}"))
                .next("check the header for typographic quotes and spaces")
        })
    }

    /// Returns a header's value, if it is present and valid text. Only for headers that are safe to
    /// ignore, or that the [contract](super::routes::contract) has checked.
    pub(super) fn text(&self, name: impl AsHeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok().map(str::trim)
    }

    /// Returns the headers meant for the message's recipients: `Zmesh-Header-Tenant` becomes
    /// `Tenant`.
    pub(super) fn message_headers(&self) -> Result<Headers, HttpProblem> {
        let mut own = Headers::new();
        for (name, value) in &self.headers {
            if let Some(name) = name.as_str().strip_prefix(FORWARDED_PREFIX) {
                add(&mut own, name, value).map_err(HttpProblem::invalid)?;
            }
        }
        Ok(own)
    }

    /// Returns the recipients' headers plus the trace context.
    pub(super) fn forwarded_headers(&self) -> Result<Headers, HttpProblem> {
        let mut forwarded = self.message_headers()?;
        add_trace(&mut forwarded, &self.headers);
        Ok(forwarded)
    }

    /// Parses the query parameters, which must all be in `known`.
    pub(super) fn parameters(&self, known: &[&str]) -> Result<Parameters, HttpProblem> {
        let given = self.query()?;
        let Some(name) = given.0.keys().find(|name| !known.contains(&name.as_str())) else {
            return Ok(given);
        };
        let known = match known {
            [] => "this route has no parameters".to_owned(),
            known => format!("expected one of {}", known.join(", ")),
        };
        Err(HttpProblem::invalid(format!("unknown parameter {name:?}: {known}")))
    }

    /// Parses the query parameters. The route's [contract](super::routes::contract) limits their names.
    pub(super) fn query(&self) -> Result<Parameters, HttpProblem> {
        let mut given = BTreeMap::new();
        for pair in self.uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let name = decode_text(name)?;
            let value = decode_bytes(&value.replace('+', " "));
            if given.contains_key(&name) {
                return Err(HttpProblem::invalid(format!("duplicate parameter {name:?}")));
            }
            given.insert(name, value);
        }
        Ok(Parameters(given))
    }
}

/// Returns the media type among `supported` that has the highest weight in `Accept`, and the first
/// one among equals. A type with `q=0` is not acceptable. Wildcards leave the choice to the caller.
pub(super) fn preferred(headers: &HeaderMap, supported: &[&'static str]) -> Option<&'static str> {
    let accepted = headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
    let mut best = (None, 0.0);
    for range in accepted.flat_map(|value| value.split(',')) {
        let mut parameters = range.split(';').filter_map(|it| it.split_once('='));
        let weight = parameters.find(|(name, _)| name.trim().eq_ignore_ascii_case("q"));
        let weight = weight.and_then(|(_, weight)| weight.trim().parse().ok()).unwrap_or(1.0_f32);
        let kind = supported.iter().copied().find(|kind| is_kind(range, kind));
        if kind.is_some() && weight > best.1 {
            best = (kind, weight);
        }
    }
    best.0
}

/// Extracts the trace context headers.
pub(super) fn trace_headers(given: &HeaderMap) -> Headers {
    let mut headers = Headers::new();
    add_trace(&mut headers, given);
    headers
}

fn add_trace(headers: &mut Headers, given: &HeaderMap) {
    for name in TRACE_HEADERS {
        for value in given.get_all(name) {
            // Ignore an invalid trace header: the client may be unaware of it, and nothing depends
            // on it.
            let _ignored = add(headers, name, value);
        }
    }
}

/// Adds an HTTP header. Repeated headers are joined into one list, as HTTP specifies.
fn add(headers: &mut Headers, name: &str, value: &HeaderValue) -> Result<(), String> {
    let value =
        str::from_utf8(value.as_bytes()).map_err(|_| format!("header {name:?} is not UTF-8"))?;
    let value = match headers.get(name) {
        Some(before) => Cow::from(format!("{before}, {value}")),
        None => Cow::from(value),
    };
    headers.insert(name, &value).map_err(|error| error.to_string())
}

/// The query parameters of a request, without duplicates.
#[derive(Clone, Debug)]
pub(super) struct Parameters(BTreeMap<String, Bytes>);

impl Parameters {
    /// Returns a parameter as raw bytes.
    pub(super) fn bytes(&self, name: &str) -> Option<Bytes> {
        self.0.get(name).cloned()
    }

    /// Returns a parameter as text.
    pub(super) fn get(&self, name: &str) -> Result<Option<&str>, HttpProblem> {
        let text = self.0.get(name).map(|value| std::str::from_utf8(value)).transpose();
        text.map_err(|_| HttpProblem::invalid(format!("parameter {name:?} is not UTF-8")))
    }

    /// Parses a parameter with [`FromStr`].
    pub(super) fn parsed<T: FromStr>(&self, name: &str) -> Result<Option<T>, HttpProblem> {
        let Some(text) = self.get(name)? else { return Ok(None) };
        let wrong = |_| HttpProblem::invalid(format!("parameter {name:?} cannot be {text:?}"));
        text.trim().parse().map(Some).map_err(wrong)
    }

    /// Parses a number that must not be 0.
    pub(super) fn positive<T>(&self, name: &str) -> Result<Option<T>, HttpProblem>
    where
        T: FromStr + From<u8> + PartialEq,
    {
        match self.parsed(name)? {
            Some(number) if number == T::from(0) => {
                Err(HttpProblem::invalid(format!("{name:?} must not be 0")))
            }
            number => Ok(number),
        }
    }

    /// Parses a boolean parameter. A parameter without a value is `true`.
    pub(super) fn flag(&self, name: &str) -> Result<bool, HttpProblem> {
        match self.get(name)? {
            None | Some("false") => Ok(false),
            Some("" | "true") => Ok(true),
            Some(other) => {
                Err(HttpProblem::invalid(format!("{name:?} must be true or false, not {other:?}")))
            }
        }
    }

    /// Parses a wait time of at most [`HTTP_WAIT`].
    pub(super) fn wait(&self, name: &str) -> Result<Option<Duration>, HttpProblem> {
        match self.duration(name)? {
            Some(wait) if wait > HTTP_WAIT => {
                Err(HttpProblem::invalid(format!("{name:?} must be at most {HTTP_WAIT:?}")))
            }
            wait => Ok(wait),
        }
    }

    /// Parses a duration such as `30s`. A plain number is in seconds.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, HttpProblem> {
        let Some(text) = self.get(name)?.map(str::trim) else { return Ok(None) };
        let seconds = text.parse().map(Duration::from_secs).ok();
        match seconds.or_else(|| humantime::parse_duration(text).ok()) {
            Some(Duration::ZERO) => Err(HttpProblem::invalid(format!("{name:?} must not be 0"))),
            Some(duration) => Ok(Some(duration)),
            None => Err(HttpProblem::invalid(format!(
                "{name:?} must be a duration such as 30s, not {text:?}"
            ))),
        }
    }
}

/// Percent-decodes a path segment to bytes.
pub(super) fn decode_bytes(part: &str) -> Bytes {
    match Cow::from(percent_decode_str(part)) {
        Cow::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
        Cow::Owned(bytes) => Bytes::from(bytes),
    }
}

/// Percent-decodes a path segment to text.
pub(super) fn decode_text(part: &str) -> Result<String, HttpProblem> {
    let text = percent_decode_str(part).decode_utf8();
    text.map(Cow::into_owned).map_err(|_| HttpProblem::invalid("a name in the path is not UTF-8"))
}

/// Returns whether `given`, without its parameters, is the media type `kind`.
fn is_kind(given: &str, kind: &str) -> bool {
    given.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case(kind)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::memory::{Budget, Priority};

    impl Request {
        pub(in crate::http) fn example(uri: &str, headers: &[(&'static str, &str)]) -> Self {
            let headers = headers.iter().map(|(name, value)| {
                (hyper::header::HeaderName::from_static(name), value.parse().unwrap())
            });
            Self {
                method: Method::GET,
                uri: uri.parse().unwrap(),
                headers: headers.collect(),
                body: Bytes::new(),
                prefix: None,
                credentials: Credentials::default(),
                memory: Budget::new(64 << 20).try_reserve(0, Priority::Request).unwrap().into(),
            }
        }
    }

    #[test]
    fn unknown_and_duplicate_parameters_are_rejected() {
        let known = ["prefix", "limit", "ttl"];
        let found =
            Request::example("/?prefix=a%2Fb+c&limit=7&ttl=30", &[]).parameters(&known).unwrap();
        assert_eq!(found.get("prefix"), Ok(Some("a/b c")));
        assert_eq!(found.parsed("limit"), Ok(Some(7)));
        assert_eq!(found.duration("ttl"), Ok(Some(Duration::from_secs(30))));
        for wrong in ["/?limt=7", "/?limit=7&limit=8"] {
            Request::example(wrong, &[]).parameters(&known).unwrap_err();
        }
        let found = Request::example("/?prefix=%ff", &[]).parameters(&known).unwrap();
        assert_eq!(found.bytes("prefix").as_deref(), Some(&b"\xff"[..]));
        found.get("prefix").unwrap_err();
        let found = Request::example("/?limit=-1&ttl=0s", &[]).parameters(&known).unwrap();
        found.parsed::<u32>("limit").unwrap_err();
        found.duration("ttl").unwrap_err();
    }

    /// An invalid `Zmesh-Header-*` header fails the request; an invalid trace header is ignored.
    #[test]
    fn message_headers_are_forwarded() {
        let given = [
            ("zmesh-header-tenant", "a"),
            ("traceparent", "00-1-2-01"),
            ("tracestate", "a=1"),
            ("authorization", "Bearer x"),
        ];
        let mut request = Request::example("/", &given);
        request.headers.append("tracestate", HeaderValue::from_static("b=2"));
        let forwarded = request.forwarded_headers().unwrap();
        let expected = [("tenant", "a"), ("traceparent", "00-1-2-01"), ("tracestate", "a=1, b=2")];
        assert_eq!(forwarded.iter().collect::<Vec<_>>(), expected);
        let long = "x".repeat(9_000);
        request.headers.insert("baggage", long.parse().unwrap());
        assert_eq!(request.forwarded_headers(), Ok(forwarded));
        request.headers.insert("zmesh-header-tenant", long.parse().unwrap());
        request.forwarded_headers().unwrap_err();
    }

    #[test]
    fn supported_format_with_the_highest_weight_is_chosen() {
        for (accept, form) in [
            ("*/*", Form::Json),
            ("text/html, Application/Octet-Stream, application/json", Form::Bytes),
            ("application/octet-stream;q=0.9, application/json", Form::Json),
            ("application/octet-stream; Q=0.0", Form::Json),
            ("application/json;q=0, text/event-stream;q=0.1", Form::Events),
            ("text/event-stream", Form::Events),
            ("application/json", Form::Json),
        ] {
            assert_eq!(Request::example("/", &[("accept", accept)]).form(), form, "{accept}");
        }
        assert_eq!(Request::example("/", &[]).form(), Form::Json);
    }
}
