//! `zmesh mirror`: continuously copies a topic or a key prefix from one cluster to another.
//!
//! The command connects to two clusters: the source with `--from`, and the target with `--connect`.
//! It runs until interrupted. A second instance stands by until the first exits.

use serde_json::json;
use zmesh::mirror::{self, Mirror, MirrorError, Status, What};
use zmesh::{Address, Effect};

use super::client::{self, Client};
use super::failure::{Exit, Failure};
use super::{Connect, Context, interrupted};

/// Arguments of `zmesh mirror`.
#[derive(Debug, clap::Args)]
#[command(args_conflicts_with_subcommands = true, subcommand_negates_reqs = true)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    /// Address of a node in the source cluster; may be repeated.
    #[arg(long, value_name = "ADDRESS", value_delimiter = ',', required = true)]
    from: Vec<Address>,
    /// Name of the source mesh [default: the value of --cluster].
    #[arg(long, value_name = "NAME")]
    from_cluster: Option<String>,
    #[command(flatten)]
    what: Named,
    /// At startup, delete the target's topic or keys if they were not copied from this source.
    #[arg(long)]
    replace: bool,
    #[command(flatten)]
    connect: Connect,
}

/// Subcommands of `zmesh mirror`.
#[derive(Debug, clap::Subcommand)]
enum Command {
    /// List a cluster's mirrors and their lag.
    Status(StatusArgs),
    /// Turn a mirror into an ordinary, writable topic or ordinary keys.
    End(EndArgs),
}

#[derive(Debug, clap::Args)]
struct StatusArgs {
    #[command(flatten)]
    connect: Connect,
}

#[derive(Debug, clap::Args)]
struct EndArgs {
    #[command(flatten)]
    what: Named,
    #[command(flatten)]
    connect: Connect,
}

/// The topic or key prefix to mirror.
#[derive(Clone, Debug, clap::Args)]
#[group(required = true, multiple = false)]
struct Named {
    /// The topic; it has the same name in both clusters.
    #[arg(long, value_name = "NAME")]
    topic: Option<String>,
    /// All keys with this prefix; an empty prefix selects all keys.
    #[arg(long, value_name = "PREFIX")]
    prefix: Option<String>,
}

impl Named {
    fn what(&self) -> What {
        match (&self.topic, &self.prefix) {
            (Some(topic), _) => What::Topic(topic.clone()),
            (None, prefix) => What::Keys(prefix.clone().unwrap_or_default()),
        }
    }
}

/// Runs `zmesh mirror`.
pub(super) async fn run(args: &Args, context: &Context) -> Result<(), Failure> {
    match &args.command {
        None => copy(args).await,
        Some(Command::End(args)) => end(args, context).await,
        Some(Command::Status(args)) => status(args, context).await,
    }
}

async fn copy(args: &Args) -> Result<(), Failure> {
    let Connect { connect, cluster, access, .. } = &args.connect;
    let from_cluster = args.from_cluster.as_ref().unwrap_or(cluster);
    let source = client::start(from_cluster, &args.from, access)?;
    let target = client::start(cluster, connect, access)?;
    let mirror = Mirror::new(&source, &target, args.what.what());
    let mirror = if args.replace { mirror.replace() } else { mirror };
    let ended = tokio::select! {
        error = mirror.run() => Err(error.into()),
        () = interrupted() => Ok(()),
    };
    source.stop().await;
    target.stop().await;
    ended
}

async fn end(args: &EndArgs, context: &Context) -> Result<(), Failure> {
    let what = args.what.what();
    let client = Client::connect(&args.connect).await?;
    let ended = mirror::end(&client.node, &what).await;
    client.close().await;
    match (ended?, context.out.is_json()) {
        (false, _) => Err(Failure::new(Exit::Refused, format!("there is no mirror of {what}"))
            .next("see `zmesh mirror status`")),
        (true, true) => context.out.json(&json!({ "ended": what.to_string() })),
        (true, false) => context.out.text(&format!("{what}: others can write there now")),
    }
}

async fn status(args: &StatusArgs, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    let found = mirror::status(&client.node).await;
    client.close().await;
    let found = found.map_err(|error| Failure::from_code(error.code(), Effect::None, &error))?;
    if found.is_empty() && !context.out.is_json() {
        return context.out.text("no mirrors");
    }
    for Status { what, position, lag, silent } in found {
        let silent = silent.as_secs();
        let (kind, name) = match &what {
            What::Keys(prefix) => ("keys", prefix),
            What::Topic(name) => ("topic", name),
        };
        match context.out.is_json() {
            true => context.out.json(&json!({
                "kind": kind, "name": name, "position": position, "lag": lag, "silent_seconds": silent,
            }))?,
            false => {
                let position = position.unwrap_or_else(|| "the first copy is not complete".to_owned());
                context.out.text(&format!("{what}  lag {lag}  heard {silent} s ago  at {position}"))?;
            }
        }
    }
    Ok(())
}

impl From<MirrorError> for Failure {
    fn from(error: MirrorError) -> Self {
        if let MirrorError::Kv(cause) = &error {
            return Self::from_code(cause.code(), cause.effect(), cause);
        }
        if let MirrorError::Log(cause) = &error {
            return Self::from_code(cause.code(), cause.effect(), cause);
        }
        let failure = Self::from_error(Exit::Refused, &error);
        if let MirrorError::Ended(_) = error {
            failure.next("leave it stopped; restarting with --replace discards what was written to the target since")
        } else if let MirrorError::InUse(_) = error {
            failure.next("clear it first, or pass --replace to overwrite it with the source's data")
        } else if let MirrorError::OtherSource { .. } = error {
            failure.next("if this source is correct, pass --replace to copy everything again")
        } else if let MirrorError::SameCluster(_) = error {
            failure.next("name the source with --from and the target with --connect")
        } else if let MirrorError::SourceEmpty(_) = error {
            failure.next("check --from, --topic and --prefix; nothing was changed")
        } else if let MirrorError::Reversed(_) = error {
            failure.next("swap --from and --connect; to fail back, first run `zmesh mirror end` on the source")
        } else if let MirrorError::Overlaps(_) = error {
            failure.next("choose another prefix, or first run `zmesh mirror end` for that mirror")
        } else {
            failure
        }
    }
}
