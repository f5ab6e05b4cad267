//! Reports configured addresses that a node has no link to, for `zmesh peers` and `zmesh status`.

use serde::Serialize;
use zmesh::protocol::system::Labels;
use zmesh::status::Status;
use zmesh::{NodeId, Unlinked};

use crate::cli::connect::client;
use crate::cli::output::failure::Failure;
use crate::cli::output::{Output, TableRow};

/// One address to which a node has no link.
#[derive(Debug, Serialize)]
struct Row<'a> {
    node: &'a NodeId,
    #[serde(flatten)]
    unlinked: &'a Unlinked,
}

impl TableRow for Row<'_> {
    const COLUMNS: &'static [&'static str] = &["node", "not linked to", "cause"];

    fn cells(&self) -> Vec<String> {
        let Unlinked { address, cause, .. } = self.unlinked;
        vec![self.node.to_string(), address.to_string(), cause.clone()]
    }
}

/// Prints a table of these nodes' missing links below another table, or nothing if there are none.
pub(crate) fn print<'a>(
    unlinked: impl Iterator<Item = (&'a NodeId, &'a Unlinked)>,
    out: Output,
) -> Result<(), Failure> {
    let rows: Vec<_> = unlinked.map(|(node, unlinked)| Row { node, unlinked }).collect();
    if rows.is_empty() {
        return Ok(());
    }
    out.text("")?;
    out.table_or_json(&rows)
}

/// Returns a remark if several of a node's peers do not listen, and cannot reach each other
/// because they or the node run an earlier release.
pub(crate) fn dial_only_remark(status: &Status) -> Option<String> {
    let only_dial =
        status.peers.iter().filter(|peer| peer.address.is_none() && !peer.is_in_other_site());
    let follows_relays = |labels: &Labels| {
        labels.get("_publish").is_some_and(|it| it.split(' ').any(|word| word == "relays"))
    };
    if follows_relays(&status.labels) && only_dial.clone().all(|it| follows_relays(&it.labels)) {
        return None;
    }
    let names: Vec<&str> = only_dial.map(|peer| peer.node.as_str()).collect();
    let names: Vec<&str> = names.into_iter().filter(|name| !client::is_command(name)).collect();
    let (last, others) = names.split_last().filter(|(_, others)| !others.is_empty())?;
    let others = others.join(", ");
    let node = &status.node;
    Some(format!(
        "{others} and {last} only dial: they can reach {node} but not each other, unless one of \
         them listens (bind), or all are upgraded"
    ))
}
