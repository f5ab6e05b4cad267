//! `zmesh subscribe`: prints the messages that match a subject pattern, until interrupted.

use std::time::Duration;

use serde_json::json;
use zmesh::Effect;
use zmesh::call::Format;
use zmesh::config::Period;
use zmesh::log::Log;
use zmesh::publish::{History, Loss, Message, OnSlow, SubscribeError, Subscription};
use zmesh_mesh::internals::*;
use zmesh_protocol::json::{to_json, try_to_json};

use crate::cli::connect::client::{Client, VISITOR_LABEL};
use crate::cli::output::Output;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context, interrupted};

/// Arguments of `zmesh subscribe`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Subject pattern: `*` matches one word, and a final `>` all remaining words, as in
    /// 'orders.>'.
    pattern: String,
    /// Join this queue group, whose subscribers share the messages.
    #[arg(long, value_name = "NAME")]
    group: Option<String>,
    /// What to do when the output cannot keep up with the messages.
    #[arg(long, value_name = "POLICY", default_value = "drop-oldest")]
    policy: SubscribePolicyArg,
    /// Maximum time a publisher is blocked with --policy block [default: 1s].
    #[arg(long, value_name = "DURATION")]
    wait: Option<Period>,
    /// Read the messages from this topic, to which `publish --keep` appends them.
    #[arg(long, value_name = "TOPIC", conflicts_with_all = ["group", "policy"])]
    topic: Option<String>,
    /// Start position in the topic: `first`, `latest` (the last message of each subject), `now`, or
    /// an offset.
    #[arg(long, value_name = "WHERE", default_value = "latest", value_parser = history)]
    from: History,
    /// Exit after this many messages.
    #[arg(long, value_name = "N")]
    count: Option<u64>,
    #[command(flatten)]
    connect: Connect,
}

#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum SubscribePolicyArg {
    /// Block publishers for up to --wait.
    Block,
    /// Drop the oldest messages.
    DropOldest,
    /// Keep only the latest message of each subject.
    KeepLatest,
    /// Exit with an error.
    Fail,
}

fn history(text: &str) -> Result<History, String> {
    match text {
        "first" => Ok(History::First),
        "latest" => Ok(History::Latest),
        "now" => Ok(History::Now),
        offset => offset
            .parse()
            .map(History::Offset)
            .map_err(|_| "must be `first`, `latest`, `now` or an offset".to_owned()),
    }
}

impl Args {
    fn on_slow(&self) -> OnSlow {
        match self.policy {
            SubscribePolicyArg::Block => {
                OnSlow::Block(self.wait.map_or(Duration::from_secs(1), |wait| wait.0))
            }
            SubscribePolicyArg::DropOldest => OnSlow::DropOldest,
            SubscribePolicyArg::KeepLatest => OnSlow::KeepLatest,
            SubscribePolicyArg::Fail => OnSlow::Fail,
        }
    }
}

/// Prints messages. The timeout applies to connecting; the subscription itself has none.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    // Remove the visitor label, so that publishers in other sites learn of this node.
    client.node.set_system_label(VISITOR_LABEL, None);
    let printed = tokio::select! {
        printed = print_all(args, &client, context.out) => printed,
        () = interrupted() => Ok(()),
    };
    client.close().await;
    printed
}

async fn print_all(args: &Args, client: &Client, out: Output) -> Result<(), Failure> {
    let subscribe = client.node.subscribe(&args.pattern).on_slow(args.on_slow());
    let subscribe = match &args.group {
        Some(group) => subscribe.group(group),
        None => subscribe,
    };
    let subscribe = match &args.topic {
        Some(topic) => subscribe.history(&Log::new(&client.node).topic(topic.clone()), args.from),
        None => subscribe,
    };
    let refused = |error: SubscribeError| Failure::from_code(error.code(), Effect::None, &error);
    let mut subscription = subscribe.await.map_err(refused)?;
    let mut left = args.count.unwrap_or(u64::MAX);
    while left > 0 {
        let Some(message) = next(&mut subscription, out).await? else { break };
        print(&message, out)?;
        left -= 1;
    }
    Ok(())
}

/// Returns the next message, reporting any messages lost before it.
async fn next(subscription: &mut Subscription, out: Output) -> Result<Option<Message>, Failure> {
    loop {
        match subscription.next().await {
            Ok(message) => return Ok(message),
            Err(Loss::Missed { from, count }) if out.is_json() => {
                out.json(&json!({ "missed": count, "from": from, "possible_gap": count == 0 }))?;
            }
            Err(loss @ (Loss::Missed { .. } | Loss::Removed { .. })) => tracing::warn!("{loss}"),
            // Keep the subscription open after a transient error.
            Err(Loss::Log(error)) if error.is_retryable() => {
                tracing::warn!(%error, "no response; retrying")
            }
            Err(Loss::Log(error)) => {
                return Err(Failure::from_code(error.code(), Effect::None, &error));
            }
            Err(loss @ Loss::Denied(_)) => {
                return Err(Failure::from_code(loss.code(), Effect::None, &loss));
            }
            Err(loss) => {
                return Err(Failure::from_code(loss.code(), Effect::None, &loss)
                    .next("use another --policy, or share the work: --group NAME"));
            }
        }
    }
}

/// Prints a message as one line. On a terminal, the subject and sender precede the value.
fn print(message: &Message, out: Output) -> Result<(), Failure> {
    let subject = message.subject();
    let from = &message.from;
    if out.is_json() {
        return out.json(&message.to_json());
    }
    let mut line =
        if out.is_terminal() { format!("{subject}  {from}  ").into_bytes() } else { Vec::new() };
    match message.format {
        Format::MessagePack => {
            let value = try_to_json(message.format, &message.payload).unwrap_or_else(|error| {
                tracing::warn!(%subject, %from, %error, "a message has no JSON form");
                to_json(message.format, &message.payload)
            });
            line.extend_from_slice(value.to_string().as_bytes());
        }
        Format::Raw => line.extend_from_slice(&message.payload),
    }
    line.push(b'\n');
    out.raw(&line)
}
