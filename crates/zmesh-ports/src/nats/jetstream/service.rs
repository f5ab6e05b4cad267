//! Shell: JetStream as the sessions of a port see it: which messages it takes, and where they go.

use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{sleep, timeout_at};
use zmesh_mesh::internals::*;
use zmesh_server::internals::*;

use super::announcements::AnnouncementHandler;
use super::api::ApiCall;
use super::appender::StreamAppender;
use super::backend::PAGE_BYTES;
use super::catalog::{KnownStream, StreamCatalog};
use super::descriptions::StreamDescriber;
use super::dispatcher::{DispatcherInput, ReceivedAck};
use super::dispatchers::ConsumerDispatchers;
use super::monitoring::StreamMonitor;
use super::pull::PullRequest;
use super::reads::StreamReads;
use super::replication::ReplicationCache;
use super::requester::{StreamRequester, StreamUser};
use super::route::{ApiPath, ApiRoute};
use super::stored::{StreamMessage, status};
use super::workload::ClientWorkload;
use super::{acks, due_work, json, names};
use crate::access::{Identity, Rights, Verb};
use crate::host::Host;
use crate::log::ValidName;
use crate::nats::decoder::Message;
use crate::nats::router::Router;
use crate::nats::subscriptions::ClientId;
use crate::port::nats_reports::{StreamsReport, StreamsRequest};
use crate::time::Time;

/// For how long after its start a port holds messages back until it knows the streams.
const START_TIMEOUT: Duration = Duration::from_secs(2);
const START_CHECK_INTERVAL: Duration = Duration::from_millis(5);

/// The memory of a queued message, and that of a request whose task waits, apart from their texts.
const MESSAGE_BYTES: usize = 512;
const CALL_BYTES: usize = 2 << 10;

pub(in crate::nats) struct JetStream {
    catalog: Arc<StreamCatalog>,
    appender: Arc<StreamAppender>,
    dispatchers: Arc<ConsumerDispatchers>,
    describer: Arc<StreamDescriber>,
    monitor: StreamMonitor,
    reads: Arc<StreamReads>,
    calls: Arc<StreamReads>,
    started: Time,
}

/// What takes a message.
pub(in crate::nats) struct StreamDestination<'a>(StreamTaker<'a>);

enum StreamTaker<'a> {
    Api(ApiRoute<'a>),
    Stream(Arc<KnownStream>),
}

impl JetStream {
    pub(in crate::nats) fn new(
        router: Arc<Router>,
        host: Option<&Host>,
        payload_max: usize,
    ) -> Self {
        let (_, log) = Host::clients(host, &router.node);
        let reads =
            Arc::new(StreamReads::new(router.node.budget(), payload_max.max(PAGE_BYTES as usize)));
        let calls = Arc::new(StreamReads::of_calls(router.node.budget()));
        let catalog = Arc::new(StreamCatalog::new(log));
        let started = router.node.clock().now();
        let appender = Arc::new(StreamAppender::new(Arc::clone(&router), Arc::clone(&catalog)));
        let dispatchers = Arc::new(ConsumerDispatchers::new(Arc::clone(&appender)));
        let replication = ReplicationCache::new(&router.node, host);
        let describer = Arc::new(StreamDescriber {
            router,
            dispatchers: Arc::clone(&dispatchers),
            replication,
        });
        let monitor = StreamMonitor::new(Arc::clone(&catalog), Arc::clone(&describer));
        Self { catalog, appender, dispatchers, describer, monitor, reads, calls, started }
    }

    /// Reports the streams that a client of the HTTP gateway may know of.
    pub(in crate::nats) async fn report(
        &self,
        identity: &Identity,
        request: StreamsRequest,
    ) -> Result<StreamsReport, String> {
        let rights = self.appender.router.node.access().policy().rights(identity);
        self.monitor.report(identity, &rights, request).await.map_err(|it| it.description.into())
    }

    /// Does the work that no client asks for, until the port stops.
    pub(in crate::nats) async fn run(&self) {
        let log = self.catalog.start().await;
        let _handler = AnnouncementHandler::start(&self.appender.router.node, &self.catalog);
        tokio::join!(
            self.dispatchers.bind_subscribers(),
            due_work::run(&self.appender.router, &self.catalog, log)
        );
    }

    /// Whether the mesh is known to have a log.
    pub(in crate::nats) fn is_enabled(&self) -> bool {
        self.catalog.log().is_some()
    }

    /// Waits until a port that has just started knows the streams, if the node is linked to a log.
    pub(in crate::nats) async fn learn_streams(&self) {
        if !self.is_enabled() {
            tokio::select! {
                biased;
                _ = self.catalog.find_log() => {}
                () = ready(()) => {}
            }
        }
        let loading = async {
            while !self.catalog.is_loaded() {
                sleep(START_CHECK_INTERVAL).await;
                self.refresh().await;
            }
        };
        let deadline = self.appender.router.node.clock().instant(self.started + START_TIMEOUT);
        let _late = timeout_at(deadline, loading).await;
    }

    /// Learns of the streams that were just created at other ports, as far as the log is available.
    pub(in crate::nats) async fn refresh(&self) {
        self.catalog.try_refresh().await;
    }

    /// Ends the pull requests of a client whose port stops, so that it repeats them at another.
    pub(in crate::nats) async fn dismiss(&self, client: ClientId) {
        self.dispatchers.dismiss(client).await;
    }

    /// Returns what takes the messages of a subject.
    #[inline]
    pub(in crate::nats) fn destination<'a>(
        &self,
        subject: &'a [u8],
    ) -> Option<StreamDestination<'a>> {
        let taker = match ApiRoute::parse(subject) {
            Some(route) if self.is_enabled() => StreamTaker::Api(route),
            None if self.catalog.has_streams() => {
                StreamTaker::Stream(self.catalog.capturing(subject)?)
            }
            Some(_) | None => return None,
        };
        Some(StreamDestination(taker))
    }

    pub(in crate::nats) fn user(
        &self,
        client: ClientId,
        identity: Identity,
        rights: Rights,
    ) -> Option<Arc<StreamUser>> {
        let router = Arc::clone(&self.appender.router);
        let log = self.catalog.log()?.on_behalf_of(&identity);
        Some(Arc::new(StreamUser { router, client, identity, rights, log }))
    }

    /// Starts the work for a message.
    pub(in crate::nats) fn take(
        &self,
        destination: StreamDestination<'_>,
        message: &Message<'_>,
        requester: StreamRequester,
        workload: &mut ClientWorkload,
    ) {
        match destination.0 {
            StreamTaker::Api(route @ ApiRoute::Ack(acks::AckSubject { stream, consumer, .. }))
            | StreamTaker::Api(
                route @ (ApiRoute::FlowControl(ApiPath { stream, consumer, .. })
                | ApiRoute::Pull(ApiPath { stream, consumer, .. })),
            ) => {
                let Some((topic, group)) = names::to_native(stream).zip(names::to_native(consumer))
                else {
                    return requester.no_responders(message.subject);
                };
                let dispatchers = Arc::clone(&self.dispatchers);
                let user = Arc::clone(&requester.user);
                ConsumerAddress { dispatchers, user, topic, group }
                    .take(route, message, requester, workload);
            }
            StreamTaker::Api(
                ApiRoute::Call(..) | ApiRoute::DirectGet { .. } | ApiRoute::Unsupported(_),
            ) => self.call(message, requester, workload),
            StreamTaker::Stream(stream) => {
                let ticket = workload.ticket(requester.memory.bytes());
                self.appender.append(stream, StreamMessage::copy_of(message), requester, ticket);
            }
        }
    }

    /// Answers a request, after the client's earlier publications and acknowledgements.
    fn call(
        &self,
        message: &Message<'_>,
        requester: StreamRequester,
        workload: &mut ClientWorkload,
    ) {
        let turn = workload.ticket_in_turn(requester.memory.bytes());
        let request = StreamMessage::copy_of(message);
        let appender = Arc::clone(&self.appender);
        let describer = Arc::clone(&self.describer);
        let reads = Arc::clone(&self.reads);
        let calls = Arc::clone(&self.calls);
        let task = async move {
            let call = ApiCall {
                appender: &appender,
                describer: &describer,
                reads: &reads,
                calls: &calls,
                requester: &requester,
                request: &request,
            };
            call.answer(turn).await;
        };
        debug_assert!(size_of_val(&task) <= CALL_BYTES - MESSAGE_BYTES, "{}", size_of_val(&task));
        tokio::spawn(task);
    }
}

impl StreamDestination<'_> {
    /// The topic that stores the message, unless it is for the API.
    pub(in crate::nats) fn topic(&self) -> Option<&[u8]> {
        match &self.0 {
            StreamTaker::Api(_) => None,
            StreamTaker::Stream(stream) => Some(&stream.topic),
        }
    }

    pub(in crate::nats) fn is_pull(&self) -> bool {
        matches!(self.0, StreamTaker::Api(ApiRoute::Pull(_)))
    }

    /// The memory that a message needs until it is done.
    pub(in crate::nats) fn memory_of(&self, message: &Message<'_>) -> usize {
        let is_queued = matches!(
            self.0,
            StreamTaker::Api(ApiRoute::Ack(_) | ApiRoute::Pull(_)) | StreamTaker::Stream(_)
        );
        let Message { subject, reply, headers, payload } = *message;
        subject.len()
            + reply.len()
            + headers.len()
            + payload.len()
            + if is_queued { MESSAGE_BYTES } else { CALL_BYTES + json::tree_bytes(payload) }
    }
}

/// The way to a user's dispatcher of a consumer.
struct ConsumerAddress {
    dispatchers: Arc<ConsumerDispatchers>,
    user: Arc<StreamUser>,
    topic: ValidName,
    group: ValidName,
}

impl ConsumerAddress {
    fn take(
        self,
        route: ApiRoute<'_>,
        message: &Message<'_>,
        requester: StreamRequester,
        workload: &mut ClientWorkload,
    ) {
        if let ApiRoute::Ack(subject) = route {
            let ticket = workload.ticket(requester.memory.bytes());
            let ack = ReceivedAck {
                delivery: subject.delivery,
                message: StreamMessage::copy_of(message),
                requester: None,
                _ticket: ticket,
            };
            let Some(request) = acks::next_request(message.payload) else {
                return self
                    .send(DispatcherInput::Ack(ReceivedAck { requester: Some(requester), ..ack }));
            };
            self.send(DispatcherInput::Ack(ack));
            self.pull(request, requester, workload);
        } else if let ApiRoute::FlowControl(path) = route {
            let ticket = workload.ticket(requester.memory.bytes());
            self.send(DispatcherInput::Flow(path.rest.parse().unwrap_or(0), ticket));
        } else {
            self.pull(message.payload, requester, workload);
        }
    }

    fn pull(self, text: &[u8], requester: StreamRequester, workload: &mut ClientWorkload) {
        if let Err(error) = self.user.require(Verb::Consume, &*self.topic) {
            return requester.send_status(&status(error.code, &error.description, &[]));
        }
        let bytes = requester.memory.bytes();
        match PullRequest::parse(text, self.user.router.node.clock().now()) {
            Err(status) => requester.send_status(&status),
            Ok(_) if requester.reply.is_empty() => {}
            // Only a request that does not wait could miss the client's earlier publications.
            Ok(request) if request.no_wait => {
                let turn = workload.ticket_in_turn(bytes);
                tokio::spawn(async move {
                    self.send(DispatcherInput::Pull(request, requester, turn.await))
                });
            }
            Ok(request) => {
                self.send(DispatcherInput::Pull(request, requester, workload.ticket(bytes)))
            }
        }
    }

    fn send(&self, input: DispatcherInput) {
        self.dispatchers.send(&self.topic, &self.group, &self.user.identity, input);
    }
}
