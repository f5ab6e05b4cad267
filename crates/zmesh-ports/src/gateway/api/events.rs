//! Shell: Streams of events, as `EventSource` in browsers reads them.
//!
//! The id of an event is where a client goes on after it: browsers send the last one back by themselves. While
//! nothing happens, an id alone is sent now and then, which no program sees: it shows that both ends are there, and
//! moves the place on, so that it is not forgotten meanwhile.

use std::fmt::Display;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use hyper::Response;
use serde_json::Value;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::timeout;

use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::{EVENTS, Pass, Request};
use crate::gateway::response::{self, Body};

/// Time between two signs of life.
const PULSE: Duration = Duration::from_secs(10);
/// Time between two tries.
const PAUSE: Duration = Duration::from_millis(200);
/// Milliseconds after which a browser connects again.
const RETRY: &str = "retry: 1000\n\n";

/// The end into which events are put. One event waits for the client; no more is read before it is taken.
#[derive(Debug)]
pub(super) struct Out {
    to: mpsc::Sender<Bytes>,
    pass: Pass,
    unsent: Arc<Semaphore>,
    _place: OwnedSemaphorePermit,
}

/// Text that counts among the unsent events of all streams until it is dropped.
struct Counted {
    text: String,
    _permit: OwnedSemaphorePermit,
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        self.text.as_bytes()
    }
}

/// Which event a client says that it saw last.
pub(super) fn last_event_id(request: &Request) -> Option<&str> {
    request.text("last-event-id").filter(|id| !id.is_empty())
}

/// An event. JSON has no line breaks, which would end it.
pub(super) fn event(id: Option<&str>, json: impl Display) -> String {
    let id = id.map(|id| format!("id: {id}\n")).unwrap_or_default();
    format!("{id}data: {json}\n\n")
}

/// An event that is about the stream.
pub(super) fn named(name: &str, json: &Value) -> String {
    format!("event: {name}\n{}", event(None, json))
}

/// An id alone.
pub(super) fn pulse(id: &str) -> String {
    format!("id: {id}\n\n")
}

/// Takes one of `places`, and answers with a stream that `write` fills, on a task of its own that ends with the client.
pub(super) fn answer<F>(
    mesh: &Mesh,
    places: &Arc<Semaphore>,
    request: &Request,
    write: impl FnOnce(Out) -> F,
) -> Result<Response<Body>, Problem>
where
    F: Future<Output = ()> + Send + 'static,
{
    let place = Arc::clone(places).try_acquire_owned();
    let place = place.map_err(|_| Problem::busy("too many streams are open"))?;
    let (to, from) = mpsc::channel(1);
    // There is room for one.
    let _fits = to.try_send(Bytes::from_static(RETRY.as_bytes()));
    tokio::spawn(write(Out {
        to,
        pass: request.pass.clone(),
        unsent: Arc::clone(&mesh.unsent),
        _place: place,
    }));
    Ok(response::coming(EVENTS, from))
}

impl Out {
    /// Sends an event, and says whether the client is still there and still welcome.
    pub(super) async fn send(&self, id: Option<&str>, data: &Value) -> bool {
        self.put(event(id, data)).await
    }

    /// Says where the client would go on, and whether it is there, as above.
    pub(super) async fn pulse(&self, id: &str) -> bool {
        self.put(pulse(id)).await
    }

    /// Says why no more events come. The client asks again, and gets the same as an error.
    pub(super) async fn fail(&self, problem: &Problem) {
        self.put(named("problem", &problem.to_json())).await;
    }

    /// Waits for something, but only as long as the client hears nothing, and is there.
    pub(super) async fn wait<T>(&self, next: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            () = self.to.closed() => None,
            next = timeout(PULSE, next) => next.ok(),
        }
    }

    /// Waits a moment before something is tried again.
    pub(super) async fn rest(&self) {
        let _gone = timeout(PAUSE, self.to.closed()).await;
    }

    /// Sends events, as above. If too much waits for all clients together, this one has to connect again.
    pub(super) async fn put(&self, text: String) -> bool {
        let bytes = u32::try_from(text.len()).unwrap_or(u32::MAX);
        let Ok(_permit) = Arc::clone(&self.unsent).try_acquire_many_owned(bytes) else {
            drop(text);
            let busy = Problem::busy("too many events wait for their clients");
            let _gone = self.to.send(named("problem", &busy.to_json()).into()).await;
            return false;
        };
        self.pass.is_good()
            && self.to.send(Bytes::from_owner(Counted { text, _permit })).await.is_ok()
    }
}
