//! Shell: Reads what the consumer groups have processed, at the revision of a view.

use std::collections::BTreeMap;

use zmesh_base::feature::Feature;
use zmesh_node::__private::processed_rows;

use super::read::PinnedView;
use crate::kv::command::outbox::GroupId;
use crate::kv::outbox::{PROCESSED, processed_of};
use crate::kv::{Error, KeyRange};
use crate::log::relayed::Run;

/// The most rows that a mirror copies from a store below feature level 5, where each row has one
/// run.
const SINGLE_ROWS_MAX: usize = 4_096;

type ProcessedRuns = BTreeMap<GroupId, Vec<Run>>;

impl PinnedView {
    /// The runs of each consumer group.
    pub(crate) async fn processed(&self) -> Result<ProcessedRuns, Error> {
        Ok(self.first_processed(usize::MAX).await?.0)
    }

    /// As many runs as a mirror can write with every edit, and whether there are more.
    pub(crate) async fn newest_processed(&self) -> Result<(ProcessedRuns, bool), Error> {
        if Feature::LargeRedis.is_enabled_at(self.rows.client().agreed_level())
            && self.revision.number > 0
            && let Some((rows, has_more)) = processed_rows(&self.rows, self.revision.number).await?
        {
            let mut all = ProcessedRuns::new();
            rows.iter().try_for_each(|(row, value)| add(&mut all, row, value))?;
            return Ok((all, has_more));
        }
        self.first_processed(SINGLE_ROWS_MAX).await
    }

    async fn first_processed(&self, rows_max: usize) -> Result<(ProcessedRuns, bool), Error> {
        let mut all = ProcessedRuns::new();
        let mut rows = self.rows([KeyRange::prefix(PROCESSED)]);
        for _ in 0..rows_max {
            let Some(row) = rows.next().await? else { break };
            add(&mut all, &row.key, &row.value)?;
        }
        Ok((all, rows.next().await?.is_some()))
    }
}

fn add(all: &mut ProcessedRuns, row: &[u8], value: &[u8]) -> Result<(), Error> {
    let (group, runs) = processed_of(row, value).ok_or_else(|| crate::undecodable(row))?;
    if !runs.is_empty() {
        all.entry(group).or_default().extend(runs);
    }
    Ok(())
}
