//! zenoh between two peers, with its own threads and callbacks.

use std::sync::mpsc;
use std::thread;
use std::time::Duration;

use zenoh::pubsub::Publisher;
use zenoh::qos::CongestionControl;
use zenoh::query::{ConsolidationMode, Querier, Query};
use zenoh::{Config, Session, Wait};

use crate::PAYLOAD;
use crate::measure::{Sample, System, pipelined};
use crate::responder::{BATCH, Responder, count_publication, free_address, report_ready};

struct Zenoh {
    querier: Querier<'static>,
    publisher: Publisher<'static>,
    _session: Session,
    responder: Responder,
}

/// Without scouting or default listeners, so that it stays on loopback.
fn session(role: &str, address: &str) -> Session {
    let mut config = Config::default();
    config.insert_json5("scouting/multicast/enabled", "false").unwrap();
    config.insert_json5("listen/endpoints", "[]").unwrap();
    config.insert_json5(&format!("{role}/endpoints"), &format!("['tcp/{address}']")).unwrap();
    zenoh::open(config).wait().unwrap()
}

pub(crate) fn connect(system: &str) -> Box<dyn System> {
    let address = free_address();
    let responder = Responder::start(system, &address);
    let session = session("connect", &address);
    let querier = session.declare_querier("echo").consolidation(ConsolidationMode::None);
    let querier = querier.wait().unwrap();
    let publisher = session.declare_publisher("news").congestion_control(CongestionControl::Block);
    let publisher = publisher.wait().unwrap();
    while !querier.matching_status().wait().unwrap().matching() {
        thread::yield_now();
    }
    Box::new(Zenoh { querier, publisher, _session: session, responder })
}

pub(crate) fn respond(_system: &str, address: &str) {
    let session = session("listen", address);
    let echo = |query: Query| query.reply("echo", query.payload().unwrap().clone()).wait().unwrap();
    let subscriber = session.declare_subscriber("news").callback(|_| count_publication());
    subscriber.background().wait().unwrap();
    session.declare_queryable("echo").callback(echo).background().wait().unwrap();
    report_ready();
    loop {
        thread::park();
    }
}

impl System for Zenoh {
    fn request(&mut self, in_flight: usize, length: Duration) -> Sample {
        let (replied, replies) = mpsc::channel();
        let send = || {
            let replied = replied.clone();
            let query = self.querier.get().payload(PAYLOAD);
            query.callback(move |reply| replied.send(reply).unwrap()).wait().unwrap();
        };
        pipelined(in_flight, length, send, || assert!(replies.recv().unwrap().result().is_ok()))
    }

    fn publish(&mut self, length: Duration) -> Option<Sample> {
        let batch = || (0..BATCH).for_each(|_| self.publisher.put(PAYLOAD).wait().unwrap());
        Some(self.responder.count(length, batch))
    }
}
