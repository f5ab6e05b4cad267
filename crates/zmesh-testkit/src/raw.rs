//! A misbehaving peer. It implements the wire protocol directly, so it can send arbitrary bytes to
//! system subjects under any name.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::time::Duration;

use bytes::Bytes;
use zmesh::transport::Transport;
use zmesh::{Address, ErrorCode, Incarnation};
use zmesh_base::RequestId;
use zmesh_mesh::wire::envelope::{Envelope, Kind, Limits};
use zmesh_mesh::wire::frame::Envelopes;
use zmesh_mesh::wire::handshake::{FEATURES, Handshake};
use zmesh_mesh::wire::system::{PROTOCOL_VERSION, Ping, System};
use zmesh_protocol::labels::Labels;
use zmesh_protocol::payload::Format;
use zmesh_protocol::subject::Subject;
use zmesh_transport::transport::libzmq::ZmqTransport;
use zmesh_transport::transport::{Event, LinkId, Options, Route, RoutingId};

const DEADLINE: Duration = Duration::from_secs(20);
const LINK: LinkId = LinkId(1);

/// A raw protocol peer with one link.
pub struct Raw {
    transport: Box<dyn Transport>,
    local: Incarnation,
    remote: Incarnation,
    sequence: u32,
    requests: u64,
    /// The unprocessed envelopes of received frames.
    received: VecDeque<Bytes>,
    /// The payloads of received ticks.
    pub ticks: Vec<Bytes>,
}

impl Raw {
    /// Joins the node at `address` under `name`.
    pub async fn join(name: &str, address: &Address) -> Self {
        let options = Options { queue_messages_max: 10_000, ..Options::default() };
        Self::join_with(Box::new(ZmqTransport::new(options)), name, address).await
    }

    /// Like [`join`](Self::join), with another transport than libzmq.
    pub async fn join_with(
        mut transport: Box<dyn Transport>,
        name: &str,
        address: &Address,
    ) -> Self {
        let local = Incarnation(u64::from(std::process::id()) << 20 | u64::from(peer_number()));
        transport.dial(LINK, address, RoutingId::new(local, 1)).unwrap();
        let remote = Incarnation::UNKNOWN;
        let received = VecDeque::new();
        let ticks = Vec::new();
        let mut raw = Self { transport, local, remote, sequence: 0, requests: 0, received, ticks };
        while !matches!(raw.event().await, Event::Ready { .. }) {}
        let handshake = Handshake {
            version: PROTOCOL_VERSION,
            cluster: "zmesh".to_owned(),
            node: name.parse().unwrap(),
            incarnation: local,
            address: None,
            labels: Labels::new(),
            revision: 0,
            features: FEATURES,
        };
        raw.send_system(&System::Hello(handshake));
        loop {
            let envelope = raw.receive().await;
            assert_ne!(envelope.kind, Kind::Refuse, "{name}: {envelope:?}");
            if envelope.kind == Kind::Welcome {
                raw.remote = envelope.from;
                return raw;
            }
        }
    }

    /// Sends a request and waits for the reply.
    pub async fn request(
        &mut self,
        subject: &str,
        payload: &[u8],
    ) -> Result<Bytes, (ErrorCode, String)> {
        self.ping();
        self.requests += 1;
        let request = RequestId(self.requests);
        self.send(Kind::Request, request, subject, payload);
        loop {
            let envelope = self.receive().await;
            if envelope.kind == Kind::Tick {
                self.ticks.push(envelope.payload);
            } else if envelope.request == request {
                return if envelope.kind == Kind::Reply {
                    Ok(envelope.payload)
                } else {
                    let message = String::from_utf8_lossy(&envelope.payload).into_owned();
                    Err((ErrorCode::from_number(envelope.code), message))
                };
            }
        }
    }

    /// Sends a tick.
    pub fn tick(&mut self, subject: &str, payload: &[u8]) {
        self.ping();
        self.send(Kind::Tick, RequestId::NONE, subject, payload);
    }

    /// Waits until at least `ticks` ticks have arrived.
    pub async fn hear(&mut self, ticks: usize) {
        while self.ticks.len() < ticks {
            self.ping();
            let envelope = self.receive().await;
            if envelope.kind == Kind::Tick {
                self.ticks.push(envelope.payload);
            }
        }
    }

    /// Sends a heartbeat.
    fn ping(&mut self) {
        self.send_system(&System::Ping(Ping {
            number: u64::from(self.sequence) + 1,
            revision: 0,
            ticks: 0,
        }));
    }

    fn send_system(&mut self, message: &System) {
        let (kind, payload) = message.encode();
        self.send_envelope(
            kind,
            Format::MessagePack,
            RequestId::NONE,
            Subject::default(),
            payload.into(),
        );
    }

    fn send(&mut self, kind: Kind, request: RequestId, subject: &str, payload: &[u8]) {
        let subject = Subject::new(subject).unwrap();
        self.send_envelope(kind, Format::Raw, request, subject, Bytes::copy_from_slice(payload));
    }

    fn send_envelope(
        &mut self,
        kind: Kind,
        format: Format,
        request: RequestId,
        subject: Subject,
        payload: Bytes,
    ) {
        let envelope = Envelope {
            kind,
            format,
            code: 0,
            sequence: self.sequence,
            request,
            from: self.local,
            to: self.remote,
            time_left: kind.is_addressed().then_some(DEADLINE),
            sent_ms: 0,
            subject,
            payload,
        };
        self.sequence += 1;
        self.transport.send(Route::Upstream(LINK), &envelope.encode()).unwrap();
    }

    async fn receive(&mut self) -> Envelope {
        loop {
            if let Some(bytes) = self.received.pop_front() {
                return Envelope::decode(&bytes, &Limits::default()).unwrap();
            }
            if let Event::Message { message, .. } = self.event().await {
                self.received.extend(Envelopes::new(message));
            }
        }
    }

    async fn event(&mut self) -> Event {
        let event = poll_fn(|cx| self.transport.poll_event(cx));
        tokio::time::timeout(DEADLINE, event).await.expect("a transport event arrives")
    }
}

/// A number that distinguishes the raw peers of one process.
fn peer_number() -> u16 {
    use std::sync::atomic::{AtomicU16, Ordering};
    static PEERS: AtomicU16 = AtomicU16::new(1);
    PEERS.fetch_add(1, Ordering::Relaxed)
}
