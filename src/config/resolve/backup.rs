//! Resolves the settings of scheduled backups.
//!
//! Pure.

use super::{Resolver, Result};
use crate::config::BackupSettings;

impl Resolver {
    pub(super) fn backup(&mut self, given: &mut BackupSettings, is_member: bool) -> Result<()> {
        let is_configured = *given != BackupSettings::default();
        given.complete(&self.origins)?;
        if given.target.is_none() {
            if is_configured {
                let warning = "no backups are taken without backup.target (--backup-target)";
                self.warnings.push(warning.to_owned());
            }
            *given = BackupSettings::default();
        } else if !is_member {
            let reason = "requires replica.data_dir (--data-dir): only members take backups";
            return Err(self.origins.refuse("backup.target", reason.to_owned()));
        }
        Ok(())
    }
}
