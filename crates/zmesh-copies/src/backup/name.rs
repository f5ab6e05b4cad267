//! The names of backups and of their files.
//!
//! A name has the start time, the cluster's id and a random number, so two attempts never share a
//! file. Parsing is strict, because only files with such a name are ever deleted.
//!
//! Pure.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::{Deserialize, Serialize};
use uuid::Uuid;

/// The start of every name.
pub(super) const PREFIX: &str = "zmesh-";

/// The name of a backup, such as `zmesh-20300131T120000.000Z-CLUSTER-1f2e`. Names sort by time.
#[derive(Clone, Copy, Debug, Deserialize, Eq, Ord, PartialEq, PartialOrd, Serialize)]
#[serde(into = "String", try_from = "String")]
pub struct BackupName {
    /// When the backup started, in milliseconds since the Unix epoch.
    pub started_ms: u64,
    /// The id of the cluster's store.
    pub cluster: Uuid,
    pub(super) random: u16,
}

impl BackupName {
    /// When the backup started.
    pub fn started(&self) -> SystemTime {
        UNIX_EPOCH + Duration::from_millis(self.started_ms)
    }

    /// The name of the file with the dump.
    pub fn dump_file(&self) -> String {
        self.file(BackupFile::Dump)
    }

    pub(super) fn file(&self, kind: BackupFile) -> String {
        format!("{self}.{}", kind.extension())
    }

    fn parse(text: &str) -> Option<Self> {
        let (time, rest) = text.strip_prefix(PREFIX)?.split_once('-')?;
        let (cluster, random) = rest.split_once('-')?;
        let [year, month, day_hour, minute] = [0..4, 4..6, 6..11, 11..13].map(|at| time.get(at));
        let time = format!("{}-{}-{}:{}:{}", year?, month?, day_hour?, minute?, time.get(13..)?);
        let started = humantime::parse_rfc3339(&time).ok()?.duration_since(UNIX_EPOCH).ok()?;
        let name = Self {
            started_ms: u64::try_from(started.as_millis()).ok()?,
            cluster: cluster.parse().ok()?,
            random: u16::from_str_radix(random, 16).ok()?,
        };
        (name.to_string() == text).then_some(name)
    }
}

impl fmt::Display for BackupName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let time = humantime::format_rfc3339_millis(self.started()).to_string();
        let time = time.replace(['-', ':'], "");
        write!(f, "{PREFIX}{time}-{}-{:04x}", self.cluster.simple(), self.random)
    }
}

/// Also accepts the name of the dump's file.
impl FromStr for BackupName {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let name = text.strip_suffix(".jsonl").unwrap_or(text);
        Self::parse(name).ok_or("expected a name that `zmesh backup list` shows")
    }
}

impl From<BackupName> for String {
    fn from(name: BackupName) -> Self {
        name.to_string()
    }
}

impl TryFrom<String> for BackupName {
    type Error = &'static str;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

/// One of the files of a backup.
#[derive(Clone, Copy, Debug, Eq, Ord, PartialEq, PartialOrd)]
pub(super) enum BackupFile {
    Draft,
    Dump,
    Manifest,
}

impl BackupFile {
    /// In the order of deletion: a backup stops counting before its dump disappears.
    pub(super) const ALL: [Self; 3] = [Self::Manifest, Self::Dump, Self::Draft];

    const fn extension(self) -> &'static str {
        match self {
            Self::Draft => "part",
            Self::Dump => "jsonl",
            Self::Manifest => "json",
        }
    }
}

/// The files of one backup, with their sizes in bytes.
pub(super) type BackupFiles = BTreeMap<BackupFile, u64>;
/// The backups and unfinished attempts in a target, oldest first.
pub(super) type Catalog = BTreeMap<BackupName, BackupFiles>;

/// Groups files by backup, and ignores those that zmesh has not named.
pub(super) fn catalog(files: impl IntoIterator<Item = (String, u64)>) -> Catalog {
    let mut catalog = Catalog::new();
    for (file, bytes) in files {
        let Some((name, extension)) = file.rsplit_once('.') else { continue };
        let kind = BackupFile::ALL.into_iter().find(|kind| kind.extension() == extension);
        if let Some((name, kind)) = BackupName::parse(name).zip(kind) {
            catalog.entry(name).or_default().insert(kind, bytes);
        }
    }
    catalog
}

/// Whether the files are those of a verified backup.
pub(super) fn is_complete(files: &BackupFiles) -> bool {
    files.contains_key(&BackupFile::Dump) && files.contains_key(&BackupFile::Manifest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const NAME: &str = "zmesh-20300131T120005.250Z-000000000000000000000000000000ab-001f";

    #[test]
    fn name_has_the_time_and_the_cluster() {
        let name =
            BackupName { started_ms: 1_896_091_205_250, cluster: Uuid::from_u128(171), random: 31 };
        assert_eq!(name.to_string(), NAME);
        assert_eq!((NAME.parse(), name.dump_file().parse()), (Ok(name), Ok(name)));
    }

    #[test]
    fn similar_files_are_foreign() {
        let foreign = [
            format!("{NAME}.jsonl.gz"),
            format!("{NAME}.jsonl.json"),
            format!("{NAME}-copy.jsonl"),
            format!("old-{NAME}.jsonl"),
            format!("{}.json", NAME.replace("1f", "1F")),
            format!("{}.json", NAME.replace("0131", "é131")),
            NAME.to_owned(),
            "zmesh-backup.jsonl".to_owned(),
        ];
        assert_eq!(catalog(foreign.map(|file| (file, 1))), Catalog::new());
        assert_eq!(catalog([(format!("{NAME}.part"), 1)]).len(), 1);
    }
}
