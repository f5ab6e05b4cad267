//! `zmesh kv state`, `limits` and `compact`: the size of the store and its history.

use serde_json::json;
use zmesh::__private::fitting_limits;
use zmesh::config::Size;
use zmesh::kv::{Eviction, Limits, State, Usage};

use super::review::{Review, preview};
use super::{StoreSession, print};
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Arguments of `zmesh kv state`.
#[derive(Debug, clap::Args)]
pub(crate) struct StateArgs {
    #[command(flatten)]
    connect: Connect,
}

/// Arguments of `zmesh kv limits`; omitted limits are unchanged.
#[derive(Debug, clap::Args)]
#[group(multiple = true)]
pub(crate) struct LimitsArgs {
    /// Maximum total size of current keys and values, counting 100 extra bytes per key
    /// [default: 2GiB]. Writes over the limit are rejected; deletes always succeed.
    #[arg(long, value_name = "SIZE")]
    bytes_max: Option<Size>,
    /// Maximum number of changes in the history; the oldest are discarded [default: 100000].
    #[arg(long, value_name = "COUNT")]
    history_changes_max: Option<u64>,
    /// Maximum size of the history; the oldest changes are discarded [default: 256MiB].
    #[arg(long, value_name = "SIZE")]
    history_bytes_max: Option<Size>,
    /// What a full store does with a write that needs space [default: off].
    #[arg(long, value_name = "POLICY", value_enum)]
    eviction: Option<EvictionArg>,
    #[command(flatten)]
    review: Review,
    #[command(flatten)]
    connect: Connect,
}

/// The values of `--eviction`.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
enum EvictionArg {
    /// Reject the write.
    Off,
    /// Delete keys that have a TTL, least recently written first.
    Expiring,
}

/// Arguments of `zmesh kv compact`.
#[derive(Debug, clap::Args)]
pub(crate) struct CompactArgs {
    /// Oldest revision to keep readable [default: the current revision].
    revision: Option<u64>,
    #[command(flatten)]
    review: Review,
    #[command(flatten)]
    connect: Connect,
}

/// Runs `zmesh kv state`.
pub(super) async fn state(args: &StateArgs, context: &Context) -> Result<(), Failure> {
    let store = StoreSession::connect(&args.connect).await?;
    let printed = print_usage(&store, context).await;
    store.close().await;
    printed
}

/// Runs `zmesh kv limits`.
pub(super) async fn limits(args: &LimitsArgs, context: &Context) -> Result<(), Failure> {
    let mut store = StoreSession::connect(&args.connect).await?;
    let set = set_limits(&mut store, args, context).await;
    store.close().await;
    set
}

/// Runs `zmesh kv compact`.
pub(super) async fn compact(args: &CompactArgs, context: &Context) -> Result<(), Failure> {
    let mut store = StoreSession::connect(&args.connect).await?;
    let compacted = discard_history(&mut store, args, context).await;
    store.close().await;
    compacted
}

async fn set_limits(
    store: &mut StoreSession,
    args: &LimitsArgs,
    context: &Context,
) -> Result<(), Failure> {
    let usage = store.read(store.kv().usage()).await?;
    let current = usage.configured();
    let size = |given: Option<Size>, current: u64| given.map_or(current, |size| size.0);
    let limits = Limits {
        bytes_max: size(args.bytes_max, current.bytes_max),
        history_changes_max: args.history_changes_max.unwrap_or(current.history_changes_max),
        history_bytes_max: size(args.history_bytes_max, current.history_bytes_max),
    };
    if let Some(ceiling) = usage.ceiling.filter(|it| limits != current && it.contradicts(limits)) {
        let message = format!(
            "the limits do not fit into the --memory-max of every member, which leaves {} for keys \
             and history; nothing was changed",
            Size(ceiling.bytes),
        );
        let next = format!("raise --memory-max, or run: {}", fitting_limits(ceiling, limits));
        return Err(Failure::new(Exit::Refused, message).next(next));
    }
    let eviction = args.eviction.map_or(usage.eviction, |policy| match policy {
        EvictionArg::Expiring => Eviction::Expiring,
        EvictionArg::Off => Eviction::Off,
    });
    let loss = loss(&usage, usage.ceiling.map_or(limits, |it| it.fit(limits)), eviction);
    if args.review.dry_run {
        let facts = json!({ "limits": limits, "eviction": eviction });
        return preview(loss.as_deref().unwrap_or("deletes nothing"), facts, context);
    }
    if let Some(loss) = loss {
        store.confirm(&args.review, &loss)?;
    }
    // Eviction stops before a limit falls and starts after it rises, so the moment between the two
    // writes evicts nothing extra.
    let kv = store.kv();
    let set_eviction = || store.write(&kv, kv.set_eviction(eviction));
    let stops_eviction = eviction != usage.eviction && eviction == Eviction::Off;
    if stops_eviction {
        set_eviction().await?;
    }
    if limits != current {
        let written = store.write(&kv, kv.limits(limits)).await;
        written.map_err(|failure| after(stops_eviction, "eviction was turned off", failure))?;
    }
    if eviction != usage.eviction && !stops_eviction {
        let written = set_eviction().await;
        written.map_err(|failure| after(limits != current, "the limits were set", failure))?;
    }
    print_usage(store, context).await
}

/// Describes what new settings destroy or block, if anything.
fn loss(usage: &Usage, limits: Limits, eviction: Eviction) -> Option<String> {
    let State { bytes, history_changes, history_bytes, .. } = usage.state;
    let mut losses = Vec::new();
    let is_stricter = limits.bytes_max < usage.state.limits.bytes_max
        || (eviction != usage.eviction && eviction != Eviction::Off);
    if bytes > limits.bytes_max && is_stricter {
        let over = format!("the store holds {bytes} bytes, over {}", Size(limits.bytes_max));
        losses.push(if eviction == Eviction::Off || usage.expiring == 0 {
            format!("rejects writes until keys are deleted: {over}")
        } else {
            format!("lets writes evict the {} keys that have a TTL: {over}", usage.expiring)
        });
    }
    if history_changes > limits.history_changes_max || history_bytes > limits.history_bytes_max {
        losses.push(format!(
            "discards the oldest history, which has {history_changes} changes in {history_bytes} \
             bytes"
        ));
    }
    (!losses.is_empty()).then(|| losses.join("; and "))
}

async fn discard_history(
    store: &mut StoreSession,
    args: &CompactArgs,
    context: &Context,
) -> Result<(), Failure> {
    let State { first, revision: latest, history_changes, .. } =
        store.read(store.kv().state()).await?;
    let keep = args.revision.unwrap_or(latest).min(latest);
    let effect = match (keep <= first, keep == latest) {
        (true, _) => format!(
            "discards only what was kept beside Redis traffic up to revision {keep}, if anything: the \
             history of all keys starts at revision {first}"
        ),
        (false, true) => format!("discards the whole history, {history_changes} changes"),
        (false, false) => format!("discards the history from revision {first} up to {keep}"),
    };
    if args.review.dry_run {
        return preview(&effect, json!({ "first": keep.max(first) }), context);
    }
    if keep > first {
        // A revision that the store has not reached is a typo, or belongs to another cluster.
        let loss = match args.revision.filter(|given| *given > latest) {
            Some(given) => {
                format!("{effect}, because {given} is beyond the latest revision, {latest}")
            }
            None => effect,
        };
        store.confirm(&args.review, &loss)?;
    }
    let kv = store.kv();
    store.write(&kv, kv.compact(keep)).await?;
    print_usage(store, context).await
}

async fn print_usage(store: &StoreSession, context: &Context) -> Result<(), Failure> {
    print::usage(&store.read(store.kv().usage()).await?, context)
}

/// Reports an earlier write of the same command with the failure of a later one.
fn after(was_written: bool, what: &str, failure: Failure) -> Failure {
    match (was_written, failure.exit() == Exit::Unknown) {
        (false, false) => failure,
        (false, true) => failure.next("check with `zmesh kv state`"),
        (true, _) => failure.adding(&format!("before that, {what}")).next("repeat the command"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_settings_below_current_use_are_a_loss() {
        let mut usage = Usage::default();
        let limits = Limits { bytes_max: 900, history_changes_max: 50, history_bytes_max: 800 };
        usage.state = State { bytes: 700, history_changes: 5, limits, ..State::default() };
        usage.expiring = 3;
        assert_eq!(loss(&usage, Limits { bytes_max: 700, ..limits }, Eviction::Expiring), None);

        let small = Limits { bytes_max: 699, ..limits };
        assert!(loss(&usage, small, Eviction::Off).unwrap().starts_with("rejects writes"));
        assert!(loss(&usage, small, Eviction::Expiring).unwrap().contains("evict the 3 keys"));
        let short = Limits { history_changes_max: 4, ..limits };
        assert!(loss(&usage, short, Eviction::Off).unwrap().contains("has 5 changes"));

        usage.state.limits = small;
        assert_eq!(loss(&usage, small, Eviction::Off), None, "nothing changes");
        assert!(loss(&usage, small, Eviction::Expiring).is_some());
    }
}
