//! Every kind of client in every situation that a cluster can put it in.
//!
//! [`outcome`] declares each cell of the table. The test and `docs/internals/client-matrix.md` are
//! both generated from it. All matches on [`Client`] and [`Situation`] are exhaustive, so a new row
//! or column does not compile until its cells are declared and can be run.
//!
//! The Python row runs if `ZMESH_PYTHON` names an interpreter that has the client installed.
#![cfg(all(feature = "http", feature = "tcp"))]

mod connection;
mod lists;
mod native;
mod nats;
mod page;
mod ports;
mod situations;
mod zeromq;

use crate::axis::axis;

axis!(Client {
    Rust: "Rust, only dials",
    Listener: "Rust, listens",
    Cli: "Command line",
    Python: "Python",
    Http: "HTTP",
    Redis: "Redis",
    Plain: "Plain TCP",
    ZeroMq: "ZeroMQ",
    Nats: "NATS",
});

axis!(Situation {
    KilledLeader: "Killed leader",
    SilentLeader: "Silent leader",
    RemovedMember: "Removed member",
    NoQuorum: "No quorum",
    BehindHub: "Peer behind a hub",
    DialingPeer: "Peer that only dials",
    PausedNode: "Paused node",
    KilledRelay: "Killed relay",
    Drain: "Drain",
    LargestValue: "Largest value",
    StopsReading: "Client stops reading",
    Denied: "Denied permission",
} tested by faults);

/// What a client experiences in a situation.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum Outcome {
    /// Every operation succeeds.
    Works,
    /// Operations fail with an error that names the cause.
    Refused,
    /// The client cannot be in this situation, for this reason.
    NotApplicable(&'static str),
}

/// Declares a cell of the table.
fn outcome(client: Client, situation: Situation) -> Outcome {
    use Client::{Cli, Http, Listener, Nats, Plain, Python, Redis, Rust, ZeroMq};
    use Outcome::{NotApplicable, Refused, Works};
    match (situation, client) {
        (
            Situation::KilledLeader
            | Situation::SilentLeader
            | Situation::RemovedMember
            | Situation::NoQuorum
            | Situation::Drain,
            Nats,
        ) => NotApplicable("NATS clients do not use the store."),
        (
            Situation::BehindHub
            | Situation::DialingPeer
            | Situation::PausedNode
            | Situation::KilledRelay,
            Plain,
        ) => NotApplicable("These protocols have no messaging."),
        (Situation::StopsReading, Plain) => NotApplicable("These protocols have no streams."),
        (Situation::Denied, Plain) => NotApplicable("These protocols have no authentication."),
        (
            Situation::NoQuorum | Situation::Denied,
            Rust | Listener | Cli | Python | Http | Redis | Plain | ZeroMq | Nats,
        ) => Refused,
        (
            Situation::KilledLeader
            | Situation::SilentLeader
            | Situation::RemovedMember
            | Situation::BehindHub
            | Situation::DialingPeer
            | Situation::PausedNode
            | Situation::KilledRelay
            | Situation::Drain
            | Situation::LargestValue
            | Situation::StopsReading,
            Rust | Listener | Cli | Python | Http | Redis | Plain | ZeroMq | Nats,
        ) => Works,
    }
}

/// Runs one column, and describes each difference from its declarations.
fn faults(situation: Situation) -> Vec<String> {
    let runs = |client: &Client| {
        !matches!(outcome(*client, situation), Outcome::NotApplicable(_))
            && (*client != Client::Python || native::python().is_some())
    };
    let clients: Vec<_> = Client::ALL.iter().copied().filter(runs).collect();
    let results = clients.iter().zip(situations::run(situation, &clients));
    let faults = results.filter_map(|(client, result)| {
        let declared = outcome(*client, situation);
        (result != Ok(declared))
            .then(|| format!("{client:?} x {situation:?} is not {declared:?}: {result:?}"))
    });
    faults.collect()
}

#[test]
fn clients_reference_is_current() {
    zmesh_testkit::generated::assert_current("docs/internals/client-matrix.md", &page::render());
}
