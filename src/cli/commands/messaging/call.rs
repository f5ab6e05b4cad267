//! `zmesh call`: sends a request to whichever node serves its subject.

use zmesh::RequestError;
use zmesh::call::{Calling, Format, Reply};

use super::request::{MessageContent, OutgoingPayload, print};
use crate::cli::connect::client::Client;
use crate::cli::output::Output;
use crate::cli::output::failure::Failure;
use crate::cli::{Connect, Context};

/// Arguments of `zmesh call`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    #[command(flatten)]
    content: MessageContent,
    /// The request may be handled twice: retry elsewhere if its server is lost or silent.
    #[arg(long)]
    idempotent: bool,
    /// Print a stream of replies, one per line; --timeout then applies to each.
    #[arg(long)]
    stream: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Sends the call and prints its replies.
pub(crate) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let payload = args.content.payload()?;
    let mut connect = args.connect.clone();
    // The replies of a stream are requests of its server.
    connect.access.needs_routes = args.stream;
    let client = Client::connect(&connect).await?;
    let printed = send(args, payload, &client, context.out).await;
    client.close().await;
    printed
}

async fn send(
    args: &Args,
    payload: OutgoingPayload,
    client: &Client,
    out: Output,
) -> Result<(), Failure> {
    let node = args.content.sender(client)?;
    let subject = &args.content.subject;
    let call = match payload {
        OutgoingPayload::MessagePack(value) => node.call::<_, ()>(subject, &value).undecoded(),
        OutgoingPayload::Raw(bytes) => node.call_raw(subject, Format::Raw, bytes),
    };
    let call = if args.idempotent { call.idempotent() } else { call };
    if args.stream {
        return print_stream(call.timeout(client.timeout()), out).await;
    }
    let reply = call.timeout(client.time_left()).await.map_err(failure)?;
    print(reply.format, &reply.payload, out)
}

async fn print_stream(call: Calling<Reply>, out: Output) -> Result<(), Failure> {
    let mut replies = call.stream().await.map_err(failure)?;
    while let Some(Reply { format, payload, .. }) = replies.next().await.map_err(failure)? {
        if format == Format::Raw && !out.is_json() {
            out.raw(&[&payload[..], b"\n"].concat())?
        } else {
            print(format, &payload, out)?
        }
    }
    Ok(())
}

fn failure(error: RequestError) -> Failure {
    if matches!(error, RequestError::NotServed { .. }) {
        Failure::from(error).next("check the subject, and that `zmesh peers` lists its server")
    } else {
        error.into()
    }
}
