//! Handlers for publish/subscribe.

use hyper::{Method, Response, StatusCode};
use serde_json::json;

use super::events::{self, EventSender, event, last_event_id, named};
use super::messages::payload;
use super::topics::start_position;
use crate::error::Effect;
use crate::gateway::mesh::Mesh;
use crate::gateway::problem::Problem;
use crate::gateway::request::{Request, decode_text};
use crate::gateway::response::{self, Body};
use crate::log::Topic;
use crate::publish::{History, Loss, Subscribe, SubscribeError, Subscription};

/// The queue limit per client, in messages and in bytes. Beyond it, the oldest messages are
/// dropped.
const QUEUED_MAX: (usize, usize) = (1_000, 256 << 10);
/// The event id of messages that are not stored in a topic. A client that reconnects with this id
/// may have missed messages.
const LIVE: &str = "live";

/// Publishes to a subject, or subscribes to a subject pattern.
pub(super) async fn subject(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, Problem> {
    match request.method {
        Method::POST => publish(mesh, request, &decode_text(subject)?).await,
        _ => subscribe(mesh, request, &decode_text(subject)?).await,
    }
}

async fn publish(mesh: &Mesh, request: &Request, subject: &str) -> Result<Response<Body>, Problem> {
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let mut message = match request.is_bytes() {
        true => node.publish_raw(subject, request.body.clone()),
        false => node.publish(subject, &payload(request)?),
    };
    if let Some(topic) = request.query()?.get("topic")? {
        message = message.keep(&mesh.log.topic(topic));
    }
    Ok(response::json(StatusCode::OK, &json!({ "subscribers": message.await? })))
}

async fn subscribe(
    mesh: &Mesh,
    request: &Request,
    pattern: &str,
) -> Result<Response<Body>, Problem> {
    let parameters = request.query()?;
    // All clients of this gateway publish as this node, and must receive each other's messages.
    let subscribe = mesh.node.subscribe(pattern).echo();
    let resumed = last_event_id(request);
    match (parameters.get("group")?, parameters.get("topic")?, parameters.get("from")?) {
        (group, None, None) => {
            let subscribe = subscribe.queue(QUEUED_MAX.0, QUEUED_MAX.1);
            let messages =
                group.into_iter().fold(subscribe, Subscribe::group).await.map_err(refused)?;
            let is_reconnect = resumed.is_some();
            events::respond(mesh, &mesh.streams, request, async move |out| {
                if !is_reconnect || out.put(named("missed", &json!({ "count": null }))).await {
                    follow(messages, None, LIVE.to_owned(), out).await;
                }
            })
        }
        (None, Some(topic), from) => {
            let topic = mesh.log.topic(topic);
            let (history, id) = match resumed.or(from).unwrap_or("end") {
                "latest" => (History::Latest, "latest".to_owned()),
                from => match start_position(&topic, from).await? {
                    Some(begin) => (History::Offset(begin.offset()), begin.to_string()),
                    None => (History::First, "0".to_owned()),
                },
            };
            let messages = subscribe.history(&topic, history).await.map_err(refused)?;
            events::respond(mesh, &mesh.tails, request, |out| {
                follow(messages, Some(topic), id, out)
            })
        }
        _ => Err(Problem::invalid("\"from\" requires \"topic\", and \"group\" excludes both")),
    }
}

async fn follow(
    mut messages: Subscription,
    topic: Option<Topic>,
    mut id: String,
    out: EventSender,
) {
    while out.heartbeat(&id).await {
        while let Some(next) = out.wait(messages.next()).await {
            let text = match next {
                Ok(Some(message)) => {
                    if let Some((topic, next)) = topic.as_ref().zip(message.offset.map(|it| it + 1))
                    {
                        id = topic
                            .bookmark(next)
                            .map_or_else(|| next.to_string(), |it| it.to_string());
                    }
                    event(Some(&id), message.to_json())
                }
                Ok(None) => return,
                Err(loss) if loss.is_possible_gap() => named("missed", &json!({ "count": null })),
                Err(Loss::Missed { count, .. } | Loss::Removed { count }) => {
                    named("missed", &json!({ "count": count }))
                }
                // Keep the stream open after a transient error.
                Err(Loss::Log(error)) if error.is_retryable() => {
                    out.back_off().await;
                    break;
                }
                Err(loss) => {
                    return out
                        .fail(&Problem::new(loss.code(), Effect::None, loss.to_string()))
                        .await;
                }
            };
            if !out.put(text).await {
                return;
            }
        }
    }
}

fn refused(error: SubscribeError) -> Problem {
    Problem::new(error.code(), Effect::None, error.to_string())
}
