//! Decides which files of a target are deleted.
//!
//! Several members may delete concurrently, each from its own listing. That is safe because a
//! member deletes only files that are older than its own attempt, and deletes a backup only after
//! its own backup was verified.
//!
//! Pure.
//! Invariant: of another cluster, only old drafts are ever deleted.

use super::name::{BackupFile, BackupFiles, BackupName, Catalog, is_complete};

const DAY_MS: u64 = 24 * 60 * 60 * 1_000;
/// The age at which the newest unfinished attempt of the same cluster counts as abandoned.
const UNFINISHED_MS_MAX: u64 = DAY_MS;
/// The age at which a draft of another cluster counts as abandoned.
const FOREIGN_DRAFT_MS_MAX: u64 = 7 * DAY_MS;

/// The files to delete before the attempt `next`, so that repeated interruptions cannot fill the
/// target. The newest unfinished attempt is spared, because a member that is out of reach may still
/// work on it.
pub(super) fn before(catalog: &Catalog, next: BackupName) -> Vec<(BackupName, BackupFile)> {
    let mut unfinished: Vec<_> = older(catalog, next)
        .filter(|(_, files)| !files.contains_key(&BackupFile::Manifest))
        .collect();
    unfinished.pop_if(|(name, _)| next.started_ms - name.started_ms < UNFINISHED_MS_MAX);
    unfinished.into_iter().flat_map(|(name, files)| all_files(*name, files)).collect()
}

/// The files to delete once `verified` is complete, so that `keep` backups of its cluster remain.
///
/// A backup that is not readable may be intact or not. So it does not count, and is deleted only
/// once `keep` newer ones remain.
pub(super) fn after(
    catalog: &Catalog,
    verified: BackupName,
    keep: usize,
    mut is_readable: impl FnMut(BackupName, &BackupFiles) -> bool,
) -> Vec<(BackupName, BackupFile)> {
    if !catalog.get(&verified).is_some_and(is_complete) {
        return Vec::new();
    }
    let mut kept = 1;
    let mut to_delete = Vec::new();
    for (name, files) in older(catalog, verified).rev() {
        if is_complete(files) && kept < keep {
            kept += usize::from(is_readable(*name, files));
        } else {
            to_delete.extend(all_files(*name, files));
        }
    }
    let abandoned = catalog.iter().filter(|(name, files)| {
        let age_ms = verified.started_ms.saturating_sub(name.started_ms);
        name.cluster != verified.cluster
            && files.contains_key(&BackupFile::Draft)
            && age_ms > FOREIGN_DRAFT_MS_MAX
    });
    to_delete.extend(abandoned.map(|(name, _)| (*name, BackupFile::Draft)));
    to_delete
}

/// The attempts of the same cluster that precede `own`, oldest first.
fn older(
    catalog: &Catalog,
    own: BackupName,
) -> impl DoubleEndedIterator<Item = (&BackupName, &BackupFiles)> {
    catalog.range(..own).filter(move |(name, _)| name.cluster == own.cluster)
}

fn all_files(
    name: BackupName,
    files: &BackupFiles,
) -> impl Iterator<Item = (BackupName, BackupFile)> {
    BackupFile::ALL
        .into_iter()
        .filter(|kind| files.contains_key(kind))
        .map(move |kind| (name, kind))
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::BackupFile::{Draft, Dump, Manifest};
    use super::*;

    const WHOLE: &[BackupFile] = &[Dump, Manifest];

    fn after(all: &Catalog, verified: BackupName, keep: usize) -> Vec<(BackupName, BackupFile)> {
        super::after(all, verified, keep, |_, _| true)
    }

    fn own(started_ms: u64) -> BackupName {
        BackupName { started_ms, cluster: Uuid::from_u128(1), random: 0 }
    }

    fn other(started_ms: u64) -> BackupName {
        BackupName { cluster: Uuid::from_u128(2), ..own(started_ms) }
    }

    fn catalog(all: &[(BackupName, &[BackupFile])]) -> Catalog {
        let files =
            |kinds: &[BackupFile]| kinds.iter().map(|kind| (*kind, 1)).collect::<BackupFiles>();
        all.iter().map(|(name, kinds)| (*name, files(kinds))).collect()
    }

    #[test]
    fn unfinished_attempts_do_not_count_towards_the_retention() {
        let all = catalog(&[(own(1), WHOLE), (own(2), WHOLE), (own(3), &[Dump]), (own(4), WHOLE)]);
        assert_eq!(after(&all, own(4), 2), [(own(3), Dump), (own(1), Manifest), (own(1), Dump)]);
        assert_eq!(after(&all, own(3), 1), [], "nothing was verified");
    }

    #[test]
    fn unreadable_backup_displaces_no_other_and_is_deleted_in_its_turn() {
        let all = catalog(&[(own(1), WHOLE), (own(2), WHOLE), (own(3), WHOLE)]);
        let without = |bad| super::after(&all, own(3), 2, |name, _| name != bad);
        assert_eq!(without(own(2)), []);
        assert_eq!(without(own(1)), [(own(1), Manifest), (own(1), Dump)]);
    }

    #[test]
    fn concurrent_members_leave_the_newest_backup() {
        let all = catalog(&[(own(1), WHOLE), (own(2), WHOLE), (own(3), &[Draft])]);
        assert_eq!(after(&all, own(1), 1), []);
        assert_eq!(after(&all, own(2), 1), [(own(1), Manifest), (own(1), Dump)]);
    }

    #[test]
    fn another_cluster_loses_only_its_abandoned_drafts() {
        let now = own(30 * DAY_MS);
        let recent = other(29 * DAY_MS);
        let theirs: [(BackupName, &[BackupFile]); 4] =
            [(other(1), WHOLE), (other(2), &[Dump]), (other(3), &[Draft]), (recent, &[Draft])];
        let mut all = catalog(&theirs);
        assert_eq!(before(&all, now), []);
        all.extend(catalog(&[(now, WHOLE)]));
        assert_eq!(after(&all, now, 1), [(other(3), Draft)]);
    }

    #[test]
    fn interrupted_attempts_do_not_accumulate() {
        let all = catalog(&[(own(1), WHOLE), (own(2), &[Dump]), (own(3), &[Draft])]);
        assert_eq!(before(&all, own(4)), [(own(2), Dump)]);
        assert_eq!(before(&all, own(2 * DAY_MS)), [(own(2), Dump), (own(3), Draft)]);
    }
}
