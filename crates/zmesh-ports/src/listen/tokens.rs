//! Shell: The file with the tokens that are let in. It is read again when it may have changed.

use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use parking_lot::Mutex;
use zeroize::Zeroizing;

use crate::time::{Clock, Time};

/// How old the list in memory may be.
const AGE_MAX: Duration = Duration::from_secs(1);
/// More than any such file has.
const FILE_BYTES_MAX: u64 = 64 << 10;
/// What can be guessed is no secret.
const TOKEN_BYTES_MIN: usize = 16;
/// Permissions for everybody.
const EVERYBODY: u32 = 0o007;

/// The tokens that are let in.
#[derive(Debug)]
pub(crate) struct Tokens {
    path: PathBuf,
    clock: Clock,
    known: Mutex<Known>,
}

struct Known {
    read: Time,
    tokens: Vec<Zeroizing<Vec<u8>>>,
}

impl std::fmt::Debug for Known {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Known").field("tokens", &self.tokens.len()).finish_non_exhaustive()
    }
}

impl Tokens {
    /// Reads the file.
    pub(crate) fn open(path: &Path, clock: Clock) -> Result<Self, io::Error> {
        let known = Known { read: clock.now(), tokens: read(path)? };
        Ok(Self { path: path.to_owned(), clock, known: Mutex::new(known) })
    }

    /// Whether a token is among them. If the file cannot be read any more, none is.
    pub(crate) fn has(&self, token: &[u8]) -> bool {
        let mut known = self.known.lock();
        let now = self.clock.now();
        if now.saturating_since(known.read) >= AGE_MAX {
            let tokens = read(&self.path).unwrap_or_else(|error| {
                tracing::warn!(path = %self.path.display(), %error, "nobody is let in");
                Vec::new()
            });
            *known = Known { read: now, tokens };
        }
        // All are looked at, or the time would tell which it was.
        known.tokens.iter().fold(false, |found, known| found | is_same(known, token))
    }
}

/// Whether two tokens are the same, in a time that does not tell where they differ.
fn is_same(one: &[u8], other: &[u8]) -> bool {
    let differing = one.iter().zip(other).fold(0, |all, (a, b)| all | (a ^ b));
    one.len() == other.len() && std::hint::black_box(differing) == 0
}

fn read(path: &Path) -> Result<Vec<Zeroizing<Vec<u8>>>, io::Error> {
    let mut file = File::open(path)?;
    if file.metadata()?.mode() & EVERYBODY != 0 {
        return Err(io::Error::other("everybody may read or write it: chmod 600 it"));
    }
    let mut bytes = Zeroizing::new(Vec::new());
    if file.by_ref().take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)? as u64 > FILE_BYTES_MAX {
        return Err(io::Error::other("larger than any file of tokens"));
    }
    let text = Zeroizing::new(crate::text::decode_any(&bytes));
    let lines =
        text.lines().map(str::trim).filter(|line| !line.is_empty() && !line.starts_with('#'));
    let tokens: Vec<_> = lines.map(|line| Zeroizing::new(line.as_bytes().to_vec())).collect();
    if tokens.is_empty() {
        return Err(io::Error::other("has no token: one per line"));
    }
    match tokens.iter().any(|token| token.len() < TOKEN_BYTES_MIN) {
        true => Err(io::Error::other(format!("a token has at least {TOKEN_BYTES_MIN} characters"))),
        false => Ok(tokens),
    }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    /// Whoever takes a token out of the file has locked its owner out, a second later at most.
    #[tokio::test(start_paused = true)]
    async fn changes_are_followed() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("tokens");
        let write = |text: &str, mode| {
            fs::write(&path, text).unwrap();
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
        };
        let (one, two) = ("0123456789abcdef", "fedcba9876543210");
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
    fn only_equal_tokens_are_the_same() {
        assert!(is_same(b"abc", b"abc") && !is_same(b"abc", b"abd") && !is_same(b"abc", b"ab"));
    }
}
