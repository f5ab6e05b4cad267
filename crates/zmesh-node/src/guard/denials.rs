//! The denials that a node has not reported yet.
//!
//! Pure. Invariants: the size is bounded, every denial is counted, and one identity cannot crowd
//! out the others.

use zmesh_protocol::access::Denied;

/// How many different denials a report has, in all and for one identity.
const DISTINCT_MAX: usize = 16;
const DISTINCT_PER_IDENTITY_MAX: usize = 4;

#[derive(Debug, Default)]
pub(crate) struct Denials {
    /// Each denial, and how often it occurred.
    pub(crate) distinct: Vec<(Denied, u64)>,
    /// The number of denials that did not fit.
    pub(crate) suppressed: u64,
}

impl Denials {
    /// Records a denial, and returns whether it is the first.
    pub(super) fn add(&mut self, denied: &Denied) -> bool {
        let is_first = self.distinct.is_empty();
        let of_identity = self.distinct.iter().filter(|(it, _)| it.who == denied.who).count();
        let fits = self.distinct.len() < DISTINCT_MAX && of_identity < DISTINCT_PER_IDENTITY_MAX;
        match self.distinct.iter_mut().find(|(it, _)| it == denied) {
            Some((_, count)) => *count += 1,
            None if fits => self.distinct.push((denied.clone(), 1)),
            None => self.suppressed += 1,
        }
        is_first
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
        let firsts = (0..1_000).filter(|n| denials.add(&denied("loud:client", n % 100))).count();
        denials.add(&denied("quiet:client", 0));
        assert_eq!((firsts, denials.distinct.len(), denials.suppressed), (1, 5, 960));
        assert_eq!(denials.distinct[0], (denied("loud:client", 0), 10));
        assert_eq!(denials.distinct[4], (denied("quiet:client", 0), 1));
    }
}
