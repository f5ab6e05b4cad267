//! The protocol between the clients of one port.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use zmesh::Node;
use zmesh_ports::tcp::NatsOptions;

use super::{Port, no_responders};

#[tokio::test]
async fn messages_reach_each_matching_subscription_until_its_count() {
    let port = Port::start();
    let mut client = port.client("SUB a.* 1|UNSUB 1 2|SUB _é.> 2|").await;
    let received = client.run("PUB a.b r 2|hi|PUB a 0||PUB a.c 0||PUB a.d 0||PUB _é.* 0||").await;
    assert_eq!(received, ["MSG a.b 1 r 2|hi", "MSG a.c 1 0|", "MSG _é.* 2 0|"]);
}

#[tokio::test]
async fn options_select_echo_headers_and_acknowledgements() {
    let port = Port::start();
    let mut plain = port.after_info().await;
    let mut modern = port.client("SUB a 1|").await;
    assert_eq!(plain.run(r#"CONNECT {"echo":false,"name":null}|SUB a 9|"#).await, ["+OK"; 2]);
    assert_eq!(plain.run("PUB a 0||").await, ["+OK"]);
    let received = modern.run("HPUB a 18 19|NATS/1.0|A: b||x|").await;
    assert_eq!(received, ["MSG a 1 0|", "HMSG a 1 18 19|NATS/1.0|A: b||x"]);
    assert_eq!(plain.receive().await, "MSG a 9 1|x");
}

#[tokio::test]
async fn a_request_that_nobody_receives_gets_the_status_as_does_jetstream() {
    let port = Port::start();
    let mut client = port.client("SUB _INBOX.a 1|SUB gone g 2|UNSUB 2|").await;
    for subject in ["gone", "$JS.API.INFO", "_INBOX.nobody"] {
        assert_eq!(
            client.run(&format!("PUB {subject} _INBOX.a 0||")).await,
            [no_responders(subject)]
        );
    }
}

#[tokio::test]
async fn an_invalid_subject_is_refused_and_a_protocol_violation_closes_the_connection() {
    let port = Port::start();
    let mut client = port.client("").await;
    let refused = client.run(&format!("SUB a..b 1|PUB . 0||SUB {} 2|", "a".repeat(256))).await;
    assert_eq!(refused[..2], ["-ERR 'Invalid Subject'", "-ERR 'Invalid Publish Subject'"]);
    assert!(refused[2].starts_with("-ERR 'Permissions Violation for Subscription to"));
    for (input, error) in
        [("PUB a 1048577|", "Maximum Payload Violation"), ("GET /|", "Unknown Protocol Operation")]
    {
        let mut client = port.client("").await;
        client.send(input).await;
        assert_eq!(client.receive().await, format!("-ERR '{error}'"));
        assert_eq!(client.try_receive().await, None);
    }
}

#[tokio::test]
async fn a_port_with_tokens_accepts_one_as_token_or_password() {
    let dir = tempfile::tempdir().unwrap();
    let file = dir.path().join("tokens");
    let mut options = NatsOptions::default();
    fs::write(&file, "0123456789abcdef\n").unwrap();
    fs::set_permissions(&file, fs::Permissions::from_mode(0o600)).unwrap();
    options.token_file = Some(file);
    let port = Port::with(Node::builder("port"), options);
    for (input, answer) in [
        (r#"CONNECT {"auth_token":"0123456789abcdef"}|"#, "+OK"),
        (r#"CONNECT {"user":"a","pass":"0123456789abcdef"}|"#, "+OK"),
        (r#"CONNECT {"auth_token":"wrong"}|"#, "-ERR 'Authorization Violation'"),
        (r#"CONNECT {"pass":"0123456789abcdef"}|"#, "-ERR 'Authorization Violation'"),
        ("SUB > 1|", "-ERR 'Authorization Violation'"),
    ] {
        let mut client = port.after_info().await;
        assert_eq!(client.info["auth_required"], true);
        client.send(input).await;
        assert_eq!(client.receive().await, answer);
    }
}

/// That is the order in which `nats-py` drains.
#[tokio::test]
async fn a_member_leaves_before_the_pong_if_its_unsub_follows_the_ping() {
    let port = Port::start();
    let mut member = port.client("SUB job g 1|").await;
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    let neighbor = port.neighbor("other").await;
    member.send("PING|UNSUB 1|").await;
    assert_eq!(member.receive().await, "PONG");
    assert!(neighbor.node.subscribers().iter().all(|it| it.pattern != "job"));
}
