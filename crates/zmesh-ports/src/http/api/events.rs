//! Shell: Server-sent event streams, as read by a browser's `EventSource`.
//!
//! An event's id is the position from which a client resumes after that event; browsers send the
//! last id back automatically. An idle stream periodically sends a heartbeat: an id without data,
//! which applications do not see. The heartbeat shows that both ends are alive. It also advances
//! the resume position, which would otherwise fall out of the retained history.
//!
//! An `EventSource` gives up for good on any status but 200. It therefore gets a temporary error as
//! a stream with one event, after which it reconnects.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::header::{CACHE_CONTROL, HeaderMap};
use hyper::{Method, Response};
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;
use zmesh_base::future::boxed;

use crate::error::ErrorCode;
use crate::http::mesh::Mesh;
use crate::http::output::{Output, ReplyBudget, ReplyDropped, Writer};
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, preferred};
use crate::http::response::{self, Body, EVENTS};
use crate::port::credentials::Credentials;

/// The interval between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Sets the browser's reconnection delay, in milliseconds.
const RETRY: &str = "retry: 1000\n\n";
/// The header with the id of the last event that a client received.
const LAST_EVENT_ID: &str = "last-event-id";

/// The sending half of an event stream. It buffers one event, so a slow client applies
/// backpressure.
#[derive(Debug)]
pub(super) struct EventSender {
    to: mpsc::Sender<Output>,
    credentials: Credentials,
    replies: ReplyBudget,
    _slot: OwnedSemaphorePermit,
}

/// Returns the id of the last event that the client received.
pub(super) fn last_event_id(request: &Request) -> Option<&str> {
    request.text(LAST_EVENT_ID).filter(|id| !id.is_empty())
}

/// Why a request seems to come from an `EventSource`.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(in crate::http) enum EventSource {
    /// It bypasses caches, as browsers do from their first request on.
    Browser,
    /// It has the id of an earlier event.
    Reconnecting,
}

impl EventSource {
    pub(in crate::http) fn of(method: &Method, headers: &HeaderMap) -> Option<Self> {
        let source = match headers.get(CACHE_CONTROL) {
            Some(value) if value == "no-cache" => Self::Browser,
            Some(_) | None => headers.contains_key(LAST_EVENT_ID).then_some(Self::Reconnecting)?,
        };
        (*method == Method::GET && preferred(headers, &[EVENTS]).is_some()).then_some(source)
    }

    /// If `problem` is temporary, responds with a stream that reports it and ends.
    pub(in crate::http) fn interrupt(self, problem: &HttpProblem) -> Option<Response<Body>> {
        let is_temporary = problem.status.is_server_error() || problem.code.is_retryable();
        // Only a browser is sure to have its id from the store. Another client may have made it up.
        let is_doubtful = self == Self::Reconnecting && problem.code == ErrorCode::Behind;
        (is_temporary && !is_doubtful).then(|| {
            let text = RETRY.to_owned() + &named("problem", &problem.to_json());
            response::events(Bytes::from(text).into(), mpsc::channel(1).1)
        })
    }
}

/// Writes an event. The JSON that `data` writes has no line breaks, which would end the event.
pub(super) fn event(writer: &mut Writer<'_>, id: Option<&str>, data: impl FnOnce(&mut Writer<'_>)) {
    for part in id.into_iter().flat_map(|id| ["id: ", id, "\n"]) {
        writer.text(part);
    }
    writer.text("data: ");
    data(writer);
    writer.text("\n\n");
}

/// Formats a named event. Named events report on the stream itself, such as errors or missed
/// messages.
fn named(name: &str, json: &Value) -> String {
    format!("event: {name}\ndata: {json}\n\n")
}

/// Formats a heartbeat: an id without data.
pub(super) fn heartbeat(id: &str) -> String {
    format!("id: {id}\n\n")
}

/// Acquires one of `slots` and responds with an event stream. `write` fills it from a separate
/// task, which ends when the client disconnects.
pub(super) fn respond<F>(
    mesh: &Mesh,
    slots: &Arc<Semaphore>,
    request: &Request,
    write: impl FnOnce(EventSender) -> F,
) -> Result<Response<Body>, HttpProblem>
where
    F: Future<Output = ()> + Send + 'static,
{
    let slot = Arc::clone(slots).try_acquire_owned();
    let slot = slot.map_err(|_| HttpProblem::busy("too many streams are open"))?;
    let (to, from) = mpsc::channel(1);
    tokio::spawn(boxed(write(EventSender {
        to,
        credentials: request.credentials.clone(),
        replies: mesh.replies.clone(),
        _slot: slot,
    })));
    Ok(response::events(Bytes::from(RETRY).into(), from))
}

impl EventSender {
    /// Sends the events that `write` produces. Returns whether the stream can continue: the client
    /// is still connected and authorized, and the events fit into the memory budget.
    pub(super) async fn send(&self, write: impl FnOnce(&mut Writer<'_>)) -> bool {
        self.put(self.replies.write(write)).await
    }

    /// Sends the resume position. Returns whether the stream can continue.
    pub(super) async fn heartbeat(&self, id: &str) -> bool {
        self.put(Ok(Bytes::from(heartbeat(id)).into())).await
    }

    /// Sends a named event. Returns whether the stream can continue.
    pub(super) async fn report(&self, name: &str, json: &Value) -> bool {
        self.put(Ok(Bytes::from(named(name, json)).into())).await
    }

    /// Sends the error that ends the stream. If it is final, a client that reconnects gets it as an
    /// HTTP status.
    pub(super) async fn fail(&self, problem: &HttpProblem) {
        self.report("problem", &problem.to_json()).await;
    }

    /// Waits for `next`. Returns `None` if a heartbeat is due or the client has disconnected.
    pub(super) async fn wait<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.to.closed() => None,
            next = timeout(HEARTBEAT_INTERVAL, next) => next.ok(),
        }
    }

    /// Waits briefly before a retry.
    pub(super) async fn back_off(&self) {
        let _gone = timeout(RETRY_DELAY, self.to.closed()).await;
    }

    /// Like [`send`](Self::send), for events that have been written.
    pub(super) async fn put(&self, events: Result<Output, ReplyDropped>) -> bool {
        let fits = events.is_ok();
        let output = events.unwrap_or_else(|error| {
            Bytes::from(named("problem", &HttpProblem::from(error).of_read().to_json())).into()
        });
        self.credentials.is_valid() && self.to.send(output).await.is_ok() && fits
    }
}
