//! Errors over HTTP: the codes and the certainty of the rest of zmesh, with a status that fits.
//!
//! Every error is one JSON object: `code`, `message`, `effect` (`none`: it was not done, `unknown`: it may have
//! been done) and `next`, what can be done about it.
//!
//! Pure.

use hyper::header::{ALLOW, HeaderValue, RETRY_AFTER, WWW_AUTHENTICATE};
use hyper::{Response, StatusCode};
use serde_json::json;

use super::response::{self, Body};
use crate::error::{Effect, ErrorCode};
use crate::problem;

/// Seconds after which a client may try again what can be tried again.
const RETRY_AFTER_SECONDS: HeaderValue = HeaderValue::from_static("1");

/// Why a request was not answered as its sender wished.
#[derive(Clone, Debug, Eq, PartialEq)]
pub(super) struct Problem {
    pub(super) status: StatusCode,
    pub(super) code: ErrorCode,
    pub(super) message: String,
    pub(super) effect: Effect,
    next: Option<String>,
    /// The methods that there are, if it was another one.
    allow: Option<&'static str>,
}

impl Problem {
    /// An error of the mesh.
    pub(super) fn new(code: ErrorCode, effect: Effect, message: impl Into<String>) -> Self {
        problem::Problem::new(code, effect, message).into()
    }

    /// Something is wrong with the request itself. Nothing was done.
    pub(super) fn invalid(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::InvalidPayload, Effect::None, message)
            .next("see /openapi.json for what can be asked")
    }

    /// Nothing is at this address.
    pub(super) fn no_such_path(path: &str) -> Self {
        Self::new(ErrorCode::NotFound, Effect::None, format!("there is nothing at {path}"))
            .next("see /openapi.json for what there is")
    }

    /// There is something at this address, for other methods.
    pub(super) fn method(allow: &'static str) -> Self {
        let message = format!("only {allow} can be used here");
        let problem = Self::new(ErrorCode::Refused, Effect::None, message);
        let allow = Some(allow);
        Self { allow, ..problem.status(StatusCode::METHOD_NOT_ALLOWED).next("use one of them") }
    }

    /// A limit of the gateway is reached. Nothing was done.
    pub(super) fn busy(message: impl Into<String>) -> Self {
        Self::new(ErrorCode::Busy, Effect::None, message)
    }

    /// With another status than that of its code.
    pub(super) fn status(self, status: StatusCode) -> Self {
        Self { status, ..self }
    }

    /// With this advice.
    pub(super) fn next(self, next: impl Into<String>) -> Self {
        Self { next: Some(next.into()), ..self }
    }

    /// As an error of something that changes nothing, whatever became of it.
    pub(super) fn of_read(self) -> Self {
        match self.effect {
            Effect::None => self,
            Effect::Unknown => {
                let next = self.code.is_retryable().then(|| TRY_AGAIN.to_owned());
                Self { effect: Effect::None, next, ..self }
            }
        }
    }

    /// As JSON.
    pub(super) fn to_json(&self) -> serde_json::Value {
        let Self { code, message, effect, next, .. } = self;
        json!({ "code": code, "message": message, "effect": effect, "next": next })
    }

    /// As an answer.
    pub(super) fn answer(&self) -> Response<Body> {
        let mut answer = response::json(self.status, &self.to_json());
        let headers = answer.headers_mut();
        if self.status == StatusCode::UNAUTHORIZED {
            headers.insert(WWW_AUTHENTICATE, HeaderValue::from_static("Bearer"));
        }
        if self.status == StatusCode::SERVICE_UNAVAILABLE && self.effect == Effect::None {
            headers.insert(RETRY_AFTER, RETRY_AFTER_SECONDS);
        }
        if let Some(allow) = self.allow {
            headers.insert(ALLOW, HeaderValue::from_static(allow));
        }
        answer
    }
}

impl<E> From<E> for Problem
where
    problem::Problem: From<E>,
{
    fn from(error: E) -> Self {
        let problem::Problem { code, effect, message } = error.into();
        let (status, next) = (status(code, effect), next(code, effect));
        Self { status, code, message, effect, next: next.map(str::to_owned), allow: None }
    }
}

fn status(code: ErrorCode, effect: Effect) -> StatusCode {
    use ErrorCode as Code;
    let status = match code {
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
        | Code::TopicRemade => StatusCode::CONFLICT,
        Code::Compacted | Code::OffsetTooOld => StatusCode::GONE,
        Code::PayloadTooLarge => StatusCode::PAYLOAD_TOO_LARGE,
        Code::SerialMismatch => StatusCode::UNPROCESSABLE_ENTITY,
        Code::BindFailed | Code::Corrupt | Code::IoError => StatusCode::INTERNAL_SERVER_ERROR,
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
        Code::Expired | Code::NotOnAll | Code::QuorumFailed | Code::RequestTimeout => {
            StatusCode::GATEWAY_TIMEOUT
        }
        Code::GroupLimit | Code::LogLimit | Code::NoSpace | Code::QuotaExceeded => {
            StatusCode::INSUFFICIENT_STORAGE
        }
        _ => StatusCode::INTERNAL_SERVER_ERROR,
    };
    match effect {
        // A client takes 4xx for "not done".
        Effect::Unknown if status.is_client_error() => StatusCode::BAD_GATEWAY,
        Effect::None | Effect::Unknown => status,
    }
}

const TRY_AGAIN: &str = "nothing was done: try again";

fn next(code: ErrorCode, effect: Effect) -> Option<&'static str> {
    use ErrorCode as Code;
    #[expect(clippy::wildcard_enum_match_arm, reason = "for the others, what follows says enough")]
    let of_code = match code {
        _ if code.is_applied() => "it is done: do not repeat it",
        _ if effect == Effect::Unknown => "it may have been done: look before you try again",
        Code::NoQuorum | Code::NotLeader => {
            "more than half of the members must be up: see /readyz on each, then try again"
        }
        Code::NoReplica => {
            "start a node with a data directory: zmesh serve --id NAME --data-dir DIR"
        }
        Code::NotFormed => "start the nodes that are missing; it begins when all have been up",
        Code::NoNodesMatchFilter | Code::NodeNotFound => "see /v1/status for who is there",
        Code::NoHandler => "check the subject, or ask another node: ?to=NAME",
        Code::TopicUnknown => "see /v1/topics, or append a record to create it",
        Code::LeaseNotFound | Code::LockLost => "take another lease, and renew it in time",
        Code::StaleDelivery => "it is settled, or with another member: go on with the next record",
        Code::CasFailed => "read it again, and decide anew",
        Code::Compacted => "read the keys again, and watch from there",
        Code::OffsetTooOld | Code::TopicRemade => "read from ?from=first",
        Code::OtherCluster => "read again: this is another cluster than before",
        Code::SerialMismatch => {
            "the Idempotency-Key belongs to another request: use a new one for each write"
        }
        Code::QuotaExceeded => "delete keys, or give them a time to live",
        Code::NoSpace => "free space on the disks of the members",
        _ if code.is_retryable() => TRY_AGAIN,
        _ => return None,
    };
    Some(of_code)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Clients and proxies decide by the status whether to repeat a request.
    #[test]
    fn status_says_whether_it_may_have_been_done() {
        for code in ErrorCode::ALL {
            for effect in [Effect::None, Effect::Unknown] {
                let problem = Problem::new(*code, effect, "");
                assert!(problem.status.as_u16() >= 400, "{code}");
                let certain = effect == Effect::None;
                assert!(certain || problem.status.is_server_error(), "{code}: {}", problem.status);
                assert!(certain || problem.next.is_some(), "{code} says nothing to do");
            }
        }
        let done = Problem::new(ErrorCode::NotOnAll, Effect::Unknown, "");
        assert_eq!(done.next.as_deref(), Some("it is done: do not repeat it"));
    }

    #[test]
    fn code_is_said_once_and_reads_have_no_effect() {
        let late =
            Problem::new(ErrorCode::RequestTimeout, Effect::Unknown, "REQUEST_TIMEOUT: late");
        assert_eq!((late.message.as_str(), late.effect), ("late", Effect::Unknown));
        let read = late.of_read();
        assert_eq!((read.effect, read.next.as_deref()), (Effect::None, Some(TRY_AGAIN)));
    }
}
