//! Shell: Runs a request of the console once, and repeats the response if it was lost.
//!
//! The cluster does that for writes with an `Idempotency-Key`. Requests such as a requeue take
//! several steps and have no such key, so the gateway remembers their responses. The header
//! `Console-Action` has a random name and the number of the request within that action. A retry adds
//! the incarnation of the node that got the first attempt, because no other knows its outcome.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::body::Body as _;
use hyper::header::HeaderName;
use hyper::{Response, StatusCode};
use parking_lot::Mutex;
use zmesh_base::NodeId;
use zmesh_base::limit::CONSOLE_ACTIONS;
use zmesh_mesh::internals::*;
use zmesh_node::Node;

use super::output::ReplyBudget;
use super::problem::HttpProblem;
use super::request::Request;
use super::response::Body;
use crate::error::{Effect, ErrorCode};
use crate::time::{Clock, Time};

const HEADER: HeaderName = HeaderName::from_static("console-action");
/// As long as the cluster remembers an idempotency key.
const KEPT: Duration = Duration::from_secs(600);
/// The console's requests have smaller responses.
const RESPONSE_BYTES_MAX: u64 = 32 << 10;

/// The last request of each recent action, by identity and name.
#[derive(Debug)]
pub(super) struct ConsoleActions {
    clock: Clock,
    incarnation: String,
    replies: ReplyBudget,
    all: Mutex<BTreeMap<(NodeId, u128), LastAttempt>>,
}

/// Locked while the request runs. `None` if nothing has taken effect.
type LastAttempt = Arc<tokio::sync::Mutex<Option<ActionAttempt>>>;

#[derive(Debug)]
struct ActionAttempt {
    number: u32,
    began: Time,
    /// `None` if the outcome is not known.
    response: Option<Response<Bytes>>,
}

impl ConsoleActions {
    pub(super) fn new(node: &Node, replies: ReplyBudget) -> Self {
        let incarnation = node.incarnation().to_string();
        Self { clock: node.clock(), incarnation, replies, all: Mutex::default() }
    }

    /// Runs `handling`, unless the request repeats one that may have taken effect.
    pub(super) async fn once(
        &self,
        request: &Request,
        handling: impl Future<Output = Result<Response<Body>, HttpProblem>>,
    ) -> Result<Response<Body>, HttpProblem> {
        let Some(header) = request.headers.get(&HEADER).filter(|_| !request.is_read()) else {
            return handling.await;
        };
        let (name, number, incarnation) =
            header.to_str().ok().and_then(parse).ok_or_else(|| {
                HttpProblem::invalid("the header Console-Action is reserved for the console")
            })?;
        let last = self.last_of(request.credentials.identity().name().clone(), name)?;
        let mut last = last.lock().await;
        match &*last {
            Some(it) if it.number >= number => {
                let response = it.response.clone().filter(|_| it.number == number);
                return response.map(|it| it.map(Body::Buffered)).ok_or_else(unknown);
            }
            _ if incarnation.is_some_and(|it| it != self.incarnation) => return Err(unknown()),
            _ => {}
        }
        let attempt =
            last.insert(ActionAttempt { number, began: self.clock.now(), response: None });
        match handling.await {
            Ok(response)
                if response.size_hint().upper().is_some_and(|it| it <= RESPONSE_BYTES_MAX) =>
            {
                let (head, body) = response.into_parts();
                let response = Response::from_parts(head, self.replies.hold(body.into_bytes())?);
                attempt.response = Some(response.clone());
                Ok(response.map(Body::Buffered))
            }
            Err(problem) if problem.effect == Effect::None => {
                *last = None;
                Err(problem)
            }
            outcome => outcome,
        }
    }

    fn last_of(&self, identity: NodeId, name: u128) -> Result<LastAttempt, HttpProblem> {
        let now = self.clock.now();
        let mut all = self.all.lock();
        all.retain(|_, last| {
            let is_recent = |it: &ActionAttempt| now < it.began + KEPT;
            Arc::strong_count(last) > 1
                || last.try_lock().is_ok_and(|it| it.as_ref().is_some_and(is_recent))
        });
        let key = (identity, name);
        if all.len() >= CONSOLE_ACTIONS && !all.contains_key(&key) {
            return Err(HttpProblem::busy("the node remembers too many actions of consoles"));
        }
        Ok(Arc::clone(all.entry(key).or_default()))
    }
}

fn parse(header: &str) -> Option<(u128, u32, Option<&str>)> {
    let mut parts = header.split(' ');
    Some((u128::from_str_radix(parts.next()?, 16).ok()?, parts.next()?.parse().ok()?, parts.next()))
}

fn unknown() -> HttpProblem {
    let message = "the first attempt was interrupted, so it is not repeated";
    HttpProblem::new(ErrorCode::AlreadyApplied, Effect::Unknown, message)
        .status(StatusCode::CONFLICT)
        .next("check what it has changed")
}
