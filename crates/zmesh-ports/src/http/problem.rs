//! HTTP errors: zmesh's error codes and effects, mapped to HTTP statuses.
//!
//! Every error is one JSON object with `code`, `message`, `effect` (`none`: not applied, `unknown`:
//! possibly applied) and `next`, the suggested next step.
//!
//! Pure.

use hyper::header::{ACCEPT_ENCODING, ALLOW, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::json;

use super::response::{self, Body};
use crate::error::{Effect, ErrorCode};
use crate::port::problem;

/// The `Retry-After` value for retryable errors, in seconds.
const RETRY_AFTER_SECONDS: HeaderValue = HeaderValue::from_static("1");
/// The length of a [shortened](HttpProblem::shortened) message.
const MESSAGE_CHARS_MAX: usize = 600;

/// The error response to a request.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct HttpProblem {
    pub(super) status: StatusCode,
    pub(super) code: ErrorCode,
    pub(super) message: String,
    pub(super) effect: Effect,
    next: Option<String>,
    /// The allowed methods, if the request used a different one.
    allow: Option<HeaderValue>,
}

impl HttpProblem {
    /// Creates an error with the default status and advice for `code`.
    pub(super) fn new(code: ErrorCode, effect: Effect, message: impl Into<String>) -> Self {
        problem::Problem::new(code, effect, message).into()
    }

    /// The request is invalid and had no effect.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidPayload, Effect::None, message)
            .shortened()
            .next("see /openapi.json for valid requests")
    }

    /// No route matches the path.
    pub(super) fn no_such_path(path: &str) -> Self {
        Self::new(ErrorCode::NotFound, Effect::None, format!("no route matches {path}"))
            .next("see /openapi.json for the routes")
    }

    /// The route exists but does not support the method.
    pub(super) fn method(allow: impl AsRef<str>) -> Self {
        let allow = allow.as_ref();
        let message = format!("this route only allows {allow}");
        let problem = Self::new(ErrorCode::Refused, Effect::None, message);
        let allow = HeaderValue::from_str(allow).ok();
        Self {
            allow,
            ..problem.status(StatusCode::METHOD_NOT_ALLOWED).next("use an allowed method")
        }
    }

    /// A gateway limit was reached and the request had no effect.
    pub(super) fn busy(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Busy, Effect::None, message)
    }

    /// Overrides the default status.
    pub(super) fn status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// Sets the suggested next step.
    pub(super) fn next(self, next: impl Into<String>) -> Self {
        Self { next: Some(next.into()), ..self }
    }

    /// Cuts a long message, such as one that quotes the request.
    pub(super) fn shortened(mut self) -> Self {
        if let Some((end, _)) = self.message.char_indices().nth(MESSAGE_CHARS_MAX) {
            self.message = format!("{}...", &self.message[..end]);
        }
        self
    }

    /// Marks this as the error of a read, which never has an effect.
    pub(super) fn of_read(self) -> Self {
        match self.effect {
            Effect::None => self,
            Effect::Unknown => {
                let next = self.code.is_retryable().then(|| TRY_AGAIN.to_owned());
                Self { effect: Effect::None, next, ..self }
            }
        }
    }

    /// Converts the error to JSON.
    pub(super) fn to_json(&self) -> serde_json::Value {
        let Self { code, message, effect, next, .. } = self;
        json!({ "code": code, "message": message, "effect": effect, "next": next })
    }

    /// Converts the error to an HTTP response.
    pub(super) fn to_response(&self) -> Response<Body> {
        self.with_headers(response::json(self.status, &self.to_json()))
    }

    /// Like [`to_response`](Self::to_response), as one line of text.
    pub(super) fn to_text(&self) -> Response<Body> {
        let next = self.next.as_ref().map(|next| format!("; {next}")).unwrap_or_default();
        let line = format!("error: {}{next}\n", self.message);
        self.with_headers(response::buffered(self.status, "text/plain; charset=utf-8", line))
    }

    fn with_headers(&self, mut response: Response<Body>) -> Response<Body> {
        let headers = response.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.status == StatusCode::SERVICE_UNAVAILABLE && self.effect == Effect::None {
            headers.insert(RETRY_AFTER, RETRY_AFTER_SECONDS);
        }
        if let Some(allow) = &self.allow {
            headers.insert(ALLOW, allow.clone());
        }
        if self.status == StatusCode::UNSUPPORTED_MEDIA_TYPE {
            headers.insert(ACCEPT_ENCODING, HeaderValue::from_static("identity"));
        }
        response
    }
}

impl<E> From<E> for HttpProblem
where
    problem::Problem: From<E>,
{
    fn from(error: E) -> Self {
        let problem = problem::Problem::from(error);
        let advice = problem.is_denial().then_some("use the token of an identity that may");
        let problem::Problem { code, effect, message } = problem;
        let status = status(code, effect);
        let next = advice.or_else(|| next(code, effect));
        Self { status, code, message, effect, next: next.map(str::to_owned), allow: None }
    }
}

fn status(code: ErrorCode, effect: Effect) -> StatusCode {
    match (effect, usual_status(code)) {
        // Clients take a 4xx status to mean that the request had no effect.
        (Effect::Unknown, status) if status.is_client_error() => StatusCode::BAD_GATEWAY,
        (Effect::None | Effect::Unknown, status) => status,
    }
}

fn usual_status(code: ErrorCode) -> StatusCode {
    use ErrorCode as Code;
    match code {
        Code::InvalidAddress
        | Code::InvalidEnvelope
        | Code::InvalidPayload
        | Code::InvalidSubject => StatusCode::BAD_REQUEST,
        Code::Refused => StatusCode::FORBIDDEN,
        Code::GroupNotFound
        | Code::LeaseNotFound
        | Code::MemberUnknown
        | Code::NoHandler
        | Code::NoNodesMatchFilter
        | Code::NodeNotFound
        | Code::NotFound
        | Code::TopicUnknown => StatusCode::NOT_FOUND,
        Code::AlreadyBound
        | Code::CasFailed
        | Code::ChangePending
        | Code::CursorMismatch
        | Code::DirectoryUnknown
        | Code::DuplicateConnection
        | Code::Fenced
        | Code::GroupDiffers
        | Code::LockLost
        | Code::MemberExists
        | Code::NotANumber
        | Code::NotInGroup
        | Code::NotVoter
        | Code::OffsetMismatch
        | Code::OtherCluster
        | Code::SessionExpired
        | Code::StaleDelivery
        | Code::StaleSerial
        | Code::TopicExists
        | Code::TopicRemade
        | Code::AlreadyApplied
        | Code::WrongType => StatusCode::CONFLICT,
        Code::Compacted | Code::OffsetTooOld => StatusCode::GONE,
        Code::PayloadTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Code::SerialMismatch => StatusCode::UNPROCESSABLE_ENTITY,
        Code::BindFailed | Code::Corrupt | Code::IoError => StatusCode::INTERNAL_SERVER_ERROR,
        Code::Outdated => StatusCode::NOT_IMPLEMENTED,
        Code::HandlerError | Code::Other(_) | Code::PeerLost => StatusCode::BAD_GATEWAY,
        Code::Behind
        | Code::Busy
        | Code::GroupFull
        | Code::InsufficientIsr
        | Code::LogBehind
        | Code::MemberLags
        | Code::NoQuorum
        | Code::NoReplica
        | Code::NotFormed
        | Code::NotLeader
        | Code::ProposalsFull
        | Code::ProtocolNotReady
        | Code::QuorumAtRisk
        | Code::SessionFull
        | Code::ShuttingDown
        | Code::TooSlow
        | Code::WouldBlock => StatusCode::SERVICE_UNAVAILABLE,
        Code::Expired
        | Code::NotOnAll
        | Code::NotRelayed
        | Code::QuorumFailed
        | Code::RequestTimeout => StatusCode::GATEWAY_TIMEOUT,
        Code::GroupLimit | Code::LogLimit | Code::NoSpace | Code::QuotaExceeded => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    }
}

const TRY_AGAIN: &str = "the request had no effect: retry";

fn next(code: ErrorCode, effect: Effect) -> Option<&'static str> {
    use ErrorCode as Code;
    #[expect(clippy::wildcard_enum_match_arm, reason = "other codes get generic advice")]
    let of_code = match code {
        _ if code.is_applied() => "the write was applied: do not retry",
        _ if effect == Effect::Unknown => {
            "the request may have taken effect: check before retrying"
        }
        Code::NoQuorum | Code::NotLeader => {
            "a majority of the members must be up: check /readyz on each, then retry"
        }
        Code::NoReplica => {
            "start a node with a data directory: zmesh serve --id NAME --data-dir DIR"
        }
        Code::NotFormed => "start the missing nodes; the cluster forms once all have been up",
        Code::NoNodesMatchFilter | Code::NodeNotFound => "/v1/status lists the nodes",
        Code::NoHandler => "check the subject, or try another node: ?to=NAME",
        Code::TopicUnknown => "see /v1/topics, or append a record to create it",
        Code::LeaseNotFound | Code::LockLost => "get a new lease, and renew it before it expires",
        Code::StaleDelivery => "already settled or redelivered: continue with the next record",
        Code::CasFailed => "read the current value, then decide whether to retry",
        Code::Compacted => "read the keys again, and watch from that revision",
        Code::OffsetTooOld | Code::TopicRemade => "read from ?from=first",
        Code::OtherCluster => "read again: this is a different cluster",
        Code::SerialMismatch => {
            "the Idempotency-Key belongs to another request: use a new one for each write"
        }
        Code::QuotaExceeded => {
            "zmesh status shows what uses the memory: delete some, or raise --memory-max or zmesh kv limits"
        }
        Code::GroupLimit => "delete consumer groups, or remove consumers",
        Code::Outdated => "upgrade or start every member, then retry",
        Code::WrongType => "read it through the Redis port; /v1/ttl/KEY shows its type and length",
        Code::NoSpace => "trim or delete topics, or free disk space on the members",
        _ if code.is_retryable() => TRY_AGAIN,
        _ => return None,
    };
    Some(of_code)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients and proxies use the status to decide whether to retry.
    #[test]
    fn status_shows_whether_the_request_may_have_taken_effect() {
        for code in ErrorCode::ALL {
            for effect in [Effect::None, Effect::Unknown] {
                let problem = HttpProblem::new(*code, effect, "");
                assert!(problem.status.as_u16() >= 400, "{code}");
                let certain = effect == Effect::None;
                assert!(certain || problem.status.is_server_error(), "{code}: {}", problem.status);
                assert!(certain || problem.next.is_some(), "{code} has no next step");
            }
        }
        let done = HttpProblem::new(ErrorCode::NotOnAll, Effect::Unknown, "");
        assert_eq!(done.next.as_deref(), Some("the write was applied: do not retry"));
    }

    #[test]
    fn code_appears_once_and_reads_have_no_effect() {
        let late =
            HttpProblem::new(ErrorCode::RequestTimeout, Effect::Unknown, "REQUEST_TIMEOUT: late");
        assert_eq!((late.message.as_str(), late.effect), ("late", Effect::Unknown));
        let read = late.of_read();
        assert_eq!((read.effect, read.next.as_deref()), (Effect::None, Some(TRY_AGAIN)));
    }
}
