//! `zmesh log result`: waits for what a job returns.

use serde_json::json;
use zmesh::config::Period;
use zmesh::jobs::Error;
use zmesh_protocol::protocol::json::encoded;

use super::{Effect, LogFailure, LogSession};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Arguments of `zmesh log result`.
#[derive(Debug, clap::Args)]
#[command(
    after_long_help = "Exits with 1 if the job is a dead letter, and with 3 if it is unfinished."
)]
pub(crate) struct Args {
    /// Topic name.
    topic: String,
    /// The id that `zmesh log append --result` printed.
    id: String,
    /// How long to wait for the job; 0s checks once.
    #[arg(long, value_name = "DURATION", default_value = "1min")]
    wait: Period,
    #[command(flatten)]
    connect: Connect,
}

/// Prints the result as it is stored.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let session = LogSession::open(&args.connect).await?;
    let jobs = session.jobs(&args.topic);
    let within = session.client.timeout();
    let result = async { jobs.job(&args.id)?.result_bytes(args.wait.0).await }.await;
    session.client.close().await;
    let result = result.map_err(|error| {
        if matches!(error, Error::Timeout(_)) {
            return Failure::coded(Exit::Unreachable, error.code(), error.to_string())
                .next(format!("wait again, or see `zmesh log groups list {}`", args.topic));
        }
        LogFailure::from(error).failure(Effect::None, within)
    })?;
    if !context.out.is_json() {
        return context.out.bytes(&result);
    }
    let (value, encoding) = encoded(&result);
    context.out.json(&json!({ "id": args.id, "value": value, "encoding": encoding }))
}
