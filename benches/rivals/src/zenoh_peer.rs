//! zenoh between two peers, with its own threads and callbacks.

use std::sync::mpsc;

use zenoh::Wait;
use zenoh::qos::CongestionControl;
use zenoh::query::{ConsolidationMode, Query};
use zenoh::{Config, Session};

use crate::System;
use crate::child::{block_on, counter, pipelined, serve, take_orders};
use crate::shape::{Kind, Shape};

pub(crate) const SYSTEM: System = System {
    name: "zenoh",
    goal: 1.0,
    counterpart: |shape| {
        let name = shape.without(&["pipelined"]).name;
        (name == "call" || name == "publication").then(|| shape.clone())
    },
    needs_middle: |_| false,
    run: |role, shape, addresses| match role {
        "sender" => send(&session("connect", addresses[0]), shape),
        _ => receive(&session("listen", addresses[0]), shape),
    },
};

/// Without scouting or default listeners, so that it stays on loopback.
fn session(role: &str, address: &str) -> Session {
    let mut config = Config::default();
    config.insert_json5("scouting/multicast/enabled", "false").unwrap();
    config.insert_json5("listen/endpoints", "[]").unwrap();
    config.insert_json5(&format!("{role}/endpoints"), &format!("['tcp/{address}']")).unwrap();
    zenoh::open(config).wait().unwrap()
}

fn receive(session: &Session, shape: &Shape) {
    let count = counter(shape);
    let echo = |query: Query| query.reply("echo", query.payload().unwrap().clone()).wait().unwrap();
    session.declare_subscriber("news").callback(move |_| count()).background().wait().unwrap();
    session.declare_queryable("echo").callback(echo).background().wait().unwrap();
    block_on(shape, serve(shape));
}

fn send(session: &Session, shape: &Shape) {
    let querier = session.declare_querier("echo").consolidation(ConsolidationMode::None);
    let querier = querier.wait().unwrap();
    let publisher = session.declare_publisher("news").congestion_control(CongestionControl::Block);
    let publisher = publisher.wait().unwrap();
    while !querier.matching_status().wait().unwrap().matching() {
        std::thread::yield_now();
    }
    let payload = shape.payload();
    let (replied, replies) = mpsc::channel();
    let call = async |_| {
        let replied = replied.clone();
        let query = querier.get().payload(payload.clone());
        query.callback(move |reply| replied.send(reply).unwrap()).wait().unwrap();
    };
    let receive = async || assert!(replies.recv().unwrap().result().is_ok());
    let send = async |count| {
        if shape.kind() == Kind::Call {
            pipelined(shape, count, &call, &receive).await;
        } else {
            (0..count).for_each(|_| publisher.put(payload.clone()).wait().unwrap());
        }
    };
    block_on(shape, take_orders(shape, send));
}
