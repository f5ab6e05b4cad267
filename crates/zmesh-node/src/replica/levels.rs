//! Numbers that a node announces about its services: the feature level that it understands, those that its
//! replicas have agreed on with the other members, and how far they have come.
//!
//! ```text
//! _level    2                the newest that the build understands; none: the first
//! _agreed   kv:2 log0:2      what the members of a service have agreed on; none: the first
//! _applied  kv:70000         an entry that is applied; none: nobody needs to know
//! ```
//!
//! There is one label for all services of a node, since the number of labels is limited.
//!
//! Pure.

use crate::member::LEVEL_MIN;
use crate::protocol::system::{LABEL_BYTES_MAX, Labels};

/// The label in which a node announces the newest feature level that it understands.
pub(super) const LEVEL_LABEL: &str = "_level";
/// The label in which a node announces what the members of its services have agreed on.
pub(super) const AGREED_LABEL: &str = "_agreed";
/// The label in which a node announces how far the replicas of its services have come at least.
pub(super) const APPLIED_LABEL: &str = "_applied";

/// The newest feature level that a node supports.
pub(crate) fn understood(labels: &Labels) -> u32 {
    labels.get(LEVEL_LABEL).and_then(|level| level.parse().ok()).unwrap_or(LEVEL_MIN)
}

/// The feature level that the members of a service have agreed on, according to one of them.
pub(crate) fn agreed(labels: &Labels, service: &str) -> u32 {
    number(labels, AGREED_LABEL, service).and_then(|it| it.try_into().ok()).unwrap_or(LEVEL_MIN)
}

/// A log index that was applied, according to a replica of a service. Replicas announce a later one when they
/// forget names of commands, so a client that has just heard of it began not long ago.
pub(super) fn applied(labels: &Labels, service: &str) -> u64 {
    number(labels, APPLIED_LABEL, service).unwrap_or(0)
}

/// The number of a service in a label that has one for each.
fn number(labels: &Labels, label: &str, service: &str) -> Option<u64> {
    let told = labels.get(label)?.split(' ').filter_map(|one| one.split_once(':'));
    let (_, number) = told.into_iter().find(|(name, _)| *name == service)?;
    number.parse().ok()
}

/// The value of such a label with another number for one of the services.
pub(super) fn with_number(all: &str, service: &str, number: Option<u64>) -> Option<String> {
    let is_other = |one: &&str| one.split_once(':').is_some_and(|(name, _)| name != service);
    let own = number.map(|number| format!("{service}:{number}"));
    let others = all.split(' ').filter(is_other).map(str::to_owned);
    let mut all: Vec<String> = others.chain(own).collect();
    all.sort();
    // A service that is left out counts as one of which nothing is known, which always works.
    while all.iter().map(|one| one.len() + 1).sum::<usize>() > LABEL_BYTES_MAX {
        all.pop();
    }
    (!all.is_empty()).then(|| all.join(" "))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Services share the label, and none may lose what another has said.
    #[test]
    fn each_service_has_its_own_level_in_one_label() {
        let both = with_number("", "log0", Some(2));
        let both = both.and_then(|all| with_number(&all, "kv", Some(3))).unwrap();
        assert_eq!(both, "kv:3 log0:2");
        let labels = Labels::from([(AGREED_LABEL.to_owned(), both.clone())]);
        assert_eq!(["kv", "log0", "log", "log1"].map(|it| agreed(&labels, it)), [3, 2, 1, 1]);
        assert_eq!(with_number(&both, "kv", None).unwrap(), "log0:2");
        assert_eq!(with_number("kv:2", "kv", None), None);
    }

    /// The first release announces nothing, and others may announce anything.
    #[test]
    fn whoever_says_nothing_understands_the_first_level() {
        let of = |level: &str| understood(&Labels::from([(LEVEL_LABEL.to_owned(), level.into())]));
        assert_eq!(understood(&Labels::new()), 1);
        assert_eq!(["", "x", "-1", "7"].map(of), [1, 1, 1, 7]);
    }
}
