//! Every list and bulk operation, with more items than fit into a page, through every interface.
//!
//! A row fills a member with ten pages of items, or with little more than one in the quick tier. Each
//! interface must count all of them, and exactly as many as a limit asks for.

mod items;
mod library;

use std::io::Write;
use std::process::{Command, Stdio};

use serde_json::Value;
use tokio::runtime::Runtime;
use zmesh_testkit::processes::Processes;
use zmesh_testkit::scale;

use super::connection::Said;
use super::native::python;
use super::ports::Http;
use crate::axis::axis;

axis!(Row {
    Keys: "keys",
    LargeKeys: "keys with large values",
    KeysOnly: "keys without values",
    Count: "count of keys",
    GetMany: "named keys with large values",
    Tree: "keys of a folder",
    History: "changes of a key",
    LargeHistory: "large changes of a key",
    Leases: "leases",
    Documents: "documents",
    Outbox: "records in the outbox",
    Periodic: "periodic jobs",
    ClearRange: "delete of a range",
    ClearRangeAndSet: "delete of a range beside a write",
    Topics: "topics",
    Records: "records",
    LargeRecords: "large records",
    Cursors: "cursors",
    Subjects: "subjects",
    Scheduled: "scheduled records",
    LargeScheduled: "large scheduled records",
    DeadLetters: "dead letters",
    LargeDeadLetters: "dead letters with large records",
    DropDead: "discard of all dead letters",
    RequeueDead: "requeue of all dead letters",
    Jobs: "waiting jobs",
    LargeJobs: "large waiting jobs",
    LargeResults: "jobs with large results",
} tested by faults);

axis!(Interface {
    Rust: "the Rust library",
    Python: "the Python package",
    Cli: "the command line",
    Http: "the HTTP port",
});

/// Four of these values exceed a page of 1 MiB.
const LARGE: usize = 300_000;

impl Row {
    /// The items in a page, and the bytes of each.
    fn page(self) -> (usize, usize) {
        match self {
            Self::Keys | Self::KeysOnly | Self::History | Self::Leases | Self::Documents => {
                (10_000, 1)
            }
            Self::Count | Self::Records => (65_536, 1),
            Self::Tree => (100, 1),
            Self::Periodic => (256, 1),
            Self::ClearRange | Self::ClearRangeAndSet => (4_096, 1),
            Self::Topics | Self::Cursors | Self::Scheduled | Self::Jobs => (1_000, 1),
            Self::DeadLetters | Self::DropDead | Self::RequeueDead => (1_024, 1),
            // The page has 4 MiB of names.
            Self::Subjects => (16_100, 250),
            Self::GetMany
            | Self::LargeDeadLetters
            | Self::LargeHistory
            | Self::LargeKeys
            | Self::LargeRecords
            | Self::LargeScheduled
            | Self::Outbox => (4, LARGE),
            Self::LargeJobs => (14, LARGE),
            Self::LargeResults => (1, 4 * LARGE),
        }
    }

    #[expect(clippy::wildcard_enum_match_arm, reason = "a new row gets ten pages too")]
    fn items(self) -> usize {
        match self {
            // A topic has no more.
            Self::Cursors => zmesh_log::TOPIC_CURSORS_MAX,
            // The history holds no more.
            Self::History => scale(10_003, 90_000),
            _ => self.page().0 * scale(1, 10) + 3,
        }
    }

    /// Whether the operation removes the items.
    fn is_write(self) -> bool {
        matches!(
            self,
            Self::ClearRange | Self::ClearRangeAndSet | Self::DropDead | Self::RequeueDead
        )
    }
}

/// The call that an interface has for a row, if any. `LIMIT` stands for its optional limit, and `N`
/// for the number of items.
#[expect(clippy::too_many_lines, reason = "a table with one row for each list")]
fn call(row: Row, interface: Interface) -> Option<&'static str> {
    let [rust, python, cli, http] = match row {
        Row::Keys | Row::LargeKeys => {
            ["LIMIT", "kv.list('k/' LIMIT)", "kv list k/ LIMIT", "keys GET keys?prefix=k/LIMIT"]
        }
        Row::KeysOnly => [
            "LIMIT",
            "kv.list('k/', keys_only=True, reverse=True LIMIT)",
            "kv list k/ --keys-only --reverse LIMIT",
            "keys GET keys?prefix=k/&keys_onlyLIMIT",
        ],
        Row::Count => ["all", "kv.count('k/')", "kv list k/ --count", ""],
        Row::GetMany => {
            ["all", "filter(None, kv.get_many([f'k/{it}' for it in range(N)]))", "", ""]
        }
        Row::Tree => ["", "", "", "rows GET tree?prefix=k/LIMIT"],
        Row::History | Row::LargeHistory => ["LIMIT", "", "kv history k LIMIT", ""],
        Row::Leases => ["LIMIT", "", "kv lease list", ""],
        Row::Documents => ["all", "node.documents.list()", "doc list", ""],
        Row::Outbox => {
            ["LIMIT", "node.outbox.pending('t')", "kv outbox t", "records GET outbox/t?LIMIT"]
        }
        Row::Periodic => [
            "all",
            "log.periodic_jobs('t')",
            "log periodic list t",
            "periodic GET topics/t/periodic",
        ],
        Row::ClearRange => [
            "all",
            "kv.transact([zmesh.txn.clear_all('k/')]).results[0]",
            r#"kv txn {"then":[{"clear_prefix":"k/"}]}"#,
            r#"results POST transactions {"then":[{"clear_prefix":"k/"}]}"#,
        ],
        Row::ClearRangeAndSet => [
            "all",
            "kv.transact([zmesh.txn.clear_all('k/'), zmesh.txn.set('a', '')]).results[0]",
            r#"kv txn {"then":[{"clear_prefix":"k/"},{"set":"a","value":""}]}"#,
            r#"results POST transactions {"then":[{"clear_prefix":"k/"},{"set":"a","value":""}]}"#,
        ],
        Row::Topics => {
            ["LIMIT", "log.topics('t')", "log topics t", "topics GET topics?prefix=tLIMIT"]
        }
        Row::Records | Row::LargeRecords => [
            "LIMIT",
            "log.read('t' LIMIT)",
            "log read t LIMIT",
            "records GET topics/t/records?LIMIT",
        ],
        Row::Cursors => ["LIMIT", "", "log cursors list t", "cursors GET topics/t"],
        Row::Subjects => ["all", "log.subject_counts('t')", "log subjects list t", ""],
        Row::Scheduled | Row::LargeScheduled => [
            "LIMIT",
            "log.scheduled('t' LIMIT)",
            "log scheduled list t --records LIMIT",
            "scheduled GET topics/t/scheduled?recordsLIMIT",
        ],
        Row::DeadLetters => [
            "LIMIT",
            "log.dead_letters('t', 'g')",
            "log groups dead t g",
            "records GET topics/t/groups/g/dead?LIMIT",
        ],
        Row::LargeDeadLetters => [
            "LIMIT",
            "log.dead_records('t', 'g' LIMIT)",
            "log groups inspect t g --all",
            "records GET topics/t/groups/g/dead?LIMIT",
        ],
        Row::DropDead => [
            "all",
            "log.drop_dead_letters('t', 'g', all := log.dead_letters('t', 'g')) or all",
            "log groups drop t g --all --yes",
            "outcomes DELETE topics/t/groups/g/dead?all",
        ],
        Row::RequeueDead => [
            "all",
            "log.retry_dead_letters('t', 'g', all := log.dead_letters('t', 'g')) or all",
            "log groups requeue t g --all",
            "outcomes POST topics/t/groups/g/dead?all",
        ],
        Row::Jobs | Row::LargeJobs => [
            "LIMIT",
            "node.queue('t').jobs('waiting')",
            "job list t LIMIT",
            "jobs GET queues/t/jobs?state=waitingLIMIT",
        ],
        Row::LargeResults => [
            "LIMIT",
            "node.queue('t').jobs('done')",
            "job list t --state done LIMIT",
            "jobs GET queues/t/jobs?state=doneLIMIT",
        ],
    };
    let call = match interface {
        Interface::Rust => rust,
        Interface::Python => python,
        Interface::Cli => cli,
        Interface::Http => http,
    };
    Some(call).filter(|call| !call.is_empty())
}

/// Runs one row, and describes each wrong count.
fn faults(row: Row) -> Vec<String> {
    let runtime = Runtime::new().unwrap();
    let member = start_member(&runtime);
    let node = runtime.block_on(member.client("counter", 0));
    let clients = runtime.block_on(async { library::Clients::new(&node) });
    let items = row.items();
    let mut is_filled = false;
    let mut faults = Vec::new();
    for &interface in Interface::ALL {
        let runs = |_: &&str| interface != Interface::Python || python().is_some();
        let Some(call) = call(row, interface).filter(runs) else { continue };
        if !is_filled {
            runtime.block_on(items::fill(&clients, row)).unwrap();
        }
        is_filled = !row.is_write();
        let limit = call.contains("LIMIT").then_some(items - 1);
        for limit in [None].into_iter().chain(limit.map(Some)) {
            let count = match interface {
                Interface::Rust => {
                    runtime.block_on(clients.count(row, limit)).map_err(|it| it.to_string())
                }
                Interface::Python => count_in_python(&member, call, items, limit),
                Interface::Cli => count_in_cli(&member, call, limit),
                Interface::Http => count_over_http(&member, call, limit),
            };
            let left =
                if row.is_write() { runtime.block_on(clients.left(row)).unwrap() } else { 0 };
            if count != Ok(limit.unwrap_or(items)) || left > 0 {
                let cell = format!("{} x {}, limit {limit:?}", row.title(), interface.title());
                faults.push(format!("{cell}: {count:?} of {items}, and {left} left"));
            }
        }
    }
    faults
}

fn start_member(runtime: &Runtime) -> Processes {
    let mut member = Processes::describe(1, &["--http", "127.0.0.1:0"]);
    member.has_default_heartbeat = true;
    runtime.block_on(member.spawn(0));
    member
}

/// `call` is an expression for the items or their number.
fn count_in_python(
    member: &Processes,
    call: &str,
    items: usize,
    limit: Option<usize>,
) -> Said<usize> {
    let limit = limit.map(|limit| format!(", limit={limit}")).unwrap_or_default();
    let program = format!(
        "import zmesh\n\
         with zmesh.Node(connect='{}', timeout=60) as node:\n    \
             kv, log, N = node.kv, node.log, {items}\n    \
             found = {}\n    \
             print(found if isinstance(found, int) else len(list(found)))",
        member.address(0),
        call.replace("LIMIT", &limit),
    );
    let output = run(zmesh_testkit::command(python().unwrap()).args(["-c", &program]), "")?;
    Ok(output.trim().parse().unwrap())
}

/// `call` has the arguments, and then any JSON for standard input.
fn count_in_cli(member: &Processes, call: &str, limit: Option<usize>) -> Said<usize> {
    let option = if call.starts_with("log read") { "--count" } else { "--limit" };
    let limit = limit.map(|limit| format!("{option} {limit}")).unwrap_or_default();
    let call = call.replace("LIMIT", &limit);
    let (words, input) = call.split_at(call.find('{').unwrap_or(call.len()));
    let mut command = zmesh_testkit::command(zmesh_testkit::binary());
    command.args(words.split_whitespace()).args(["--json", "--timeout", "60s"]);
    let output = run(command.args(["--connect", &member.address(0).to_string()]), input)?;
    let first: Value = serde_json::from_str(output.lines().next().unwrap_or("null")).unwrap();
    let number = if words.trim().ends_with("--count") {
        &first["keys"]
    } else {
        &first["results"][0]["cleared"]
    };
    Ok(number_or(number, output.lines().count()))
}

/// `call` has the field of the items, the method, the path and any body.
fn count_over_http(member: &Processes, call: &str, limit: Option<usize>) -> Said<usize> {
    let limit = limit.map(|limit| format!("&limit={limit}")).unwrap_or_default();
    let call = call.replace("LIMIT", &limit);
    let words = Vec::from_iter(call.split(' '));
    let mut addresses = member.ready_line(0).split_whitespace();
    let http = Http(addresses.find_map(|word| word.strip_prefix("http=")).unwrap().to_owned());
    let request = format!("{} /v1/{}", words[1], words[2]);
    let response = http.call(&request, "application/json", words.get(3).unwrap_or(&""))?;
    let items = &serde_json::from_str::<Value>(&response).unwrap()[words[0]];
    Ok(number_or(&items[0]["cleared"], items.as_array().unwrap().len()))
}

fn number_or(number: &Value, otherwise: usize) -> usize {
    number.as_u64().map_or(otherwise, |number| number.try_into().unwrap())
}

fn run(command: &mut Command, input: &str) -> Said<String> {
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().unwrap();
    child.stdin.take().unwrap().write_all(input.as_bytes()).unwrap();
    let output = child.wait_with_output().unwrap();
    let [stdout, stderr] = [output.stdout, output.stderr].map(String::from_utf8);
    if output.status.success() { Ok(stdout.unwrap()) } else { Err(stderr.unwrap()) }
}

/// An empty prefix is usually an unset shell variable.
#[test]
fn transaction_that_deletes_every_key_needs_consent() {
    let runtime = Runtime::new().unwrap();
    let member = start_member(&runtime);
    count_in_cli(&member, r#"kv txn {"then":[{"set":"a","value":""}]}"#, None).unwrap();
    let refused = count_in_cli(&member, r#"kv txn {"then":[{"clear_prefix":""}]}"#, None);
    assert!(refused.unwrap_err().contains("--yes"));
    let cleared = count_in_cli(&member, r#"kv txn --yes {"then":[{"clear_prefix":""}]}"#, None);
    assert_eq!(cleared, Ok(1));
}

#[test]
fn every_row_has_a_call() {
    for &row in Row::ALL {
        assert!(Interface::ALL.iter().any(|it| call(row, *it).is_some()), "{}", row.title());
    }
}
