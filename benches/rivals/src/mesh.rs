//! zmesh, on a current-thread runtime: by default, without busy polling, and over libzmq.

use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::runtime::{Builder, Runtime};
use zmesh::publish::OnSlow;
use zmesh::transport::Kind;
use zmesh::{HandlerError, Node};

use crate::PAYLOAD;
use crate::measure::{Sample, System, concurrent};
use crate::responder::{BATCH, Responder, count_publication, free_address, report_ready};

pub(crate) const SLEEPING: &str = "zmesh, no busy polling";
pub(crate) const LIBZMQ: &str = "zmesh, libzmq";

const WAIT: Duration = Duration::from_secs(30);

struct Mesh {
    node: Node,
    runtime: Runtime,
    responder: Responder,
}

pub(crate) fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

fn builder(system: &str, id: &str) -> zmesh::Builder {
    let builder = Node::builder(id).request_timeout(WAIT);
    match system {
        SLEEPING => builder.busy_poll(Duration::ZERO),
        LIBZMQ => builder.transport_kind(Kind::Libzmq),
        _ => builder,
    }
}

pub(crate) fn connect(system: &str) -> Box<dyn System> {
    let address = format!("tcp://{}", free_address());
    let responder = Responder::start(system, &address);
    let runtime = runtime();
    let node = runtime.block_on(async { builder(system, "client").connect(&*address).start() });
    Box::new(Mesh { node: node.unwrap(), runtime, responder })
}

pub(crate) fn respond(system: &str, address: &str) {
    runtime().block_on(async {
        let node = builder(system, "responder").bind(address).start().unwrap();
        node.serve("echo", async |_from, payload: Bytes| Ok::<_, HandlerError>(payload)).unwrap();
        let mut news = node.subscribe("news").on_slow(OnSlow::Block(WAIT)).await.unwrap();
        report_ready();
        while news.next().await.unwrap().is_some() {
            count_publication();
        }
    });
}

impl System for Mesh {
    fn request(&mut self, in_flight: usize, length: Duration) -> Sample {
        self.runtime.block_on(concurrent(in_flight, length, async || {
            let _: Bytes = self.node.call("echo", &Bytes::from_static(PAYLOAD)).await.unwrap();
        }))
    }

    fn publish(&mut self, length: Duration) -> Option<Sample> {
        let began = Instant::now();
        let mut batches = 0;
        // The node sends only while its runtime runs, so it flushes before this thread blocks.
        self.runtime.block_on(async {
            while began.elapsed() < length / 2 {
                for _ in 0..BATCH {
                    self.node.publish_raw("news", PAYLOAD).await.unwrap();
                }
                batches += 1;
            }
            assert!(self.node.flush(WAIT).await.is_empty());
        });
        self.responder.await_lines(batches);
        Some(Sample::new(batches * BATCH, began, Vec::new()))
    }
}
