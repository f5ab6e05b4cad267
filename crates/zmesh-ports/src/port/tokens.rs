//! Shell: The file of accepted tokens, reloaded periodically to pick up changes.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use zeroize::Zeroizing;
use zmesh_base::limit::TOKEN_FILE_BYTES;

use crate::time::{Clock, Time};

/// How long the tokens are cached.
const AGE_MAX: Duration = Duration::from_millis(400);
/// The minimum token length. Shorter tokens could be guessed.
const TOKEN_BYTES_MIN: usize = 16;
/// The permission bits for other users.
const MODE_OTHERS: u32 = 0o007;

/// The accepted tokens.
#[derive(Debug)]
pub(crate) struct Tokens {
    path: PathBuf,
    clock: Clock,
    cached: Mutex<Cached>,
}

struct Cached {
    read: Time,
    tokens: Vec<Zeroizing<Vec<u8>>>,
}

impl std::fmt::Debug for Cached {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cached").field("tokens", &self.tokens.len()).finish_non_exhaustive()
    }
}

impl Tokens {
    /// Loads the token file.
    pub(crate) fn open(path: &Path, clock: Clock) -> Result<Self, io::Error> {
        let cached = Cached { read: clock.now(), tokens: read(path)? };
        Ok(Self { path: path.to_owned(), clock, cached: Mutex::new(cached) })
    }

    /// Returns whether `token` is accepted. If the file has become unreadable, all tokens are
    /// rejected.
    pub(crate) fn has(&self, token: &[u8]) -> bool {
        let mut cached = self.cached.lock();
        let now = self.clock.now();
        if now.saturating_since(cached.read) >= AGE_MAX {
            let tokens = read(&self.path).unwrap_or_else(|error| {
                tracing::warn!(path = %self.path.display(), %error, "cannot load the token file; rejecting all tokens");
                Vec::new()
            });
            *cached = Cached { read: now, tokens };
        }
        // Compare with every token, so that timing does not reveal which one matched.
        cached.tokens.iter().fold(false, |found, valid| found | constant_time_eq(valid, token))
    }
}

/// Compares two tokens in a time that does not reveal where they differ.
fn constant_time_eq(one: &[u8], other: &[u8]) -> bool {
    let differing = one.iter().zip(other).fold(0, |all, (a, b)| all | (a ^ b));
    one.len() == other.len() && std::hint::black_box(differing) == 0
}

fn read(path: &Path) -> Result<Vec<Zeroizing<Vec<u8>>>, io::Error> {
    let mut file = File::open(path)?;
    if file.metadata()?.mode() & MODE_OTHERS != 0 {
        return Err(io::Error::other("accessible to all users: chmod 600 it"));
    }
    let mut bytes = Zeroizing::new(Vec::new());
    if file.by_ref().take(TOKEN_FILE_BYTES + 1).read_to_end(&mut bytes)? as u64 > TOKEN_FILE_BYTES {
        return Err(io::Error::other("too large for a token file"));
    }
    let text = Zeroizing::new(crate::text::decode(&bytes).map_err(io::Error::other)?);
    let lines =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let tokens: Vec<_> = lines.map(|line| Zeroizing::new(line.as_bytes().to_vec())).collect();
    if tokens.is_empty() {
        return Err(io::Error::other("contains no tokens: expected one per line"));
    }
    if tokens.iter().any(|token| token.len() < TOKEN_BYTES_MIN) {
        Err(io::Error::other(format!("tokens need at least {TOKEN_BYTES_MIN} characters")))
    } else {
        Ok(tokens)
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Removing a token from the file revokes it within one second.
    #[tokio::test(start_paused = true)]
    async fn file_changes_are_picked_up() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tokens");
        let write = |text: &str, mode| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        };
        let one = "0123456789abcdef";
        let two = "fedcba9876543210";
        write(&format!("# mine\r\n{one}\r\n\n{two}\n"), 0o600);
        let tokens = Tokens::open(&path, Clock::start()).unwrap();
        assert!(tokens.has(one.as_bytes()) && tokens.has(two.as_bytes()) && !tokens.has(b""));
        for (text, mode) in [(two, 0o600), ("", 0o600), (one, 0o644), ("short", 0o600)] {
            write(text, mode);
            tokio::time::advance(AGE_MAX).await;
            assert!(!tokens.has(one.as_bytes()), "{text:?} {mode:o}");
        }
        for (text, mode) in [("", 0o600), (one, 0o644), ("short", 0o600)] {
            write(text, mode);
            Tokens::open(&path, Clock::start()).unwrap_err();
        }
    }

    #[test]
    fn only_equal_tokens_match() {
        assert!(
            constant_time_eq(b"abc", b"abc")
                && !constant_time_eq(b"abc", b"abd")
                && !constant_time_eq(b"abc", b"ab")
        );
    }
}
