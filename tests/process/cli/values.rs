//! Values cross every port unchanged, or are refused: Rust, the command line, HTTP, Redis
//! publish/subscribe and documents.
//!
//! The standard library writes and reads the numbers, so that the product's parser is not its own
//! witness.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::TcpStream;

use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::timeout;
use zmesh::document::{Document, Documents, Error, Unfit};
use zmesh::kv::Kv;
use zmesh::log::Log;
use zmesh::route::Filter;
use zmesh::{HandlerError, Node, Peer};
use zmesh_testkit::processes::DEADLINE;
use zmesh_testkit::scale;

use super::nodes::Served;
use super::{Run, finish, zmesh};

/// A number whose equality includes its kind and the sign of zero.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Exact {
    Double { bits: u64 },
    Integer(i128),
}

/// A list of numbers in each of its forms.
struct Sample {
    numbers: Vec<Exact>,
    text: String,
    value: Value,
}

impl Sample {
    /// Returns the edge cases, and random bit patterns of all magnitudes.
    fn new(seed: u64) -> Self {
        let mut rng = fastrand::Rng::with_seed(seed);
        let mut doubles = vec![0.0, -0.0, 1.0, 1e20, 5e-324, f64::MIN_POSITIVE, f64::MIN, f64::MAX];
        let mut signed = vec![i64::MIN, -1];
        let mut unsigned = vec![0, 1, (1 << 53) + 1, u64::MAX];
        for _ in 0..400 {
            doubles.extend([f64::from_bits(rng.u64(..)), rng.f64() * 180.0 - 90.0]);
            signed.push(rng.i64(..) >> rng.u32(..64));
            unsigned.push(rng.u64(..) >> rng.u32(..64));
        }
        let doubles = doubles.into_iter().filter(|it| it.is_finite());
        let (texts, values): (Vec<_>, Vec<_>) = (doubles.map(|it| (format!("{it:?}"), json!(it))))
            .chain(signed.into_iter().map(|it| (it.to_string(), json!(it))))
            .chain(unsigned.into_iter().map(|it| (it.to_string(), json!(it))))
            .unzip();
        let text = format!("[{}]", texts.join(","));
        Self { numbers: numbers_in(&text), text, value: Value::Array(values) }
    }

    /// Asserts that the innermost array in `text` is this sample.
    fn is_in(&self, text: &str, path: &str) {
        let found = numbers_in(text);
        let changed = self.numbers.iter().zip(&found).find(|(sent, found)| sent != found);
        assert_eq!((changed, found.len()), (None, self.numbers.len()), "{path}");
    }
}

fn numbers_in(text: &str) -> Vec<Exact> {
    let (_, list) = text.rsplit_once('[').unwrap_or_else(|| panic!("no array in {text:?}"));
    let exact = |number: &str| match number.parse() {
        Ok(integer) => Exact::Integer(integer),
        Err(_) => Exact::Double { bits: number.parse::<f64>().unwrap().to_bits() },
    };
    list.split_once(']').unwrap().0.split(',').map(str::trim).map(exact).collect()
}

/// A server with every port, and a Rust node that is linked to it.
struct Ports {
    served: Served,
    rust: Node,
    /// The payloads of the requests and ticks that the Rust node has handled.
    handled: mpsc::UnboundedReceiver<Value>,
}

impl Ports {
    async fn start() -> Self {
        let flags =
            "--data-dir data --log-groups 1 --http 127.0.0.1:0 --redis 127.0.0.1:0 --print t";
        let served = Served::start(&flags.split(' ').collect::<Vec<_>>());
        let socket = |name: &str| format!("ipc://{}", served.dir().join(name).display());
        let rust = Node::builder("rust").bind(socket("rust").as_str());
        let rust = rust.connect(socket("socket").as_str()).start().unwrap();
        let (requests, handled) = mpsc::unbounded_channel();
        let ticks = requests.clone();
        rust.on_request("echo", move |_: Peer, value: Value| {
            requests.send(value.clone()).unwrap();
            async { Ok::<_, HandlerError>(value) }
        })
        .unwrap();
        rust.on_tick("t", move |_: Peer, value: Value| {
            ticks.send(value).unwrap();
            async {}
        })
        .unwrap();
        rust.on_request("nan", |_: Peer, (): ()| async { Ok::<_, HandlerError>([f64::NAN]) })
            .unwrap();
        rust.wait_for_peers(&Filter::any(), 1, DEADLINE).await.unwrap();
        Self { served, rust, handled }
    }

    async fn handled(&mut self) -> String {
        timeout(DEADLINE, self.handled.recv()).await.unwrap().unwrap().to_string()
    }

    async fn document(&self) -> Document {
        Documents::new(&self.rust).with_timeout(DEADLINE).open("d").await.unwrap()
    }

    async fn publish(&self, value: &impl serde::Serialize) {
        let topic = Log::new(&self.rust).with_timeout(DEADLINE).topic("kept");
        self.rust.publish("p", value).keep(&topic).await.unwrap();
    }

    /// Runs a command that must succeed, and returns its output.
    fn cli(&self, args: &[&str]) -> String {
        let run = self.served.run(args);
        assert_eq!(run.exit, 0, "{}", run.stderr);
        run.stdout
    }

    /// Runs a command against the Rust node.
    fn cli_to_rust(&self, args: &[&str]) -> Run {
        let connect = ["--connect", "ipc://rust", "--timeout", "20s"];
        finish(zmesh(self.served.dir()).args(args).args(connect))
    }

    fn open(&self, port: &str, request: &str) -> BufReader<TcpStream> {
        let mut stream = TcpStream::connect(self.served.ready_field(port)).unwrap();
        stream.set_read_timeout(Some(DEADLINE)).unwrap();
        stream.write_all(request.as_bytes()).unwrap();
        BufReader::new(stream)
    }

    /// Returns the status and the body. HTTP/1.0 has no chunks.
    fn post(&self, path: &str, body: &str) -> (u16, String) {
        let head = format!("POST {path} HTTP/1.0\r\nHost: localhost\r\nContent-Length");
        let mut response = String::new();
        let mut stream = self.open("http=", &format!("{head}: {}\r\n\r\n{body}", body.len()));
        stream.read_to_string(&mut response).unwrap();
        let (head, body) = response.split_once("\r\n\r\n").unwrap();
        (head.split(' ').nth(1).unwrap().parse().unwrap(), body.to_owned())
    }

    /// Returns the kept publications as server-sent events.
    fn events(&self) -> impl Iterator<Item = String> + use<> {
        let get =
            "GET /v1/publications/p?topic=kept&from=first HTTP/1.0\r\nHost: localhost\r\n\r\n";
        let lines = self.open("http=", get).lines().map(Result::unwrap);
        lines.filter_map(|line| line.strip_prefix("data: ").map(str::to_owned))
    }

    /// Subscribes through the Redis port, and returns the payloads.
    fn redis(&self) -> impl Iterator<Item = String> + use<> {
        let subscribe = "*2\r\n$9\r\nSUBSCRIBE\r\n$1\r\np\r\n";
        let mut lines = self.open("redis=", subscribe).lines().map(Result::unwrap);
        assert!(lines.any(|line| line == ":1"));
        lines.filter(|line| line.starts_with(['[', '{']))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn numbers_survive_every_port() {
    let mut ports = Ports::start().await;
    let mut events = None;
    let mut redis = ports.redis();
    let mut subscription = ports.rust.subscribe("p").echo().await.unwrap();
    for seed in 0..scale(1, 20) {
        let sample = Sample::new(seed);
        calls_are_exact(&mut ports, &sample).await;
        documents_are_exact(&ports, &sample).await;

        ports.cli(&["publish", "p", &sample.text, "--message-pack", "--keep", "kept"]);
        assert_eq!(ports.post("/v1/publications/p?topic=kept", &sample.text).0, 200);
        ports.publish(&sample.value).await;
        let from = (3 * seed).to_string();
        let subscribe = ["subscribe", "p", "--topic", "kept", "--count", "3", "--from", &from];
        let printed = [ports.cli(&subscribe), ports.cli(&[&subscribe[..], &["--json"]].concat())];
        let events = events.get_or_insert_with(|| ports.events());
        for number in 0..3 {
            let message = timeout(DEADLINE, subscription.next()).await.unwrap().unwrap().unwrap();
            sample.is_in(&message.decode::<Value>().unwrap().to_string(), "Rust subscriber");
            sample.is_in(&events.next().unwrap(), "HTTP subscriber");
            sample.is_in(&redis.next().unwrap(), "Redis subscriber");
            for lines in &printed {
                sample.is_in(lines.lines().nth(number).unwrap(), "zmesh subscribe");
            }
        }
    }
}

async fn calls_are_exact(ports: &mut Ports, sample: &Sample) {
    sample.is_in(&ports.cli_to_rust(&["request", "echo", &sample.text]).stdout, "CLI reply");
    sample.is_in(&ports.handled().await, "CLI request");
    sample.is_in(&ports.post("/v1/requests/echo?to=rust", &sample.text).1, "HTTP reply");
    sample.is_in(&ports.handled().await, "HTTP request");
    assert_eq!(ports.cli_to_rust(&["tick", "t", &sample.text]).exit, 0);
    sample.is_in(&ports.handled().await, "CLI tick");
    assert_eq!(ports.post("/v1/ticks/t?to=rust", &sample.text).0, 202);
    sample.is_in(&ports.handled().await, "HTTP tick");
    ports.rust.tick("a", "t", &sample.value).unwrap();
    sample.is_in(&ports.served.printed().to_string(), "zmesh serve --print");
}

async fn documents_are_exact(ports: &Ports, sample: &Sample) {
    ports.cli(&["doc", "set", "d", &format!(r#"{{"set":{}}}"#, sample.text)]);
    let document = ports.document().await;
    document.change(|it: &mut Value| it["changed"] = sample.value.clone()).await.unwrap();
    let operation =
        |op, path| format!(r#"{{"op":"{op}","path":"{path}","value":{}}}"#, sample.text);
    let patch = format!("[{},{}]", operation("test", "/changed"), operation("add", "/patched"));
    ports.cli(&["doc", "patch", "d", &patch]);
    let view = document.refresh().await.unwrap();
    for path in ["/set", "/changed", "/patched"] {
        sample.is_in(&view.value.pointer(path).unwrap().to_string(), path);
    }
    document.set(&sample.value).await.unwrap();
    sample.is_in(&ports.cli(&["doc", "get", "d"]), "zmesh doc get");
    sample.is_in(&ports.cli(&["doc", "watch", "d", "--limit", "1"]), "zmesh doc watch");
    // Each of these equals the one before it as a number.
    for zero in ["[0]", "[0.0]", "[-0.0]"] {
        document.set(&serde_json::from_str::<Value>(zero).unwrap()).await.unwrap();
        assert_eq!(document.refresh().await.unwrap().value.to_string(), zero);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn input_that_would_change_is_refused_by_every_port() {
    let mut ports = Ports::start().await;
    for (text, reason) in [
        ("[18446744073709551616]", "does not fit in a 64-bit integer"),
        ("[1e999]", "number out of range"),
        ("[1e-999]", "too close to zero"),
        (r#"[{"a":1,"a":2}]"#, "duplicate key"),
    ] {
        for command in
            ["request echo", "tick t", "publish p --message-pack", "doc set d", "doc patch d"]
        {
            let run = ports.served.run(&command.split(' ').chain([text]).collect::<Vec<_>>());
            assert!(run.exit == 2 && run.stderr.contains(reason), "{command} {text}: {run:?}");
        }
        for path in ["/v1/requests/echo?to=rust", "/v1/ticks/t?to=rust", "/v1/publications/p"] {
            let (status, body) = ports.post(path, text);
            assert!(status == 400 && body.contains(reason), "{path} {text}: {status} {body}");
        }
    }
    assert!(ports.handled.try_recv().is_err());
    let document = ports.document().await;
    let refused = document.set(&[f64::NAN]).await;
    assert!(matches!(refused, Err(Error::Unfit(Unfit::Inexact { .. }))), "{refused:?}");
    assert_eq!(document.refresh().await.unwrap().version, 0);

    // A copy that rounded another client's number would store the result in its next snapshot.
    let change = r#"{"from":"x","origin":"x","life":"x","document":18446744073709551617}"#;
    let kv = Kv::new(&ports.rust).with_timeout(DEADLINE);
    kv.set("_document.changes/d/0000000000000001", change).await.unwrap();
    assert!(matches!(ports.document().await.view(), Err(Error::Damaged { .. })));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn value_without_a_json_form_is_reported_and_streams_continue() {
    let mut ports = Ports::start().await;
    let reason = "JSON cannot express the number NaN at /0";
    let base64 = "kct/+AAAAAAAAA==";
    let report = json!({ "base64": base64, "error": reason });
    let parsed = |text: &str| serde_json::from_str::<Value>(text).unwrap();

    let mut redis = ports.redis();
    for value in [f64::NAN, 1.5] {
        ports.publish(&[value]).await;
        ports.rust.tick("a", "t", &[value]).unwrap();
    }
    let subscribe = ["subscribe", "p", "--topic", "kept", "--count", "2", "--from", "first"];
    assert_eq!(ports.cli(&subscribe), format!("{report}\n[1.5]\n"));
    assert_eq!([redis.next().unwrap(), redis.next().unwrap()], [&report.to_string(), "[1.5]"]);
    let printed = ports.cli(&[&subscribe[..], &["--json"]].concat());
    let events: Vec<_> = ports.events().take(2).collect();
    assert_eq!(printed.lines().collect::<Vec<_>>(), events);
    let first = parsed(&events[0]);
    assert_eq!([&first["error"], &first["value"], &first["encoding"]], [reason, base64, "base64"]);
    assert_eq!(parsed(&events[1])["value"], json!([1.5]));
    let tick = ports.served.printed();
    assert_eq!((&tick["payload"], &tick["error"]), (&report, &json!(reason)));
    assert_eq!(ports.served.printed()["payload"], json!([1.5]));

    let run = ports.cli_to_rust(&["request", "nan"]);
    assert_eq!((run.exit, parsed(&run.stdout)), (4, report), "{}", run.stderr);
    let (status, body) = ports.post("/v1/requests/nan?to=rust", "");
    assert_eq!((status, &parsed(&body)["effect"]), (502, &json!("unknown")));
    assert!(body.contains(reason), "{body}");
}
