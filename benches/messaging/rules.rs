//! The access policy that the client and the echo server both enforce.

use std::sync::Arc;
use std::time::SystemTime;

use zmesh::Node;
use zmesh::access::{Account, Definition, Policy};
use zmesh::keys::{PublicKey, Role};
use zmesh_mesh::internals::*;

use crate::Outcome;
use crate::subjects::{COUNT, ECHO, SUBJECTS_MAX, TICK, subjects};

/// Gives `node` a policy with this many rules for `client`, or no policy for 0.
pub(crate) fn enforce(node: &Node, client: PublicKey, rules: usize) -> Outcome<()> {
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
