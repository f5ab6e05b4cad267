//! Says how much disk space the first copy of a standby needs.

use std::collections::BTreeMap;
use std::fmt;
use std::time::Duration;

use serde::Serialize;
use zmesh::config::Size;
use zmesh::kv::Kv;
use zmesh::log::{Log, TopicView};
use zmesh::{Effect, Node};
use zmesh_copies::scope::is_of_cluster;

use super::{Args, start_source};
use crate::cli::Context;
use crate::cli::connect::client::{self, Client};
use crate::cli::output::failure::{Exit, Failure};

/// How long the members may take to report their free space.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);
const MIB: u64 = 1 << 20;

/// The disk space of each member of the target, in bytes.
#[derive(Debug, Serialize)]
struct DiskEstimate {
    /// The source's topics.
    needed_bytes: u64,
    /// The target's topics, which stay beside the copy.
    kept_bytes: u64,
    /// What is left for topics on the fullest disk, if any member reports it.
    spare_bytes: Option<u64>,
}

impl DiskEstimate {
    async fn of(source: &Node, target: &Node) -> Result<Self, Failure> {
        let copied = topics(source).await?.into_iter().filter(|(name, _)| is_of_cluster(name));
        let needed_bytes = copied.map(|(_, view)| view.bytes).sum();
        let kept_bytes = topics(target).await?.values().map(|view| view.bytes).sum();
        let members = Kv::new(target).client().replicas();
        let overviews = client::overviews(target, members, STATUS_TIMEOUT).await.into_values();
        let spare_bytes = overviews.filter_map(|it| it.resources?.disk_spare_bytes).min();
        Ok(Self { needed_bytes, kept_bytes, spare_bytes })
    }

    fn fits(&self) -> bool {
        self.spare_bytes.is_none_or(|spare| spare >= self.needed_bytes)
    }
}

impl fmt::Display for DiskEstimate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let size = |bytes: u64| Size(bytes.next_multiple_of(MIB));
        let needed = size(self.needed_bytes);
        let kept = size(self.kept_bytes);
        write!(
            f,
            "the copy needs {needed} on each member, beside {kept} of topics that are there"
        )?;
        self.spare_bytes.map_or(Ok(()), |spare| write!(f, "; {} are left", size(spare)))
    }
}

const TOO_SMALL: &str = "enlarge the target's disks, or delete the topics that it no longer needs";

/// Runs `zmesh mirror --all --dry-run`.
pub(super) async fn dry_run(args: &Args, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(&args.connect).await?;
    let source = start_source(&args.source, &args.connect)?;
    client.settle().await;
    let estimate = DiskEstimate::of(&source, &client.node).await;
    source.stop().await;
    client.close().await;
    let estimate = estimate?;
    if context.out.is_json() {
        context.out.json(&estimate)?;
    } else {
        context.out.text(&estimate.to_string())?;
    }
    let too_small = || Failure::new(Exit::Refused, "the copy does not fit").next(TOO_SMALL);
    estimate.fits().then_some(()).ok_or_else(too_small)
}

/// Logs the estimate. A mirror waits for clusters that are down, so errors are ignored.
pub(super) async fn announce(source: &Node, target: &Node) {
    match DiskEstimate::of(source, target).await {
        Ok(estimate) if estimate.fits() => tracing::warn!("{estimate}"),
        Ok(estimate) => tracing::warn!("{estimate}, so it does not fit: {TOO_SMALL}"),
        Err(_) => {}
    }
}

/// All topics of a cluster.
pub(super) async fn topics(node: &Node) -> Result<BTreeMap<String, TopicView>, Failure> {
    let topics = Log::new(node).topics("", "", None).await;
    let topics = topics.map_err(|error| Failure::from_code(error.code(), Effect::None, &error))?;
    Ok(topics.into_iter().collect())
}
