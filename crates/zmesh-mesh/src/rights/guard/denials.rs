//! The denials that a node has not reported yet.
//!
//! Pure. Invariants: the size is bounded, every denial is counted, and one identity cannot crowd
//! out the others.

use serde::{Deserialize, Serialize};
use zmesh_base::NodeId;
use zmesh_base::limit::{AUDITED_DENIALS, AUDITED_IDENTITY_DENIALS};
use zmesh_protocol::access::Denied;

/// The longest name in a denial, with every byte escaped.
const WHAT_BYTES_MAX: usize = 1_024;

/// The denials since the last report.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct Denials {
    /// Each different denial, with its count.
    pub distinct: Vec<Denial>,
    /// The number of denials that did not fit.
    pub suppressed: u64,
}

/// Equal denials within about a second.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Denial {
    /// What was denied.
    #[serde(flatten)]
    pub denied: Denied,
    /// How often.
    pub count: u64,
    /// The node that denied it. Every record of the audit topic has one.
    pub node: Option<NodeId>,
    /// The client whose node has reported it, on whose word the other fields rest. `None` if only
    /// peers and administrators were involved.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reported_by: Option<NodeId>,
}

impl Denials {
    /// Records a denial by this node.
    pub(super) fn add(&mut self, denied: &Denied) {
        self.merge(Denial { denied: denied.clone(), count: 1, node: None, reported_by: None });
    }

    /// Records the report of another node.
    pub(super) fn extend(&mut self, other: Self) {
        self.suppressed = self.suppressed.saturating_add(other.suppressed);
        other.distinct.into_iter().for_each(|denial| self.merge(denial));
    }

    /// The number of denials.
    pub fn total(&self) -> u64 {
        self.distinct.iter().fold(self.suppressed, |sum, denial| sum.saturating_add(denial.count))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.distinct.is_empty() && self.suppressed == 0
    }

    fn merge(&mut self, new: Denial) {
        let of_identity =
            self.distinct.iter().filter(|denial| denial.origin() == new.origin()).count();
        let fits = self.distinct.len() < AUDITED_DENIALS
            && of_identity < AUDITED_IDENTITY_DENIALS
            && new.denied.what.len() <= WHAT_BYTES_MAX;
        let is_same = |denial: &&mut Denial| {
            (&denial.denied, &denial.node, &denial.reported_by)
                == (&new.denied, &new.node, &new.reported_by)
        };
        match self.distinct.iter_mut().find(is_same) {
            Some(same) => same.count = same.count.saturating_add(new.count),
            None if fits => self.distinct.push(new),
            None => self.suppressed = self.suppressed.saturating_add(new.count),
        }
    }
}

impl Denial {
    /// The identity that can cause any number of these.
    fn origin(&self) -> &NodeId {
        self.reported_by.as_ref().unwrap_or_else(|| self.denied.who.name())
    }
}

#[cfg(test)]
mod tests {
    use zmesh_protocol::access::{Cause, Verb};

    use super::*;

    #[test]
    fn a_flood_of_denials_is_counted_and_hides_no_other_identity() {
        let denied = |who: &str, key: usize| {
            Denied::new(who.parse().unwrap(), Verb::Read, key.to_string().as_bytes(), Cause::NoRule)
        };
        let mut denials = Denials::default();
        (0..1_000).for_each(|n| denials.add(&denied("loud:client", n % 100)));
        denials.add(&denied("quiet:client", 0));
        assert_eq!((denials.total(), denials.suppressed), (1_001, 960));
        let counts = Vec::from_iter(denials.distinct.iter().map(|denial| denial.count));
        assert_eq!(counts, [10, 10, 10, 10, 1]);
    }
}
