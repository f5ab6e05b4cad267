//! The HTTP gateway, as `curl`, Prometheus, Kubernetes and browsers use it.
#![cfg(all(feature = "cli", feature = "http"))]

use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};
use tempfile::TempDir;
use zmesh::config::Written;
use zmesh::host::Host;
use zmesh::replica::ReplicaSettings;
use zmesh::route::Filter;
use zmesh::{HandlerError, Headers, Node, Peer};
use zmesh_node::status::Build;
use zmesh_ports::http::{Gateway, Options};
use zmesh_testkit::rerun_in_own_process;

mod calls;
mod conditions;
mod console;
mod framing;
mod jobs;
mod keys;
mod limits;
mod memory;
mod mirrors;
mod policy;
#[cfg(feature = "tcp")]
mod progress;
mod scheduled;
mod streams;
mod workers;

const DEADLINE: Duration = Duration::from_secs(30);
const TOKEN: &str = "0123456789abcdef0123456789abcdef";

/// A node with a store and a log, served over HTTP, and another node that answers requests.
struct Served {
    address: SocketAddr,
    dir: TempDir,
    gateway: Gateway,
    host: Host,
    nodes: [Node; 2],
}

/// An HTTP response.
#[derive(Debug)]
struct Response {
    status: u16,
    head: String,
    body: Vec<u8>,
}

impl Response {
    fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    fn header(&self, name: &str) -> Option<&str> {
        let line = |line: &&str| line.to_lowercase().starts_with(&format!("{name}:"));
        self.head.lines().find(line).map(|line| line[name.len() + 1..].trim())
    }
}

async fn sum(_from: Peer, numbers: Vec<u64>) -> Result<u64, HandlerError> {
    Ok(numbers.iter().sum())
}

async fn never(_from: Peer, _nothing: ()) -> Result<(), HandlerError> {
    std::future::pending().await
}

async fn echo_headers(from: Peer, _nothing: ()) -> Result<Headers, HandlerError> {
    Ok(from.headers().clone())
}

async fn refuse(_from: Peer, _nothing: ()) -> Result<(), HandlerError> {
    Err(HandlerError::refused("not today"))
}

fn options(token_file: Option<&Path>) -> Options {
    let build = Build {
        version: "1".to_owned(),
        libzmq: String::new(),
        curve: true,
        insecure: false,
        transport: Default::default(),
        read_leases: false,
        sync: None,
    };
    Options {
        address: "tcp://127.0.0.1:0".parse().unwrap(),
        token_file: token_file.map(Path::to_owned),
        tls: None,
        data_dir: None,
        build,
    }
}

async fn serve(tokens: Option<&str>) -> Served {
    serve_on(Node::builder("a"), tokens).await
}

async fn serve_on(node: zmesh::Builder, tokens: Option<&str>) -> Served {
    let dir = tempfile::tempdir().unwrap();
    let node = node.bind("tcp://127.0.0.1:0").start().unwrap();
    let settings = ReplicaSettings::new(dir.path().join("data"), vec![node.id().clone()]);
    let host = Host::start(&node, &settings, 2).unwrap();
    for (_, replica) in host.replicas() {
        replica.ready(DEADLINE).await.unwrap();
    }
    let adder = Node::builder("adder").label("role", "math").connect(node.address().unwrap());
    let adder = adder.start().unwrap();
    adder.on_request("math.sum", sum).unwrap();
    adder.on_request("never", never).unwrap();
    adder.on_request("refuse", refuse).unwrap();
    adder.on_request("told", echo_headers).unwrap();
    node.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
    let token_file = tokens.map(|tokens| {
        let path = dir.path().join("tokens");
        write_secret(&path, tokens);
        path
    });
    let gateway = Gateway::start(&node, Some(&host), options(token_file.as_deref())).unwrap();
    let address = gateway.address();
    Served { address, dir, gateway, host, nodes: [node, adder] }
}

fn write_secret(path: &Path, text: &str) {
    fs::write(path, text).unwrap();
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).unwrap();
}

fn open(address: SocketAddr, head: &str, body: &[u8]) -> TcpStream {
    let mut stream = TcpStream::connect(address).unwrap();
    stream.set_read_timeout(Some(DEADLINE)).unwrap();
    stream.write_all(head.as_bytes()).unwrap();
    // The server does not read a refused body to its end.
    let _refused = stream.write_all(body);
    stream
}

fn head(method: &str, path: &str, headers: &[(&str, &str)], length: usize) -> String {
    let headers: String =
        headers.iter().map(|(name, value)| format!("{name}: {value}\r\n")).collect();
    let host = if headers.to_lowercase().contains("host:") { "" } else { "Host: localhost\r\n" };
    format!(
        "{method} {path} HTTP/1.1\r\n{host}Connection: close\r\nContent-Length: {length}\r\n\
         {headers}\r\n"
    )
}

/// Sends a request on a new connection.
async fn request(
    served: &Served,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Response {
    request_at(served.address, method, path, headers, body).await
}

/// Like [`request`], but for the gateway at `address`.
async fn request_at(
    address: SocketAddr,
    method: &str,
    path: &str,
    headers: &[(&str, &str)],
    body: &[u8],
) -> Response {
    let head = head(method, path, headers, body.len());
    let body = body.to_vec();
    response(move || open(address, &head, &body)).await
}

/// Reads a response from the connection that `open` returns, until that is closed.
async fn response(open: impl FnOnce() -> TcpStream + Send + 'static) -> Response {
    let asked = tokio::task::spawn_blocking(move || {
        let mut stream = open();
        let mut all = Vec::new();
        // A server that closes early may reset the connection after the response.
        let _reset = stream.read_to_end(&mut all);
        let end = all.windows(4).position(|it| it == b"\r\n\r\n");
        let end = end.unwrap_or_else(|| panic!("no response: {:?}", String::from_utf8_lossy(&all)));
        let head = String::from_utf8(all[..end].to_vec()).unwrap();
        let status = head.split(' ').nth(1).unwrap().parse().unwrap();
        Response { status, head, body: all[end + 4..].to_vec() }
    });
    asked.await.unwrap()
}

async fn get(served: &Served, path: &str) -> Response {
    request(served, "GET", path, &[], b"").await
}

/// Reads `count` server-sent events and returns the id, if any, and the data of each.
async fn events(
    served: &Served,
    path: &str,
    last: Option<&str>,
    count: usize,
) -> Vec<(Option<String>, Value)> {
    let mut headers = vec![("Accept", "text/event-stream")];
    headers.extend(last.map(|last| ("Last-Event-ID", last)));
    let address = served.address;
    let head = head("GET", path, &headers, 0);
    let read = tokio::task::spawn_blocking(move || {
        let stream = BufReader::new(open(address, &head, b""));
        let mut found = Vec::new();
        let mut id = None;
        for line in stream.lines() {
            let line = line.unwrap();
            if let Some(text) = line.strip_prefix("id: ") {
                id = Some(text.to_owned());
            } else if let Some(data) = line.strip_prefix("data: ") {
                found.push((id.take(), serde_json::from_str(data).unwrap()));
            } else if line.is_empty() {
                id = None;
            }
            if found.len() == count {
                break;
            }
        }
        found
    });
    read.await.unwrap()
}

#[tokio::test]
async fn keys_are_bytes_with_a_revision() {
    let served = serve(None).await;
    let value = [0, 255, b'<'];
    let put = request(&served, "PUT", "/v1/keys/a%2Fb%ff", &[("If-None-Match", "*")], &value).await;
    assert_eq!(put.status, 200, "{put:?}");
    let tag = put.header("etag").unwrap().to_owned();
    let cluster = served.host.store().cluster().unwrap();
    assert_eq!(tag, format!("\"{}@{cluster}\"", put.json()["revision"]));

    let bytes = [("Accept", "application/octet-stream")];
    let found = request(&served, "GET", "/v1/keys/a/b%FF", &bytes, b"").await;
    assert_eq!(
        (found.status, found.body.as_slice(), found.header("etag")),
        (200, &value[..], Some(&*tag))
    );
    let found = get(&served, "/v1/keys/a%2fb%FF").await.json();
    let expected = json!(["YS9i/w==", "base64", "AP88", "base64", 1]);
    let fields =
        ["key", "key_encoding", "value", "encoding", "version"].map(|name| found[name].clone());
    assert_eq!(json!(fields), expected);
    let known = request(&served, "GET", "/v1/keys/a/b%FF", &[("If-None-Match", &tag)], b"").await;
    assert_eq!((known.status, known.body.len()), (304, 0));

    for (method, header, tag, status) in [
        ("PUT", "If-None-Match", "*", 412),
        ("PUT", "If-Match", "\"1\"", 412),
        ("PUT", "If-Match", "x", 400),
        ("PUT", "If-Match", &*tag, 200),
        ("DELETE", "If-Match", &*tag, 412),
        ("DELETE", "If-Match", "*", 200),
        ("DELETE", "If-Match", "*", 412),
    ] {
        let answer = request(&served, method, "/v1/keys/a/b%FF", &[(header, tag)], b"new").await;
        assert_eq!(answer.status, status, "{method} {header} {tag}: {answer:?}");
        if status >= 400 {
            assert_eq!(answer.json()["effect"], "none");
        }
    }
    let gone = get(&served, "/v1/keys/a/b%FF").await;
    assert_eq!((gone.status, &gone.json()["code"]), (404, &json!("NOT_FOUND")));
}

#[tokio::test]
async fn keys_expire_after_their_ttl() {
    let served = serve(None).await;
    assert_eq!(request(&served, "PUT", "/v1/keys/short?ttl=1s", &[], b"x").await.status, 200);
    let changes = events(&served, "/v1/keys/short?after=1", None, 2).await;
    assert_eq!((&changes[0].1["event"], &changes[1].1["event"]), (&json!("set"), &json!("clear")));
    assert_eq!(get(&served, "/v1/keys/short").await.status, 404);
}

/// The pages add up to the full list, regardless of concurrent writes.
#[tokio::test]
async fn list_pages_share_one_revision() {
    let served = serve(None).await;
    for at in 0..7 {
        request(&served, "PUT", &format!("/v1/keys/p%20{at}"), &[], b"x").await;
    }
    request(&served, "PUT", "/v1/keys/other", &[], b"x").await;
    let mut next = "/v1/keys?prefix=p+&limit=3".to_owned();
    let mut keys = Vec::new();
    loop {
        let page = get(&served, &next).await.json();
        keys.extend(page["keys"].as_array().unwrap().iter().map(|it| it["key"].clone()));
        request(&served, "PUT", "/v1/keys/p%206x", &[], b"late").await;
        match page["next"].as_str() {
            Some(path) => path.clone_into(&mut next),
            None => break,
        }
    }
    let expected: Vec<_> = (0..7).map(|at| json!(format!("p {at}"))).collect();
    assert_eq!(keys, expected);
}

/// A client that is disconnected at any point eventually sees every change, in order.
#[tokio::test]
async fn watches_resume_after_a_disconnect() {
    let served = serve(None).await;
    let first = request(&served, "PUT", "/v1/keys/w/0", &[], b"0").await.json()["revision"].clone();
    for at in 1..4 {
        let both = format!(
            r#"{{"then": [{{"set": "w/{at}a", "value": "x"}}, {{"set": "w/{at}b", "value": "x"}}]}}"#
        );
        assert_eq!(
            request(&served, "POST", "/v1/transactions", &[], both.as_bytes()).await.status,
            200
        );
    }
    let path = format!("/v1/keys?prefix=w/&after={first}");
    let key = |(_, data): &(_, Value)| data["key"].as_str().unwrap().to_owned();
    for cut in 1..6 {
        let seen = events(&served, &path, None, cut).await;
        // Like a browser, resume from the last id received.
        let last = seen.iter().filter_map(|(id, _)| id.clone()).next_back();
        let last = last.unwrap_or_else(|| first.to_string());
        let rest = events(&served, &path, Some(&last), 6 - cut).await;
        let all: BTreeSet<_> = seen.iter().chain(&rest).map(key).collect();
        let repeated = seen.last().unwrap().0.is_none();
        assert_eq!(all.len(), if repeated { 5 } else { 6 }, "cut after {cut}: {seen:?} {rest:?}");
    }
    let accept = [("Accept", "text/event-stream"), ("Last-Event-ID", "99999999")];
    let ahead = request(&served, "GET", "/v1/keys?prefix=w/", &accept, b"").await;
    assert_eq!((ahead.status, &ahead.json()["code"]), (503, &json!("BEHIND")));
}

#[tokio::test]
async fn records_are_appended_read_and_followed() {
    let served = serve(None).await;
    let records = "/v1/topics/t/records";
    assert_eq!(get(&served, records).await.status, 404);
    let json_type = [("Content-Type", "application/json")];
    let batch = br#"[{"value": "b", "key": "k"}, {"value": "/w==", "encoding": "base64"}]"#;
    let one = request(&served, "POST", records, &[], b"a").await;
    assert_eq!((one.status, one.json()), (201, json!({ "first": 0, "count": 1, "end": 1 })));
    let two = request(&served, "POST", records, &json_type, batch).await;
    assert_eq!(two.json(), json!({ "first": 1, "count": 2, "end": 3 }));
    let late = request(&served, "POST", &format!("{records}?at=1"), &[], b"c").await;
    assert_eq!((late.status, &late.json()["code"]), (409, &json!("OFFSET_MISMATCH")));

    let page = get(&served, &format!("{records}?limit=2")).await.json();
    assert_eq!((&page["records"][1]["key"], &page["end"]), (&json!("k"), &json!(3)));
    let page = get(&served, page["next"].as_str().unwrap()).await.json();
    assert_eq!(
        (&page["records"][0]["value"], &page["records"][0]["encoding"]),
        (&json!("/w=="), &json!("base64"))
    );

    let tenant = [("Zmesh-Header-Tenant", "a"), json_type[0]];
    let both = br#"[{"value": "d"}, {"value": "e", "headers": {"tenant": "b"}}]"#;
    assert_eq!(request(&served, "POST", "/v1/topics/u/records", &tenant, both).await.status, 201);
    let page = get(&served, "/v1/topics/u/records").await.json();
    let tenants = [0, 1].map(|at: usize| page["records"][at]["headers"]["tenant"].clone());
    assert_eq!(tenants, ["a", "b"]);
    let one = get(&served, "/v1/topics/u/records/1").await.json();
    assert_eq!(one["headers"], json!({ "tenant": "b" }));

    let seen = events(&served, &format!("{records}?from=first"), None, 2).await;
    let rest = events(&served, records, seen[1].0.as_deref(), 1).await;
    assert_eq!(rest[0].1["offset"], 2);
    let topics = get(&served, "/v1/topics").await.json();
    assert_eq!(topics["topics"][0]["topic"], "t");
}

#[tokio::test]
async fn requests_report_their_outcome() {
    let served = serve(None).await;
    let reply = request(&served, "POST", "/v1/requests/math.sum?to=adder", &[], b"[1,2]").await;
    assert_eq!(
        (reply.status, reply.json(), reply.header("zmesh-node")),
        (200, json!(3), Some("adder"))
    );
    let trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";
    let headers = [("Traceparent", trace), ("Zmesh-Header-Tenant", "a"), ("Cookie", "secret")];
    let echoed = request(&served, "POST", "/v1/requests/told?to=adder", &headers, b"").await.json();
    assert_eq!(echoed, json!({ "tenant": "a", "traceparent": trace }));
    for (path, status, code, effect) in [
        ("math.sum?to=nobody", 404, "NODE_NOT_FOUND", "none"),
        ("math.sum?any=role=art", 404, "NO_NODES_MATCH_FILTER", "none"),
        ("math.sub?any=", 404, "NO_HANDLER", "none"),
        ("refuse?to=adder", 403, "REFUSED", "none"),
        ("never?to=adder&timeout=50ms", 504, "REQUEST_TIMEOUT", "unknown"),
        ("_mesh.status?to=adder", 400, "INVALID_SUBJECT", "none"),
        ("math.sum", 400, "INVALID_PAYLOAD", "none"),
    ] {
        let answer = request(&served, "POST", &format!("/v1/requests/{path}"), &[], b"").await;
        let problem = answer.json();
        let found = (answer.status, &problem["code"], &problem["effect"]);
        assert_eq!(found, (status, &json!(code), &json!(effect)), "{path}: {problem}");
        assert!(problem["message"].is_string() && problem.get("next").is_some());
    }
}

/// Refused requests get a specific status, and oversized ones are not read to the end.
#[tokio::test]
async fn limits_have_a_clear_status() {
    let served = serve(None).await;
    let large = vec![b'x'; (16 << 20) + 1];
    assert_eq!(request(&served, "PUT", "/v1/keys/a", &[], &large).await.status, 413);
    for bytes in [33 << 10, 1 << 20] {
        let long = "x".repeat(bytes);
        assert_eq!(
            request(&served, "GET", "/v1/keys", &[("X-Long", &long)], b"").await.status,
            431
        );
    }
    assert_eq!(request(&served, "PATCH", "/v1/keys/a", &[], b"").await.status, 405);
    assert_eq!(get(&served, "/v1/keys?limt=1").await.status, 400);
}

/// A client that lost a response retries, possibly on another node, and the write is applied once.
#[tokio::test]
async fn write_with_an_idempotency_key_is_applied_once_across_gateways() {
    let served = serve(None).await;
    let other = Gateway::start(&served.nodes[1], None, options(None)).unwrap();
    let addresses = [served.address, other.address()];
    let add = br#"{"then": [{"add": "n", "by": 5}]}"#;
    let record = "/v1/topics/t/records";
    for (method, path, body, status) in [
        ("POST", "/v1/transactions", &add[..], 200),
        ("POST", record, b"r", 201),
        ("POST", "/v1/topics/t/records?at=1", b"s", 201),
        ("PUT", "/v1/keys/a?ttl=1h", b"x", 200),
        ("DELETE", "/v1/keys/a", b"", 200),
        ("PUT", "/v1/keys/b", b"x", 200),
    ] {
        let key = format!("{method} {path}");
        let mut answers = BTreeSet::new();
        for (address, key) in addresses.into_iter().cycle().zip([&key, &format!("\"{key}\""), &key])
        {
            let answer = request_at(address, method, path, &[("Idempotency-Key", key)], body).await;
            assert_eq!(answer.status, status, "{answer:?}");
            answers.insert(answer.body);
        }
        assert_eq!(answers.len(), 1, "{key}: {answers:?}");
        let other = request(&served, method, path, &[("Idempotency-Key", &key)], b"{}").await;
        assert_eq!(
            (other.status, &other.json()["code"]),
            (422, &json!("SERIAL_MISMATCH")),
            "{key}"
        );
    }
    assert_eq!(get(&served, "/v1/keys/n").await.json()["value"], "5");
    assert_eq!(get(&served, record).await.json()["records"].as_array().unwrap().len(), 2);

    // A failed precondition is remembered too.
    let headers = [("Idempotency-Key", "new"), ("If-None-Match", "*")];
    for _ in 0..2 {
        assert_eq!(request(&served, "PUT", "/v1/keys/b", &headers, b"y").await.status, 412);
        request(&served, "DELETE", "/v1/keys/b", &[], b"").await;
    }
    for (path, headers) in [
        ("/v1/requests/math.sum?any=", &[("Idempotency-Key", "1")][..]),
        ("/v1/ticks/math.sum?any=", &[("Idempotency-Key", "1")]),
        ("/v1/transactions", &[("Idempotency-Key", "\"\"")]),
        ("/v1/transactions", &[("Idempotency-Key", "1"), ("Idempotency-Key", "2")]),
    ] {
        let refused = request(&served, "POST", path, headers, b"[1]").await;
        assert_eq!(refused.status, 400, "{path}: the key must not be silently ignored");
    }
}

/// Connections that send nothing make way for probes and for clients.
#[tokio::test]
async fn probes_are_answered_when_all_connections_are_taken() {
    // The descriptor limit is process-wide.
    if rerun_in_own_process() {
        return;
    }
    let served = serve(None).await;
    let connect = || TcpStream::connect(served.address).unwrap();
    zmesh_transport::transport::libzmq::check_descriptors();
    let mut silent: Vec<_> = (0..2_400).map(|_| connect()).collect();
    assert_eq!(get(&served, "/livez").await.status, 200);
    assert_eq!(get(&served, "/v1/keys").await.status, 200);
    let mut refusal = String::new();
    silent[0].set_read_timeout(Some(DEADLINE)).unwrap();
    silent[0].read_to_string(&mut refusal).unwrap();
    assert!(refusal.starts_with("HTTP/1.1 503") && refusal.contains("BUSY"), "{refusal}");
    let metrics = String::from_utf8(get(&served, "/metrics").await.body).unwrap();
    let refused =
        metrics.lines().find_map(|it| it.strip_prefix("zmesh_http_connections_refused_total "));
    assert!(refused.is_some_and(|count| count != "0"), "{refused:?}");
}

#[tokio::test]
async fn cross_origin_requests_are_refused() {
    let served = serve(None).await;
    for (name, value, status) in [
        ("Origin", "https://site.example", 403),
        ("Origin", "http://localhost", 200),
        ("Host", "site.example", 403),
        ("Sec-Fetch-Site", "cross-site", 403),
    ] {
        let answer = request(&served, "PUT", "/v1/keys/a", &[(name, value)], b"x").await;
        assert_eq!(answer.status, status, "{name}: {value}");
    }
}

/// Revoking a token closes the streams that were opened with it.
#[tokio::test]
async fn tokens_grant_access_until_revoked() {
    let served = serve(Some(TOKEN)).await;
    let shown = format!("Bearer {TOKEN}");
    let token = [("Authorization", shown.as_str())];
    for path in ["/livez", "/readyz", "/", "/page.js"] {
        assert_eq!(get(&served, path).await.status, 200, "{path}");
    }
    for path in ["/metrics", "/v1/status", "/v1/keys", "/openapi.json"] {
        let refused = get(&served, path).await;
        assert_eq!(
            (refused.status, refused.header("www-authenticate")),
            (401, Some("Bearer")),
            "{path}"
        );
        assert_eq!(request(&served, "GET", path, &token, b"").await.status, 200, "{path}");
    }
    let headers = [token[0], ("Accept", "text/event-stream")];
    let mut stream = open(served.address, &head("GET", "/v1/keys", &headers, 0), b"");
    write_secret(&served.dir.path().join("tokens"), "another-0123456789abcdef");
    let ended = tokio::task::spawn_blocking(move || {
        let mut all = String::new();
        stream.read_to_string(&mut all).map(|_| all)
    });
    assert!(ended.await.unwrap().unwrap().starts_with("HTTP/1.1 200"));
    assert_eq!(request(&served, "GET", "/metrics", &token, b"").await.status, 401);
}

#[tokio::test]
async fn probes_report_why_they_fail() {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::builder("a").bind("tcp://127.0.0.1:0").start().unwrap();
    let members = vec![node.id().clone(), "b".parse().unwrap()];
    let host = Host::start(&node, &ReplicaSettings::new(dir.path(), members), 0).unwrap();
    let gateway = Gateway::start(&node, Some(&host), options(None)).unwrap();
    let address = gateway.address();
    let served = Served { address, dir, gateway, host, nodes: [node.clone(), node] };
    assert_eq!(get(&served, "/livez").await.status, 200, "a failure would cause a useless restart");
    let ready = request(&served, "GET", "/readyz", &[("Accept", "application/json")], b"").await;
    assert_eq!((ready.status, &ready.json()["ok"]), (503, &json!(false)));
    let text = String::from_utf8(get(&served, "/readyz").await.body).unwrap();
    assert!(text.contains("[-] kv: waiting for the other members: b\n"), "{text}");
}

#[tokio::test]
async fn metrics_use_the_prometheus_format() {
    let served = serve(None).await;
    request(&served, "POST", "/v1/topics/t/records", &[], b"a").await;
    let text = String::from_utf8(get(&served, "/metrics").await.body).unwrap();
    for line in [
        "zmesh_replica_leads{service=\"kv\"} 1",
        "zmesh_topic_appended_records_total{topic=\"t\"} 1",
        "zmesh_drops_total{cause=\"expired\"} 0",
        "zmesh_peers 1",
        "zmesh_election_duration_seconds_count{service=\"kv\"} 0",
        "zmesh_handler_duration_seconds_count 0",
    ] {
        assert!(text.lines().any(|found| found == line), "{line} is missing in {text}");
    }
    for name in [
        "zmesh_commit_duration_seconds_count{service=\"log",
        "zmesh_disk_sync_duration_seconds_count{service=\"kv\"}",
    ] {
        let count = |line: &str| line.starts_with(name) && !line.ends_with(" 0");
        assert!(text.lines().any(count), "{name} is missing in {text}");
    }
    // The full tier installs promtool.
    if zmesh_testkit::is_full() {
        let mut promtool = zmesh_testkit::command("promtool");
        let mut check = promtool.args(["check", "metrics"]).stdin(Stdio::piped()).spawn().unwrap();
        check.stdin.take().unwrap().write_all(text.as_bytes()).unwrap();
        assert!(check.wait().unwrap().success());
    }
}

/// The OpenAPI document lists exactly the routes that exist.
#[tokio::test]
async fn openapi_matches_the_routes() {
    let served = serve(None).await;
    let document = get(&served, "/openapi.json").await.json();
    let text = document.to_string();
    for part in text.split("\"$ref\":\"#").skip(1) {
        let name = part.split('"').next().unwrap();
        assert!(document.pointer(name).is_some(), "{name} is missing");
    }
    for (path, methods) in document["paths"].as_object().unwrap() {
        let path = path.replace("{offset}", "0").replace(['{', '}'], "");
        let refused = request(&served, "PATCH", &path, &[], b"").await;
        let allowed: BTreeSet<_> =
            refused.header("allow").unwrap_or_else(|| panic!("{path}")).split(", ").collect();
        let described = methods.as_object().unwrap().keys().filter(|it| *it != "parameters");
        let described: BTreeSet<_> = described.map(|it| it.to_uppercase()).collect();
        let allowed: BTreeSet<_> =
            allowed.into_iter().filter(|it| *it != "HEAD").map(str::to_owned).collect();
        assert_eq!(described, allowed, "{path}");
    }
}

/// Runs every example in docs/reference/http.md and compares the output; `…` is a wildcard.
#[tokio::test]
#[ignore = "full tier: needs curl and jq"]
async fn examples_in_the_documentation_hold() {
    let served = serve(None).await;
    let document = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/http.md");
    let document = fs::read_to_string(document).unwrap();
    let blocks = document.split("```console\n").skip(1).map(|it| it.split("```").next().unwrap());
    let mut run = 0;
    for example in blocks.flat_map(|block| block.split("$ ").skip(1)) {
        let (command, expected) = example.split_once('\n').unwrap();
        let command = command.replace("localhost:7780", &served.address.to_string());
        let command = command.replacen("curl", "curl -sS", 1);
        // Variables persist from one example to the next.
        let command =
            format!("set -a; touch variables; . ./variables\n{command}\nexport -p >variables");
        let dir = served.dir.path().to_owned();
        let shell = tokio::task::spawn_blocking(move || {
            zmesh_testkit::command("sh")
                .args(["-c", &command])
                .current_dir(dir)
                .stderr(Stdio::null())
                .output()
                .unwrap()
        });
        let printed = String::from_utf8(shell.await.unwrap().stdout).unwrap();
        assert!(is_like(printed.trim_end(), expected.trim_end()), "{example}but printed {printed}");
        run += 1;
    }
    assert!(run > 15, "only {run} examples were found");
}

/// Whether the whole of `text` matches `pattern`, in which `…` is a wildcard.
fn is_like(text: &str, pattern: &str) -> bool {
    let mut parts = pattern.split('…');
    let first = parts.next().unwrap();
    let Some(mut rest) = text.strip_prefix(first) else { return false };
    let mut last = None;
    for part in parts {
        let Some(at) = rest.find(part) else { return false };
        rest = &rest[at + part.len()..];
        last = Some(part);
    }
    rest.is_empty() || last.is_some_and(|last| text.ends_with(last))
}

/// HTTP must not bypass the allow-list, and secrets must not leave the host in clear text.
#[test]
fn gateway_config_requires_tokens_and_tls_where_exposed() {
    let resolve = |node: &str, gateway: &str| {
        let text = format!("[node]\n{node}\n[gateway]\n{gateway}\n");
        Written::parse(Path::new("zmesh.toml"), &text).unwrap().resolve()
    };
    let keys = "key_file = \"node.key\"";
    for (node, gateway, missing) in [
        ("", "http = \"127.0.0.1:7780\"", None),
        ("", "http = \"http://localhost:7780/\"", None),
        ("", "http = \"7780\"", Some("not a valid address")),
        ("", "token_file = \"t\"", Some("set gateway.http")),
        (keys, "http = \"127.0.0.1:7780\"", Some("gateway.token_file")),
        (keys, "http = \"127.0.0.1:7780\"\ntoken_file = \"t\"", None),
        ("", "http = \"*:7780\"", Some("gateway.token_file")),
        ("", "http = \"10.0.0.1:7780\"\ntoken_file = \"t\"", Some("gateway.tls_cert")),
        ("", "http = \"10.0.0.1:7780\"\nwithout_tls = true", Some("gateway.token_file")),
        ("", "http = \"10.0.0.1:7780\"\ntoken_file = \"t\"\nwithout_tls = true", None),
        (
            "",
            "http = \"10.0.0.1:7780\"\ntoken_file = \"t\"\ntls_cert = \"c\"",
            Some("gateway.tls_key"),
        ),
        ("", "http = \"[::]:7780\"\ntoken_file = \"t\"\ntls_cert = \"c\"\ntls_key = \"k\"", None),
    ] {
        match (resolve(node, gateway), missing) {
            (Ok(config), None) => assert!(config.gateway.is_some()),
            (Err(error), Some(missing)) => assert!(error.to_string().contains(missing), "{error}"),
            (result, _) => panic!("{gateway}: {result:?}"),
        }
    }
    let none = Written::parse(Path::new("zmesh.toml"), "").unwrap().resolve().unwrap();
    assert_eq!(none.gateway, None, "the gateway is off by default");
}

#[cfg(feature = "tcp")]
#[tokio::test]
async fn mirrors_and_plain_tcp_are_among_the_metrics() {
    let served = serve(None).await;
    let note = br#"{"position": "4@7.0b5e7a52-5a7c-4d0c-9b0e-6d1f2c3a4b5c", "end": 7, "told": 0}"#;
    let put = request(&served, "PUT", "/v1/keys/_mirror/topics/orders", &[], note).await;
    assert_eq!(put.status, 200, "{put:?}");
    let anywhere = "tcp://127.0.0.1:0".parse().unwrap();
    let node = &served.nodes[0];
    let host = Some(&served.host);
    let tcp = zmesh_ports::tcp::Server::kv(node, host, &anywhere, Default::default()).unwrap();
    served.gateway.measure(&tcp);
    let address = tcp.address();
    let ping = tokio::task::spawn_blocking(move || {
        let mut client = TcpStream::connect(address).unwrap();
        client.write_all(b"\0\0\x03\0\0\0\0").unwrap();
        client.read_exact(&mut [0; 10]).unwrap();
        client
    });
    let _client = ping.await.unwrap();
    let text = String::from_utf8(get(&served, "/metrics").await.body).unwrap();
    for line in [
        "zmesh_mirror_lag{kind=\"topic\",name=\"orders\"} 3",
        "zmesh_tcp_connections{protocol=\"kv\"} 1",
        "zmesh_tcp_request_duration_seconds_count{protocol=\"kv\",request=\"PING\",outcome=\"ok\"} 1",
    ] {
        assert!(text.contains(line), "{line} is not in {text}");
    }
}
