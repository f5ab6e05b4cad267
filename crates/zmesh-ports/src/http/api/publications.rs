//! Handlers for publish/subscribe.

use hyper::{Method, Response, StatusCode};
use serde_json::json;
use zmesh_base::erased;
use zmesh_protocol::json::Coding;
use zmesh_protocol::payload::Format;

use super::events::{self, EventSender, event, last_event_id};
use super::topics::start_position;
use crate::error::Effect;
use crate::http::input::{self, HttpPayload};
use crate::http::mesh::Mesh;
use crate::http::output::Writer;
use crate::http::problem::HttpProblem;
use crate::http::request::{Request, decode_text};
use crate::http::response::{self, Body};
use crate::log::Topic;
use crate::publish::{History, Loss, Message, Subscribe, SubscribeError, Subscription};

/// The event id of messages that are not stored in a topic. A client that reconnects with this id
/// may have missed messages.
const LIVE: &str = "live";

/// Publishes to a subject, or subscribes to a subject pattern.
#[erased]
pub(super) async fn subject(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, HttpProblem> {
    match request.method {
        Method::POST => publish(mesh, request, &decode_text(subject)?).await,
        _ => subscribe(mesh, request, &decode_text(subject)?).await,
    }
}

async fn publish(
    mesh: &Mesh,
    request: &Request,
    subject: &str,
) -> Result<Response<Body>, HttpProblem> {
    let node = mesh.node.with_headers(request.forwarded_headers()?);
    let mut message = match input::payload(request)? {
        HttpPayload::Json(value) => node.publish(subject, &value),
        HttpPayload::Raw(bytes) => node.publish_raw(subject, bytes),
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
) -> Result<Response<Body>, HttpProblem> {
    let parameters = request.query()?;
    // All clients of this gateway publish as this node, and must receive each other's messages.
    let subscribe = mesh.node.subscribe(pattern).echo();
    let resumed = last_event_id(request);
    match (parameters.get("group")?, parameters.get("topic")?, parameters.get("from")?) {
        (group, None, None) => {
            let messages =
                group.into_iter().fold(subscribe, Subscribe::group).await.map_err(refused)?;
            let is_reconnect = resumed.is_some();
            events::respond(mesh, &mesh.streams, request, async move |out| {
                if !is_reconnect || out.report("missed", &json!({ "count": null })).await {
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
        _ => Err(HttpProblem::invalid("\"from\" requires \"topic\", and \"group\" excludes both")),
    }
}

#[erased]
async fn follow(
    mut messages: Subscription,
    topic: Option<Topic>,
    mut id: String,
    out: EventSender,
) {
    while out.heartbeat(&id).await {
        while let Some(next) = out.wait(messages.next()).await {
            let continues = match next {
                Ok(Some(message)) => {
                    if let Some((topic, next)) = topic.as_ref().zip(message.offset.map(|it| it + 1))
                    {
                        id = topic
                            .bookmark(next)
                            .map_or_else(|| next.to_string(), |it| it.to_string());
                    }
                    out.send(|writer| event(writer, Some(&id), |it| write(it, message))).await
                }
                Ok(None) => return,
                Err(loss) if loss.is_possible_gap() => {
                    out.report("missed", &json!({ "count": null })).await
                }
                Err(Loss::Missed { count, .. } | Loss::Removed { count }) => {
                    out.report("missed", &json!({ "count": count })).await
                }
                // Keep the stream open after a transient error.
                Err(Loss::Log(error)) if error.is_retryable() => {
                    out.back_off().await;
                    break;
                }
                Err(loss) => {
                    return out
                        .fail(&HttpProblem::new(loss.code(), Effect::None, loss.to_string()))
                        .await;
                }
            };
            if !continues {
                return;
            }
        }
    }
}

/// Writes a message as [`Message::to_json`] describes it.
fn write(writer: &mut Writer<'_>, mut message: Message) {
    let payload = std::mem::take(&mut message.payload);
    let format = std::mem::replace(&mut message.format, Format::Raw);
    let mut fields = message.to_json();
    if format == Format::Raw {
        return writer.valued(fields, &payload);
    }
    fields["encoding"] = "message-pack".into();
    let value = |writer: &mut Writer<'_>| writer.payload(format, &payload);
    if let Err(refusal) = writer.attempt(|writer| writer.object(&fields, "value", value)) {
        fields["error"] = refusal.to_string().into();
        writer.valued_in(Some(Coding::Base64), fields, &payload);
    }
}

fn refused(error: SubscribeError) -> HttpProblem {
    HttpProblem::new(error.code(), Effect::None, error.to_string())
}
