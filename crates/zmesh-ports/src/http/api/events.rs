//! Shell: Server-sent event streams, as read by a browser's `EventSource`.
//!
//! An event's id is the position from which a client resumes after that event; browsers send the
//! last id back automatically. An idle stream periodically sends a heartbeat: an id without data,
//! which applications do not see. The heartbeat shows that both ends are alive. It also advances
//! the resume position, which would otherwise fall out of the retained history.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use crate::http::mesh::Mesh;
use crate::http::problem::Problem;
use crate::http::request::{EVENTS, Request};
use crate::http::response::{self, Body};
use crate::port::tokens::Credentials;

/// The interval between heartbeats.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(10);
/// The delay between retries.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Sets the browser's reconnection delay, in milliseconds.
const RETRY: &str = "retry: 1000\n\n";

/// The sending half of an event stream. It buffers one event, so a slow client applies
/// backpressure.
#[derive(Debug)]
pub(super) struct EventSender {
    to: mpsc::Sender<Bytes>,
    credentials: Credentials,
    unsent: Arc<Semaphore>,
    _slot: OwnedSemaphorePermit,
}

/// Event text that counts against the shared budget for unsent events until it is dropped.
struct Counted {
    text: String,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// Returns the id of the last event that the client received.
pub(super) fn last_event_id(request: &Request) -> Option<&str> {
    request.text("last-event-id").filter(|id| !id.is_empty())
}

/// Formats an event. The JSON must not contain line breaks, which would end the event.
pub(super) fn event(id: Option<&str>, json: impl Display) -> String {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("{id}data: {json}\n\n")
}

/// Formats a named event. Named events report on the stream itself, such as errors or missed
/// messages.
pub(super) fn named(name: &str, json: &Value) -> String {
    format!("event: {name}\n{}", event(None, json))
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
) -> Result<Response<Body>, Problem>
where
    F: Future<Output = ()> + Send + 'static,
{
    let slot = Arc::clone(slots).try_acquire_owned();
    let slot = slot.map_err(|_| Problem::busy("too many streams are open"))?;
    let (to, from) = mpsc::channel(1);
    // The new channel has capacity for one message.
    let _fits = to.try_send(Bytes::from_static(RETRY.as_bytes()));
    tokio::spawn(write(EventSender {
        to,
        credentials: request.credentials.clone(),
        unsent: Arc::clone(&mesh.unsent),
        _slot: slot,
    }));
    Ok(response::streaming(EVENTS, from))
}

impl EventSender {
    /// Sends an event. Returns whether the client is still connected and authorized.
    pub(super) async fn send(&self, id: Option<&str>, data: &Value) -> bool {
        self.put(event(id, data)).await
    }

    /// Sends the resume position. Returns whether the client is still connected and authorized.
    pub(super) async fn heartbeat(&self, id: &str) -> bool {
        self.put(heartbeat(id)).await
    }

    /// Sends the error that ends the stream. On reconnecting, the client gets the same error as an
    /// HTTP status.
    pub(super) async fn fail(&self, problem: &Problem) {
        self.put(named("problem", &problem.to_json())).await;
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

    /// Sends formatted events. Returns whether the stream can continue. If the shared budget for
    /// unsent events is exhausted, this client must reconnect.
    pub(super) async fn put(&self, text: String) -> bool {
        let bytes = u32::try_from(text.len()).unwrap_or(u32::MAX);
        let Ok(_permit) = Arc::clone(&self.unsent).try_acquire_many_owned(bytes) else {
            drop(text);
            let busy = Problem::busy("too many events are queued for clients");
            let _gone = self.to.send(named("problem", &busy.to_json()).into()).await;
            return false;
        };
        self.credentials.is_valid()
            && self.to.send(Bytes::from_owner(Counted { text, _permit })).await.is_ok()
    }
}
