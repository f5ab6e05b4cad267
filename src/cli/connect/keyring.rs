//! The keys of a running node. They are loaded at start, and the allow-list is reloaded whenever it
//! changes.
//!
//! An invalid line in the allow-list never grants access. Only the keys on that line are rejected;
//! the other lines stay in effect. The problem is reported repeatedly, in the log output and in the
//! node's status, until it is fixed.

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::{Duration, SystemTime};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use zmesh::Node;
use zmesh::config::{KeysConfig, PeerAddress};
use zmesh::keys::{
    AllowList, InvalidAllowList, KeyFileError, KeyPair, read_key_pair, read_sound_allow_list,
    write_key_pair,
};

use super::secrets::ADMIN_TOKEN_FILE;
use crate::cli::output::failure::{Exit, Failure};

/// Interval between polls of the allow-list. A revocation takes effect within two intervals.
const POLL_INTERVAL: Duration = Duration::from_millis(400);
/// Polls between repeated warnings about the allow-list: one minute.
const POLLS_PER_WARNING: u32 = 150;
/// Maximum invalid lines logged per warning; the rest are only counted.
const INVALID_LINES_LOGGED_MAX: usize = 10;
/// The file in a data directory in which a node records its cluster.
pub(crate) const RECORD_FILE: &str = "node.cluster";
/// The label that reports allow-list problems in the node's status.
pub(crate) const PROBLEM_LABEL: &str = "_keys.trouble";

/// Disables core dumps, so that a crash cannot write the keys to disk or pass them to a crash
/// handler.
///
/// The limit is set to one byte rather than zero. Linux ignores every other limit when it pipes a
/// dump to a crash handler, but treats one byte as "no dump". One byte is also too small for a core
/// file.
pub(crate) fn forbid_core_dumps() {
    let maximum = getrlimit(Resource::Core).maximum.map_or(1, |maximum| maximum.min(1));
    let limit = Rlimit { current: Some(maximum), maximum: Some(maximum) };
    if let Err(error) = setrlimit(Resource::Core, limit) {
        tracing::warn!(%error, "a crash may leave keys in a core dump");
    }
}

/// Reads a key pair, or generates one in a file that is missing.
pub(crate) fn read_or_generate(file: &Path) -> Result<KeyPair, Failure> {
    match read_key_pair(file) {
        Err(error) if error.is_missing() => {
            let pair = KeyPair::generate().map_err(KeyFileError::New)?;
            write_key_pair(file, &pair)?;
            tracing::info!(file = %file.display(), public = %pair.public(), "generated a key");
            Ok(pair)
        }
        read => Ok(read?),
    }
}

/// A node's key configuration and its current allow-list.
#[derive(Debug)]
pub(crate) struct Keyring {
    config: KeysConfig,
    /// The node's keys, if they do not come from the key file.
    pair: Option<KeyPair>,
    /// Keys taken from peer addresses and from the administrator's token.
    given: AllowList,
    /// Keys from the allow-list file.
    listed: AllowList,
    /// The file's metadata when it was last loaded.
    loaded: Option<FileVersion>,
    /// The file's metadata at the last poll, used to avoid loading a partially written file.
    last: Option<FileVersion>,
    /// The current problem with the file, if any.
    problem: Option<Problem>,
}

/// A problem that keeps the allow-list from taking full effect.
#[derive(Debug)]
enum Problem {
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

impl Keyring {
    /// Loads the allow-list, if it exists.
    pub(crate) fn open(config: &KeysConfig, peers: &[PeerAddress]) -> Result<Self, Failure> {
        let given = PeerAddress::allow_list(peers);
        let version = file_version(&config.allow_list);
        let (listed, invalid) = match read_sound_allow_list(&config.allow_list) {
            Err(error) if error.is_missing() => Default::default(),
            read => read?,
        };
        let problem = Problem::of(invalid);
        let (config, loaded, last) = (config.clone(), version, version);
        Ok(Self { config, pair: None, given, listed, loaded, last, problem })
    }

    /// Uses these keys instead of the key file's, if there are any, and also accepts `implied`.
    pub(crate) fn enrolled(mut self, pair: Option<KeyPair>, implied: &AllowList) -> Self {
        self.given.imply_all(implied);
        Self { pair, ..self }
    }

    /// Returns this node's key pair, generating it if it is missing from the default path.
    pub(crate) fn pair(&self) -> Result<KeyPair, Failure> {
        let KeysConfig { file, is_named, .. } = &self.config;
        match self.pair.clone().map_or_else(|| read_key_pair(file), Ok) {
            Err(error) if error.is_missing() && !is_named => read_or_generate(file),
            Err(error) if error.is_missing() => {
                let make = format!("generate it: zmesh key new {}", file.display());
                Err(Failure::from(error).next(make))
            }
            read => Ok(read?),
        }
    }

    /// Returns the keys that are currently valid. The file takes precedence over keys from peer
    /// addresses.
    pub(crate) fn allowed(&self) -> AllowList {
        let mut list = self.listed.clone();
        list.imply_all(&self.given);
        #[expect(clippy::disallowed_methods, reason = "keys expire at a wall-clock time")]
        list.at(SystemTime::now())
    }

    /// Keeps the node's allow-list in sync with the file until the node stops.
    pub(crate) async fn follow(mut self, node: Node) {
        let mut allowed = self.allowed();
        for poll in 0_u32.. {
            if node.is_stopped() {
                return;
            }
            if self.reload() || poll.is_multiple_of(POLLS_PER_WARNING) {
                self.warn();
                let problem = self.problem.as_ref().map(Problem::summary);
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
        let version = file_version(&self.config.allow_list);
        let last = std::mem::replace(&mut self.last, version);
        // A file with a new inode was complete before it was moved into place.
        let is_same = last.map(|last| last.inode) == version.map(|version| version.inode);
        let is_being_written = is_same && last != version;
        let is_unreadable = matches!(self.problem, Some(Problem::Unreadable(_)));
        if is_being_written || (version == self.loaded && !is_unreadable) {
            return false;
        }
        match read_sound_allow_list(&self.config.allow_list) {
            Ok((listed, invalid)) => {
                (self.listed, self.loaded, self.problem) = (listed, version, Problem::of(invalid));
                true
            }
            Err(error) => {
                self.problem = Some(Problem::Unreadable(error));
                !is_unreadable
            }
        }
    }

    /// Logs the current problem with the file, if any.
    fn warn(&self) {
        let file = self.config.allow_list.display();
        match &self.problem {
            Some(Problem::Unreadable(error)) => {
                tracing::warn!(%error, "the allow-list cannot be read: the last version stays in \
                                        effect, so keys revoked since then are still accepted");
            }
            Some(Problem::Invalid(lines)) => {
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

impl Problem {
    fn of(invalid: Vec<InvalidAllowList>) -> Option<Self> {
        (!invalid.is_empty()).then_some(Self::Invalid(invalid))
    }

    /// Summarizes the problem for the node's status, without disclosing names or keys.
    fn summary(&self) -> String {
        match self {
            Self::Unreadable(_) => "cannot be read: the last version stays in effect".to_owned(),
            Self::Invalid(lines) => {
                let (count, first) = (lines.len(), lines.first().map_or(0, |invalid| invalid.line));
                format!(
                    "has {count} invalid lines, starting at line {first}: their keys are rejected"
                )
            }
        }
    }
}

/// Logs every role change, because roles determine permissions.
fn report(before: &AllowList, now: &AllowList) {
    let keys: BTreeSet<_> = before.iter().chain(now.iter()).map(|(key, _)| key).collect();
    for key in keys {
        let (was, is) = (before.role(key), now.role(key));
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

impl From<KeyFileError> for Failure {
    fn from(error: KeyFileError) -> Self {
        Self::from_error(Exit::Usage, &error)
    }
}

/// Durably copies the files with which a node gets into its cluster, if a data directory has
/// them, to the directory that replaces it. With a new key, the other members would reject the node.
pub(crate) fn carry_over(from: &Path, to: &Path) -> std::io::Result<()> {
    let others = [zmesh::access::POLICY_FILE, RECORD_FILE, ADMIN_TOKEN_FILE];
    for name in zmesh::config::KEY_FILES.into_iter().chain(others) {
        let (original, copy) = (from.join(name), to.join(name));
        if original.exists() && !copy.exists() {
            let copied = fs::copy(&original, &copy).and_then(|_| {
                [&copy, to].into_iter().try_for_each(|path| fs::File::open(path)?.sync_all())
            });
            copied.map_err(|error| {
                std::io::Error::new(error.kind(), format!("{}: {error}", original.display()))
            })?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn speaks_for_lines_of_the_file_reach_the_node() {
        let dir = tempfile::tempdir().unwrap();
        let (file, allow_list) = (dir.path().join("node.key"), dir.path().join("node.allow"));
        fs::write(&allow_list, "gateway speaks-for till-*\n").unwrap();
        let keyring = Keyring::open(&KeysConfig { file, is_named: false, allow_list }, &[]);
        let allowed = keyring.unwrap().allowed();
        assert!(allowed.speaks_for(&"gateway".parse().unwrap(), &"till-1".parse().unwrap()));
    }
}
