//! `zmesh publish`: publishes one message to all subscribers of its subject.

use serde_json::json;
use zmesh::config::Period;
use zmesh::log::Log;
use zmesh::publish::PublishError;
use zmesh::{Effect, ErrorCode, NodeId};
use zmesh_node::__private::via_relay_if_needed;

use super::request::parse_json;
use crate::cli::arguments::headers::HeaderArgs;
use crate::cli::connect::client::Client;
use crate::cli::input::standard_input;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Arguments of `zmesh publish`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Subject, such as orders.eu.created.
    subject: String,
    /// Message, sent verbatim [default: empty]; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    value: Option<String>,
    /// Parse the message as JSON and send it as MessagePack, for subscribers that expect typed
    /// values.
    #[arg(long)]
    message_pack: bool,
    /// Also append the message to this topic, for later subscribers.
    #[arg(long, value_name = "TOPIC")]
    keep: Option<String>,
    /// Wait this long for subscribers that pause or are cut off, and fail if one does not confirm
    /// the message.
    #[arg(long, value_name = "DURATION")]
    flush: Option<Period>,
    #[command(flatten)]
    headers: HeaderArgs,
    #[command(flatten)]
    connect: Connect,
}

/// Publishes the message like any node, once the subscribers can be reached.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let value = match args.value.as_deref() {
        Some("-") => standard_input()?,
        value => value.unwrap_or_default().as_bytes().to_owned(),
    };
    let typed = if args.message_pack {
        Some(parse_json(&value, args.value.as_deref(), "the message", "omit --message-pack")?)
    } else {
        None
    };
    let headers = args.headers.headers()?;
    let client = Client::connect(&args.connect).await?;
    // Allow-list files may differ, so other nodes may refuse a key that the first one accepts.
    let is_known_to_all = client.node.keys().is_none() || args.connect.access.token.is_some();
    let reaches_all = is_known_to_all && client.reach_subscribers().await;
    let node = client.node.with_headers(headers);
    let message = match typed {
        Some(typed) => node.publish(&args.subject, &typed),
        None => node.publish_raw(&args.subject, value),
    };
    let message = match &args.keep {
        Some(topic) => {
            let log = Log::new(&client.node).with_timeout(client.time_left());
            message.keep(&log.topic(topic.clone()))
        }
        None => message,
    };
    let sent =
        if reaches_all { via_relay_if_needed(message) } else { message.via(&client.peer) }.await;
    let missing = match args.flush {
        Some(limit) => client.node.flush(limit.0).await,
        None => Vec::new(),
    };
    client.close().await;
    let sent = sent.map_err(failed)?;
    if !missing.is_empty() {
        return Err(unconfirmed(&missing));
    }
    if context.out.is_json() {
        return context.out.json(&json!({ "subscribers": sent }));
    }
    let plural = if sent == 1 { "" } else { "s" };
    context.out.text(&format!("sent to {sent} subscriber{plural}"))
}

fn unconfirmed(nodes: &[NodeId]) -> Failure {
    let nodes = Vec::from_iter(nodes.iter().map(NodeId::as_str)).join(", ");
    let message = format!("the message was published, but may not have reached {nodes}");
    let code = ErrorCode::RequestTimeout;
    Failure::coded(Exit::of(code, Effect::Unknown), code, message)
        .next("see `zmesh peers`; if you publish it again, the other subscribers get it twice")
}

fn failed(error: PublishError) -> Failure {
    if let PublishError::Via(error) = error {
        return error.into();
    }
    Failure::from_code(error.code(), error.effect(), &error)
}
