//! Shell: Connects NATS requests with calls, in both directions.
//!
//! A request also calls one server of its subject that is not a NATS client. A subscription is
//! offered to callers: a member of a queue group as a server, and a plain one as a fallback. Either
//! may only listen, so the call then goes to all subscribers, as a request does.

use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;
use tokio::time::sleep;
use zmesh_base::erased;
use zmesh_base::limit::NATS_CALL_TIMEOUT;
use zmesh_mesh::{Call, HandlerError, RequestError};
use zmesh_node::Node;
use zmesh_protocol::headers::Headers;

use super::decoder::Message;
use super::hub::decoded;
use super::router::{Destinations, Router};
use super::subscriptions::{Audience, InterestId};
use super::{headers, service_error};
use crate::access::Verb;
use crate::call::{Answer, Context, Format, Offer, OfferOptions, Reply};
use crate::error::{Effect, ErrorCode};
use crate::memory::Priority;
use crate::port::caller::Caller;
use crate::port::grace;
use crate::port::payload::for_client;
use crate::port::problem::Problem;
use crate::port::subject::escape;

/// The tag of the offers of NATS subscriptions, which a NATS request reaches as a publication.
const TAG: &str = "nats";
/// The header with which a request accepts several replies. A client's `request` takes the first.
const STREAM_HEADER: &str = "Zmesh-Stream";
/// How long a call continues although its client has left and nobody waits for the reply. A free
/// handler still gets the request, and the client has time to reconnect.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(1);
/// The memory of a call in flight, apart from the message.
const CALL_BYTES: usize = 4 << 10;

/// The calls for the requests of one client. Dropping it tells them that the client has left.
pub(super) struct ClientCalls {
    is_cut_off: watch::Sender<bool>,
}

impl ClientCalls {
    pub(super) fn new() -> Self {
        Self { is_cut_off: watch::Sender::new(false) }
    }

    /// Ends the calls with an error, and refuses further ones.
    pub(super) fn cut_off(&self) {
        self.is_cut_off.send_replace(true);
    }

    pub(super) fn is_empty(&self) -> bool {
        self.is_cut_off.is_closed()
    }
}

/// How a request becomes a call.
#[derive(Clone, Copy)]
pub(super) struct CallTerms<'a> {
    /// The handle on behalf of the client.
    pub(super) node: &'a Node,
    /// Whether NATS subscribers have already got the request as a publication.
    pub(super) is_published: bool,
    /// Whether to report "no responders" if the server turns out to be gone.
    pub(super) wants_status: bool,
}

/// Whether a request would also become a call.
pub(super) fn is_served(node: &Node, subject: &[u8]) -> bool {
    node.is_served(&escape(subject), Some(TAG))
}

/// Calls a server of a request's subject, if there is one.
pub(super) fn request(
    router: &Arc<Router>,
    caller: &Caller,
    calls: &ClientCalls,
    message: &Message<'_>,
    CallTerms { node, is_published, wants_status }: CallTerms<'_>,
) -> bool {
    if !node.is_served(&escape(message.subject), is_published.then_some(TAG)) {
        return false;
    }
    let Message { subject, reply, headers, payload } = *message;
    let bytes = CALL_BYTES + subject.len() + reply.len() + headers.len() + payload.len();
    let held = caller.budget().try_reserve(bytes, Priority::Request).map_err(Problem::from);
    // A stopping port keeps the connection open while this receiver exists.
    let mut is_cut_off = calls.is_cut_off.subscribe();
    let admitted = held.and_then(|held| {
        if *is_cut_off.borrow() {
            return Err(grace::refusal());
        }
        let headers = headers::of_call(headers).map_err(|it| Problem::invalid(it.to_string()))?;
        Ok((held, headers, Bytes::copy_from_slice(payload)))
    });
    let router = Arc::clone(router);
    let subject = subject.to_vec();
    let reply = reply.to_vec();
    let node = node.clone();
    // The port's own runtime starts its tasks in order, and ends them with the port.
    tokio::spawn(async move {
        let terms = CallTerms { node: &node, is_published, wants_status };
        let request = Request { router: &router, subject: &subject, reply: &reply, terms };
        let result = match admitted {
            Ok((_held, headers, payload)) => tokio::select! {
                biased;
                result = request.call(headers, payload) => result,
                problem = request.interrupted(&mut is_cut_off) => Err(problem),
            },
            Err(problem) => Err(problem),
        };
        if let Err(problem) = result {
            let _undeliverable = request.respond(&service_error::block(&problem), b"").await;
        }
    });
    true
}

/// A NATS request that has become a call.
struct Request<'a> {
    router: &'a Router,
    subject: &'a [u8],
    reply: &'a [u8],
    terms: CallTerms<'a>,
}

impl Request<'_> {
    /// Sends each reply of the call to the reply subject, while somebody subscribes to it.
    async fn call(&self, headers: Headers, payload: Bytes) -> Result<(), Problem> {
        let context = Context::new(Some(NATS_CALL_TIMEOUT), Headers::new());
        let calling = self.terms.node.call_raw(&escape(self.subject), Format::Raw, payload);
        let calling = if self.terms.is_published { calling.except(TAG) } else { calling };
        let is_stream = headers.get(STREAM_HEADER) == Some("true");
        let calling = calling.headers(headers).context(context);
        if !is_stream {
            return match calling.await {
                Ok(reply) => self.forward(reply).await.map(drop),
                Err(error) => self.fail(error).await,
            };
        }
        let mut replies = match calling.stream().await {
            Ok(replies) => replies,
            Err(error) => return self.fail(error).await,
        };
        loop {
            let reply = match replies.next().await {
                Ok(Some(reply)) => reply,
                Ok(None) => return Ok(()),
                Err(error) => return self.fail(error).await,
            };
            if self.forward(reply).await? == 0 {
                return Ok(());
            }
        }
    }

    /// Sends a reply of the call, and returns the number of its recipients.
    async fn forward(&self, reply: Reply) -> Result<usize, Problem> {
        let Reply { format, payload, headers, .. } = reply;
        let payload = self.router.with(|hub| for_client(hub.outboxes.caller(), format, payload));
        let payload = payload.map_err(Problem::in_part)?;
        self.respond(&headers::block(&headers), &payload).await
    }

    /// Waits until the call is cut off or abandoned. Inboxes are not announced, so the error may
    /// still reach a client that has reconnected to another node.
    async fn interrupted(&self, is_cut_off: &mut watch::Receiver<bool>) -> Problem {
        if is_cut_off.changed().await.is_ok() {
            return grace::refusal().in_part();
        }
        let Self { router, reply, .. } = *self;
        loop {
            sleep(ABANDONED_TIMEOUT).await;
            let is_awaited = router.with(|hub| hub.is_awaited(reply, router.node.id()));
            if !is_awaited && router.reach(reply) != Destinations::Mesh {
                let message = "the request was cancelled because its client had disconnected";
                return Problem::new(ErrorCode::PeerLost, Effect::Unknown, message);
            }
        }
    }

    /// Returns the error for the client. A server that has gone or declined is no responder.
    async fn fail(&self, error: RequestError) -> Result<(), Problem> {
        let code = error.code();
        let effect = error.effect();
        if code == ErrorCode::NoHandler || matches!(error, RequestError::NotServed { .. }) {
            if self.terms.wants_status {
                self.respond(&headers::no_responders(self.subject), b"").await?;
            }
            return Ok(());
        }
        let RequestError::Handler { message, .. } = error else { return Err(error.into()) };
        Err(Problem::new(code, effect, message))
    }

    /// Sends one reply, and returns the number of its recipients.
    async fn respond(&self, headers: &[u8], payload: &[u8]) -> Result<usize, Problem> {
        let message = Message { subject: self.reply, reply: b"", headers, payload };
        let published = self.router.publish(&message, Audience::All, self.router.reach(self.reply));
        let delivered = published.await.map_err(Problem::in_part)?;
        if let Some(pause) = delivered.pause {
            self.router.pause(pause).await;
        }
        Ok(delivered.count)
    }
}

/// Offers an interest to callers.
pub(super) fn offer(
    router: &Arc<Router>,
    id: InterestId,
    pattern: &str,
    is_member: bool,
) -> Result<Offer, Problem> {
    let options = OfferOptions::new().tag(TAG);
    let options =
        if is_member { zmesh_node::__private::listening(options) } else { options.fallback() };
    let weak = Arc::downgrade(router);
    let offer =
        router.node.offer(pattern, options, move |call| serve(Weak::clone(&weak), id, call));
    offer.map_err(|error| Problem::invalid(error.to_string()))
}

/// Sends a call to NATS clients as a request, and waits for the first reply.
#[erased]
async fn serve(router: Weak<Router>, id: InterestId, call: Call) -> Result<Answer, HandlerError> {
    let gone = || HandlerError::declined("the NATS client has unsubscribed");
    let failed = |problem: Problem| HandlerError::new(problem.code, problem.message);
    let router = router.upgrade().ok_or_else(gone)?;
    let Call { peer, format, payload, .. } = call;
    router.handed_over(id).await;
    let subject = decoded(peer.subject());
    let subject = subject.as_deref().unwrap_or_else(|| peer.subject().as_bytes());
    let (member, group) = router.with(|hub| {
        let interest = hub.table.interest(id).filter(|it| !it.is_retired).ok_or_else(gone)?;
        Ok::<_, HandlerError>((interest.member(), interest.group.clone()))
    })?;
    let may_publish = peer.rights().allows(Verb::Publish, peer.subject());
    // A call to the chosen member alone fails as soon as that disconnects.
    let member =
        member.filter(|_| !may_publish || group.is_some_and(|it| router.is_alone(subject, &it)));
    let (payload, (inbox, replied)) = router.with(|hub| {
        hub.table.interest(id).filter(|it| !it.is_retired).ok_or_else(gone)?;
        let payload = for_client(hub.outboxes.caller(), format, payload).map_err(failed)?;
        Ok::<_, HandlerError>((payload, hub.awaited.open(member)))
    })?;
    let inbox = CallInbox { router: &router, subject: inbox };
    let headers = headers::block(peer.headers());
    let request = Message { subject, reply: &inbox.subject, headers: &headers, payload: &payload };
    let delivered = if member.is_some() {
        router.with(|hub| hub.deliver(id, &request))
    } else {
        let reach = if may_publish { router.reach(subject) } else { Destinations::Port };
        router.publish(&request, Audience::All, reach).await.map_err(failed)?
    };
    if delivered.count == 0 {
        return Err(gone());
    }
    let (headers, payload) = tokio::select! {
        reply = replied => reply.map_err(|_| {
            HandlerError::new(ErrorCode::PeerLost, "the NATS client disconnected before it replied")
        })?,
        () = peer.cancelled() => {
            return Err(HandlerError::new(ErrorCode::RequestTimeout, "no NATS client has replied"));
        }
    };
    service_error::check(&headers)?;
    let headers = headers::of_call(&headers).map_err(|error| {
        HandlerError::new(ErrorCode::HandlerError, format!("the NATS client's reply: {error}"))
    })?;
    Ok(Answer::new(Format::Raw, payload).with_headers(headers))
}

/// The inbox of a call. Dropping it closes the inbox.
struct CallInbox<'a> {
    router: &'a Router,
    subject: Vec<u8>,
}

impl Drop for CallInbox<'_> {
    fn drop(&mut self) {
        self.router.with(|hub| hub.awaited.close(&self.subject));
    }
}
