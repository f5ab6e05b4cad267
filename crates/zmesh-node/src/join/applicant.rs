//! Shell: Presents a join token to the members of a cluster.
//!
//! The exchange has a transport of its own, because it authenticates with the token's key. It is
//! always the native one, which also talks to libzmq. An application is idempotent, so it is
//! repeated at other members until one of them decides.

use std::future::poll_fn;
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use zmesh_base::error::ErrorCode;
use zmesh_base::{Incarnation, NodeId, RequestId, SmallMap};
use zmesh_mesh::wire::envelope::{Envelope, Kind, Limits, Outgoing};
use zmesh_protocol::internals::*;
use zmesh_protocol::join::{Admission, Application, SUBJECT, Token};
use zmesh_protocol::payload::{self, Format};
use zmesh_transport::keys::{KeyPair, Proof};
use zmesh_transport::transport::native::NativeTransport;
use zmesh_transport::transport::{
    Address, Event, LinkId, Options, Report, Route, RoutingId, Transport,
};

use super::replacements::replacement;

/// The time after which the next member is asked, if none has decided.
const ASK_INTERVAL: Duration = Duration::from_millis(500);
/// The maximum size of a reply.
const REPLY_BYTES_MAX: usize = 64 << 10;

/// A node that wants its key admitted.
#[derive(Clone, Copy, Debug)]
pub struct Applicant<'a> {
    /// The token.
    pub token: &'a Token,
    /// The node's own keys.
    pub keys: &'a KeyPair,
    /// The name under which it wants to be a peer; `None` for a program.
    pub peer: Option<&'a NodeId>,
    /// Whether the keys are lost when the process ends.
    pub is_temporary: bool,
}

/// Why a key was not admitted. Applying again with the same key is always safe.
#[derive(Clone, Debug, Eq, PartialEq, thiserror::Error)]
pub enum ApplyError {
    /// The cluster does not accept the token, the name or the key.
    #[error("{0}")]
    Refused(String),
    /// No member decided in time. The key may have been admitted.
    #[error("no member has answered the join token: {0}")]
    Unanswered(String),
}

/// The state of the link to one member.
#[derive(Debug)]
struct MemberLink {
    address: Address,
    is_ready: bool,
    /// Whether the handshake failed: the member does not know the token, or has another key.
    is_refused: bool,
    /// Whether the member has accepted the token's key.
    was_ready: bool,
    asked: u32,
    problem: String,
}

type MemberLinks = SmallMap<LinkId, MemberLink>;

impl Applicant<'_> {
    /// Applies to the members that the token names, and at the `others` that have a key.
    ///
    /// # Errors
    ///
    /// [`ApplyError`].
    ///
    /// # Cancel safety
    ///
    /// Dropping the future does not cancel the application.
    pub async fn apply(
        &self,
        others: &[Address],
        timeout: Duration,
    ) -> Result<Admission, ApplyError> {
        let options = Options { message_bytes_max: REPLY_BYTES_MAX, ..Options::default() };
        let mut transport = NativeTransport::new(options).with_keys(self.token.applicant());
        let named = self.token.members().iter().map(|member| &member.address);
        let mut addresses: Vec<_> = named.chain(others).filter(|it| it.key().is_some()).collect();
        addresses.sort();
        addresses.dedup();
        // Applicants share the token's key, and may also share a seed.
        let (high, low) = uuid::Uuid::new_v4().as_u64_pair();
        let incarnation = Incarnation((high ^ low).max(1));
        let mut links = MemberLinks::new();
        for address in addresses {
            dial(&mut transport, &mut links, address.clone(), incarnation);
        }
        let exchange = self.exchange(&mut transport, &mut links, incarnation, timeout);
        let decided = tokio::time::timeout(timeout, exchange).await;
        decided.ok().flatten().unwrap_or_else(|| Err(self.undecided(&links)))
    }

    /// Returns the first decision, or `None` once every handshake has failed.
    async fn exchange(
        &self,
        transport: &mut NativeTransport,
        links: &mut MemberLinks,
        from: Incarnation,
        timeout: Duration,
    ) -> Option<Result<Admission, ApplyError>> {
        // The links that replace these are not replaced again.
        let named = links.last().map_or(0, |(id, _)| id.0);
        let mut pause = Box::pin(tokio::time::sleep(Duration::ZERO));
        while !links.values().all(|link| link.is_refused) {
            while let Some(report) = transport.next_report() {
                if let Report::DialFailed { link, reason } = report {
                    links.entry(link).and_modify(|link| link.problem = reason);
                }
            }
            let ready = links.iter().filter(|(_, link)| link.is_ready);
            let next = ready.min_by_key(|(_, link)| link.asked).map(|(id, _)| *id);
            let event = tokio::select! {
                biased;
                () = &mut pause => None,
                event = poll_fn(|cx| transport.poll_event(cx)) => Some(event),
            };
            match (event, next) {
                (Some(event), _) => {
                    let was_idle = next.is_none();
                    let closed =
                        if let Event::Closed { link, .. } = &event { Some(*link) } else { None };
                    if let Some(decision) = handle(links, event) {
                        return Some(decision);
                    }
                    if let Some(id) = closed.filter(|id| id.0 <= named)
                        && let Some(member) =
                            replacement(self.token, &links.get(&id)?.address).await
                    {
                        dial(transport, links, member.address, from);
                        links.remove(&id);
                    }
                    if was_idle {
                        pause.set(tokio::time::sleep(Duration::ZERO));
                    }
                }
                (None, next) => {
                    pause.set(tokio::time::sleep(ASK_INTERVAL));
                    let Some((id, link)) = next.and_then(|id| Some((id, links.get_mut(&id)?)))
                    else {
                        continue;
                    };
                    link.asked += 1;
                    let request = self.request(link, from, timeout)?;
                    if let Err(error) = transport.send(Route::Upstream(id), &request) {
                        link.problem = error.to_string();
                    }
                }
            }
        }
        None
    }

    fn request(&self, to: &MemberLink, from: Incarnation, timeout: Duration) -> Option<Bytes> {
        let application = Application {
            key: self.keys.public(),
            proof: Proof::new(self.keys, &to.address.key()?, &self.token.applicant().public()),
            peer: self.peer.cloned(),
            temporary: self.is_temporary,
        };
        let request = Outgoing {
            kind: Kind::Request,
            format: Format::MessagePack,
            code: 0,
            sequence: to.asked,
            request: RequestId(to.asked.into()),
            from,
            to: Incarnation::UNKNOWN,
            sent_ms: 0,
            time_left: Some(timeout),
            subject: SUBJECT,
            payload: &payload::encode(&application).ok()?,
        };
        Some(request.encode())
    }

    /// Explains why no member has decided.
    fn undecided(&self, links: &MemberLinks) -> ApplyError {
        let describe =
            |it: &MemberLink| format!("{}: {}", it.address.clone().with_key(None), it.problem);
        let problems = links.values().map(describe).collect::<Vec<_>>().join("; ");
        if links.values().any(|link| link.was_ready) || !links.values().any(|it| it.is_refused) {
            return ApplyError::Unanswered(problems);
        }
        #[expect(clippy::disallowed_methods, reason = "tokens expire at a wall-clock time")]
        let has_expired = self.token.until().is_some_and(|until| until <= SystemTime::now());
        ApplyError::Refused(if has_expired {
            "the join token has expired; ask for a new one".to_owned()
        } else if self.token.cluster_key().is_some() {
            format!("the join token is revoked, or another cluster has its addresses ({problems})")
        } else {
            format!(
                "the join token is revoked, or the members that it names were replaced ({problems})"
            )
        })
    }
}

fn dial(
    transport: &mut NativeTransport,
    links: &mut MemberLinks,
    address: Address,
    from: Incarnation,
) {
    let id = LinkId(links.last().map_or(1, |(last, _)| last.0 + 1));
    let dialed = transport.dial_eagerly(id, &address, RoutingId::new(from, id.0));
    let problem = dialed.map_or_else(|it| it.to_string(), |()| "no response".to_owned());
    let is_ready = false;
    let is_refused = false;
    let was_ready = false;
    links.insert(id, MemberLink { address, is_ready, is_refused, was_ready, asked: 0, problem });
}

/// Records an event, and returns the decision that it brings, if any.
fn handle(links: &mut MemberLinks, event: Event) -> Option<Result<Admission, ApplyError>> {
    match event {
        Event::Closed { link, reason } => {
            let link = links.get_mut(&link)?;
            link.is_ready = false;
            link.is_refused = true;
            link.problem = reason;
        }
        Event::Message { route: Route::Upstream(link), message, .. } => {
            let limits = Limits { payload_bytes_max: REPLY_BYTES_MAX };
            let reply = Envelope::decode(&message, &limits).ok()?;
            if reply.kind == Kind::Reply {
                return payload::decode(&reply.payload).ok().map(Ok);
            }
            let text = String::from_utf8_lossy(&reply.payload).into_owned();
            if ErrorCode::from_number(reply.code) == ErrorCode::Refused {
                return Some(Err(ApplyError::Refused(text)));
            }
            links.get_mut(&link)?.problem = text;
        }
        Event::NotReady { link } => links.get_mut(&link)?.is_ready = false,
        Event::Ready { link } => {
            let link = links.get_mut(&link)?;
            link.is_ready = true;
            link.was_ready = true;
            "it has not decided, perhaps for lack of a quorum".clone_into(&mut link.problem);
        }
        Event::Message { .. } | Event::Writable { .. } => {}
    }
    None
}
