//! The per-message cost of the protocol layer: envelopes, payloads, the table of in-flight
//! requests, and handler lookup. Single-threaded, without sockets.

use std::time::Duration;

use divan::counter::BytesCount;
use divan::{Bencher, black_box};
use zmesh::Incarnation;
use zmesh::call::Format;
use zmesh_base::{RequestId, Time};
use zmesh_mesh::handler::matching::Handlers;
use zmesh_mesh::message::in_flight::deadlines::Requests;
use zmesh_mesh::wire::envelope::{Envelope, Kind, Limits, Outgoing};
use zmesh_protocol::pattern::{Pattern, Verb};
use zmesh_protocol::payload;
use zmesh_transport::transport::{LinkId, Route};

const PAYLOAD_BYTES: [usize; 4] = [0, 64, 1_024, 65_536];
const ROUTE: Route = Route::Upstream(LinkId(1));

fn main() {
    divan::main();
}

fn request(payload: &[u8]) -> Outgoing<'_> {
    Outgoing {
        kind: Kind::Request,
        format: Format::Raw,
        code: 0,
        sequence: 1,
        request: RequestId(1 << 32),
        from: Incarnation(1),
        to: Incarnation(2),
        sent_ms: 0,
        time_left: Some(Duration::from_secs(5)),
        subject: "math.sum",
        payload,
    }
}

/// Encodes a request: one allocation, one copy, one checksum, and dropping the frame.
#[divan::bench(args = PAYLOAD_BYTES)]
fn encode(bencher: Bencher<'_, '_>, payload_bytes: usize) {
    let payload = vec![0xab; payload_bytes];
    bencher
        .counter(BytesCount::new(payload_bytes))
        .bench_local(|| request(black_box(&payload)).encode());
}

/// Decodes a request: one checksum, no copy.
#[divan::bench(args = PAYLOAD_BYTES)]
fn decode(bencher: Bencher<'_, '_>, payload_bytes: usize) {
    let payload = vec![0xab; payload_bytes];
    let frame = request(&payload).encode();
    let limits = Limits::default();
    bencher
        .counter(BytesCount::new(payload_bytes))
        .bench_local(|| Envelope::decode(black_box(&frame), &limits));
}

/// Validates a payload of many small elements, which is the worst case: one step per element.
#[divan::bench(args = PAYLOAD_BYTES)]
fn check_payload_of_numbers(bencher: Bencher<'_, '_>, elements: usize) {
    let bytes = payload::encode(&vec![7_u8; elements]).expect("below the limit of elements");
    bencher.counter(BytesCount::new(bytes.len())).bench_local(|| payload::check(black_box(&bytes)));
}

/// A typical reply: a few fields and a list of structs.
#[derive(serde::Deserialize, serde::Serialize)]
struct Order {
    id: u64,
    customer: String,
    note: Option<String>,
    is_paid: bool,
    items: Vec<Item>,
}

#[derive(serde::Deserialize, serde::Serialize)]
struct Item {
    article: String,
    count: u32,
    price_cents: u64,
}

impl Order {
    fn new(items: u32) -> Self {
        let item = |count| Item { article: format!("a-{count:04}"), count, price_cents: 1_999 };
        let customer = "ada".to_owned();
        Self {
            id: 1 << 40,
            customer,
            note: None,
            is_paid: true,
            items: (0..items).map(item).collect(),
        }
    }
}

const ITEMS: [u32; 3] = [0, 8, 512];

/// Encodes a struct as a map with field names.
#[divan::bench(args = ITEMS)]
fn encode_struct(bencher: Bencher<'_, '_>, items: u32) {
    let order = Order::new(items);
    let bytes = payload::encode(&order).expect("a payload").len();
    bencher.counter(BytesCount::new(bytes)).bench_local(|| payload::encode(black_box(&order)));
}

/// Encodes a struct as an array, to show the cost of field names.
#[divan::bench(args = ITEMS)]
fn encode_struct_by_position(bencher: Bencher<'_, '_>, items: u32) {
    let order = Order::new(items);
    let bytes = rmp_serde::to_vec(&order).expect("a payload").len();
    bencher.counter(BytesCount::new(bytes)).bench_local(|| rmp_serde::to_vec(black_box(&order)));
}

/// Decodes a struct from a map of its fields.
#[divan::bench(args = ITEMS)]
fn decode_struct(bencher: Bencher<'_, '_>, items: u32) {
    decode_order(bencher, &payload::encode(&Order::new(items)).expect("a payload"));
}

/// Decodes a struct from an array of its fields.
#[divan::bench(args = ITEMS)]
fn decode_struct_by_position(bencher: Bencher<'_, '_>, items: u32) {
    decode_order(bencher, &rmp_serde::to_vec(&Order::new(items)).expect("a payload"));
}

fn decode_order(bencher: Bencher<'_, '_>, bytes: &[u8]) {
    let counter = BytesCount::new(bytes.len());
    bencher.counter(counter).bench_local(|| payload::decode::<Order>(black_box(bytes)));
}

/// Adds a request and completes the oldest one, with a constant number in flight.
#[divan::bench(args = [1_usize, 100, 10_000])]
fn insert_and_complete_request(bencher: Bencher<'_, '_>, in_flight: usize) {
    let mut requests = Requests::new(in_flight, 1);
    let mut now = Time::ZERO;
    let mut insert = |requests: &mut Requests<u64>| {
        now = now + Duration::from_micros(3);
        let deadline = now + Duration::from_secs(5);
        requests.insert(deadline, ROUTE, 0).expect("the oldest has been completed")
    };
    let mut ids: Vec<_> = (0..in_flight).map(|_| insert(&mut requests)).collect();
    let mut oldest = 0;
    bencher.bench_local(|| {
        let ticket = requests.complete(black_box(ids[oldest]), ROUTE);
        ids[oldest] = insert(&mut requests);
        oldest = (oldest + 1) % in_flight;
        ticket
    });
}

fn registry() -> Handlers<u64> {
    let mut handlers = Handlers::new();
    let exact = (0..100).map(|n| format!("service.{n}.call"));
    let wildcards = (0..10).map(|n| format!("metrics.{n}.*"));
    for (text, handler) in exact.chain(wildcards).zip(0..) {
        let pattern = Pattern::new(&text).expect("a pattern");
        for verb in [Verb::Request, Verb::Tick] {
            handlers.insert(verb, pattern.clone(), handler).expect("not registered before");
        }
    }
    handlers
}

/// Finds the handler of a request among 100 exact subjects and 10 patterns: the first subject is
/// exact, the second matches the last pattern, the third matches none.
#[divan::bench(args = ["service.42.call", "metrics.9.cpu", "nobody.knows"])]
fn find_request_handler(bencher: Bencher<'_, '_>, subject: &str) {
    let handlers = registry();
    bencher.bench_local(|| handlers.request_handler(black_box(subject)).map(|found| *found.1));
}

/// Iterates over the handlers of a tick, which tests every pattern.
#[divan::bench(args = ["service.42.call", "metrics.9.cpu"])]
fn find_tick_handlers(bencher: Bencher<'_, '_>, subject: &str) {
    let handlers = registry();
    bencher.bench_local(|| {
        handlers.tick_handlers(black_box(subject)).map(|found| *found.1).sum::<u64>()
    });
}
