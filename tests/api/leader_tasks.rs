//! Background tasks of a leader: when they run, and how their failures are handled and reported.

use std::sync::Arc;

use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::sync::mpsc;
use zmesh::kv::{KvMachine, SERVICE};
use zmesh::replica::{Replica, ReplicaSettings};
use zmesh::testing::TestCluster;
use zmesh::{Node, transport};
use zmesh_member::leader_task::{Leader, LeaderTask, TaskError, spawn_leader_task};
use zmesh_node::status::{self, Build, Overview, Status};
use zmesh_testkit::waiting::{DEADLINE, until};

/// What the steps of a [`Probe`] do.
#[derive(Clone, Copy)]
enum Behaviour {
    Fail,
    Hang,
    /// Waits for work that never comes.
    Idle,
    /// Panics once, and then hangs.
    Panic,
}

/// A task that reports when it is created and dropped.
struct Probe {
    behaviour: Arc<Mutex<Behaviour>>,
    events: mpsc::UnboundedSender<&'static str>,
}

impl LeaderTask for Probe {
    const NAME: &'static str = "probe";

    async fn step(&mut self, leader: &Leader) -> Result<(), TaskError> {
        let behaviour = *self.behaviour.lock();
        match behaviour {
            Behaviour::Fail => return Err("no space".into()),
            Behaviour::Hang => std::future::pending().await,
            Behaviour::Idle => tokio::time::sleep(leader.idle_max()).await,
            Behaviour::Panic => {
                *self.behaviour.lock() = Behaviour::Hang;
                panic!("a planted bug");
            }
        }
        Ok(())
    }
}

impl Drop for Probe {
    fn drop(&mut self) {
        // The test may have ended.
        let _ = self.events.send("dropped");
    }
}

/// The test's side of the probes on one replica.
struct Probes {
    behaviour: Arc<Mutex<Behaviour>>,
    events: mpsc::UnboundedReceiver<&'static str>,
}

impl Probes {
    fn spawn(replica: &Replica, behaviour: Behaviour) -> Self {
        let behaviour = Arc::new(Mutex::new(behaviour));
        let (sender, events) = mpsc::unbounded_channel();
        let shared = Arc::clone(&behaviour);
        spawn_leader_task(replica, move || {
            let _ = sender.send("created");
            Probe { behaviour: Arc::clone(&shared), events: sender.clone() }
        });
        Self { behaviour, events }
    }

    /// The next event, or `None` once the task has ended for good.
    async fn next(&mut self) -> Option<&'static str> {
        tokio::time::timeout(DEADLINE, self.events.recv()).await.expect("no event")
    }
}

fn build() -> Build {
    Build {
        version: String::new(),
        libzmq: String::new(),
        curve: false,
        insecure: false,
        transport: transport::Kind::default(),
        read_leases: false,
        sync: None,
    }
}

async fn overview(cluster: &TestCluster, member: usize) -> Overview {
    Overview::of(cluster.node(member), Some(cluster.replica(member)), &[], build()).await
}

#[tokio::test]
async fn task_is_cancelled_with_the_term_and_starts_on_the_next_leader() {
    let cluster = TestCluster::start(3).await.unwrap();
    let first = cluster.leader().await.unwrap();
    let mut probes = [0, 1, 2].map(|it| Probes::spawn(cluster.replica(it), Behaviour::Fail));
    assert_eq!(probes[first].next().await, Some("created"));
    let is_failing = async || !overview(&cluster, first).await.failing_tasks.is_empty();
    until("the task is reported", async || is_failing().await.then_some(())).await;
    *probes[first].behaviour.lock() = Behaviour::Hang;

    cluster.replica(first).resign(DEADLINE).await;
    assert_eq!(probes[first].next().await, Some("dropped"));
    assert!(!is_failing().await, "a follower has no failing task");
    let second = cluster.leader().await.unwrap();
    assert_eq!(probes[second].next().await, Some("created"));
}

#[tokio::test]
async fn task_is_recreated_after_a_panic_which_is_reported_immediately() {
    let cluster = TestCluster::start(1).await.unwrap();
    let mut probes = Probes::spawn(cluster.replica(0), Behaviour::Panic);
    for event in ["created", "created", "dropped"] {
        assert_eq!(probes.next().await, Some(event));
    }
    let failing = until("it is reported", async || overview(&cluster, 0).await.failing_tasks.pop());
    let failing = failing.await;
    assert_eq!((failing.failures, failing.error.as_deref()), (1, Some("panicked: a planted bug")));
}

/// The step that succeeds finds nothing to do, as after a proposal that timed out but committed.
#[tokio::test]
async fn repeated_failures_are_in_the_status_until_a_step_succeeds() {
    let cluster = TestCluster::start(1).await.unwrap();
    status::serve(cluster.node(0), Some(cluster.replica(0)), &[], build()).unwrap();
    let ask =
        async || json!(status::overview(cluster.client(), cluster.id(0), DEADLINE).await.unwrap());
    assert_eq!(ask().await.get("failing_tasks"), None);

    let probes = Probes::spawn(cluster.replica(0), Behaviour::Fail);
    let is_reported = |status: &Value| status.get("failing_tasks").is_some();
    let status =
        until("the task is reported", async || Some(ask().await).filter(is_reported)).await;
    let failures = status["failing_tasks"][0]["failures"].as_u64().unwrap();
    let task =
        json!({ "service": "kv", "task": "probe", "failures": failures, "error": "no space" });
    assert_eq!(status["failing_tasks"], json!([task]));
    assert!(failures >= 5, "a few failures are normal");
    serde_json::from_value::<Status>(status).expect("the first release's type ignores the field");

    *probes.behaviour.lock() = Behaviour::Idle;
    until("it is cleared", async || (!is_reported(&ask().await)).then_some(())).await;
}

#[tokio::test]
async fn task_ends_with_its_replica_and_does_not_keep_it_running() {
    for is_dropped in [false, true] {
        let node = Node::builder("solo").start().unwrap();
        let dir = tempfile::tempdir().unwrap();
        let settings = ReplicaSettings::new(dir.path(), vec![node.id().clone()]);
        let mut replica = Some(Replica::start(&node, SERVICE, settings, KvMachine::new()));
        let mut probes = Probes::spawn(replica.as_ref().unwrap(), Behaviour::Hang);
        assert_eq!(probes.next().await, Some("created"));
        replica.take_if(|_| is_dropped);
        replica.iter().for_each(Replica::stop);
        assert_eq!((probes.next().await, probes.next().await), (Some("dropped"), None));
    }
}
