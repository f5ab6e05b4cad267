//! What clients see of an outage, of Sentinel, and of the messages of several ports.

use tokio::task::JoinSet;

use super::*;

impl Mesh {
    /// The port that all of `asked` name as the primary, once they agree.
    async fn primary(&self, asked: &[usize]) -> usize {
        until("the Sentinels agree", async || {
            let mut named = Vec::new();
            for at in asked {
                let address =
                    self.client(*at).await.call("SENTINEL get-master-addr-by-name app").await;
                named.push(address.replace(' ', ":"));
            }
            named.dedup();
            let is_named = |at: &usize| named == [self.ports[*at].address().to_string()];
            asked.iter().copied().find(is_named)
        })
        .await
    }

    /// Kills the members other than the first, and waits until its port is down.
    async fn lose_quorum(&mut self) -> String {
        for at in [1, 2] {
            self.cluster.kill(at);
        }
        until("the port is down", async || {
            Some(self.client(0).await.call("PING").await).filter(|it| it != "PONG")
        })
        .await
    }
}

#[tokio::test]
async fn surviving_sentinels_announce_one_new_primary_under_the_name_that_was_asked() {
    let mut mesh = Mesh::start().await;
    let failed = mesh.primary(&[0, 1, 2]).await;
    let survivors = [(failed + 1) % 3, (failed + 2) % 3];
    let mut listeners = Vec::new();
    for (at, command) in survivors.into_iter().zip(["SUBSCRIBE +switch-master", "PSUBSCRIBE +s*r"])
    {
        listeners.push(mesh.client(at).await);
        listeners.last_mut().unwrap().call(command).await;
    }
    mesh.cluster.kill(failed);
    let [from, to] = [failed, mesh.primary(&survivors).await]
        .map(|at| mesh.ports[at].address().to_string().replace(':', " "));
    for listener in &mut listeners {
        while !listener.read().await.ends_with(&format!("+switch-master app {from} {to}")) {}
    }
}

#[tokio::test]
async fn options_give_a_host_name_a_master_name_and_one_primary() {
    let mut options = RedisOptions::default();
    options.advertise = Some(zmesh::Address::tcp("redis.example", 0));
    options.master_names = vec!["orders".to_owned()];
    options.has_one_primary = true;
    let mesh = Mesh::with_options(&options).await;
    let primary = until("one port is the primary", async || {
        let mut masters = Vec::new();
        for at in 0..3 {
            let role = mesh.client(at).await.call("ROLE").await;
            masters.extend(role.starts_with("master").then_some(at));
        }
        masters.first().copied().filter(|_| masters.len() == 1)
    })
    .await;
    let mut other = mesh.client(primary + 1).await;
    let port = mesh.ports[primary].address().port();
    let masters = other.call("SENTINEL MASTERS").await;
    assert!(
        masters.starts_with(&format!("name orders ip redis.example port {port} ")),
        "{masters}"
    );
    assert_eq!(other.call("SET k v").await, "OK");
}

#[tokio::test]
async fn command_waits_through_an_outage_and_is_applied_once() {
    let mut mesh = Mesh::start().await;
    let mut worker = mesh.blocked(0, "BRPOP jobs 0").await;
    let mut producer = mesh.client(0).await;
    assert!(mesh.lose_quorum().await.starts_with("LOADING"));
    producer.send("LPUSH jobs one").await;
    // This outlasts the timeout after which errors are explicit.
    assert!(timeout(std::time::Duration::from_secs(6), producer.read()).await.is_err());
    mesh.cluster.restart(1).await.unwrap();
    assert_eq!([producer.read().await, worker.read().await], ["1", "jobs one"]);
}

#[tokio::test]
async fn primary_that_is_down_sends_a_client_to_the_next_sentinel() {
    let mut mesh = Mesh::start().await;
    let primary = mesh.primary(&[0, 1, 2]).await;
    let mut client = mesh.client(primary).await;
    for other in [1, 2] {
        mesh.cluster.kill((primary + other) % 3);
    }
    assert!(client.is_closed().await);
    let mut client = mesh.client(primary).await;
    client.send("SENTINEL get-master-addr-by-name app").await;
    assert!(client.is_closed().await);
}

#[tokio::test]
async fn setting_keeps_the_explicit_errors() {
    let mut options = RedisOptions::default();
    options.has_explicit_errors = true;
    let mut mesh = Mesh::with_options(&options).await;
    assert!(mesh.lose_quorum().await.starts_with("MASTERDOWN"));
    let refusal = mesh.client(0).await.call("GET k").await;
    assert!(refusal.starts_with("TRYAGAIN"), "{refusal}");
}

#[cfg(feature = "lua")]
#[tokio::test]
async fn messages_of_scripts_and_transactions_arrive_once_and_in_commit_order() {
    const ROUNDS: usize = 20;
    let mesh = Mesh::start().await;
    let mut subscribers = Vec::new();
    for (at, command) in ["SUBSCRIBE news", "PSUBSCRIBE n*"].into_iter().enumerate() {
        subscribers.push(mesh.client(at).await);
        subscribers[at].call(command).await;
    }
    let mut writers = JoinSet::new();
    for number in 0..6 {
        let mut client = mesh.client(number).await;
        writers.spawn(async move {
            for round in 0..ROUNDS {
                let script =
                    "redis.call('rpush',KEYS[1],ARGV[1])redis.call('publish','news',ARGV[1])";
                let text = format!("{number}.{round}");
                let commands = if number < 3 {
                    format!("EVAL \"{script}\" 1 order {text}")
                } else {
                    format!("MULTI; RPUSH order {text}; PUBLISH news {text}; EXEC")
                };
                client.call(&commands).await;
            }
        });
    }
    writers.join_all().await;
    let mut last = mesh.client(2).await;
    let committed = last.call("LRANGE order 0 -1").await + " end";
    last.call("PUBLISH news end").await;
    for subscriber in &mut subscribers {
        let mut received = Vec::new();
        for _ in 0..=6 * ROUNDS {
            received.extend(subscriber.read().await.rsplit(' ').next().map(str::to_owned));
        }
        // Only its own port orders a plain message.
        received.sort_by_key(|text| text == "end");
        assert_eq!(received.join(" "), committed);
    }
}

#[tokio::test]
async fn message_of_a_transaction_keeps_its_place_among_those_of_its_connection() {
    let mesh = Mesh::start().await;
    let mut subscriber = mesh.client(0).await;
    let mut publisher = mesh.client(1).await;
    subscriber.call("SUBSCRIBE news").await;
    until("the subscription is known", async || {
        (publisher.call("PUBSUB NUMSUB news").await == "news 1").then_some(())
    })
    .await;
    for round in 0..20 {
        let commands = format!("MULTI; INCR n; PUBLISH news a{round}; EXEC; PUBLISH news b{round}");
        assert_eq!(publisher.call(&commands).await, "1");
        for text in ["a", "b"] {
            assert_eq!(subscriber.read().await, format!("message news {text}{round}"));
        }
    }
}

#[tokio::test]
async fn message_of_a_transaction_arrives_before_a_later_unsubscription() {
    let mesh = Mesh::start().await;
    let mut subscriber = mesh.client(0).await;
    let mut publisher = mesh.client(0).await;
    for _ in 0..10 {
        subscriber.call("SUBSCRIBE news").await;
        publisher.call("MULTI; INCR n; PUBLISH news last; EXEC").await;
        assert_eq!(subscriber.call("UNSUBSCRIBE news").await, "message news last");
        assert_eq!(subscriber.read().await, "unsubscribe news 0");
    }
}

#[tokio::test]
async fn message_of_a_transaction_arrives_before_the_reply_to_a_later_command() {
    let mesh = Mesh::start().await;
    let mut publisher = mesh.client(0).await;
    for command in ["PING", "RESET", "QUIT"].repeat(5) {
        let mut subscriber = mesh.client(0).await;
        subscriber.call("SUBSCRIBE news").await;
        publisher.call("MULTI; INCR n; PUBLISH news last; EXEC").await;
        assert_eq!(subscriber.call(command).await, "message news last", "{command}");
    }
}
