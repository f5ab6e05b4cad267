//! Dispatches each route to its handler.

use hyper::{Response, StatusCode};
use zmesh_base::erased;

use super::health::{self, Health};
use super::mesh::{Mesh, RouteMetrics};
use super::metrics::{Format, metrics};
use super::page;
use super::problem::HttpProblem;
use super::request::{Request, preferred};
use super::response::{self, Body};
use super::routes::{HttpRoute, contract};

mod conditional;
mod dead_letters;
mod decoding;
mod dot_names;
pub(super) mod events;
mod groups;
mod idempotency;
mod jobs;
mod keys;
mod leases;
mod messages;
mod mirrors;
mod monitor;
mod nats;
mod outbox;
mod policy;
mod publications;
mod queues;
mod scheduled;
mod status;
mod topics;
mod tree;
mod ttl;
mod watches;
mod whoami;

/// The OpenAPI description of every route, for client generators.
const OPENAPI: &str = include_str!("openapi.json");

/// Handles a request that meets the [contract] of its route.
#[erased]
pub(super) async fn handle(
    mesh: &Mesh,
    traffic: &RouteMetrics,
    route: HttpRoute<'_>,
    request: &Request,
) -> Result<Response<Body>, HttpProblem> {
    contract::check(route, request)?;
    dot_names::check(mesh, request).await?;
    let result = match route {
        HttpRoute::Access => policy::describe(mesh, request),
        HttpRoute::Call { subject } => messages::call(mesh, request, subject).await,
        HttpRoute::DeadLetter { topic, group, offset } => {
            dead_letters::one(mesh, request, groups::named(mesh, topic, group)?, offset).await
        }
        HttpRoute::DeadLetters { topic, group } => {
            dead_letters::many(mesh, request, groups::named(mesh, topic, group)?).await
        }
        HttpRoute::Deliveries { topic, group } => {
            groups::fetch(mesh, request, groups::named(mesh, topic, group)?).await
        }
        HttpRoute::Delivery { topic, group, delivery } => {
            groups::settle(request, groups::named(mesh, topic, group)?, delivery).await
        }
        HttpRoute::Group { topic, group } => {
            groups::one(request, groups::named(mesh, topic, group)?).await
        }
        HttpRoute::Feed { name } => outbox::feed(mesh, request, name).await,
        HttpRoute::Feeds => outbox::feeds(mesh).await,
        HttpRoute::Outbox => outbox::backlogs(mesh).await,
        HttpRoute::OutboxTopic { topic } => outbox::pending(mesh, request, topic).await,
        HttpRoute::Job { topic, id } => jobs::result(mesh, request, topic, id).await,
        HttpRoute::Jobs { topic } => jobs::enqueue(mesh, request, topic).await,
        HttpRoute::PeriodicJob { topic, name } => jobs::periodic(mesh, request, topic, name).await,
        HttpRoute::PeriodicJobs { topic } => jobs::list_periodic(mesh, topic).await,
        HttpRoute::Key { key } => keys::one(mesh, request, key).await,
        HttpRoute::Keys => keys::list(mesh, request).await,
        HttpRoute::Lease { lease } => leases::one(mesh, request, lease).await,
        HttpRoute::Leases => leases::grant(mesh, request).await,
        HttpRoute::Lock { name } => leases::lock(mesh, request, name).await,
        HttpRoute::Livez => Ok(probe(request, &health::live(&mesh.status().await))),
        HttpRoute::Readyz => Ok(readiness(mesh, request).await),
        HttpRoute::OpenApi => Ok(response::buffered(StatusCode::OK, response::JSON, OPENAPI)),
        HttpRoute::Console => page::respond(page::INDEX),
        HttpRoute::ConsoleFile { path } => page::respond(path),
        HttpRoute::Mirrors => mirrors::list(mesh).await,
        HttpRoute::Promotion => mirrors::promote(mesh, request).await,
        HttpRoute::Queue { topic } => topics::queue(mesh, request, topic).await,
        HttpRoute::QueuedJob { queue, id } => queues::job(mesh, request, queue, id).await,
        HttpRoute::QueuedJobs { queue } => queues::jobs(mesh, request, queue).await,
        HttpRoute::JobQueue { queue } => queues::one(mesh, queue).await,
        HttpRoute::Queues => queues::list(mesh).await,
        HttpRoute::MonitorHistory => monitor::history(mesh, request),
        HttpRoute::MonitorLinks => monitor::links(mesh, request).await,
        HttpRoute::MonitorNodes => monitor::nodes(mesh, request).await,
        HttpRoute::MonitorRules => Ok(monitor::rules()),
        HttpRoute::MonitorTopics => monitor::topics(mesh, request).await,
        HttpRoute::NatsHealth => nats::health(mesh, request).await,
        HttpRoute::NatsServer => nats::server(mesh),
        HttpRoute::NatsStreams => nats::streams(mesh, request).await,
        HttpRoute::Publications { subject } => publications::subject(mesh, request, subject).await,
        HttpRoute::Record { topic, offset } => topics::record(mesh, request, topic, offset).await,
        HttpRoute::Records { topic } => topics::records(mesh, request, topic).await,
        HttpRoute::Request { subject } => messages::request(mesh, request, subject).await,
        HttpRoute::Schedule { topic } => scheduled::list(mesh, request, topic).await,
        HttpRoute::Scheduled { topic, id } => scheduled::cancel(mesh, topic, id).await,
        HttpRoute::Status => status::status(mesh, request).await,
        HttpRoute::Tick { subject } => messages::tick(mesh, request, subject),
        HttpRoute::Topic { topic } => topics::one(mesh, topic).await,
        HttpRoute::Topics => topics::list(mesh, request).await,
        HttpRoute::Transactions => keys::transaction(mesh, request).await,
        HttpRoute::Tree => tree::list(mesh, request).await,
        HttpRoute::Ttl { key } => ttl::one(mesh, request, key).await,
        HttpRoute::Whoami => whoami::describe(request),
        HttpRoute::Metrics => {
            let format = Format::accepted(&request.headers);
            let text = metrics(mesh, traffic, format).await;
            Ok(response::buffered(StatusCode::OK, format.kind(), text))
        }
    };
    result.map_err(|problem| idempotency::advise(request, problem))
}

async fn readiness(mesh: &Mesh, request: &Request) -> Response<Body> {
    let usage = mesh.local_usage().await;
    let overview = mesh.overview().await;
    probe(request, &health::ready(&overview, usage.as_ref()))
}

/// Responds to a health probe. The status code carries the result and the body the reasons.
fn probe(request: &Request, health: &Health) -> Response<Body> {
    let status = if health.ok { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    if preferred(&request.headers, &[response::JSON]).is_some() {
        response::json(status, health)
    } else {
        response::buffered(status, "text/plain; charset=utf-8", health.to_text())
    }
}
