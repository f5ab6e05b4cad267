//! Every verb through every port and the Rust client, with and without the right.
//!
//! The matches on [`Client`] and [`Verb`] are exhaustive, so a new verb or port does not compile
//! until it says how it is tried, or that the protocol lacks it.

use zmesh::access::{Change, Rule, Verb};
use zmesh::kv::Kv;
use zmesh::log::groups::{GroupOptions, Start};
use zmesh::log::{Log, Record};

use super::attempts::{self, Attempt, SILENT};
use super::{PLAIN_TOPIC, World};

macro_rules! clients {
    ($($client:ident),+) => {
        #[derive(Clone, Copy, Debug, Eq, PartialEq)]
        enum Client { $($client),+ }

        const CLIENTS: &[Client] = &[$(Client::$client),+];
    };
}

clients!(Http, Nats, PlainKv, PlainLog, Redis, Rust, ZeroMq);

impl Client {
    /// The name in rules, and the protocol's own form of a denial.
    fn declared(self) -> (&'static str, &'static str) {
        match self {
            Self::Http => ("app", "403 Forbidden"),
            Self::Nats => ("app", "Permissions Violation"),
            Self::PlainKv => ("anonymous-kv", "REFUSED"),
            Self::PlainLog => ("anonymous-log", "REFUSED"),
            Self::Redis => ("app", "-NOPERM"),
            Self::Rust | Self::ZeroMq => ("app", "REFUSED"),
        }
    }

    fn attempt(self, world: &World, verb: Verb, name: &str) -> Attempt {
        match self {
            Self::Http => attempts::http(world, verb, name),
            Self::Nats => attempts::nats(world, verb, name),
            Self::PlainKv => attempts::plain_kv(world, verb, name),
            Self::PlainLog => attempts::plain_log(world, verb),
            Self::Redis => attempts::redis(world, verb, name),
            Self::Rust => attempts::rust(world, verb, name),
            Self::ZeroMq => attempts::zeromq(world, verb, name),
        }
    }
}

/// The rules under which a verb is tried on names that start with `t.`. With the right, the client
/// has little else. Without it, the client has every other verb, and this one for other names.
fn rules(verb: Verb, is_allowed: bool) -> Vec<Rule> {
    let rule = |who: &str, verb: Verb, word: &str| {
        let is_subject = matches!(verb, Verb::Call | Verb::Serve | Verb::Publish | Verb::Subscribe);
        format!("{who} {verb} {word}.{}", if is_subject { '>' } else { '*' }).parse().unwrap()
    };
    // A NATS server gets its requests through a subscription.
    let is_needed = |it: Verb| it == verb || verb == Verb::Serve && it == Verb::Subscribe;
    let verbs =
        Verb::ALL.into_iter().filter(|it| if is_allowed { is_needed(*it) } else { *it != verb });
    let granted: Vec<_> = verbs.map(|it| (it, "t")).chain([(verb, "u")]).collect();
    let of = |who| granted.iter().map(move |(verb, word)| rule(who, *verb, word));
    of("app").chain(of("anonymous-*")).collect()
}

/// Creates what the verb is applied to.
fn prepare(world: &World, verb: Verb, name: &str) {
    let topic = || Log::new(&world.member).topic(name);
    world.run(async {
        if verb == Verb::Read {
            Kv::new(&world.member).set(name.to_owned(), "1").await.unwrap();
        }
        if matches!(verb, Verb::Append | Verb::Consume | Verb::Manage) {
            topic().append(Record::new("1")).await.unwrap();
        }
        if verb == Verb::Manage {
            topic().group("g").create(Start::First, GroupOptions::default()).await.unwrap();
        }
    });
}

/// Describes the stored data that the verb changes, if any.
fn state(world: &World, verb: Verb, name: &str) -> Option<String> {
    world.run(async {
        let topic = Log::new(&world.member).topic(name);
        match verb {
            Verb::Write => Some(format!("{:?}", Kv::new(&world.member).get(name.to_owned()).await)),
            Verb::Append | Verb::Manage => {
                let view = topic.view().await.unwrap();
                let groups = topic.groups().await.unwrap();
                Some(format!("{} {} {}", view.first, view.next, groups.len()))
            }
            Verb::Call
            | Verb::Consume
            | Verb::Publish
            | Verb::Read
            | Verb::Serve
            | Verb::Subscribe => None,
        }
    })
}

/// Tries one cell, and describes what is wrong with it.
fn fault(world: &World, client: Client, verb: Verb, is_allowed: bool) -> Option<String> {
    let name = if client == Client::PlainLog {
        PLAIN_TOPIC.to_owned()
    } else {
        format!("t.{verb}.{client:?}-{is_allowed}")
    };
    prepare(world, verb, &name);
    let before = state(world, verb, &name);
    let result = client.attempt(world, verb, &name)?;
    let (who, form) = client.declared();
    let is_as_expected = match &result {
        Ok(()) => is_allowed,
        Err(error) if error == SILENT => !is_allowed,
        Err(error) => {
            !is_allowed && error.contains(form) && error.contains(&format!("{who} may not"))
        }
    };
    let after = state(world, verb, &name);
    let has_right_effect = before.is_none() || (before != after) == is_allowed;
    (!(is_as_expected && has_right_effect)).then(|| {
        format!("{client:?} x {verb}, allowed {is_allowed}: {result:?}, {before:?} to {after:?}")
    })
}

fn try_everything(world: &World) {
    let mut faults = Vec::new();
    let mut current = Vec::new();
    for (verb, is_allowed) in Verb::ALL.into_iter().flat_map(|it| [(it, false), (it, true)]) {
        let former = std::mem::replace(&mut current, rules(verb, is_allowed));
        let granted = current.iter().cloned().map(Change::Grant);
        world.change(former.into_iter().map(Change::Withdraw).chain(granted));
        faults.extend(CLIENTS.iter().filter_map(|client| fault(world, *client, verb, is_allowed)));
    }
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

#[test]
fn every_verb_needs_its_right_at_every_port_of_a_member() {
    try_everything(&World::with(false, &[]));
}

#[test]
fn every_verb_needs_its_right_at_every_port_of_a_node_without_replicas() {
    try_everything(&World::with(true, &[]));
}
