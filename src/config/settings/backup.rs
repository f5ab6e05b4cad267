//! The `[backup]` settings: scheduled backups.

use std::time::Duration;

use zmesh_copies::backup::Location;

use crate::config::Period;
use crate::config::declare::settings;
use crate::config::rules::{DAY, not_zero, within};

const SECOND: Period = Period(Duration::from_secs(1));
const YEAR: Period = Period(Duration::from_secs(365 * 24 * 60 * 60));

settings! {
    /// Scheduled backups.
    #[command(next_help_heading = "Backups")]
    #[non_exhaustive]
    backup: BackupSettings {
        /// Where backups go: a directory, or s3://BUCKET/PREFIX [default: no backups].
        ///
        /// Give every member the same target; one of them takes each backup. The credentials and
        /// the endpoint of S3 come from the AWS_* variables.
        #[arg(long = "backup-target", env = "ZMESH_BACKUP_TARGET", value_name = "URL")]
        target: String, where is_location();

        /// Time between two backups [default: 6h].
        ///
        /// Backups start at multiples of the interval, so those of 6h start at 00:00, 06:00, 12:00
        /// and 18:00 UTC. A shorter interval loses fewer writes, but each backup reads all data.
        #[arg(long = "backup-interval", env = "ZMESH_BACKUP_INTERVAL", value_name = "DURATION")]
        interval: Period = Period(Duration::from_secs(6 * 60 * 60)), where within(SECOND..=YEAR);

        /// Number of this cluster's backups to keep [default: 28].
        ///
        /// Older ones are deleted after each verified backup.
        #[arg(long = "backup-keep", env = "ZMESH_BACKUP_KEEP", value_name = "COUNT")]
        keep: u32 = 28, where not_zero;

        /// Time without progress after which a backup fails [default: 4m].
        ///
        /// The target must accept 8MiB in this time. With a longer timeout, another member takes
        /// over later if the target hangs.
        #[arg(long = "backup-timeout", env = "ZMESH_BACKUP_TIMEOUT", value_name = "DURATION")]
        timeout: Period = Period(Duration::from_secs(240)), where within(SECOND..=DAY);
    }
}

fn is_location() -> impl Fn(&String) -> Result<(), String> {
    |target| target.parse::<Location>().map(drop).map_err(str::to_owned)
}
