//! Shell: `WAIT` and `WAITAOF`, which ask the replicas of the store what they have applied.

use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use zmesh_base::backoff::ExponentialBackoff;

use super::store::Store;
use crate::id::NodeId;
use crate::kv;
use crate::kv::redis::args::Args;
use crate::kv::redis::batch::RedisBatch;
use crate::kv::redis::reply::{Answer, Reply, require};
use crate::port::problem::Problem;
use crate::replica::{AckLevel, Client};

/// The delay between two queries to a replica that is behind.
const BACKOFF: ExponentialBackoff = ExponentialBackoff::from_millis(2, 250);
/// How long the replicas are asked if the command may not block, or needs none of them.
const BRIEF_TIMEOUT: Duration = Duration::from_millis(50);

/// The number of replicas that the node is linked to, besides the one that stands for Redis's
/// primary.
pub(super) fn connected(store: &Store) -> usize {
    let client = store.kv.client();
    client.replicas().len().saturating_sub(usize::from(!client.is_local()))
}

/// Runs `WAIT` or `WAITAOF`, for all writes that have been acknowledged to any client.
pub(super) async fn wait(store: &Store, name: &str, args: &mut Args<'_>, blocks: bool) -> Answer {
    let local = (name == "waitaof").then(|| args.count()).transpose()?;
    let wanted = usize::try_from(args.integer()?).unwrap_or(0);
    let millis = u64::try_from(args.integer()?).map_err(|_| "ERR timeout is negative")?;
    require(local <= Some(1), "ERR value is out of range, value must between 0 and 1")?;
    let client = store.kv.client();
    let current = client.query(RedisBatch::default().encode()).await;
    let (_, current) = current.map_err(|error| Problem::from(kv::Error::from(error)).of_read())?;
    let is_synced = matches!(current.level, AckLevel::All | AckLevel::Leader | AckLevel::Quorum);
    if local.is_some() && !is_synced {
        let error =
            "ERR WAITAOF cannot wait for disks, because the members do not sync every write";
        return require(local == Some(0) && wanted == 0, error).map(|()| Reply::pair(0_u64, 0_u64));
    }
    let limit = match millis {
        _ if !blocks || wanted == 0 => BRIEF_TIMEOUT,
        0 => Duration::MAX,
        millis => Duration::from_millis(millis),
    };
    // On a node without a replica, one of the others stands for Redis's primary.
    let primaries = usize::from(!client.is_local());
    let mut reached = 0;
    let needed = if wanted == 0 { connected(store) } else { wanted }.saturating_add(primaries);
    let _expired = timeout(limit, count(client, current.index, needed, &mut reached)).await;
    let replicas = reached.saturating_sub(primaries);
    Ok(if local.is_some() { Reply::pair(true, replicas) } else { replicas.into() })
}

/// Counts the remote replicas that have applied `index`, until there are enough. It includes those
/// that connect meanwhile.
async fn count(client: &Client, index: u64, needed: usize, reached: &mut usize) {
    let mut asked = Vec::new();
    let mut polls = JoinSet::new();
    while *reached < needed {
        for replica in client.replicas() {
            if !asked.contains(&replica) {
                asked.push(replica.clone());
                polls.spawn(catch_up(client.clone(), replica, index));
            }
        }
        tokio::select! {
            Some(Ok(())) = polls.join_next() => *reached += 1,
            () = sleep(BACKOFF.longest) => {}
        }
    }
}

/// Waits until a replica has applied `index`.
async fn catch_up(client: Client, replica: NodeId, index: u64) {
    let query = RedisBatch::default().encode();
    let mut retries = 0_u32;
    while !client.query_stale(&replica, query.clone()).await.is_ok_and(|it| it.1.index >= index) {
        sleep(BACKOFF.without_jitter(retries)).await;
        retries = retries.saturating_add(1);
    }
}
