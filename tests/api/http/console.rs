//! The console's files, and the routes that supply it. tests/python/http tests it in a browser.

use std::path::PathBuf;

use zmesh::access::Change;
use zmesh_server::internals::*;

use super::*;

fn repository(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

/// Polls `path` until `pick` finds something in its JSON.
async fn until<T>(served: &Served, path: &str, pick: impl Fn(&Value) -> Option<T>) -> T {
    let polling = async {
        loop {
            match pick(&get(served, path).await.json()) {
                Some(found) => return found,
                None => tokio::time::sleep(Duration::from_millis(50)).await,
            }
        }
    };
    tokio::time::timeout(DEADLINE, polling).await.unwrap_or_else(|_| panic!("{path}"))
}

fn node(mesh: &Value, name: &str) -> Option<Value> {
    mesh["nodes"].as_array()?.iter().find(|it| it["node"] == name).cloned()
}

/// Parses deploy/alerts.yml, which has one line for each field of a rule.
fn alert_rules() -> Vec<Value> {
    let text = fs::read_to_string(repository("deploy/alerts.yml")).unwrap();
    let rules = text.split("- alert: ").skip(1).map(|rule| {
        let field = |name: &str| {
            let value = rule.lines().find_map(|line| line.trim().strip_prefix(name))?;
            Some(value.strip_prefix('"').and_then(|it| it.strip_suffix('"')).unwrap_or(value))
        };
        let lasts = field("for: ").map_or(0, |it| humantime::parse_duration(it).unwrap().as_secs());
        json!({
            "alert": rule.lines().next(), "expr": field("expr: "), "for_seconds": lasts,
            "severity": field("labels: {severity: ").map(|it| it.trim_end_matches('}')),
            "summary": field("summary: "), "next": field("next: "),
        })
    });
    rules.collect()
}

#[tokio::test]
async fn warnings_are_the_alert_rules() {
    let served = serve(None).await;
    let found = get(&served, "/v1/monitor/rules").await.json();
    let expected = alert_rules();
    for (at, rule) in expected.iter().enumerate() {
        assert_eq!(found["rules"][at], *rule, "update http/monitor/rules.rs and conditions.rs");
    }
    assert_eq!(found["rules"].as_array().unwrap().len(), expected.len());
}

#[tokio::test]
async fn every_file_is_served_without_a_token_under_a_strict_policy() {
    let served = serve(Some(TOKEN)).await;
    let root = repository("crates/zmesh-ports/src/http/page");
    let files = [root.clone(), root.join("views")].map(|folder| fs::read_dir(folder).unwrap());
    for file in files.into_iter().flatten().map(|it| it.unwrap().path()).filter(|it| it.is_file()) {
        let path = format!("/{}", file.strip_prefix(&root).unwrap().display());
        let response = get(&served, &path).await;
        assert!(response.body == fs::read(&file).unwrap(), "{path} is missing in page.rs");
        let policy = response.header("content-security-policy").unwrap();
        assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"), "{policy}");
    }
    for path in ["monitor/nodes", "monitor/topics", "monitor/history", "tree", "whoami"] {
        assert_eq!(get(&served, &format!("/v1/{path}")).await.status, 401, "{path}");
    }
}

#[tokio::test]
async fn a_service_is_listed_with_its_subjects_and_errors_also_after_it_has_left() {
    let served = serve(None).await;
    let adder = async |holds: fn(&Value) -> bool| {
        until(&served, "/v1/monitor/nodes", |mesh| node(mesh, "adder").filter(holds)).await
    };
    let found = adder(|it| it["status"].is_object()).await;
    assert_eq!(found["labels"]["role"], "math");
    assert_eq!(found["status"]["served"], json!(["math.sum", "never", "refuse", "told"]));

    request(&served, "POST", "/v1/calls/math.sum", &[], b"[1]").await;
    request(&served, "POST", "/v1/calls/refuse", &[], b"null").await;
    let found = adder(|it| it["status"]["handler_errors"] == 1).await;
    let figure = |name: &str| found["figures"][name].as_f64().unwrap();
    assert!(figure("requests") >= figure("errors") && figure("errors") > 0.0, "{found}");
    assert!(figure("handler_p99") > 0.0);

    served.nodes[1].stop().await;
    let found = adder(|it| it["presence"] == "gone").await;
    assert_eq!(
        (&found["status"]["served"][0], &found["figures"]),
        (&json!("math.sum"), &json!({}))
    );
}

#[tokio::test]
async fn a_long_list_of_relayed_peers_is_shortened_and_counted() {
    let served = serve(None).await;
    let start = |number| {
        let builder = Node::builder(format!("worker-{number}"));
        builder.connect(served.nodes[0].address().unwrap()).start().unwrap()
    };
    let _workers = Vec::from_iter((0..21).map(start));
    let has_all = |mesh: &Value| node(mesh, "adder").filter(|it| it["relayed"] == 21);
    let adder = until(&served, "/v1/monitor/nodes", has_all).await;
    assert_eq!(adder["status"]["remote"].as_array().unwrap().len(), 20);
}

/// A gateway without replicas reads the log from its leaders.
#[tokio::test]
async fn a_consumer_group_that_is_behind_causes_a_warning_on_every_gateway() {
    let mut served = serve(None).await;
    let records = serde_json::to_vec(&vec![json!({ "value": "x" }); 1_001]).unwrap();
    for _ in 0..10 {
        let kind = [("Content-Type", "application/json")];
        let appended = request(&served, "POST", "/v1/topics/t/records", &kind, &records).await;
        assert_eq!(appended.status, 201, "{appended:?}");
    }
    request(&served, "PUT", "/v1/topics/t/groups/g", &[], b"").await;
    let other = Gateway::start(&served.nodes[1], None, options(None)).unwrap();
    for address in [served.address, other.address()] {
        served.address = address;
        let lag = |log: &Value| log["topics"][0]["groups"][0]["lag"].as_u64();
        assert_eq!(until(&served, "/v1/monitor/topics", lag).await, 10_010);
        let mesh = get(&served, "/v1/monitor/nodes").await.json();
        let mut summaries = mesh["warnings"].as_array().unwrap().iter().map(|it| &it["summary"]);
        assert!(summaries.any(|it| it == "Consumer group g is falling behind on t"), "{mesh}");
    }
}

#[tokio::test]
async fn history_is_recorded_without_a_reader() {
    let served = serve(None).await;
    let point = |history: &Value| history["series"]["store_bytes"][0].as_f64();
    assert_eq!(until(&served, "/v1/monitor/history?node=a", point).await, 0.0);
    assert_eq!(get(&served, "/v1/monitor/history?node=b").await.json()["series"], json!({}));
    assert_eq!(get(&served, "/v1/monitor/history?group=g").await.status, 400);
}

#[tokio::test]
async fn tree_lists_one_level_in_pages_and_skips_over_large_folders() {
    let served = serve(None).await;
    let kv = Host::clients(Some(&served.host), &served.nodes[0]).0;
    let large = (0..250).map(|it| format!("b/{it}"));
    let keys = ["a", "a/", "a/x/1", "a:1", "b0", "c/1"].map(str::to_owned).into_iter().chain(large);
    let writes = keys.map(|key| kv.set(key, "value").into_future());
    for written in tokio::task::JoinSet::from_iter(writes).join_all().await {
        written.unwrap();
    }
    for limit in [1, 2, 100] {
        let mut next = json!(format!("/v1/tree?limit={limit}"));
        let mut rows = Vec::new();
        while let Some(path) = next.as_str() {
            let page = get(&served, path).await.json();
            let row = |it: &Value| json!([it["key"], it["bytes"], it["keys"], it["has_more"]]);
            rows.extend(page["rows"].as_array().unwrap().iter().map(row));
            next = page["next"].clone();
        }
        let expected = json!([
            ["a", 5, null, null],
            ["a/", null, 2, false],
            ["a:", null, 1, false],
            ["b/", null, 100, true],
            ["b0", 5, null, null],
            ["c/", null, 1, false],
        ]);
        assert_eq!(json!(rows), expected, "{limit}");
    }
    let page = get(&served, "/v1/tree?prefix=a/&from=0").await.json();
    let keys = page["rows"].as_array().unwrap().iter().map(|it| it["key"].as_str().unwrap());
    assert_eq!(Vec::from_iter(keys), ["a/", "a/x/"]);
}

#[tokio::test]
async fn a_lock_names_its_holder() {
    let served = serve(None).await;
    let _guard = zmesh::kv::Kv::new(&served.nodes[1]).lock("a", DEADLINE).await.unwrap();
    let lease = request(&served, "POST", "/v1/leases?ttl=30s", &[], b"").await.json();
    request(&served, "PUT", &format!("/v1/locks/b?lease={}", lease["lease"]), &[], b"").await;
    let keys = &get(&served, "/v1/keys?prefix=_lock/").await.json()["keys"];
    let caller = &get(&served, "/v1/whoami").await.json()["name"];
    assert_eq!([&keys[0]["value"], &keys[1]["value"]], [&json!("adder"), caller]);
}

#[tokio::test]
async fn a_caller_sees_only_the_keys_and_topics_of_its_rights() {
    let served = serve(None).await;
    for name in ["mine", "secret"] {
        request(&served, "PUT", &format!("/v1/keys/{name}/1"), &[], b"x").await;
        request(&served, "POST", &format!("/v1/topics/{name}/records"), &[], b"x").await;
    }
    until(&served, "/v1/monitor/topics", |log| log["topics"].get(1).cloned()).await;
    let rules = ["anonymous-http read mine/", "anonymous-http consume mine"];
    let grants = rules.map(|rule| Change::Grant(rule.parse().unwrap()));
    let access = served.nodes[0].access().with_timeout(DEADLINE);
    access.change(grants.into_iter().chain([Change::Enforce(true)])).await.unwrap();
    let is_limited = |it: &Value| (it["may"] == json!(["read", "consume"])).then_some(());
    until(&served, "/v1/whoami?key=mine/1&topic=mine", is_limited).await;

    for (path, list, field, name) in
        [("/v1/tree", "rows", "key", "mine/"), ("/v1/monitor/topics", "topics", "topic", "mine")]
    {
        let found = get(&served, path).await.json();
        assert!(found[list][0][field] == name && found[list][1].is_null(), "{found}");
    }
    for (topic, status) in [("mine", 200), ("secret", 403)] {
        let path = format!("/v1/monitor/history?topic={topic}");
        assert_eq!(get(&served, &path).await.status, status);
    }
}
