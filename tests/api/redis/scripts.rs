//! Scripts on a cluster: contention, failover and limits.

use futures_util::future::join_all;

use super::*;

const COUNT: &str = "local n = (redis.call('get', KEYS[1]) or 0) + 1 \
    redis.call('set', KEYS[1], n) return n";

impl Mesh {
    /// Scripts run on another thread only if the disks are real.
    async fn on_real_disks() -> Self {
        let cluster = TestCluster::builder(3).start().await.unwrap();
        let address = "tcp://127.0.0.1:0".parse().unwrap();
        let port = |at| Server::redis(cluster.node(at), Some(cluster.host(at)), &address, None);
        let ports = (0..3).map(|at| port(at).unwrap()).collect();
        cluster.kv().with_timeout(DEADLINE).state().await.unwrap();
        Self { cluster, ports }
    }
}

impl Client {
    async fn eval(&mut self, script: &str, rest: &str) -> String {
        self.call(&format!("EVAL \"{script}\" {rest}")).await
    }
}

#[tokio::test]
async fn script_counts_once_while_scripts_commands_and_native_writes_contend() {
    let mesh = Mesh::on_real_disks().await;
    let kv = mesh.cluster.kv().with_timeout(DEADLINE);
    // The reply to this script's read of `noise` differs after nearly every native write.
    let script = format!("redis.call('get', 'noise') {COUNT}");
    let count = async |at| {
        let mut client = mesh.client(at).await;
        for _ in 0..20 {
            let reply = match at {
                0 => client.call("INCR n").await,
                _ => client.eval(&script, "1 n").await,
            };
            assert!(reply.parse::<u64>().is_ok(), "{reply}");
        }
    };
    let noise = async |writer: u64| {
        for number in (writer..).step_by(4) {
            kv.set("noise", number.to_string()).await.unwrap();
        }
    };
    tokio::select! {
        _ = join_all((0..5).map(count)) => {}
        _ = join_all((0..4).map(noise)) => {}
    }
    assert_eq!(mesh.client(0).await.call("GET n").await, "100");
}

#[tokio::test]
async fn loaded_script_runs_at_any_member_and_applies_once_through_a_failover() {
    let mut mesh = Mesh::on_real_disks().await;
    let leader = mesh.cluster.leader().await.unwrap();
    let name = mesh.client(leader).await.call(&format!("SCRIPT LOAD \"{COUNT}\"")).await;
    let mut client = mesh.client(leader + 1).await;
    let call = format!("EVALSHA {name} 1 n");
    for count in 1..=10 {
        client.send(&call).await;
        if count == 5 {
            // The script is on its way, running or committed.
            mesh.client(leader).await.call("PING").await;
            mesh.cluster.kill(leader);
        }
        assert_eq!(client.read().await, count.to_string());
    }
}

#[tokio::test]
async fn endless_script_lets_other_writes_pass_and_can_be_killed() {
    let mesh = Mesh::on_real_disks().await;
    let mut runner = mesh.client(0).await;
    let mut other = mesh.client(1).await;
    assert!(other.call("SCRIPT KILL").await.starts_with("NOTBUSY"));
    let endless =
        "redis.call('set', 'k', 1) while true do pcall(function() while true do end end) end";
    runner.send(&format!("EVAL \"{endless}\" 0")).await;
    until("the script is killed", async || {
        assert_eq!(other.call("SET other 1").await, "OK");
        (other.call("SCRIPT KILL").await == "OK").then_some(())
    })
    .await;
    assert!(runner.read().await.contains("killed by user"));
    assert_eq!(runner.call("GET k").await, "nil");
}

#[tokio::test]
async fn one_kill_ends_a_script_whose_leader_has_left_and_returned() {
    let mesh = Mesh::on_real_disks().await;
    let first = mesh.cluster.leader().await.unwrap();
    let mut runner = mesh.client(first).await;
    let mut other = mesh.client(first).await;
    assert_eq!(other.call("CONFIG SET work-limit 1000").await, "OK");
    runner.send("EVAL 'while true do end' 0").await;
    for next in [(first + 1) % 3, first] {
        assert_eq!(other.call("SET other 1").await, "OK");
        until("the leadership has moved", async || {
            let leader = mesh.cluster.replica(mesh.cluster.leader().await.ok()?);
            leader.transfer(mesh.cluster.id(next), DEADLINE).await.ok()
        })
        .await;
    }
    until("a script is killed", async || (other.call("SCRIPT KILL").await == "OK").then_some(()))
        .await;
    assert!(runner.read().await.contains("killed by user"));
}

#[tokio::test]
async fn killed_script_does_not_run_again_at_the_next_leader() {
    let mut mesh = Mesh::on_real_disks().await;
    let leader = mesh.cluster.leader().await.unwrap();
    let mut runner = mesh.client(leader + 1).await;
    let mut other = mesh.client(leader).await;
    assert_eq!(other.call("CONFIG SET work-limit 1000").await, "OK");
    runner.send("EVAL 'while true do end' 0").await;
    until("it is killed", async || (other.call("SCRIPT KILL").await == "OK").then_some(())).await;
    mesh.cluster.kill(leader);
    assert!(runner.read().await.contains("killed by user"));
    assert!(runner.call("SCRIPT KILL").await.starts_with("NOTBUSY"));
}

#[tokio::test]
async fn script_is_killed_although_its_failure_is_not_committed() {
    let mesh = Mesh::on_real_disks().await;
    let mut runner = mesh.client(0).await;
    let mut other = mesh.client(1).await;
    assert_eq!(other.call("CONFIG SET work-limit 1000").await, "OK");
    let endless = "EVAL 'while true do end' 0";
    let mut kill = async || {
        let reply = other.call("SCRIPT KILL").await;
        assert!(reply == "OK" || reply.starts_with("NOTBUSY"), "{reply}");
        (reply == "OK").then_some(())
    };
    // The transaction continues with its second script.
    for command in ["MULTI", endless, endless] {
        runner.call(command).await;
    }
    runner.send("EXEC").await;
    until("the first is killed", &mut kill).await;
    until("the second is killed", &mut kill).await;
    assert_eq!(runner.read().await.matches("killed by user").count(), 2);
}

#[tokio::test]
#[ignore = "full tier: the scripts run until they time out"]
async fn quick_script_passes_endless_ones_which_fail_without_blaming_the_quorum() {
    let mesh = Mesh::on_real_disks().await;
    assert_eq!(mesh.client(0).await.call("CONFIG SET work-limit 10").await, "OK");
    // Each has 2 s, and the port waits for 60 s, which is longer than one read of this client.
    let endless = async |at| {
        let mut client = mesh.client(at).await;
        client.send("EVAL 'while true do end' 0").await;
        tokio::time::sleep(DEADLINE / 2).await;
        client.read().await
    };
    let quick = async {
        let mut client = mesh.client(1).await;
        for count in 1..=3 {
            assert_eq!(client.eval(COUNT, "1 n").await, count.to_string());
        }
    };
    let (replies, ()) = tokio::join!(join_all((0..40).map(endless)), quick);
    let (ran, waited): (Vec<_>, Vec<_>) = replies.iter().partition(|it| it.contains("time limit"));
    assert!(!ran.is_empty() && !waited.is_empty(), "{replies:?}");
    for reply in waited {
        let words = ["LOADING BUSY", "other scripts", "SCRIPT KILL", "nothing was done"];
        assert!(words.iter().all(|it| reply.contains(it)), "{replies:?}");
    }
}

#[tokio::test]
async fn info_reports_the_script_cache() {
    let mesh = Mesh::on_real_disks().await;
    let mut client = mesh.client(0).await;
    client.eval("return 1", "0").await;
    until("INFO has the store's answer", async || {
        client.info("memory").await.contains(&"number_of_cached_scripts:1".into()).then_some(())
    })
    .await;
}

/// The port resends a command after a second.
#[tokio::test]
#[ignore = "full tier: the script runs for seconds"]
async fn slow_script_on_a_contended_key_applies_once() {
    let mesh = Mesh::on_real_disks().await;
    let mut client = mesh.client(0).await;
    let mut other = mesh.client(1).await;
    let slow = format!("redis.call('get', 'noise') while os.clock() < 1.1 do end {COUNT}");
    let noise = async {
        loop {
            other.call("INCR noise").await;
        }
    };
    tokio::select! {
        reply = client.eval(&slow, "1 n") => assert_eq!(reply, "1"),
        () = noise => {}
    }
    assert_eq!(client.eval(COUNT, "1 n").await, "2");
}

#[tokio::test]
async fn script_in_a_transaction_wakes_a_blocked_client_and_publishes_after_its_commit() {
    let mesh = Mesh::on_real_disks().await;
    let mut client = mesh.client(0).await;
    let mut subscriber = mesh.client(1).await;
    let mut worker = mesh.blocked(2, "BLPOP jobs 0").await;
    subscriber.call("SUBSCRIBE news").await;
    // The memory of a script follows the store's limit.
    let limits = Limits { bytes_max: 1 << 20, ..Default::default() };
    mesh.cluster.kv().with_timeout(DEADLINE).limits(limits).await.unwrap();
    let undone = "redis.call('publish', 'news', 'undone') return ('x'):rep(2^30)";
    assert!(client.eval(undone, "0").await.contains("memory limit"));
    client.call("MULTI; SET job one").await;
    let push = "redis.call('publish', 'news', 'pushed') \
        return redis.call('rpush', 'jobs', redis.call('get', 'job'))";
    client.eval(push, "0").await;
    assert_eq!(client.call("EXEC").await, "OK 1");
    assert_eq!(worker.read().await, "jobs one");
    assert_eq!(subscriber.read().await, "message news pushed");
}
