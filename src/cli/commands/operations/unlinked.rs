//! Reports configured addresses that a node has no link to, for `zmesh peers` and `zmesh status`.

use serde::Serialize;
use zmesh::{NodeId, Unlinked};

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
