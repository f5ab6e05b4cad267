//! `zmesh request`: sends a request to one node, to any matching node, or to all matching nodes.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Value, json};
use zmesh::call::Format;
use zmesh::{ErrorCode, Node, RequestError, Undecoded};
use zmesh_base::text;
use zmesh_protocol::json::{self, InvalidJson, NoJsonForm, to_base64, to_json, try_to_json};

use super::recipients::{self, Outcomes, RecipientArgs};
use crate::cli::arguments::headers::HeaderArgs;
use crate::cli::connect::client::Client;
use crate::cli::input::standard_input;
use crate::cli::output::Output;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Arguments of `zmesh request`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    message: MessageArgs,
    #[command(flatten)]
    connect: Connect,
}

/// A message and its recipients, shared by requests and ticks.
#[derive(Debug, clap::Args)]
pub(crate) struct MessageArgs {
    #[command(flatten)]
    pub(crate) content: MessageContent,
    #[command(flatten)]
    pub(crate) recipients: RecipientArgs,
}

/// A subject, a payload and headers.
#[derive(Debug, clap::Args)]
pub(crate) struct MessageContent {
    /// Subject, such as math.sum.
    pub(crate) subject: String,
    /// JSON payload, sent as MessagePack [default: null]; `-` reads it from standard input.
    #[arg(allow_negative_numbers = true)]
    payload: Option<String>,
    /// Send the payload as raw bytes.
    #[arg(long)]
    raw: bool,
    #[command(flatten)]
    headers: HeaderArgs,
}

/// Parses the JSON that `what` names, and that `argument` has given. `alternative` says how to send
/// something other than JSON.
pub(crate) fn parse_json(
    text: &[u8],
    argument: Option<&str>,
    what: &str,
    alternative: &str,
) -> Result<Value, Failure> {
    let hint = if argument == Some("-") {
        "provide one JSON value"
    } else {
        r#"quote it for the shell, as in '{"a": 1}'"#
    };
    let malformed = |reason: String| {
        Failure::new(Exit::Usage, format!("{what} is not valid JSON: {reason}"))
            .next(format!("{hint}, or {alternative}"))
    };
    let text = text::decode(text).map_err(|error| malformed(error.to_string()))?;
    json::parse(text.as_bytes()).map_err(|error| {
        if error.is_inexact() {
            Failure::new(Exit::Usage, format!("{what} cannot be sent exactly: {error}"))
                .next(InvalidJson::ADVICE)
        } else {
            malformed(error.to_string())
        }
    })
}

/// A payload that can be sent.
#[derive(Clone, Debug)]
pub(crate) enum OutgoingPayload {
    MessagePack(Value),
    Raw(Bytes),
}

impl MessageContent {
    /// Reads and parses the payload. Called before connecting.
    pub(crate) fn payload(&self) -> Result<OutgoingPayload, Failure> {
        let text = match self.payload.as_deref() {
            Some("-") => standard_input()?,
            Some(text) => text.as_bytes().to_owned(),
            None if self.raw => Vec::new(),
            None => b"null".to_vec(),
        };
        if self.raw {
            return Ok(OutgoingPayload::Raw(text.into()));
        }
        parse_json(&text, self.payload.as_deref(), "the payload", "send bytes with --raw")
            .map(OutgoingPayload::MessagePack)
    }

    /// Returns a node handle that attaches the headers to its messages.
    pub(crate) fn sender(&self, client: &Client) -> Result<Node, Failure> {
        Ok(client.node.with_headers(self.headers.headers()?))
    }
}

/// Sends the request and prints the reply. With `--all`, prints one JSON line per node.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let payload = args.message.content.payload()?;
    let client = Client::connect(&args.connect).await?;
    let replies = send(&args.message, payload, &client).await;
    client.close().await;
    let replies = replies?;
    if args.message.recipients.all.is_some() {
        return print_all(replies, context.out);
    }
    replies.into_values().flatten().try_for_each(|reply| {
        let Undecoded { format, payload, .. } = reply?;
        print(format, &payload, context.out)
    })
}

type PeerReplies = Outcomes<Result<Undecoded, RequestError>>;

async fn send(
    message: &MessageArgs,
    payload: OutgoingPayload,
    client: &Client,
) -> Result<PeerReplies, Failure> {
    let shared =
        Arc::new((message.content.sender(client)?, message.content.subject.clone(), payload));
    let request = move |node, within| {
        let (sender, subject, payload) = &*shared;
        let request = match payload {
            OutgoingPayload::MessagePack(value) => {
                sender.request::<_, ()>(node, subject, value).undecoded()
            }
            OutgoingPayload::Raw(bytes) => {
                sender.request_raw(node, subject, bytes.clone()).undecoded()
            }
        };
        request.timeout(within).into_future()
    };
    message.recipients.send(client, request).await
}

/// Prints MessagePack as JSON, and raw bytes verbatim unless `--json` is given.
pub(crate) fn print(format: Format, payload: &[u8], out: Output) -> Result<(), Failure> {
    if format == Format::Raw && !out.is_json() {
        return out.bytes(payload);
    }
    match try_to_json(format, payload) {
        Ok(value) => out.json(&value),
        Err(error) => {
            // The request may not be repeatable, so its reply must not be lost.
            out.json(&to_json(format, payload))?;
            Err(no_json_form(&error))
        }
    }
}

/// The handler has run, so the exit code must not claim that nothing was changed.
fn no_json_form(error: &NoJsonForm) -> Failure {
    let message = format!("the request was handled, but its reply has no JSON form: {error}");
    Failure::coded(Exit::Unknown, ErrorCode::InvalidPayload, message)
        .next("decode the field `base64` of the output as MessagePack")
}

/// Prints one line per node, and returns the first error.
fn print_all(replies: PeerReplies, out: Output) -> Result<(), Failure> {
    let mut first = recipients::missed(&replies);
    for (node, reply) in replies {
        match reply {
            Err(missed) => {
                let message = format!("the request was not sent: {missed}");
                let error = json!({ "code": ErrorCode::NodeNotFound, "message": message });
                out.json(&json!({ "node": node, "error": error }))?;
            }
            Ok(Ok(reply)) => match try_to_json(reply.format, &reply.payload) {
                Ok(reply) => out.json(&json!({ "node": node, "reply": reply }))?,
                Err(cause) => {
                    let code = ErrorCode::InvalidPayload;
                    let message = cause.to_string();
                    let error = json!({ "code": code, "message": message });
                    let base64 = to_base64(&reply.payload);
                    out.json(&json!({ "node": node, "error": error, "base64": base64 }))?;
                    first.get_or_insert_with(|| no_json_form(&cause));
                }
            },
            Ok(Err(error)) => {
                let code = error.code();
                let message = error.to_string();
                out.json(&json!({ "node": node, "error": { "code": code, "message": message } }))?;
                first.get_or_insert_with(|| Failure::from(error));
            }
        }
    }
    first.map_or(Ok(()), Err)
}
