//! Shell: Reads what the consumer groups have processed, at the revision of a view.

use std::collections::BTreeMap;

use super::read::PinnedView;
use crate::kv::command::outbox::GroupId;
use crate::kv::outbox::{PROCESSED, processed_of};
use crate::kv::{Error, KeyRange};
use crate::log::relayed::Run;

impl PinnedView {
    /// The runs of each consumer group, from at most `rows_max` rows, and whether there are more.
    pub(crate) async fn processed(
        &self,
        rows_max: usize,
    ) -> Result<(BTreeMap<GroupId, Vec<Run>>, bool), Error> {
        let mut all = BTreeMap::<GroupId, Vec<Run>>::new();
        let mut rows = self.rows([KeyRange::prefix(PROCESSED)]);
        for _ in 0..rows_max {
            let Some(row) = rows.next().await? else { break };
            if let Some((group, Some(run))) = processed_of(&row.key, &row.value) {
                all.entry(group).or_default().push(run);
            }
        }
        Ok((all, rows.next().await?.is_some()))
    }
}
