//! What a client asks for: the path, the parameters and the body of a request.
//!
//! Pure. Every parameter that a route does not know is refused, or a misspelt one would be ignored.

use std::borrow::Cow;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{ACCEPT, AsHeaderName, CONTENT_TYPE, HeaderMap, HeaderValue};
use hyper::{Method, Uri};
use percent_encoding::percent_decode_str;
use serde::de::DeserializeOwned;
use zeroize::Zeroizing;

use super::problem::Problem;
use super::response::{BYTES, JSON};
use crate::listen::tokens::Tokens;
use crate::protocol::headers::Headers;

/// The type of a stream of events.
pub(super) const EVENTS: &str = "text/event-stream";

/// What begins the name of a header that is for those who get a message.
const PASSED: &str = "zmesh-header-";
/// Headers that say to which trace a request belongs. They are passed on under their own names.
const OF_TRACE: [&str; 3] = ["traceparent", "tracestate", "baggage"];

/// The longest that a client may have its answer wait.
const WAIT_MAX: Duration = Duration::from_secs(300);

/// A request with its whole body.
#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) method: Method,
    pub(super) uri: Uri,
    pub(super) headers: HeaderMap,
    pub(super) body: Bytes,
    pub(super) pass: Pass,
}

/// What let the client in: a token, or nothing if none is needed.
#[derive(Clone, Debug, Default)]
pub(super) struct Pass(Option<(Arc<Tokens>, Zeroizing<Vec<u8>>)>);

impl Pass {
    /// Lets in whoever shows this token, as long as it is good.
    pub(super) fn new(tokens: &Arc<Tokens>, token: &[u8]) -> Self {
        Self(Some((Arc::clone(tokens), Zeroizing::new(token.to_vec()))))
    }

    /// The token; empty if none is needed.
    pub(super) fn token(&self) -> &[u8] {
        self.0.as_ref().map_or(&[], |(_, token)| token)
    }

    /// Whether the client may still be here.
    pub(super) fn is_good(&self) -> bool {
        self.0.as_ref().is_none_or(|(tokens, token)| tokens.has(token))
    }
}

/// How the client wants an answer.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Form {
    Bytes,
    Events,
    Json,
}

impl Request {
    /// Whether it changes nothing.
    pub(super) fn is_read(&self) -> bool {
        matches!(self.method, Method::GET | Method::HEAD)
    }

    /// The answer that the client accepts: the first that it names of those there are, else JSON.
    pub(super) fn form(&self) -> Form {
        let accepted = self.headers.get_all(ACCEPT).iter().filter_map(|value| value.to_str().ok());
        let kinds = accepted.flat_map(|value| value.split(','));
        let form = |kind: &str| match essence(kind).as_str() {
            BYTES => Some(Form::Bytes),
            EVENTS => Some(Form::Events),
            JSON => Some(Form::Json),
            _ => None,
        };
        kinds.filter_map(form).next().unwrap_or(Form::Json)
    }

    /// Whether the body says that it is bytes.
    pub(super) fn is_bytes(&self) -> bool {
        self.text(CONTENT_TYPE).is_some_and(|kind| essence(kind) == BYTES)
    }

    /// Whether the body says that it is JSON.
    pub(super) fn is_json(&self) -> bool {
        self.text(CONTENT_TYPE).is_some_and(|kind| essence(kind) == JSON)
    }

    /// The body as JSON.
    pub(super) fn json<T: DeserializeOwned>(&self) -> Result<T, Problem> {
        // Some editors put a byte order mark in front, which means nothing in UTF-8.
        let body = self.body.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&self.body);
        serde_json::from_slice(body)
            .map_err(|error| Problem::invalid(format!("the body is not as expected: {error}")))
    }

    /// A header, if it is there and a text.
    pub(super) fn text(&self, name: impl AsHeaderName) -> Option<&str> {
        self.headers.get(name)?.to_str().ok().map(str::trim)
    }

    /// The headers that the client means for whoever gets the message: `Tenant` of `Zmesh-Header-Tenant`.
    pub(super) fn own_headers(&self) -> Result<Headers, Problem> {
        let mut own = Headers::new();
        for (name, value) in &self.headers {
            if let Some(name) = name.as_str().strip_prefix(PASSED) {
                add(&mut own, name, value).map_err(Problem::invalid)?;
            }
        }
        Ok(own)
    }

    /// The same with those of a trace.
    pub(super) fn passed_headers(&self) -> Result<Headers, Problem> {
        let mut passed = self.own_headers()?;
        add_trace(&mut passed, &self.headers);
        Ok(passed)
    }

    /// The parameters, which must all be among `known`.
    pub(super) fn parameters(&self, known: &[&str]) -> Result<Parameters, Problem> {
        let mut given = Vec::new();
        for pair in self.uri.query().unwrap_or_default().split('&').filter(|it| !it.is_empty()) {
            let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
            let (name, value) = (text_of(name)?, bytes_of(&value.replace('+', " ")));
            if !known.contains(&name.as_str()) {
                let known = match known {
                    [] => "there are none here".to_owned(),
                    known => format!("there are {}", known.join(", ")),
                };
                return Err(Problem::invalid(format!("unknown parameter {name:?}: {known}")));
            }
            if given.iter().any(|(other, _)| *other == name) {
                return Err(Problem::invalid(format!("parameter {name:?} is there twice")));
            }
            given.push((name, value));
        }
        Ok(Parameters(given))
    }
}

/// The headers that say to which trace a request belongs.
pub(super) fn of_trace(given: &HeaderMap) -> Headers {
    let mut headers = Headers::new();
    add_trace(&mut headers, given);
    headers
}

fn add_trace(headers: &mut Headers, given: &HeaderMap) {
    for name in OF_TRACE {
        for value in given.get_all(name) {
            // Whoever sends it may not know that it is there, and nothing depends on it.
            let _ignored = add(headers, name, value);
        }
    }
}

/// Adds a header of HTTP. Several of one name are one list, as HTTP has it.
fn add(headers: &mut Headers, name: &str, value: &HeaderValue) -> Result<(), String> {
    let value =
        str::from_utf8(value.as_bytes()).map_err(|_| format!("header {name:?} is no text"))?;
    let value = match headers.get(name) {
        Some(before) => Cow::from(format!("{before}, {value}")),
        None => Cow::from(value),
    };
    headers.insert(name, &value).map_err(|error| error.to_string())
}

/// The parameters of a request, each once.
#[derive(Clone, Debug)]
pub(super) struct Parameters(Vec<(String, Bytes)>);

impl Parameters {
    /// A parameter, whatever its bytes are.
    pub(super) fn bytes(&self, name: &str) -> Option<Bytes> {
        self.0.iter().find(|(other, _)| other == name).map(|(_, value)| value.clone())
    }

    /// The text of a parameter.
    pub(super) fn get(&self, name: &str) -> Result<Option<&str>, Problem> {
        let found = self.0.iter().find(|(other, _)| other == name);
        let text = found.map(|(_, value)| std::str::from_utf8(value)).transpose();
        text.map_err(|_| Problem::invalid(format!("parameter {name:?} is no text")))
    }

    /// A parameter as a number, or as something else that is read from text.
    pub(super) fn parsed<T: FromStr>(&self, name: &str) -> Result<Option<T>, Problem> {
        let Some(text) = self.get(name)? else { return Ok(None) };
        let wrong = |_| Problem::invalid(format!("parameter {name:?} cannot be {text:?}"));
        text.trim().parse().map(Some).map_err(wrong)
    }

    /// A parameter that is there, `true` or `false`.
    pub(super) fn flag(&self, name: &str) -> Result<bool, Problem> {
        match self.get(name)? {
            None | Some("false") => Ok(false),
            Some("" | "true") => Ok(true),
            Some(other) => {
                Err(Problem::invalid(format!("{name:?} is true or false, not {other:?}")))
            }
        }
    }

    /// A time for which the answer may wait.
    pub(super) fn wait(&self, name: &str) -> Result<Option<Duration>, Problem> {
        match self.duration(name)? {
            Some(wait) if wait > WAIT_MAX => {
                Err(Problem::invalid(format!("{name:?} is at most {WAIT_MAX:?}")))
            }
            wait => Ok(wait),
        }
    }

    /// A parameter as a time, such as `30s`; a plain number is in seconds.
    pub(super) fn duration(&self, name: &str) -> Result<Option<Duration>, Problem> {
        let Some(text) = self.get(name)?.map(str::trim) else { return Ok(None) };
        let seconds = text.parse().map(Duration::from_secs).ok();
        match seconds.or_else(|| humantime::parse_duration(text).ok()) {
            Some(Duration::ZERO) => Err(Problem::invalid(format!("{name:?} must not be 0"))),
            Some(duration) => Ok(Some(duration)),
            None => Err(Problem::invalid(format!("{name:?} is a time such as 30s, not {text:?}"))),
        }
    }
}

/// A part of a path as the bytes that it stands for.
pub(super) fn bytes_of(part: &str) -> Bytes {
    match Cow::from(percent_decode_str(part)) {
        Cow::Borrowed(bytes) => Bytes::copy_from_slice(bytes),
        Cow::Owned(bytes) => Bytes::from(bytes),
    }
}

/// A part of a path as text.
pub(super) fn text_of(part: &str) -> Result<String, Problem> {
    let text = percent_decode_str(part).decode_utf8();
    text.map(Cow::into_owned).map_err(|_| Problem::invalid("the path has a name that is no text"))
}

/// A media type without its parameters.
fn essence(kind: &str) -> String {
    kind.split(';').next().unwrap_or_default().trim().to_ascii_lowercase()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(uri: &str, headers: &[(&'static str, &str)]) -> Request {
        let headers = headers.iter().map(|(name, value)| {
            (hyper::header::HeaderName::from_static(name), value.parse().unwrap())
        });
        let (uri, headers) = (uri.parse().unwrap(), headers.collect());
        Request { method: Method::GET, uri, headers, body: Bytes::new(), pass: Pass::default() }
    }

    #[test]
    fn parameters_are_known_and_there_once() {
        let known = ["prefix", "limit", "ttl"];
        let found = request("/?prefix=a%2Fb+c&limit=7&ttl=30", &[]).parameters(&known).unwrap();
        assert_eq!(found.get("prefix"), Ok(Some("a/b c")));
        assert_eq!(found.parsed("limit"), Ok(Some(7)));
        assert_eq!(found.duration("ttl"), Ok(Some(Duration::from_secs(30))));
        for wrong in ["/?limt=7", "/?limit=7&limit=8"] {
            request(wrong, &[]).parameters(&known).unwrap_err();
        }
        let found = request("/?prefix=%ff", &[]).parameters(&known).unwrap();
        assert_eq!(found.bytes("prefix").as_deref(), Some(&b"\xff"[..]));
        found.get("prefix").unwrap_err();
        let found = request("/?limit=-1&ttl=0s", &[]).parameters(&known).unwrap();
        found.parsed::<u32>("limit").unwrap_err();
        found.duration("ttl").unwrap_err();
    }

    /// What a client means for others is passed on or refused; a trace is no reason to refuse anything.
    #[test]
    fn headers_for_others_are_passed_on() {
        let given = [
            ("zmesh-header-tenant", "a"),
            ("traceparent", "00-1-2-01"),
            ("tracestate", "a=1"),
            ("authorization", "Bearer x"),
        ];
        let mut request = request("/", &given);
        request.headers.append("tracestate", HeaderValue::from_static("b=2"));
        let passed = request.passed_headers().unwrap();
        let expected = [("tenant", "a"), ("traceparent", "00-1-2-01"), ("tracestate", "a=1, b=2")];
        assert_eq!(passed.iter().collect::<Vec<_>>(), expected);
        let long = "x".repeat(9_000);
        request.headers.insert("baggage", long.parse().unwrap());
        assert_eq!(request.passed_headers(), Ok(passed));
        request.headers.insert("zmesh-header-tenant", long.parse().unwrap());
        request.passed_headers().unwrap_err();
    }

    #[test]
    fn form_is_the_first_that_there_is() {
        for (accept, form) in [
            ("*/*", Form::Json),
            ("text/html, Application/Octet-Stream;q=0.9, application/json", Form::Bytes),
            ("text/event-stream", Form::Events),
            ("application/json", Form::Json),
        ] {
            assert_eq!(request("/", &[("accept", accept)]).form(), form, "{accept}");
        }
        assert_eq!(request("/", &[]).form(), Form::Json);
    }
}
