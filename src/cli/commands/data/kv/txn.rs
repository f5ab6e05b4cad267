//! `zmesh kv txn`: runs a transaction read as JSON from standard input.

use serde_json::{Value, json};
use zmesh::ErrorCode;
use zmesh::kv::{KeyRange, Operation, Settled, StepResult};
use zmesh_server::kv::script::Script;

use super::{Fenced, StoreSession, prefix, print, review, stdin, typed};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Maximum bytes read from standard input.
const INPUT_BYTES_MAX: usize = 16 * 1024 * 1024;

const EXAMPLE: &str = r#"The transaction is one JSON object; every part is optional:
  {
    "if": [
      {"key": "a", "revision": 7},     also created, version, lease: equal to
      {"key": "a", "absent": true},    false: the key exists
      {"key": "a", "value": "text"}    or "not_value"
    ],
    "then": [
      {"set": "a", "value": "text", "lease": 12},
      {"set": "s", "value": "text", "ttl": "30s"},
      {"expire": "b", "ttl": "1h"}, {"persist": "c"},
      {"clear": "b"}, {"clear_prefix": "tmp/"},
      {"add": "n", "by": -1}, {"get": "c"},
      {"append": "topic", "value": "text", "key": "k", "headers": {"a": "b"}},
      {"ack": "DELIVERY"}              ZMESH_DELIVERY of `zmesh log consume`
    ],
    "else": [{"get": "a"}],
    "wait": true                       print the offsets of the records
  }
Write binary keys and values in base64, with "key_encoding" or "encoding": "base64".
Prints one JSON object with the result of each operation. Exit code 1 if a condition does not hold
and there is no "else". If the delivery was already processed, nothing runs and the exit code is 0."#;

/// Arguments of `zmesh kv txn`.
#[derive(Debug, clap::Args)]
#[command(after_long_help = EXAMPLE)]
pub(crate) struct Args {
    /// Allow a `clear_prefix` whose empty prefix deletes all keys.
    #[arg(long)]
    yes: bool,
    #[command(flatten)]
    fenced: Fenced,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv txn`.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let mut script = Script::parse(&stdin(INPUT_BYTES_MAX)?).map_err(|error| {
        Failure::new(Exit::Usage, format!("standard input is not a valid transaction: {error}"))
            .next("see `zmesh kv txn --help`")
    })?;
    if let Some(fence) = &args.fenced.fence {
        script = script.fenced_by(fence);
    }
    let store = StoreSession::connect(&args.connect).await?;
    let report = transact(&store, &script, args).await;
    store.close().await;
    context.out.json(&report?)
}

async fn transact(
    store: &StoreSession,
    script: &Script,
    Args { yes, fenced, .. }: &Args,
) -> Result<Value, Failure> {
    let everything = Operation::ClearRange { range: KeyRange::all() };
    if !yes
        && script.operations().any(|(_, operation)| *operation == everything)
        && let Some(loss) = prefix::loss_of_everything(store).await?
    {
        review::confirm(&loss)?;
    }
    let kv = store.fenced_kv(fenced);
    let outcome = store.write(&kv, script.run(&kv, &store.log())).await;
    let outcome = outcome.map_err(|failure| {
        if failure.is(ErrorCode::NotANumber) {
            failure.adding(&format!("the failing operation is one of {}", counters(script)))
        } else {
            failure
        }
    })?;
    if let (Some(unmet), false) = (outcome.settled.unmet, script.has_else()) {
        let number = unmet.condition + 1 - u8::from(fenced.fence.is_some());
        let message = format!(
            "condition {number} does not hold: the key is at revision {} (0 if it does not \
             exist); nothing was written",
            unmet.current
        );
        return Err(Failure::coded(Exit::Refused, ErrorCode::CasFailed, message));
    }
    Ok(script.condense(&outcome, report(store, &outcome.settled).await))
}

/// Lists the `add` operations and their keys, for error messages.
fn counters(script: &Script) -> String {
    let counters = script.operations().filter_map(|(path, operation)| {
        let Operation::Add { key, .. } = operation else { return None };
        Some(format!("{path} ({})", print::text(key)))
    });
    counters.collect::<Vec<_>>().join(", ")
}

async fn report(store: &StoreSession, settled: &Settled) -> Value {
    let mut results = Vec::new();
    for result in &settled.results {
        results.push(match result {
            StepResult::Added(number) => json!({ "number": number }),
            StepResult::Cleared { was_there, .. } => json!({ "cleared": u8::from(*was_there) }),
            StepResult::ClearedRange { cleared, has_more } => {
                json!({ "cleared": cleared, "more": has_more })
            }
            StepResult::Got(Some(entry)) => {
                json!({ "entry": typed::json(store, entry, settled.revision).await })
            }
            // A script cannot list keys.
            StepResult::Got(None) | StepResult::Listed(_) => json!({ "entry": null }),
            StepResult::Set { .. } => json!({ "set": true }),
        });
    }
    json!({
        "succeeded": settled.unmet.is_none(), "revision": settled.revision, "results": results,
    })
}
