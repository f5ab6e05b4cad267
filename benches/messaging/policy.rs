//! The cost of an access policy: two encrypted pairs of nodes, one with 1,000 rules and one without.
//!
//! All rules belong to the client, and both of its nodes check them. Consecutive messages have
//! different subjects.

use std::sync::Arc;
use std::time::SystemTime;

use zmesh::access::{Account, Definition, Policy};
use zmesh::keys::{KeyPair, PublicKey, Role};
use zmesh::{Builder, Node};

use crate::mesh::Client;
use crate::process::Server;
use crate::report::Report;
use crate::serve::{COUNT, ECHO, SUBJECTS_MAX, TICK, subjects};
use crate::{Case, Load, Options, Outcome};

const RULES: usize = 1_000;

/// The targets are ratios to the same case without a policy.
const CASES: &[Case] = &[
    Case { name: "1,000 rules: request, 1", load: Load::RoundTrips, bytes: 64, target: 1.05 },
    Case { name: "1,000 rules: request, 128", load: Load::Window(128), bytes: 64, target: 0.95 },
    Case { name: "1,000 rules: tick", load: Load::Ticks, bytes: 64, target: 0.95 },
];

pub(crate) async fn run(options: &Options, report: &mut Report) -> Outcome<()> {
    let cases: Vec<&Case> = CASES.iter().filter(|case| options.wants(case.name)).collect();
    if cases.is_empty() {
        return Ok(());
    }
    let pairs = [pair(options, 0).await?, pair(options, RULES).await?];
    report.compare(["no policy", "policy"]);
    for case in cases {
        let mut rounds = Vec::new();
        for round in 0..=options.rounds {
            let first = round % 2;
            let mut samples = [
                pairs[first].measure(*case, options.round).await?,
                pairs[1 - first].measure(*case, options.round).await?,
            ];
            samples.rotate_left(first);
            rounds.push(samples);
        }
        // The first round is a warm-up.
        report.case(case, &rounds[1..]);
    }
    for pair in pairs {
        pair.stop().await;
    }
    Ok(())
}

async fn pair(options: &Options, rules: usize) -> Outcome<Client> {
    let keys = KeyPair::generate()?;
    let key = keys.public();
    let server = Server::start_with_keys(options, key, rules)?;
    let mut client =
        Client::new(server, Node::builder("client").keys(keys), options.transport).await?;
    client.subjects = SUBJECTS_MAX;
    enforce(&client.node, key, rules)?;
    Ok(client)
}

/// Starts a server that accepts only `client`.
pub(crate) fn start_server(server: Builder, client: PublicKey, rules: usize) -> Outcome<Node> {
    let list = format!("client client {client}").parse()?;
    let node = server.keys(KeyPair::generate()?).allow(list).start()?;
    enforce(&node, client, rules)?;
    Ok(node)
}

fn enforce(node: &Node, client: PublicKey, rules: usize) -> Outcome<()> {
    if rules == 0 {
        return Ok(());
    }
    let mut definition = Definition::default();
    let mut account = Account::new(Role::Client);
    definition.revision = 1;
    definition.enforced = true;
    account.keys.insert(client);
    definition.identities.insert("client".parse()?, account);
    let others = (0..).map(|number| format!("bench.other{number}.*"));
    let used = [subjects(ECHO, SUBJECTS_MAX), subjects(TICK, SUBJECTS_MAX), vec![COUNT.to_owned()]];
    for subject in used.into_iter().flatten().chain(others).take(rules) {
        definition.rules.insert(format!("client call {subject}").parse()?);
    }
    node.set_policy(Arc::new(Policy::new(definition, SystemTime::now())));
    Ok(())
}
