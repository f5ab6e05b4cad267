//! Shell: Reads what the consumer groups have processed, at the revision of a view.

use std::collections::BTreeMap;

use zmesh_node::__private::processed_rows;

use super::read::PinnedView;
use crate::kv::command::outbox::GroupId;
use crate::kv::outbox::{PROCESSED, processed_of};
use crate::kv::{Error, KeyRange};
use crate::log::relayed::Run;

type ProcessedRuns = BTreeMap<GroupId, Vec<Run>>;

impl PinnedView {
    /// The runs of each consumer group.
    pub(crate) async fn processed(&self) -> Result<ProcessedRuns, Error> {
        let mut all = ProcessedRuns::new();
        let mut rows = self.rows([KeyRange::prefix(PROCESSED)]);
        while let Some(row) = rows.next().await? {
            add(&mut all, &row.key, &row.value)?;
        }
        Ok(all)
    }

    /// As many runs as a mirror can write with every edit, and whether there are more.
    pub(crate) async fn newest_processed(&self) -> Result<(ProcessedRuns, bool), Error> {
        let mut all = ProcessedRuns::new();
        // Revision 0 would select the current state, whereas a store at that revision is empty.
        if self.revision.number == 0 {
            return Ok((all, false));
        }
        let (rows, has_more) = processed_rows(&self.rows, self.revision.number).await?;
        for (row, value) in &rows {
            add(&mut all, row, value)?;
        }
        Ok((all, has_more))
    }
}

fn add(all: &mut ProcessedRuns, row: &[u8], value: &[u8]) -> Result<(), Error> {
    let (group, runs) = processed_of(row, value).ok_or_else(|| crate::undecodable(row))?;
    if !runs.is_empty() {
        all.entry(group).or_default().extend(runs);
    }
    Ok(())
}
