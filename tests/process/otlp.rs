//! Traces, as an OpenTelemetry collector receives them.
#![cfg(all(feature = "cli", feature = "http", feature = "otlp"))]
#![expect(clippy::disallowed_methods, reason = "polls for a condition with a deadline")]

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::process::{Child, Stdio};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread;
use std::time::{Duration, Instant};

use protobuf::Message;
use protobuf::well_known_types::Empty;
use serde_json::Value;

const DEADLINE: Duration = Duration::from_secs(60);

/// The fields of a span that place it in its trace, and describe it.
#[derive(Debug)]
struct Span {
    name: String,
    trace: Vec<u8>,
    id: Vec<u8>,
    parent: Vec<u8>,
    /// The attributes with text, each as `name=value`.
    attributes: Vec<String>,
    has_error: bool,
}

/// Starts a collector that forwards the received spans to the test.
fn collector() -> (SocketAddr, Receiver<Span>) {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    let (out, spans) = mpsc::channel();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let out = out.clone();
            thread::spawn(move || collect(BufReader::new(stream.unwrap()), &out));
        }
    });
    (address, spans)
}

fn collect(mut stream: BufReader<TcpStream>, out: &Sender<Span>) {
    loop {
        let mut length = 0;
        loop {
            let mut line = String::new();
            if stream.read_line(&mut line).unwrap_or(0) == 0 {
                return;
            }
            let line = line.trim_end().to_lowercase();
            if let Some(bytes) = line.strip_prefix("content-length:") {
                length = bytes.trim().parse().unwrap();
            }
            if line.is_empty() {
                break;
            }
        }
        let mut request = vec![0; length];
        stream.read_exact(&mut request).unwrap();
        // The field numbers are from ExportTraceServiceRequest, ResourceSpans, ScopeSpans and Span.
        let resources = fields(&request, 1).into_iter();
        let scopes = resources.flat_map(|resource| fields(&resource, 2));
        for span in scopes.flat_map(|scope| fields(&scope, 2)) {
            let field = |number| fields(&span, number).into_iter().next().unwrap_or_default();
            let name = String::from_utf8(field(5)).unwrap();
            let attributes = fields(&span, 9).iter().filter_map(|it| attribute(it)).collect();
            // The status ends with its code, which is 2 for an error.
            let has_error = field(15).ends_with(&[3 << 3, 2]);
            let span = Span {
                name,
                trace: field(1),
                id: field(2),
                parent: field(4),
                attributes,
                has_error,
            };
            // The test may already have dropped the receiver.
            let _gone = out.send(span);
        }
        let answer =
            b"HTTP/1.1 200 OK\r\nContent-Type: application/x-protobuf\r\nContent-Length: 0\r\n\r\n";
        stream.get_mut().write_all(answer).unwrap();
    }
}

/// Describes a KeyValue, if its value is text.
fn attribute(pair: &[u8]) -> Option<String> {
    let name = fields(pair, 1).pop()?;
    let value = fields(&fields(pair, 2).pop()?, 1).pop()?;
    Some(format!("{}={}", name.escape_ascii(), value.escape_ascii()))
}

/// Returns the bytes of every occurrence of a field.
fn fields(message: &[u8], number: u32) -> Vec<Vec<u8>> {
    let message = Empty::parse_from_bytes(message).unwrap();
    let field = message.get_unknown_fields().iter().find(|field| field.0 == number);
    field.map(|field| field.1.length_delimited.clone()).unwrap_or_default()
}

/// A node process that is killed on drop.
struct Node {
    process: Child,
    ready: Value,
}

impl Node {
    fn start(collector: SocketAddr, args: &[&str]) -> Self {
        let mut command = zmesh_testkit::command(zmesh_testkit::binary());
        command.args(["--json", "serve", "--otlp", &collector.to_string()]).args(args);
        // A collector on loopback is reached directly, whatever proxy the machine has.
        command.env("HTTP_PROXY", "http://127.0.0.1:1").env("HTTPS_PROXY", "http://127.0.0.1:1");
        command.env("OTEL_BSP_SCHEDULE_DELAY", "100").stdout(Stdio::piped());
        let mut process = command.spawn().unwrap();
        let mut line = String::new();
        BufReader::new(process.stdout.take().unwrap()).read_line(&mut line).unwrap();
        Self { process, ready: serde_json::from_str(&line).unwrap() }
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        let _ended = self.process.kill();
        let _ended = self.process.wait();
    }
}

/// One trace covers the whole path of a write: from the HTTP client, through a node without a
/// store, to the commit on another node.
#[test]
fn trace_of_a_write_leads_from_http_to_the_commit() {
    let (collector, spans) = collector();
    let dir = tempfile::tempdir().unwrap();
    let data_dir = dir.path().join("data").display().to_string();
    let member = ["--id", "member", "--bind", "tcp://127.0.0.1:0", "--data-dir", &data_dir];
    let member = Node::start(collector, &member);
    let address = member.ready["address"].as_str().unwrap();
    let gateway = ["--id", "gateway", "--bind", "tcp://127.0.0.1:0", "--peer", address];
    let gateway = Node::start(collector, &[&gateway[..], &["--http", "127.0.0.1:0"]].concat());

    let trace = "0af7651916cd43dd8448eb211c80319c";
    let caller = "b7ad6b7169203331";
    let mut put = TcpStream::connect(gateway.ready["http"].as_str().unwrap()).unwrap();
    let head =
        format!("traceparent: 00-{trace}-{caller}-01\r\nConnection: close\r\nContent-Length: 1");
    write!(put, "PUT /v1/keys/a HTTP/1.1\r\nHost: localhost\r\n{head}\r\n\r\nx").unwrap();
    let mut answer = String::new();
    put.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 200"), "{answer}");

    let mut found = Vec::new();
    let began = Instant::now();
    while chain(&found).first().is_none_or(|first| first.parent != bytes(caller)) {
        let left = DEADLINE.saturating_sub(began.elapsed());
        found.push(spans.recv_timeout(left).unwrap_or_else(|_| panic!("only {found:#?}")));
    }
    let chain = chain(&found);
    assert!(chain.iter().all(|span| span.trace == bytes(trace)), "{chain:#?}");
    let names: Vec<_> = chain.iter().map(|span| span.name.as_str()).collect();
    assert_eq!(
        names,
        ["PUT /v1/keys/{key}", "request _kv.command", "handle _kv.command", "commit"]
    );
}

#[test]
fn spans_have_the_conventional_attributes_and_errors() {
    let (collector, spans) = collector();
    let args = ["--id", "gateway", "--bind", "tcp://127.0.0.1:0", "--http", "127.0.0.1:0"];
    let gateway = Node::start(collector, &args);
    for path in ["/v1/leases?ttl=5", "/v1/publications/news", "/v1/requests/sum?to=nobody"] {
        let mut post = TcpStream::connect(gateway.ready["http"].as_str().unwrap()).unwrap();
        write!(post, "POST {path} HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
            .unwrap();
        post.read_to_end(&mut Vec::new()).unwrap();
    }
    let mut expected = vec![
        ("POST /v1/leases", "http.request.method=POST", true),
        ("POST /v1/requests/{subject}", "http.route=/v1/requests/{subject}", false),
        ("publish news", "messaging.destination.name=news", false),
        ("request sum", "rpc.method=sum", true),
    ];
    while !expected.is_empty() {
        let span = spans.recv_timeout(DEADLINE).unwrap_or_else(|_| panic!("no {expected:?}"));
        for (_, attribute, has_error) in expected.extract_if(.., |it| it.0 == span.name) {
            assert!(span.attributes.iter().any(|it| it == attribute), "{span:?}");
            assert_eq!(span.has_error, has_error, "{span:?}");
        }
    }
}

/// Returns the chain of spans that led to the commit, root first.
fn chain(found: &[Span]) -> Vec<&Span> {
    let mut chain: Vec<_> = found.iter().find(|span| span.name == "commit").into_iter().collect();
    let cause = |effect: &Span| found.iter().find(|cause| cause.id == effect.parent);
    while let Some(cause) = chain.last().and_then(|effect| cause(effect)) {
        chain.push(cause);
    }
    chain.reverse();
    chain
}

fn bytes(hex: &str) -> Vec<u8> {
    (0..hex.len()).step_by(2).map(|at| u8::from_str_radix(&hex[at..at + 2], 16).unwrap()).collect()
}
