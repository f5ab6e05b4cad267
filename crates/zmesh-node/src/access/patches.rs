//! The recent changes of a node's policy that concern only sessions, which it sends instead of the
//! whole policy.
//!
//! Pure. The recipient verifies the result by its checksum.

use std::collections::VecDeque;

use zmesh_protocol::access::sessions::SessionPatch;

use super::copy::PolicyCopy;
use super::selector::PolicyVersion;

/// A node that is further behind gets the whole policy.
const PATCHES_MAX: usize = 256;

/// Patches that lead up to the node's copy without a gap, each with the version that it applies to.
#[derive(Debug, Default)]
pub(super) struct RecentPatches(VecDeque<(PolicyVersion, SessionPatch)>);

impl RecentPatches {
    /// Records that the node has gone from one copy to another.
    pub(super) fn record(&mut self, before: Option<&PolicyCopy>, after: &PolicyCopy) {
        let patch = before.and_then(|before| {
            Some((before.version, SessionPatch::between(&before.definition, &after.definition)?))
        });
        let Some(patch) = patch else { return self.0.clear() };
        if self.0.len() == PATCHES_MAX {
            self.0.pop_front();
        }
        self.0.push_back(patch);
    }

    /// The patches for a node that has the version `held`. The first may have changes that it knows.
    pub(super) fn since(&self, held: PolicyVersion) -> Option<Vec<&SessionPatch>> {
        let applies =
            |from: &PolicyVersion| from.cluster == held.cluster && from.revision <= held.revision;
        let first = self.0.iter().rposition(|(from, _)| applies(from))?;
        Some(self.0.range(first..).map(|(_, patch)| patch).collect())
    }
}
