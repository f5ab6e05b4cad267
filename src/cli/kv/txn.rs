//! `zmesh kv txn`: runs a transaction read as JSON from standard input.

use serde_json::{Value, json};
use zmesh::ErrorCode;
use zmesh::kv::{Entry, Operation, Settled, StepResult, Transaction, script};

use super::super::failure::{Exit, Failure};
use super::super::{Connect, Context};
use super::{Fenced, Store, print, stdin};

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
      {"clear": "b"}, {"clear_prefix": "tmp/"},
      {"add": "n", "by": -1}, {"get": "c"}
    ],
    "else": [{"get": "a"}]
  }
Write binary keys and values in base64, with "key_encoding" or "encoding": "base64".
Prints one JSON object with the result of each operation. Exit code 1 if a condition does not hold
and there is no "else"."#;

/// Arguments of `zmesh kv txn`.
#[derive(Debug, clap::Args)]
#[command(after_help = EXAMPLE)]
pub(in crate::cli) struct Args {
    #[command(flatten)]
    fenced: Fenced,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv txn`.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    let script = script::transaction(&stdin(INPUT_BYTES_MAX)?).map_err(|error| {
        Failure::new(Exit::Usage, format!("standard input is not a valid transaction: {error}"))
            .next("see `zmesh kv txn --help`")
    })?;
    let Transaction { conditions, then, otherwise } = script;
    let (has_else, counters) = (!otherwise.is_empty(), counters(&then, &otherwise));
    let store = Store::connect(&args.connect).await?;
    let kv = store.fenced_kv(&args.fenced);
    let mut txn = kv.txn();
    // Check the fencing token first, so that nothing else is evaluated for a client that has lost
    // the lock.
    if let Some(fence) = &args.fenced.fence {
        txn = txn.fenced_by(fence);
    }
    txn = conditions.into_iter().fold(txn, |txn, condition| txn.when(condition));
    txn = then.into_iter().fold(txn, |txn, step| txn.then(step));
    txn = otherwise.into_iter().fold(txn, |txn, step| txn.otherwise(step));
    let settled = store.write(&kv, txn).await;
    store.close().await;
    let settled = settled.map_err(|failure| match failure.is(ErrorCode::NotANumber) {
        true => failure.adding(&format!("the failing operation is one of {counters}")),
        false => failure,
    })?;
    if let (Some(unmet), false) = (settled.unmet, has_else) {
        let number = unmet.condition + 1 - u8::from(args.fenced.fence.is_some());
        let message = format!(
            "condition {number} does not hold: the key is at revision {} (0 if it does not \
             exist); nothing was written",
            unmet.current
        );
        return Err(Failure::coded(Exit::Refused, ErrorCode::CasFailed, message));
    }
    context.out.json(&report(&settled))
}

/// Lists the `add` operations and their keys, for error messages.
fn counters(then: &[Operation], otherwise: &[Operation]) -> String {
    let named = |(part, steps): (&'static str, &[Operation])| {
        let steps = steps.iter().enumerate().filter_map(move |(at, step)| {
            let Operation::Add { key, .. } = step else { return None };
            Some(format!("{part}[{at}] ({})", print::text(key)))
        });
        steps.collect::<Vec<_>>()
    };
    [("then", then), ("else", otherwise)].into_iter().flat_map(named).collect::<Vec<_>>().join(", ")
}

fn report(settled: &Settled) -> Value {
    let entry = |entry: &Option<Entry>| entry.as_ref().map(print::entry);
    let results = settled.results.iter().map(|result| match result {
        StepResult::Added(number) => json!({ "number": number }),
        StepResult::Cleared { was_there, .. } => json!({ "cleared": u8::from(*was_there) }),
        StepResult::ClearedRange { cleared, has_more } => {
            json!({ "cleared": cleared, "more": has_more })
        }
        StepResult::Got(found) => json!({ "entry": entry(found) }),
        StepResult::Listed(page) => {
            json!({ "entries": page.entries.iter().map(print::entry).collect::<Vec<_>>() })
        }
        StepResult::Set { .. } => json!({ "set": true }),
    });
    let results: Vec<_> = results.collect();
    json!({
        "succeeded": settled.unmet.is_none(), "revision": settled.revision, "results": results,
    })
}
