//! Requests and inboxes between the clients of a NATS port.

use super::{World, token};

#[track_caller]
fn assert_violation(received: &str) {
    assert!(received.starts_with("-ERR 'Permissions Violation"), "{received}");
}

#[test]
fn token_is_valid_alone_or_as_the_password_of_its_identity() {
    let world = World::start(&[]);
    let app = token("app");
    for (credentials, expected) in [
        (format!(r#""auth_token":"{app}""#), "app may not"),
        (r#""name":"none""#.to_owned(), "anonymous-nats may not"),
        (format!(r#""user":"other","pass":"{app}""#), "Authorization Violation"),
        (r#""auth_token":"a-token-of-nobody""#.to_owned(), "Authorization Violation"),
    ] {
        let mut wire = world.dial("nats");
        wire.send(&format!("CONNECT {{{credentials}}}|SUB a 1|"));
        let received = wire.through("-ERR");
        assert!(received.contains(expected), "{received}");
    }
}

#[test]
fn reply_needs_no_rule_and_reaches_only_the_requester() {
    let rules = ["app call a", "app publish a", "other subscribe a", "other serve a"];
    let world = World::start(&[&rules[..], &["other subscribe b"]].concat());
    let mut app = world.nats("app");
    let mut server = world.nats("other");
    assert_violation(&server.flush("SUB _INBOX.> 9|"));
    assert_eq!(server.flush("SUB a 1|SUB _INBOX.x.* 2|"), "");
    assert_eq!(app.flush("SUB _INBOX.x.* 1|PUB a _INBOX.x.1 0||"), "");
    assert_eq!(server.flush(""), "MSG a 1 _INBOX.x.1 0||");
    assert_violation(&server.flush("PUB _INBOX.x.2 0||"));
    assert_eq!(server.flush("PUB _INBOX.x.1 2|ok|"), "");
    assert_eq!(app.flush(""), "MSG _INBOX.x.1 1 2|ok|");
    // The server would publish there with its own rights.
    assert_violation(&app.flush("PUB a shutdown 0||"));

    // The end of a subscription shows that the connection has the new policy.
    assert_eq!(server.flush("SUB b 3|"), "");
    world.withdraw("other serve a");
    world.withdraw("other subscribe b");
    assert_violation(&server.line());
    assert_eq!(app.flush("PUB a _INBOX.x.3 0||"), "");
    assert_eq!(server.flush(""), "MSG a 1 _INBOX.x.3 0||");
    assert_violation(&server.flush("PUB _INBOX.x.3 0||"));
}

#[test]
fn request_without_the_right_to_publish_reaches_only_a_server() {
    let world = World::start(&["app call a", "* subscribe a", "other serve a"]);
    let mut app = world.nats("app");
    let mut server = world.nats("other");
    assert_eq!([server.flush("SUB a 1|"), app.flush("SUB a 2|")], ["", ""]);
    app.send("SUB _INBOX.x.* 1|PUB a _INBOX.x.1 0||");
    let request = server.line();
    server.send(&format!("PUB {} 2|ok|", request.split(' ').nth(3).unwrap()));
    assert_eq!(app.through("ok"), "MSG _INBOX.x.1 1 2|ok");
}

#[test]
fn subscription_ends_with_its_right_and_the_connection_with_its_token() {
    let world = World::start(&["app subscribe a", "app subscribe b", "other publish >"]);
    let mut app = world.nats("app");
    let mut other = world.nats("other");
    assert_eq!(app.flush("SUB a 1|SUB b 2|"), "");
    world.withdraw("app subscribe a");
    assert_violation(&app.line());
    assert_eq!(other.flush("PUB a 0||PUB b 0||"), "");
    assert_eq!(app.flush(""), "MSG b 2 0||");
    world.revoke_token("app");
    assert_eq!(app.rest(), "-ERR 'User Authentication Revoked'\r\n");
}
