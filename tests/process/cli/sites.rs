//! Commands in a mesh with several nodes and sites.

use std::process::Child;

use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};

use super::nodes::{Served, done, serve};

/// A further node in the directory of `a`, killed when dropped.
struct Other(Child);

impl Other {
    fn start(first: &Served, id: &str, args: &[&str]) -> Self {
        let other = Self(serve(first.dir(), id, &format!("ipc://{id}"), args).0);
        assert_eq!(first.run(&["request", "zmesh.echo", "1", "--to", id]), done("1\n"));
        other
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.0), signal).unwrap();
    }
}

impl Drop for Other {
    fn drop(&mut self) {
        drop(self.0.kill());
        drop(self.0.wait());
    }
}

/// Returns one field of each line of JSON.
fn column(lines: &str, field: &str) -> Value {
    lines.lines().map(|line| serde_json::from_str::<Value>(line).unwrap()[field].take()).collect()
}

#[test]
fn nodes_of_other_sites_are_found_and_listed() {
    let hub = Served::start(&[]);
    let _gateway = Other::start(&hub, "gateway", &["--uplink", "ipc://socket"]);
    let _till = Other::start(&hub, "till", &["--peer", "ipc://gateway"]);
    for _ in 0..10 {
        assert_eq!(hub.run(&["request", "zmesh.echo", "1", "--to", "gateway"]), done("1\n"));
    }
    let everyone = json!(["a", "gateway", "till"]);
    assert_eq!(column(&hub.run(&["request", "zmesh.echo", "--all", ""]).stdout, "node"), everyone);
    let peers = hub.run(&["peers", "--json"]).stdout;
    assert_eq!(column(&peers, "node"), json!(["gateway", "till"]));
    assert_eq!(column(&peers, "via"), json!([null, "gateway"]));
    let statuses = hub.run(&["status", "--all", "--json"]).stdout;
    assert_eq!(column(&statuses, "node"), everyone);
    assert_eq!(column(&statuses, "gateways"), json!([1, 0, 0]));
    assert_eq!(column(&statuses, "uplink")[1]["hub"], "a");
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let address = format!("ipc://{}/socket", hub.dir.path().display());
        let node = zmesh::Node::builder("press").connect(address).gossip(false).start().unwrap();
        let publish = async || node.publish("news", &()).via("a").await.ok();
        zmesh_testkit::waiting::until("the hub publishes", publish).await;
    });
    let status = hub.run(&["status"]).stdout;
    assert!(status.contains("a reaches in other sites: gateway, till\n"), "{status}");
    assert!(status.contains("a pub/sub: published 1,"), "{status}");
}

#[test]
fn message_to_all_names_the_nodes_that_it_missed() {
    let first = Served::start(&["--preset", "efficient"]);
    let busy = Other::start(&first, "busy", &["--peer", "ipc://socket", "--preset", "efficient"]);
    busy.signal(Signal::STOP);
    let run = first.run_within("3s", &["request", "zmesh.echo", "1", "--all", ""]);
    assert_eq!((run.exit, column(&run.stdout, "reply")), (4, json!([1, null])), "{run:?}");
    assert!(run.stderr.contains("sent to 1 of 2 matching nodes, but not to busy"), "{run:?}");
    let run = first.run_within("3s", &["tick", "news", "--all", ""]);
    assert_eq!((run.exit, run.stdout.as_str()), (4, "sent to a\n"), "{run:?}");
    busy.signal(Signal::CONT);
    assert_eq!(first.run(&["tick", "news", "--all", ""]), done("sent to a, busy\n"));
}
