//! Dispatches each route to its handler.

use hyper::{Response, StatusCode};

use super::contract;
use super::health::{self, Health};
use super::mesh::{Mesh, Traffic};
use super::metrics::{Format, metrics};
use super::page;
use super::problem::Problem;
use super::request::{Request, preferred};
use super::response::{self, Body};
use super::routes::Route;

mod conditional;
mod dead_letters;
pub(super) mod events;
mod groups;
mod idempotency;
mod keys;
mod leases;
mod messages;
mod monitor;
mod outbox;
mod publications;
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
pub(super) async fn handle(
    mesh: &Mesh,
    traffic: &Traffic,
    route: Route<'_>,
    request: &Request,
) -> Result<Response<Body>, Problem> {
    contract::check(route, request)?;
    let result = match route {
        Route::Call { subject } => messages::call(mesh, request, subject).await,
        Route::DeadLetter { topic, group, offset } => {
            dead_letters::one(mesh, request, groups::named(mesh, topic, group)?, offset).await
        }
        Route::DeadLetters { topic, group } => {
            dead_letters::many(mesh, request, groups::named(mesh, topic, group)?).await
        }
        Route::Deliveries { topic, group } => {
            groups::fetch(mesh, request, groups::named(mesh, topic, group)?).await
        }
        Route::Delivery { topic, group, delivery } => {
            groups::settle(request, groups::named(mesh, topic, group)?, delivery).await
        }
        Route::Group { topic, group } => {
            groups::one(request, groups::named(mesh, topic, group)?).await
        }
        Route::Feed { name } => outbox::feed(mesh, request, name).await,
        Route::Feeds => outbox::feeds(mesh).await,
        Route::Outbox => outbox::backlogs(mesh).await,
        Route::OutboxTopic { topic } => outbox::pending(mesh, request, topic).await,
        Route::Key { key } => keys::one(mesh, request, key).await,
        Route::Keys => keys::list(mesh, request).await,
        Route::Lease { lease } => leases::one(mesh, request, lease).await,
        Route::Leases => leases::grant(mesh, request).await,
        Route::Lock { name } => leases::lock(mesh, request, name).await,
        Route::Livez => Ok(probe(request, &health::live(&mesh.status().await))),
        Route::Readyz => {
            let (status, usage) = (mesh.status().await, mesh.local_usage().await);
            Ok(probe(request, &health::ready(&status, usage.as_ref())))
        }
        Route::OpenApi => Ok(response::buffered(StatusCode::OK, response::JSON, OPENAPI)),
        Route::Console => page::respond(page::INDEX),
        Route::ConsoleFile { path } => page::respond(path),
        Route::MonitorHistory => monitor::history(mesh, request),
        Route::MonitorNodes => monitor::nodes(mesh, request).await,
        Route::MonitorRules => Ok(monitor::rules()),
        Route::MonitorTopics => monitor::topics(mesh, request).await,
        Route::Publications { subject } => publications::subject(mesh, request, subject).await,
        Route::Record { topic, offset } => topics::record(mesh, request, topic, offset).await,
        Route::Records { topic } => topics::records(mesh, request, topic).await,
        Route::Request { subject } => messages::request(mesh, request, subject).await,
        Route::Schedule { topic } => scheduled::list(mesh, request, topic).await,
        Route::Scheduled { topic, id } => scheduled::cancel(mesh, topic, id).await,
        Route::Status => status::status(mesh, request).await,
        Route::Tick { subject } => messages::tick(mesh, request, subject),
        Route::Topic { topic } => topics::one(mesh, topic).await,
        Route::Topics => topics::list(mesh, request).await,
        Route::Transactions => keys::transaction(mesh, request).await,
        Route::Tree => tree::list(mesh, request).await,
        Route::Ttl { key } => ttl::one(mesh, request, key).await,
        Route::Whoami => whoami::describe(request),
        Route::Metrics => {
            let format = Format::accepted(&request.headers);
            let text = metrics(mesh, traffic, format).await;
            Ok(response::buffered(StatusCode::OK, format.kind(), text))
        }
    };
    result.map_err(|problem| idempotency::advise(request, problem))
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
