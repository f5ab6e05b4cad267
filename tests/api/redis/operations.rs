//! What operators and failover clients ask a port, and commands that are larger than a message.

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use zmesh_testkit::waiting::until;

use super::{Client, Mesh};

impl Client {
    pub(super) async fn is_closed(&mut self) -> bool {
        !matches!(self.0.read(&mut [0]).await, Ok(1..))
    }

    /// Like `call`, for a command that is too long to be inline.
    async fn call_words(&mut self, words: &[&str]) -> String {
        let bulks = String::from_iter(words.iter().map(|it| format!("${}\r\n{it}\r\n", it.len())));
        self.0.write_all(format!("*{}\r\n{bulks}", words.len()).as_bytes()).await.unwrap();
        self.read().await
    }
}

#[tokio::test]
async fn client_commands_reach_all_ports() {
    let mesh = Mesh::start().await;
    let mut operator = mesh.client(0).await;
    let mut worker = mesh.client(1).await;
    let id = worker.call("CLIENT SETNAME worker; CLIENT ID").await;
    worker.send("BLPOP jobs 0").await;
    until("the other port lists it as blocked", async || {
        let list = mesh.client(0).await.call(&format!("CLIENT LIST ID {id}")).await;
        (list.contains("name=worker") && list.contains("flags=b")).then_some(())
    })
    .await;
    assert_eq!(operator.call(&format!("CLIENT UNBLOCK {id}")).await, "1");
    assert_eq!(worker.read().await, "nil");
    assert_eq!(operator.call("CLIENT KILL TYPE pubsub").await, "0");
    assert_eq!(operator.call("CLIENT KILL 192.0.2.1:1").await, "ERR No such client");
    assert_eq!(operator.call(&format!("CLIENT KILL ID {id}")).await, "1");
    assert!(worker.is_closed().await);
}

#[tokio::test]
async fn slow_log_keeps_the_newest_commands_and_no_password() {
    let mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    client.call("CONFIG SET slowlog-log-slower-than 0 slowlog-max-len 2; SET a 1").await;
    let newest =
        client.call(&format!("SET k {}; AUTH secret; SLOWLOG GET 1", "v".repeat(130))).await;
    assert!(newest.contains(&format!("SET k {}... (2 more bytes) 127.0.0.1:", "v".repeat(128))));
    assert_eq!(client.call("SLOWLOG LEN").await, "2");
    for command in ["CONFIG SET requirepass hunter2", "ACL SETUSER ada >hunter2"] {
        assert!(!client.call(&format!("{command}; SLOWLOG GET 2")).await.contains("hunter2"));
    }
    assert_eq!(
        client.call("CONFIG SET slowlog-log-slower-than -1; SLOWLOG RESET; SLOWLOG LEN").await,
        "0"
    );
}

#[tokio::test]
async fn member_without_a_leader_fails_health_checks_and_releases_sentinel_clients() {
    let mut mesh = Mesh::start().await;
    let mut client = mesh.client(0).await;
    let primary = client.call("SENTINEL get-master-addr-by-name any").await;
    assert!(mesh.ports.iter().any(|it| it.address().to_string() == primary.replace(' ', ":")));
    assert_eq!([client.call("ROLE").await, client.call("PING").await], ["master 0", "PONG"]);
    for at in [1, 2] {
        mesh.cluster.kill(at);
    }
    assert!(client.is_closed().await);
    let mut client = mesh.client(0).await;
    assert!(client.call("PING").await.starts_with("LOADING"));
    assert!(client.call("SENTINEL MASTERS").await.contains("name mymaster"));
    assert!(client.info("replication").await.contains(&"role:slave".to_owned()));
}

#[tokio::test]
async fn command_reply_and_script_may_be_larger_than_a_message() {
    let mesh = Mesh::start().await;
    let job = "j".repeat(3 << 20);
    let mut producer = mesh.client(1).await;
    let mut worker = mesh.client(2).await;
    assert_eq!(producer.call_words(&["RPUSH", "due", &job, &job, &job]).await, "3");
    assert!(worker.call("LRANGE due 0 -1").await == [&job[..]; 3].join(" "));
    let script = "local all = redis.call('lpop', 'due', 3) redis.call('rpush', 'ready', unpack(all)) return all";
    assert!(worker.call_words(&["EVAL", script, "0"]).await == [&job[..]; 3].join(" "));
    let large = "v".repeat(9 << 20);
    assert_eq!(producer.call_words(&["EVAL", "return #ARGV[1]", "0", &large]).await, "9437184");
    assert!(producer.call_words(&["SET", "k", &large]).await.contains("maximum allowed size"));
    assert_eq!(producer.call("LLEN ready").await, "3");
}

#[tokio::test]
async fn later_subscriber_gets_no_earlier_notification() {
    let mesh = Mesh::start().await;
    let mut writer = mesh.client(0).await;
    let mut first = mesh.client(1).await;
    writer.call("CONFIG SET notify-keyspace-events KA").await;
    first.call("SUBSCRIBE __keyspace@0__:other").await;
    for _ in 0..20 {
        let mut later = mesh.client(1).await;
        writer.call("SET k 1").await;
        later.call("PSUBSCRIBE __keyspace@0__:k*").await;
        writer.call("DEL k").await;
        assert!(later.read().await.ends_with("__:k del"));
    }
    writer.call("SET other 1").await;
    assert_eq!(first.read().await, "message __keyspace@0__:other set");
}
