//! Messages between ports, and between NATS clients and the library.

use std::collections::BTreeSet;

use serde_json::json;
use zmesh::Node;
use zmesh_testkit::waiting::until;

use super::{Port, no_responders};

#[tokio::test]
async fn a_message_keeps_its_reply_subject_headers_and_order_across_nodes() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let mut subscriber = other.client("SUB _é.a 1|SUB $SRV.> g 2|").await;
    let mut native = other.node.subscribe(">").await.unwrap();
    let block = "NATS/1.0|Aa: 1|Aa: 2||";
    port.client(&format!("PUB $SRV.PING 0||HPUB _é.a r.1 26 28|{block}42|PUB $SRV.b 0||")).await;
    assert_eq!(subscriber.receive().await, "MSG $SRV.PING 2 0|");
    assert_eq!(subscriber.receive().await, format!("HMSG _é.a 1 r.1 26 28|{block}42"));
    assert_eq!(subscriber.receive().await, "MSG $SRV.b 2 0|");
    native.next().await.unwrap();
    let message = native.next().await.unwrap().unwrap();
    assert_eq!((message.subject(), message.headers.get("aa")), ("%5F%C3%A9.a", Some("2")));
    assert_eq!(message.decode::<u32>().unwrap(), 42);
}

#[tokio::test]
async fn a_published_value_arrives_as_json_on_a_subject_that_nats_allows() {
    let port = Port::start();
    let mut client = port.client("SUB > 1|").await;
    port.node.publish("a", &json!({"n": 1})).header("Tenant", "b").await.unwrap();
    assert_eq!(client.receive().await, r#"HMSG a 1 23 30|NATS/1.0|tenant: b||{"n":1}"#);
    port.node.publish_raw("a%0D%0APING", "").await.unwrap();
    assert_eq!(client.receive().await, "MSG a%0D%0APING 1 0|");
}

#[tokio::test]
async fn a_queue_group_spans_nodes_and_protocols() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let mut members = [port.client("SUB job g 1|").await, other.client("SUB * g 1|").await];
    let mut native = other.node.subscribe("job").group("g").await.unwrap();
    let mut publisher = port.client("").await;
    publisher.run(&(0..9).map(|job| format!("PUB job 1|{job}|")).collect::<String>()).await;
    let mut jobs = BTreeSet::new();
    for _ in 0..3 {
        jobs.insert(native.next().await.unwrap().unwrap().payload[0]);
        for member in &mut members {
            jobs.extend(member.receive().await.bytes().next_back());
        }
    }
    assert_eq!(jobs.len(), 9);
}

#[tokio::test]
async fn message_for_a_member_that_has_left_goes_to_one_at_another_node() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let third = port.neighbor("third").await;
    other.reaches(&third).await;
    let mut once = other.client("SUB job g 1|UNSUB 1 1|").await;
    let mut steady = third.client("SUB job g 1|").await;
    let mut monitor = third.client("SUB job 1|").await;
    port.client(&(0..9).map(|job| format!("PUB job 1|{job}|")).collect::<String>()).await;
    let mut jobs = BTreeSet::from([once.receive().await]);
    for _ in 0..8 {
        jobs.insert(steady.receive().await);
    }
    assert_eq!(jobs.len(), 9);
    port.client("PUB job 1|9|").await;
    for job in 0..10 {
        assert_eq!(monitor.receive().await, format!("MSG job 1 1|{job}"));
    }
}

#[tokio::test]
async fn replies_go_only_to_the_callers_node_and_inboxes_are_not_announced() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let third = port.neighbor("third").await;
    other.reaches(&third).await;
    let mut responders = [other.client("SUB ask 1|").await, other.client("SUB ask 1|").await];
    let _monitor = third.client("SUB > 1|").await;
    let mut caller = port.client("SUB _INBOX.a.* 1|PUB ask _INBOX.a.1 0||").await;
    for responder in &mut responders {
        responder.answer("yes").await;
        assert_eq!(caller.receive().await, "MSG _INBOX.a.1 1 3|yes");
    }
    let known = other.node.subscribers();
    assert!(known.iter().all(|it| !it.pattern.contains("INBOX")), "{known:?}");
    assert!(known.iter().all(|it| it.node.as_str() != "third" || it.sent == 0), "{known:?}");
    // An inbox that no request has named is still reachable.
    third.client("PUB _INBOX.a.2 0||").await;
    assert_eq!(caller.receive().await, "MSG _INBOX.a.2 1 0|");
}

#[tokio::test]
async fn a_reply_does_not_overtake_the_subscription_to_a_custom_inbox_in_another_site() {
    let hub = Port::start();
    let port = hub.neighbor("near").await;
    let far = port.joined_by(Node::builder("far").uplink(hub.node.address().unwrap())).await;
    let mut responder = far.client("SUB ask g 1|").await;
    let mut caller = port.client("").await;
    for inbox in ["mine.1", "mine.2", "_INBOX.3"] {
        caller.send(&format!("SUB {inbox} 1|UNSUB 1 1|PUB ask {inbox} 0||")).await;
        responder.answer("").await;
        assert_eq!(caller.receive().await, format!("MSG {inbox} 1 0|"));
    }
}

#[tokio::test]
async fn a_member_that_drains_loses_no_message() {
    const JOBS: usize = 2_000;
    let port = Port::start();
    let other = port.neighbor("other").await;
    let mut leaving = other.client("SUB job g 1|").await;
    let mut staying = port.client("SUB job g 1|").await;
    let mut publisher = port.client("").await;
    publisher.send(&"PUB job 0||".repeat(JOBS)).await;
    leaving.receive().await;
    let drained = 1 + leaving.run("UNSUB 1|").await.len();
    publisher.run("").await;
    assert_eq!(drained + staying.run("").await.len(), JOBS);
}

#[tokio::test]
async fn a_stopping_port_warns_its_clients_passes_on_their_replies_and_is_unlisted() {
    let port = Port::start();
    let mut caller = port.client("SUB _INBOX.a 1|").await;
    let other = port.neighbor("other").await;
    let urls = json!([port.server.address(), other.server.address()]);
    caller.informed(|info| info["connect_urls"] == urls).await;
    let mut worker = other.client("SUB job g 1|").await;
    caller.send("PUB job _INBOX.a 0||").await;
    worker.receive().await;

    drop(other.server);
    worker.informed(|info| info["ldm"] == true).await;
    worker.send("PUB _INBOX.a 4|done|").await;
    assert_eq!(caller.receive().await, "MSG _INBOX.a 1 4|done");
    assert_eq!(worker.try_receive().await, None);
    caller.informed(|info| info["connect_urls"].is_null()).await;
    assert_eq!(caller.run("PUB job _INBOX.a 0||").await, [no_responders("job")]);
}

#[tokio::test]
async fn a_client_that_reconnects_elsewhere_gets_the_reply_from_before() {
    let port = Port::start();
    let lost = port.neighbor("lost").await;
    let third = port.neighbor("third").await;
    let mut worker = port.client("SUB job g 1|").await;
    lost.client("SUB _INBOX.a 1|PUB job _INBOX.a 0||").await;
    worker.receive().await;
    lost.node.stop().await;
    until("the node has left", async || (port.node.peers().len() == 1).then_some(())).await;
    let mut caller = third.client("SUB _INBOX.a 1|").await;
    worker.send("PUB _INBOX.a 0||").await;
    assert_eq!(caller.receive().await, "MSG _INBOX.a 1 0|");
}

#[tokio::test]
async fn an_inbox_follows_its_client_while_the_former_node_is_up() {
    let port = Port::start();
    let first = port.neighbor("first").await;
    let second = port.neighbor("second").await;
    first.reaches(&second).await;
    let mut service = port.client("SUB feed 1|").await;
    let mut client = first.client("SUB _INBOX.a 1|PUB feed _INBOX.a 0||").await;
    service.receive().await;
    client.run("UNSUB 1|").await;
    let mut client = second.client("SUB _INBOX.a 1|").await;
    service.send("PUB _INBOX.a 1|1|PUB _INBOX.a 1|2|").await;
    assert_eq!(client.receive().await, "MSG _INBOX.a 1 1|1");
    assert_eq!(client.receive().await, "MSG _INBOX.a 1 1|2");
}

#[tokio::test]
async fn a_stopping_port_keeps_only_the_last_members_of_a_queue_group() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let _elsewhere = port.client("SUB shared g 1|").await;
    let mut worker = other.client("SUB only g 1|SUB shared g 2|").await;
    drop(other.server);
    worker.informed(|info| info["ldm"] == true).await;
    worker.send("PUB shared 0||PUB only 0||").await;
    assert_eq!(worker.receive().await, "MSG only 1 0|");
}

#[tokio::test]
async fn subscribers_that_have_missed_messages_are_disconnected_and_no_others() {
    let publisher = Node::builder("publisher").bind("tcp://127.0.0.1:0").start().unwrap();
    let port = Port::start();
    let address = publisher.address().unwrap();
    let mut affected = port.client("SUB a 1|").await;
    let mut other = port.client("SUB b 1|").await;
    let mut worker = port.client("SUB a workers 1|").await;
    let is_linked = async |is_linked| {
        let known = publisher.subscribers();
        let known = known.iter().filter(|it| it.pattern.len() == 1 && it.linked == is_linked);
        (known.count() == 3).then_some(())
    };
    let link = || publisher.connect(port.node.address().unwrap().clone()).unwrap();
    link();
    until("the subscriptions", async || is_linked(true).await).await;
    publisher.disconnect(port.node.address().unwrap());
    port.node.disconnect(address);
    until("the outage", async || is_linked(false).await).await;
    // The publisher keeps only the last four.
    for _ in 0..5 {
        publisher.publish_raw("a", bytes::Bytes::from(vec![0; 7 << 20])).await.unwrap();
    }
    publisher.publish("b", &1).await.unwrap();
    link();
    assert_eq!(other.receive().await, "MSG b 1 1|1");
    assert_eq!(affected.try_receive().await, None);
    publisher.publish("a", &3).await.unwrap();
    assert_eq!(worker.receive().await, "MSG a 1 1|3");
    publisher.publish("b", &2).await.unwrap();
    assert_eq!(other.receive().await, "MSG b 1 1|2");
}

#[tokio::test]
async fn absent_subscribers_get_all_that_the_sender_was_not_refused() {
    let port = Port::start();
    let far = port.neighbor("far").await;
    let mut absent = far.client("SUB a g 1|SUB b g 2|SUB c 3|").await;
    let mut present = port.client("SUB b g 2|SUB c 3|").await;
    let mut sender = port.client("SUB _INBOX.r 1|").await;
    far.node.disconnect(port.node.address().unwrap());
    port.node.disconnect(far.node.address().unwrap());
    let is_gone = || port.node.subscribers().iter().any(|it| !it.linked);
    until("the outage", async || is_gone().then_some(())).await;
    let messages = "PUB a 1|1|PUB b 1|2|PUB c _INBOX.r 1|3|PUB a _INBOX.r 1|4|PUB a 1|5|";
    assert!(sender.run(messages).await[0].contains("NATS/1.0 503"));
    port.after_info().await.run("CONNECT {\"verbose\":false}|PUB a _INBOX.r 1|6|").await;
    let mut nearby = [present.receive().await, present.receive().await];
    nearby.sort();
    assert_eq!(nearby, ["MSG b 2 1|2", "MSG c 3 _INBOX.r 1|3"]);
    far.node.connect(port.node.address().unwrap().clone()).unwrap();
    for expected in ["MSG a 1 1|1", "MSG c 3 _INBOX.r 1|3", "MSG a 1 1|5", "MSG a 1 _INBOX.r 1|6"] {
        assert_eq!(absent.receive().await, expected);
    }
}

#[tokio::test]
async fn a_subscription_that_is_added_early_gets_no_earlier_message_of_its_client() {
    let port = Port::start();
    let other = port.neighbor("other").await;
    let _remote = other.client("SUB far 1|").await;
    let mut client = port.client("").await;
    let operations = "SUB a 1|PUB far 0||PUB b 1|1|SUB c 3|SUB b 2|PUB b 1|2|PUB c 1|3|";
    assert_eq!(client.run(operations).await, ["MSG b 2 1|2", "MSG c 3 1|3"]);
}
