//! The page of the twenty common limits. Those that depend on memory are read from running members,
//! so that the page repeats none of their formulas.

use std::fmt::Write;

use zmesh::Address;
use zmesh::config::{Config, Settings, Size};
use zmesh::kv::Usage;
use zmesh::log::TopicOptions;
use zmesh::log::groups::GroupOptions;
use zmesh::serve::Server;
use zmesh_base::limit::{self, LimitValue};
use zmesh_base::memory::{Budget, Priority};
use zmesh_mesh::internals::*;
use zmesh_node::status::{self, ResourceStatus};
use zmesh_testkit::generated::assert_current;
use zmesh_testkit::waiting::{DEADLINE, until};

use super::{grouped, shown};

const MEMBER_BYTES: [u64; 3] = [512 << 20, 2 << 30, 8 << 30];

const INTRODUCTION: &str = "# Common limits

These are the twenty limits that users meet, with default settings. [Limits](limits.md) has all others.
Topics are limited by the [disk](../operating/size.md#disk).

## By the memory of a member

The columns are values of [`--memory-max`](../operating/size.md#memory). For stored data, the smallest member counts.
";

/// What a member reports about itself.
struct Member {
    usage: Usage,
    resources: ResourceStatus,
    budget: Budget,
    queue_total: usize,
    config: Config,
}

/// What is limited, its value, and what happens at the limit.
type Row = (&'static str, fn(&Member) -> String, &'static str);

const BY_MEMORY: [Row; 7] = [
    (
        "All keys and values",
        |it| mebibytes(it.usage.state.limits.bytes_max),
        "`QUOTA_EXCEEDED`. Delete keys, or add memory and raise `zmesh kv limits --bytes-max`.",
    ),
    (
        "History of changes",
        |it| mebibytes(it.usage.state.limits.history_bytes_max),
        "The oldest are dropped. A watch that needs them ends with `COMPACTED`.",
    ),
    (
        "Reserve of a full store, for locks and queue consumers",
        |it| mebibytes(it.usage.reserve_bytes),
        "They get `QUOTA_EXCEEDED` too. Deletes still work.",
    ),
    (
        "Leases, idempotency keys, consumer groups, scheduled records and other state",
        |it| mebibytes(it.resources.other_bytes_max),
        "New ones fail with `QUOTA_EXCEEDED`, which names the largest part.",
    ),
    (
        "Large requests in flight at a member's ports",
        |it| mebibytes(it.budget.largest(Priority::Request) as u64),
        "They wait, then fail. A Redis command counts two to four times its size, and an HTTP body \
         at least three times.",
    ),
    (
        "Large replies in flight",
        |it| mebibytes(it.budget.largest(Priority::Reply) as u64),
        "They wait, then fail. A Redis reply may also count as a request. Read in pages.",
    ),
    (
        "Messages queued for all peers",
        |it| mebibytes(it.queue_total as u64),
        "Sending fails, or waits if it uses backpressure.",
    ),
];

const FIXED: [Row; 13] = [
    (
        "Message payload",
        |it| bytes(it.config.limits.payload_bytes_max),
        "`PAYLOAD_TOO_LARGE`. Raise `--payload-max` on all nodes.",
    ),
    (
        "Time for a call",
        |it| shown(LimitValue::Time(it.config.heartbeat.request_timeout)),
        "It fails, but the handler may have run. Set a timeout on the call.",
    ),
    (
        "Peers of a node",
        |it| grouped(it.config.limits.peers_max.into()),
        "Further ones are refused. Plan with [fewer](../operating/size.md#connections).",
    ),
    ("Key", |_| bytes(limit::KEY_BYTES), "It is refused. Use a hash of the key."),
    ("Value", |_| bytes(limit::VALUE_BYTES), "It is refused. Split the value."),
    (
        "Operations of a transaction",
        |_| grouped(limit::OPERATIONS as u64),
        "It is refused. Use several, or a Lua script.",
    ),
    (
        "Changes in the history",
        |it| grouped(it.usage.state.limits.history_changes_max),
        "The oldest are dropped. Raise it with `zmesh kv limits`.",
    ),
    (
        "Lifetime of an idempotency key",
        |it| shown(LimitValue::Time(it.config.settings().memory.idempotency_ttl().0)),
        "A later retry may be applied again. Raise `--idempotency-ttl`.",
    ),
    (
        "Record or job",
        |_| shown(LimitValue::Bytes(TopicOptions::default().record_bytes_max.into())),
        "`PAYLOAD_TOO_LARGE`. Raise the topic's `record_bytes_max`.",
    ),
    (
        "Time to acknowledge or extend a delivery",
        |_| shown(LimitValue::Time(GroupOptions::default().ack_timeout)),
        "The job is delivered again. Raise `ack_timeout`.",
    ),
    (
        "Attempts of a job",
        |_| {
            let in_group = GroupOptions::default().tries_max;
            format!("{in_group} in a consumer group, {} in a named job queue", limit::JOB_ATTEMPTS)
        },
        "It becomes a dead letter. Raise `tries_max`.",
    ),
    (
        "Running jobs of a consumer group",
        |_| grouped(GroupOptions::default().pending_max.into()),
        "New jobs wait in the topic. Raise `pending_max`.",
    ),
    (
        "Elements that a Redis command or script visits",
        |_| format!("about {} million", limit::REDIS_WORK_MILLIONS),
        "It changes nothing. Raise `CONFIG SET work-limit`.",
    ),
];

#[tokio::test]
async fn common_limits_reference_is_current() {
    let mut members = Vec::new();
    for bytes in MEMBER_BYTES {
        members.push(measure(bytes).await);
    }
    let sizes = MEMBER_BYTES.map(|it| shown(LimitValue::Bytes(it))).join(" | ");
    let mut page =
        format!("{INTRODUCTION}\n| Limit | {sizes} | At the limit |\n|---|---:|---:|---:|---|\n");
    for (what, value, outcome) in BY_MEMORY {
        let values = Vec::from_iter(members.iter().map(value)).join(" | ");
        writeln!(page, "| {what} | {values} | {outcome} |").unwrap();
    }
    page += "\n## At every size\n\n| Limit | Value | At the limit |\n|---|---:|---|\n";
    for (what, value, outcome) in FIXED {
        let first = value(&members[0]);
        assert!(members.iter().all(|it| value(it) == first), "{what} depends on the memory");
        writeln!(page, "| {what} | {first} | {outcome} |").unwrap();
    }
    assert_current("docs/reference/common-limits.md", &page);
}

/// Runs a member that plans with this much memory. It allocates little of it.
async fn measure(bytes: u64) -> Member {
    let dir = tempfile::tempdir().unwrap();
    let mut settings = Settings::default();
    settings.node.id = Some("n1".parse().unwrap());
    settings.node.bind = Some(Address::tcp("127.0.0.1", 0));
    settings.replica.data_dir = Some(dir.path().into());
    settings.replica.log_groups = Some(0);
    settings.memory.max = Some(Size(bytes));
    let server = Server::builder(settings).start().await.unwrap();
    let node = server.node();
    let kv = server.kv().with_timeout(DEADLINE);

    let fitted = async || kv.usage().await.ok().filter(|it| it.ceiling.is_some());
    let usage = until("the store's limits follow the memory", fitted).await;
    // Once the member's account shows this key, it also has those limits.
    kv.set("marker", vec![0; 10_000]).await.unwrap();
    let resources = until("the key is counted", async || {
        let status = status::overview(node, node.id(), DEADLINE).await.ok()?;
        status.resources.filter(|it| it.memory["keys"] >= 10_000)
    })
    .await;
    let budget = node.budget().clone();
    let config = server.config().clone();
    let member = Member { usage, resources, budget, queue_total: node.queue_total(), config };
    server.stop().await;
    member
}

/// Rounds down, so that the page promises no more than a member has.
fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", grouped(bytes >> 20))
}

fn bytes(bytes: usize) -> String {
    shown(LimitValue::Bytes(bytes as u64))
}
