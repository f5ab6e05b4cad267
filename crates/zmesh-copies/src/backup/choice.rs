//! Chooses the backup to restore if the operator names none.
//!
//! The cluster that replaces a lost one usually has the same configuration, so it starts to write
//! backups to the same target before it is restored. Those are the newest, and must not be chosen.
//!
//! Pure.

use std::collections::BTreeMap;

use uuid::Uuid;

use super::manifest::Backup;
use super::name::BackupName;

/// The backups in a target, oldest first.
#[derive(Debug, Default)]
pub struct BackupListing {
    /// Those whose manifests were read.
    pub backups: Vec<Backup>,
    /// The others.
    pub unreadable: Vec<BackupName>,
}

impl BackupListing {
    /// The newest unreadable backup that might have been chosen instead of `chosen`. An older one of
    /// the same cluster is never that.
    pub fn rival(&self, chosen: Option<&Backup>) -> Option<BackupName> {
        let is_rival = |name: &BackupName| {
            chosen.is_none_or(|it| {
                *name > it.name || name.cluster != it.name.cluster && !it.has_data()
            })
        };
        self.unreadable.iter().copied().rfind(is_rival)
    }
}

/// The result of [`choose`].
#[derive(Debug, Eq, PartialEq)]
pub enum RestoreChoice<'a> {
    /// The newest backup of each of several clusters. Only the operator knows which has the data.
    Ambiguous(Vec<&'a Backup>),
    /// The newest backup of the only cluster in question.
    Newest(&'a Backup),
    /// There is no backup.
    Nothing,
}

/// Chooses among `backups`. Two kinds of cluster are considered only if there is no other: one
/// whose backups have no keys and no records but its own audit records, and the cluster `unwanted`.
pub fn choose(backups: &[Backup], unwanted: Option<Uuid>) -> RestoreChoice<'_> {
    let mut clusters = BTreeMap::<Uuid, Vec<&Backup>>::new();
    for backup in backups {
        clusters.entry(backup.name.cluster).or_default().push(backup);
    }
    let has_data = |all: &[&Backup]| all.iter().any(|it| it.has_data());
    if clusters.values().any(|all| has_data(all)) {
        clusters.retain(|_, all| has_data(all));
    }
    if clusters.len() > 1 {
        clusters.retain(|cluster, _| Some(*cluster) != unwanted);
    }
    // The revision orders a cluster's backups even if a member's clock was wrong.
    let newest = clusters.into_values().map(|all| all.into_iter());
    let mut newest: Vec<_> =
        newest.filter_map(|all| all.max_by_key(|it| (it.revision, it.name))).collect();
    newest.sort_by_key(|it| it.name);
    match newest[..] {
        [] => RestoreChoice::Nothing,
        [only] => RestoreChoice::Newest(only),
        _ => RestoreChoice::Ambiguous(newest),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn backup(cluster: u128, started_ms: u64, revision: u64, keys: u64) -> Backup {
        let name = BackupName { started_ms, cluster: Uuid::from_u128(cluster), random: 0 };
        Backup {
            name,
            member: "n1".to_owned(),
            revision,
            bytes: 1,
            keys,
            topics: 0,
            records: 0,
            audit_records: 0,
        }
    }

    #[test]
    fn replacement_cluster_does_not_shadow_the_lost_one() {
        let lost = backup(1, 20, 9, 5);
        let new = Some(Uuid::from_u128(2));
        let with = |other| [backup(1, 10, 8, 5), lost.clone(), other];
        assert_eq!(
            choose(&with(backup(2, 30, 0, 0)), None),
            RestoreChoice::Newest(&lost),
            "it is empty"
        );
        let started = with(backup(2, 30, 1, 1));
        assert_eq!(choose(&started, new), RestoreChoice::Newest(&lost), "it is the destination");
        assert_eq!(choose(&started, None), RestoreChoice::Ambiguous(vec![&lost, &started[2]]));
    }

    #[test]
    fn unreadable_backup_matters_only_if_it_might_be_the_one_to_restore() {
        let unreadable = backup(1, 20, 0, 0).name;
        let listing = BackupListing { backups: Vec::new(), unreadable: vec![unreadable] };
        assert_eq!(listing.rival(Some(&backup(1, 30, 9, 5))), None);
        assert_eq!(listing.rival(Some(&backup(2, 30, 9, 5))), None);
        assert_eq!(listing.rival(Some(&backup(1, 10, 9, 5))), Some(unreadable), "it is newer");
        assert_eq!(listing.rival(Some(&backup(2, 30, 0, 0))), Some(unreadable), "it may have data");
    }

    #[test]
    fn cluster_with_only_audit_records_is_empty() {
        let with = |records| {
            let new = Backup { topics: 1, records, audit_records: 3, ..backup(2, 30, 0, 0) };
            [backup(1, 20, 9, 5), new]
        };
        assert_eq!(choose(&with(3), None), RestoreChoice::Newest(&backup(1, 20, 9, 5)));
        assert!(matches!(choose(&with(4), None), RestoreChoice::Ambiguous(_)));
    }

    #[test]
    fn only_cluster_is_chosen_even_if_it_is_empty_or_the_destination() {
        let all = [backup(1, 10, 0, 0)];
        assert_eq!(choose(&all, Some(Uuid::from_u128(1))), RestoreChoice::Newest(&all[0]));
        assert_eq!(choose(&[], None), RestoreChoice::Nothing);
    }

    #[test]
    fn backup_with_a_wrong_time_does_not_stay_the_newest() {
        let all = [backup(1, 10, 9, 5), backup(1, 9_999, 8, 5)];
        assert_eq!(choose(&all, None), RestoreChoice::Newest(&all[0]));
    }
}
