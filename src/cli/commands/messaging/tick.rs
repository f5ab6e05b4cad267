//! `zmesh tick`: sends a one-way message to one node, to any matching node, or to all matching
//! nodes.

use std::sync::Arc;

use serde_json::json;
use zmesh::{Effect, TickError};

use super::recipients::{self, Outcomes};
use super::request::{MessageArgs, OutgoingPayload};
use crate::cli::connect::client::Client;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Arguments of `zmesh tick`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    message: MessageArgs,
    #[command(flatten)]
    connect: Connect,
}

/// Sends the tick, and prints the nodes that it was sent to, also if others were missed. Success
/// means that it was handed to the network, not that it arrived.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let payload = args.message.content.payload()?;
    let client = Client::connect(&args.connect).await?;
    let outcomes = send(&args.message, payload, &client).await;
    // Stopping the node flushes its queues.
    client.close().await;
    let outcomes = outcomes?;
    let sent = outcomes.iter().filter(|(_, outcome)| matches!(outcome, Ok(Ok(()))));
    let sent: Vec<&str> = sent.map(|(node, _)| node.as_str()).collect();
    if !sent.is_empty() {
        if context.out.is_json() {
            context.out.json(&json!({ "sent": sent }))?
        } else {
            context.out.text(&format!("sent to {}", sent.join(", ")))?
        }
    }
    if let Some(error) = outcomes.values().flatten().find_map(|sent| sent.as_ref().err()) {
        // The exit code must not claim that nothing was changed.
        let effect = if sent.is_empty() { error.code().effect() } else { Effect::Unknown };
        return Err(Failure::from_code(error.code(), effect, error));
    }
    recipients::missed(&outcomes).map_or(Ok(()), Err)
}

async fn send(
    message: &MessageArgs,
    payload: OutgoingPayload,
    client: &Client,
) -> Result<Outcomes<Result<(), TickError>>, Failure> {
    let shared =
        Arc::new((message.content.sender(client)?, message.content.subject.clone(), payload));
    let tick = move |node, _within| {
        let (sender, subject, payload) = &*shared;
        std::future::ready(match payload {
            OutgoingPayload::MessagePack(value) => sender.tick(node, subject, value),
            OutgoingPayload::Raw(bytes) => sender.tick_raw(node, subject, bytes.clone()),
        })
    };
    message.recipients.send(client, tick).await
}
