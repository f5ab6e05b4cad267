//! The final checks of a run, after all faults are healed. Simulations and chaos tests share them.

use zmesh::kv::Kv;
use zmesh::log::{Log, Topic};
use zmesh::replica::Admin;
use zmesh::{ErrorCode, Node, NodeId};

use crate::plan::ms;
use crate::schema::{COUNTER, GROUP, LAST, TOPIC};
use crate::trace::Trace;
use zmesh_client::internals::*;

/// The replicated services under test.
pub const SERVICES: [&str; 2] = ["kv", "log0"];

/// The final state, which every watch and reader must reach.
#[derive(Clone, Copy, Debug)]
pub struct FinalState {
    /// The final value of the counter.
    pub sum: i64,
    /// The revision of the last write.
    pub last: u64,
    /// The end offset of the topic.
    pub end: u64,
}

/// Waits until the store accepts requests and the consumer group has processed the whole topic.
pub async fn final_state(node: Node, trace: Trace) -> FinalState {
    let kv = Kv::new(&node).with_timeout(ms(500));
    trace.line("waiting for the last write");
    let last = loop {
        if let Ok(written) = kv.set(LAST, "1").await {
            break written.revision;
        }
    };
    trace.line("waiting for the counter");
    let sum = loop {
        if let Ok(found) = kv.get(COUNTER).await {
            break found.map_or(0, |entry| number(&entry.value));
        }
    };
    trace.line("waiting for the topic");
    let topic = Log::new(&node).with_timeout(ms(500)).topic(TOPIC);
    let end = loop {
        match topic.end().await {
            Ok(end) => break end,
            Err(error) if error.code() == ErrorCode::TopicUnknown => break 0,
            Err(_) => {}
        }
    };
    trace.line("waiting for the consumer group");
    drain(&topic, end).await;
    trace.line("the consumer group has caught up");
    FinalState { sum, last, end }
}

async fn drain(topic: &Topic, end: u64) {
    let group = topic.group(GROUP);
    while end > 0 && !group.status().await.is_ok_and(|status| status.lag == 0) {
        tokio::time::sleep(ms(50)).await;
    }
}

fn number(value: &[u8]) -> i64 {
    std::str::from_utf8(value).expect("text").parse().expect("a number")
}

/// Checks that all members have the same state at the same index. Waits until they can be compared.
pub async fn agree(node: Node, service: &'static str) -> Result<(), String> {
    let states = states(&Admin::new(&node, service)).await;
    let mut hashes = states.iter().map(|(_, hash)| hash);
    let first = hashes.next().ok_or("there are no members")?;
    if hashes.all(|hash| hash == first) {
        Ok(())
    } else {
        Err(format!("the states of {service} differ: {states:?}"))
    }
}

/// Commits a mark (a no-op entry) and returns each member's state hash at that entry. Retries until
/// all members report one. A large state takes long to hash, so each retry waits longer.
async fn states(admin: &Admin) -> Vec<(NodeId, String)> {
    let mut polls = 20;
    loop {
        tokio::time::sleep(ms(100)).await;
        let Ok(mark) = admin.mark(ms(500)).await else { continue };
        let Ok(roster) = admin.members(ms(500)).await else { continue };
        let mut states = Vec::new();
        for member in &roster.members {
            // The member may not have applied the mark yet.
            for _ in 0..polls {
                let Ok(report) = admin.hashes(&member.node, ms(500)).await else { continue };
                if let Some(hash) = report.hashes.iter().find(|it| it.index == mark) {
                    states.push((member.node.clone(), hash.hash.clone()));
                    break;
                }
                tokio::time::sleep(ms(50)).await;
            }
        }
        if states.len() == roster.members.len() {
            return states;
        }
        polls += 20;
    }
}

/// Writes the membership and state hashes to the trace, to help diagnose a timeout.
pub async fn report(node: Node, trace: Trace) {
    for service in SERVICES {
        let admin = Admin::new(&node, service);
        let roster = admin.members(ms(2_000)).await;
        trace.line(format_args!("{roster:?}"));
        for member in roster.into_iter().flat_map(|roster| roster.members) {
            let hashes = admin.hashes(&member.node, ms(2_000)).await;
            trace.line(format_args!("{}: {hashes:?}", member.node));
        }
    }
}
