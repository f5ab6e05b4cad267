//! `zmesh check --online`: checks that the running replicas have the same state.
//!
//! It commits a mark, which is a no-op entry. Every member hashes its state as of that entry, and
//! the hashes are compared. This works under load and costs one pass over the state.
//!
//! A member has no hash for a mark that it applied while it was hashing for an earlier one, or that
//! it got as part of a snapshot. So marks are repeated until all members have a hash for one.

use std::time::Duration;

use serde::Serialize;
use tokio::task::JoinSet;
use zmesh::replica::Admin;
use zmesh::{Effect, ErrorCode, NodeId};
use zmesh_base::SmallMap;
use zmesh_base::backoff::ExponentialBackoff;
use zmesh_client::internals::*;
use zmesh_protocol::replica::roster::HashAt;

use crate::cli::connect::client::Client;
use crate::cli::output::TableRow;
use crate::cli::output::failure::{Exit, Failure};
use crate::cli::{Connect, Context};

/// Interval between polls for a member's hash.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Timeout of a request to one member.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// How long to wait for all hashes before the next mark. The command's timeout is the only limit.
const WAIT: ExponentialBackoff = ExponentialBackoff::from_millis(2_000, u64::MAX);

/// A committed mark, and the hashes that members have reported for it.
struct ComparedMark<'a> {
    service: &'a str,
    index: u64,
    members: Vec<NodeId>,
    found: SmallMap<NodeId, HashAt>,
}

/// Compares the replicas of every service.
pub(crate) async fn run(connect: &Connect, context: &Context) -> Result<(), Failure> {
    let client = Client::connect(connect).await?;
    let compared = compare(&client).await;
    client.close().await;
    let rows = compared?;
    context.out.table_or_json(&rows)?;
    outcome(&rows)
}

async fn compare(client: &Client) -> Result<Vec<Row>, Failure> {
    client.settle().await;
    let services = Admin::services(&client.node);
    if services.is_empty() {
        let message = "no node runs a replica of a formed cluster";
        return Err(Failure::coded(Exit::Unreachable, ErrorCode::NoReplica, message)
            .next("see `zmesh status --all`"));
    }
    // All members are polled concurrently, so that a silent one takes no time from the others.
    let mut marks = Vec::new();
    let mut polls = JoinSet::new();
    for retries in 0.. {
        for service in &services {
            if is_complete(&marks, service) {
                continue;
            }
            let admin = Admin::new(&client.node, service);
            let (index, members) = match mark(client, &admin).await {
                Ok(marked) => marked,
                Err(failure) if retries == 0 => return Err(failure),
                Err(_) => continue,
            };
            for node in members.iter().cloned() {
                let number = marks.len();
                let admin = admin.clone();
                polls.spawn(async move { (number, hash_at(&admin, &node, index).await, node) });
            }
            marks.push(ComparedMark { service, index, members, found: SmallMap::new() });
        }
        let left = client.time_left().saturating_sub(POLL_INTERVAL);
        let wait = WAIT.without_jitter(retries);
        let collect = async {
            while !services.iter().all(|service| is_complete(&marks, service))
                && let Some(Ok((number, at, node))) = polls.join_next().await
            {
                marks[number].found.insert(node, at);
            }
        };
        if tokio::time::timeout(left.min(wait), collect).await.is_ok() || left <= wait {
            break;
        }
    }
    let best = services.iter().filter_map(|service| {
        marks.iter().filter(|it| it.service == service).max_by_key(|it| it.found.len())
    });
    Ok(best.flat_map(|it| rows(it.service, it.index, &it.members, &it.found)).collect())
}

/// Whether all members of a service have reported their hash for the same mark.
fn is_complete(marks: &[ComparedMark<'_>], service: &str) -> bool {
    marks.iter().any(|it| it.service == service && it.found.len() == it.members.len())
}

/// Commits a mark. Returns its index and the members.
async fn mark(client: &Client, admin: &Admin) -> Result<(u64, Vec<NodeId>), Failure> {
    let failed = |error: zmesh::replica::ClientError| {
        Failure::from_code(error.code(), Effect::None, &error).next(
            "see `zmesh status --all`: more than half of the members must be up, with disk space",
        )
    };
    // Each step gets only part of the remaining time, to leave some for collecting the hashes.
    let roster = admin.members(client.time_left() / 3).await.map_err(failed)?;
    let index = admin.mark(client.time_left() / 2).await.map_err(failed)?;
    Ok((index, roster.members.into_iter().map(|member| member.node).collect()))
}

/// Polls a member for its hash at a mark: a lagging member may still reach the mark, and an
/// unresponsive one may recover.
async fn hash_at(admin: &Admin, node: &NodeId, index: u64) -> HashAt {
    loop {
        if let Ok(report) = admin.hashes(node, REPLY_TIMEOUT).await
            && let Some(at) = report.hashes.into_iter().find(|at| at.index == index)
        {
            return at;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Classifies each member by whether its hash matches the majority's.
fn rows(
    service: &str,
    index: u64,
    members: &[NodeId],
    found: &SmallMap<NodeId, HashAt>,
) -> Vec<Row> {
    let mut counts: SmallMap<(&str, u64), usize> = SmallMap::new();
    for at in found.values() {
        *counts.entry((&at.hash, at.bytes)).or_default() += 1;
    }
    let majority = counts.iter().find(|(_, count)| **count * 2 > found.len());
    let majority = majority.map(|(hash, _)| *hash);
    let row = |node: &NodeId| {
        let at = found.get(node).cloned();
        let verdict = match &at {
            None => "silent",
            Some(at) if majority == Some((&at.hash, at.bytes)) => "same",
            Some(_) => "differs",
        };
        Row { service: service.to_owned(), node: node.clone(), index, at, verdict }
    };
    members.iter().map(row).collect()
}

fn outcome(rows: &[Row]) -> Result<(), Failure> {
    let of = |verdict: &str| -> Vec<String> {
        let rows = rows.iter().filter(|row| row.verdict == verdict);
        rows.map(|row| format!("{} of {}", row.node, row.service)).collect()
    };
    let differs = of("differs");
    let silent = of("silent");
    if !differs.is_empty() {
        let message = format!("the state of {} differs", differs.join(", "));
        let next = if is_decided(rows) {
            "stop that node, rebuild it from the other members (zmesh repair DIR --rejoin \
                 --even-if-sound --apply), and restart it"
        } else {
            // No majority shows which state is correct. Suggest the leader's, because clients have
            // been reading it.
            "no majority agrees: start the members that are down, and back up the leader's \
                 state: zmesh dump FILE"
        };
        return Err(Failure::coded(Exit::Corrupt, ErrorCode::Corrupt, message).next(next));
    }
    if silent.is_empty() {
        Ok(())
    } else {
        let message = format!("no response from {} in time", silent.join(", "));
        Err(Failure::new(Exit::Unreachable, message)
            .next("see `zmesh status --all`, or increase --timeout"))
    }
}

/// Whether, in every service that has a differing replica, a majority of all members agrees on
/// another state. Only then is it safe to discard the differing ones.
fn is_decided(rows: &[Row]) -> bool {
    rows.iter().filter(|row| row.verdict == "differs").all(|differing| {
        let members = rows.iter().filter(|row| row.service == differing.service);
        members.clone().filter(|row| row.verdict == "same").count() * 2 > members.count()
    })
}

/// One replica in the table.
#[derive(Debug, Serialize)]
struct Row {
    service: String,
    node: NodeId,
    index: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    at: Option<HashAt>,
    verdict: &'static str,
}

impl TableRow for Row {
    const COLUMNS: &'static [&'static str] =
        &["service", "node", "index", "hash", "bytes", "verdict"];

    fn cells(&self) -> Vec<String> {
        let (hash, bytes) = match &self.at {
            Some(at) => (at.hash.clone(), at.bytes.to_string()),
            None => ("-".to_owned(), "-".to_owned()),
        };
        let service = self.service.clone();
        let node = self.node.to_string();
        vec![service, node, self.index.to_string(), hash, bytes, self.verdict.to_owned()]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdicts(hashes: &[Option<&str>]) -> Vec<&'static str> {
        compared("kv", hashes).iter().map(|row| row.verdict).collect()
    }

    fn compared(service: &str, hashes: &[Option<&str>]) -> Vec<Row> {
        let members: Vec<NodeId> =
            (0..hashes.len()).map(|at| format!("n{at}").parse().unwrap()).collect();
        let found = members.iter().zip(hashes).filter_map(|(node, hash)| {
            let hash = (*hash)?.to_owned();
            Some((node.clone(), HashAt { index: 9, term: 1, hash, bytes: 5 }))
        });
        rows(service, 9, &members, &found.collect())
    }

    /// Otherwise an operator would be advised to discard every copy of that service.
    #[test]
    fn rebuilding_is_advised_only_against_a_majority_of_the_same_service() {
        let [a, b] = [Some("a"), Some("b")];
        let decided = |store: &[Option<&str>]| {
            let mut rows = compared("kv", store);
            rows.extend(compared("log0", &[a, a, a]));
            is_decided(&rows)
        };
        assert!(decided(&[a, b, a]));
        assert!(!decided(&[a, b, None]));
        assert!(!decided(&[a, a, b, None, None]));
    }

    /// The outlier is identified; with two replicas, it is impossible to tell which one is wrong.
    #[test]
    fn replica_that_differs_from_the_majority_is_identified() {
        let [a, b] = [Some("a"), Some("b")];
        assert_eq!(verdicts(&[a, a, a]), ["same"; 3]);
        assert_eq!(verdicts(&[a, b, a]), ["same", "differs", "same"]);
        assert_eq!(verdicts(&[a, b]), ["differs"; 2]);
        assert_eq!(verdicts(&[a, None, a]), ["same", "silent", "same"]);
        assert_eq!(verdicts(&[None]), ["silent"]);
        assert_eq!(verdicts(&[a]), ["same"]);
    }
}
