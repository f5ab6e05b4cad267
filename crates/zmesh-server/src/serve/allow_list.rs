//! Shell: The allow-list of a running node, which is reloaded whenever its file changes.
//!
//! An invalid line in the allow-list never grants access. Only the keys on that line are rejected;
//! the other lines stay in effect. The problem is reported repeatedly, in the log output and in the
//! node's status, until it is fixed.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use zmesh_base::SmallSet;
use zmesh_mesh::internals::*;
use zmesh_node::Node;
use zmesh_transport::internals::*;
use zmesh_transport::keys::{AllowList, InvalidAllowList, KeyFileError, read_sound_allow_list};

/// Interval between polls of the allow-list. A revocation takes effect within two intervals.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Polls between repeated warnings about the allow-list: one minute.
const POLLS_PER_WARNING: u32 = 150;
/// Maximum invalid lines logged per warning; the rest are only counted.
const INVALID_LINES_LOGGED_MAX: usize = 10;
/// The label that reports allow-list problems in the node's status.
pub const PROBLEM_LABEL: &str = "_keys.trouble";

/// An allow-list file and the keys that are in effect.
#[derive(Debug)]
pub struct AllowListFile {
    path: PathBuf,
    /// Keys taken from peer addresses and from the administrator's token.
    given: AllowList,
    /// Keys from the allow-list file.
    listed: AllowList,
    /// The file's metadata when it was last loaded.
    loaded: Option<FileVersion>,
    /// The file's metadata at the last poll, used to avoid loading a partially written file.
    last: Option<FileVersion>,
    /// The current problem with the file, if any.
    problem: Option<AllowListProblem>,
}

/// A problem that keeps the allow-list from taking full effect.
#[derive(Debug)]
enum AllowListProblem {
    /// The file cannot be read; the last loaded version stays in effect.
    Unreadable(KeyFileError),
    /// One or more lines are invalid. The keys on them are treated as revoked.
    Invalid(Vec<InvalidAllowList>),
}

/// File metadata used to detect changes.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
struct FileVersion {
    inode: u64,
    bytes: u64,
    modified: Option<SystemTime>,
}

impl AllowListFile {
    /// Loads the file, if it exists.
    ///
    /// # Errors
    ///
    /// The file cannot be read.
    pub fn open(path: &Path) -> Result<Self, KeyFileError> {
        let version = file_version(path);
        let (listed, invalid) = match read_sound_allow_list(path) {
            Err(error) if error.is_missing() => Default::default(),
            read => read?,
        };
        let given = AllowList::default();
        let problem = AllowListProblem::of(invalid);
        Ok(Self { path: path.to_owned(), given, listed, loaded: version, last: version, problem })
    }

    /// Also accepts these keys, unless the file or an earlier call lists them.
    pub fn imply(&mut self, keys: &AllowList) {
        self.given.imply_all(keys);
    }

    /// Returns the keys that are currently valid. The file takes precedence over keys from peer
    /// addresses.
    pub fn allowed(&self) -> AllowList {
        let mut list = self.listed.clone();
        list.imply_all(&self.given);
        #[expect(clippy::disallowed_methods, reason = "keys expire at a wall-clock time")]
        list.at(SystemTime::now())
    }

    /// Keeps the node's allow-list in sync with the file until the node stops.
    pub async fn follow(mut self, node: Node) {
        let mut allowed = self.allowed();
        for poll in 0_u32.. {
            if node.is_stopped() {
                return;
            }
            if self.reload() || poll.is_multiple_of(POLLS_PER_WARNING) {
                self.warn();
                let problem = self.problem.as_ref().map(AllowListProblem::summary);
                node.set_system_label(PROBLEM_LABEL, problem);
            }
            // Recompute even if the file is unchanged, because keys expire.
            let now = self.allowed();
            if now != allowed {
                report(&allowed, &now);
                allowed = now.clone();
                node.allow(now);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Reloads the file if it has changed and is no longer being written, and returns whether there
    /// is anything new to report. An unreadable file changes nothing and is retried.
    fn reload(&mut self) -> bool {
        let version = file_version(&self.path);
        let last = std::mem::replace(&mut self.last, version);
        // A file with a new inode was complete before it was moved into place.
        let is_same = last.map(|last| last.inode) == version.map(|version| version.inode);
        let is_being_written = is_same && last != version;
        let is_unreadable = matches!(self.problem, Some(AllowListProblem::Unreadable(_)));
        if is_being_written || (version == self.loaded && !is_unreadable) {
            return false;
        }
        match read_sound_allow_list(&self.path) {
            Ok((listed, invalid)) => {
                self.listed = listed;
                self.loaded = version;
                self.problem = AllowListProblem::of(invalid);
                true
            }
            Err(error) => {
                self.problem = Some(AllowListProblem::Unreadable(error));
                !is_unreadable
            }
        }
    }

    /// Logs the current problem with the file, if any.
    fn warn(&self) {
        let file = self.path.display();
        match &self.problem {
            Some(AllowListProblem::Unreadable(error)) => {
                tracing::warn!(%error, "the allow-list cannot be read: the last version stays in \
                                        effect, so keys revoked since then are still accepted");
            }
            Some(AllowListProblem::Invalid(lines)) => {
                for error in lines.iter().take(INVALID_LINES_LOGGED_MAX) {
                    tracing::warn!(%file, %error, "invalid line in the allow-list: its keys are \
                                                   rejected");
                }
                if let Some(more) =
                    lines.len().checked_sub(INVALID_LINES_LOGGED_MAX).filter(|more| *more > 0)
                {
                    tracing::warn!(%file, more, "more invalid lines in the allow-list");
                }
            }
            None => {}
        }
    }
}

impl AllowListProblem {
    fn of(invalid: Vec<InvalidAllowList>) -> Option<Self> {
        (!invalid.is_empty()).then_some(Self::Invalid(invalid))
    }

    /// Summarizes the problem for the node's status, without disclosing names or keys.
    fn summary(&self) -> String {
        match self {
            Self::Unreadable(_) => "cannot be read: the last version stays in effect".to_owned(),
            Self::Invalid(lines) => {
                let count = lines.len();
                let first = lines.first().map_or(0, |invalid| invalid.line);
                format!(
                    "has {count} invalid lines, starting at line {first}: their keys are rejected"
                )
            }
        }
    }
}

/// Logs every role change, because roles determine permissions.
fn report(before: &AllowList, now: &AllowList) {
    let keys: SmallSet<_> = before.iter().chain(now.iter()).map(|(key, _)| key).collect();
    for key in keys {
        let was = before.role(key);
        let is = now.role(key);
        let Some(allowed) = now.get(key).or_else(|| before.get(key)) else { continue };
        if was != is {
            tracing::info!(%key, node = %allowed.node, %was, %is, "the role of a key has changed");
        }
    }
}

fn file_version(path: &Path) -> Option<FileVersion> {
    let found = fs::metadata(path).ok()?;
    Some(FileVersion { inode: found.ino(), bytes: found.len(), modified: found.modified().ok() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speaks_for_lines_of_the_file_reach_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("node.allow");
        fs::write(&path, "gateway speaks-for till-*\n").unwrap();
        let allowed = AllowListFile::open(&path).unwrap().allowed();
        assert!(allowed.speaks_for(&"gateway".parse().unwrap(), &"till-1".parse().unwrap()));
    }
}
