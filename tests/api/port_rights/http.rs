//! Identities, shared watches and metrics at the gateway, and its use through a proxy.

use zmesh::kv::Kv;
use zmesh::log::{Log, Record};

use super::{Wire, World, bearer};

fn set(world: &World, key: &'static str) {
    world.run(async { Kv::new(&world.member).set(key, "1").await }).unwrap();
}

fn stream(world: &World, path: &str) -> Wire {
    let headers = bearer("app") + "Accept: text/event-stream|";
    let mut wire = world.http(&format!("GET {path}"), &headers, "");
    assert!(wire.through("id: ").starts_with("HTTP/1.0 200"));
    wire
}

#[test]
fn client_without_a_token_is_anonymous_and_a_wrong_token_is_rejected() {
    let world = World::start(&["anonymous-http write open/"]);
    let put =
        |key: &str, headers: &str| world.http(&format!("PUT /v1/keys/{key}"), headers, "1").rest();
    assert!(put("open/a", "").starts_with("HTTP/1.0 200"));
    assert!(put("shut", "").contains("anonymous-http may not write"));
    assert!(put("open/a", &bearer("other")).starts_with("HTTP/1.0 403"));
    assert!(put("open/a", &bearer("nobody")).starts_with("HTTP/1.0 401"));
    world.revoke_token("other");
    assert!(put("open/a", &bearer("other")).starts_with("HTTP/1.0 401"));
}

#[test]
fn shared_watch_shows_only_readable_keys_and_ends_with_the_right() {
    let world = World::start(&["app read a/own/"]);
    let [mut wide, mut narrow] =
        ["a/", "a/own/"].map(|it| stream(&world, &format!("/v1/keys?prefix={it}")));
    for key in ["a/secret", "a/own/1", "a/secret-too", "a/own/2"] {
        set(&world, key);
    }
    for received in [wide.through("a/own/2"), narrow.through("a/own/2")] {
        assert!(received.contains("a/own/1") && !received.contains("secret"), "{received}");
    }
    world.withdraw("app read a/own/");
    assert!(wide.rest().contains("app may not read") && narrow.rest().contains("app may not read"));
    let refused = world.http("GET /v1/keys/a", &(bearer("app") + "Accept: text/event-stream|"), "");
    assert!(refused.rest().starts_with("HTTP/1.0 403"));
}

#[test]
fn streams_end_with_their_right_or_their_token() {
    let world = World::start(&["app subscribe news", "app consume t", "app read a"]);
    world.run(async { Log::new(&world.member).topic("t").append(Record::new("1")).await }).unwrap();
    let paths = ["/v1/publications/news", "/v1/topics/t/records", "/v1/keys/a"];
    let [subscription, tail, watch] = paths.map(|path| stream(&world, path));
    world.withdraw("app subscribe news");
    assert!(subscription.rest().contains("app may not subscribe"));
    world.withdraw("app consume t");
    assert!(tail.rest().contains("app may not consume"));
    world.revoke_token("app");
    watch.rest();
}

#[test]
fn metrics_name_only_the_topics_of_the_caller() {
    let world = World::start(&["app append mine"]);
    for topic in ["mine", "secret"] {
        let append = async { Log::new(&world.member).topic(topic).append(Record::new("1")).await };
        world.run(append).unwrap();
    }
    let metrics = world.http("GET /metrics", &bearer("app"), "").rest();
    assert!(metrics.contains(r#"topic="mine""#) && !metrics.contains("secret"), "{metrics}");
}

#[test]
fn links_keep_the_prefix_whether_or_not_a_proxy_strips_it() {
    let world = World::start(&["anonymous-http read a"]);
    set(&world, "a1");
    set(&world, "a2");
    for (path, headers, link) in [
        ("", "Host: ops.example|", "/zmesh/v1/keys?"),
        ("/zmesh", "", "/zmesh/v1/keys?"),
        ("", "X-Forwarded-Prefix: /other|", "/other/v1/keys?"),
    ] {
        let page = world.http(&format!("GET {path}/v1/keys?prefix=a&limit=1"), headers, "").rest();
        assert!(page.contains(&format!(r#""next":"{link}"#)), "{page}");
    }
    assert!(world.http("GET /zmesh", "", "").rest().contains("location: /zmesh/\r\n"));
}

#[test]
fn only_an_allowed_origin_passes_a_preflight_and_reads_errors() {
    let world = World::start(&[]);
    let asks = "Access-Control-Request-Method: PUT|Access-Control-Request-Headers: authorization|";
    let ask = |method: &str, origin: &str| {
        world.http(&format!("{method} /v1/keys/a"), &format!("Origin: {origin}|{asks}"), "").rest()
    };
    let shared = "access-control-allow-origin: https://app.example";
    let preflight = ask("OPTIONS", "https://app.example");
    assert!(preflight.starts_with("HTTP/1.0 204") && preflight.contains(shared), "{preflight}");
    assert!(preflight.contains("access-control-allow-headers: authorization"), "{preflight}");
    let denial = ask("GET", "https://app.example");
    assert!(denial.contains(shared) && denial.contains("may not read"), "{denial}");
    let foreign = ask("OPTIONS", "https://site.example");
    assert!(
        foreign.starts_with("HTTP/1.0 403") && !foreign.contains("access-control"),
        "{foreign}"
    );
}
