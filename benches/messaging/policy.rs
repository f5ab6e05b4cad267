//! The cost of an access policy: two encrypted pairs of nodes, one with 1,000 rules and one without.
//!
//! All rules belong to the client, and both of its nodes check them. Consecutive messages have
//! different subjects.

use zmesh::Node;
use zmesh::keys::KeyPair;

use crate::mesh::Client;
use crate::process::Server;
use crate::report::Report;
use crate::rules::enforce;
use crate::subjects::SUBJECTS_MAX;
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
