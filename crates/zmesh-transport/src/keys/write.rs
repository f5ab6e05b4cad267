//! Shell: writes keys and allow-lists to files.
//!
//! A file is replaced atomically: written under another name, synced, renamed, and its directory synced.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use zeroize::Zeroizing;

use super::file::{KeyFileError, read_allow_list_text};
use super::{AllowList, Allowed, KeyPair, PublicKey, Role};

/// Writes a key pair to a new file that only its owner can read.
///
/// # Errors
///
/// [`KeyFileError`]: the file exists already, which is left as it is, or cannot be written.
pub fn write_key_pair(path: &Path, pair: &KeyPair) -> Result<(), KeyFileError> {
    let mut text = Zeroizing::new(format!(
        "# Whoever has the secret key is taken for its owner: keep this file to yourself.\n\
         public {}\nsecret ",
        pair.public()
    ));
    for byte in Zeroizing::new(pair.secret().to_bytes()).iter() {
        text.push_str(&format!("{byte:02x}"));
    }
    text.push('\n');
    replace(path, text.as_bytes(), false)
}

/// Replaces the entries of these keys in an allow-list, or adds them. The rest of the file is unchanged,
/// including comments, but written in UTF-8 with the line ends of Unix; a missing file is created.
///
/// # Errors
///
/// [`KeyFileError`]: the list cannot be read or written, or has a line that cannot be understood; it is as it
/// was. Such a line hinders nobody from revoking a key.
pub fn put_in_allow_list(path: &Path, said: &[(PublicKey, Allowed)]) -> Result<(), KeyFileError> {
    let io = |source| KeyFileError::io(path, source);
    let directory = directory(path);
    fs::create_dir_all(directory).map_err(io)?;
    // Concurrent changes of the list wait for each other, or one of them would be lost.
    let directory = File::open(directory).map_err(io)?;
    directory.lock().map_err(io)?;
    let mut text = match read_allow_list_text(path) {
        Err(error) if error.is_missing() => ALLOW_LIST_HEAD.to_owned(),
        read => read?,
    };
    if said.iter().any(|(_, allowed)| allowed.role != Role::Revoked) {
        let invalid = |source| KeyFileError::AllowList { path: path.to_owned(), source };
        text.parse::<AllowList>().map_err(invalid)?;
    }
    for (key, allowed) in said {
        text = with_line(&text, key, &allowed.line(key));
    }
    replace(path, text.as_bytes(), true)
}

const ALLOW_LIST_HEAD: &str = "\
# NAME ROLE KEY [UNTIL], the role being peer, admin, client or revoked. A node that runs follows
# within a second.
";

/// The text with this line about the key, where the first about it was before, or else at the end.
fn with_line(text: &str, key: &PublicKey, new: &str) -> String {
    let is_about = |line: &str| {
        let said = line.split('#').next().unwrap_or_default();
        said.split_whitespace().nth(2).and_then(|word| word.parse().ok()) == Some(*key)
    };
    let place = text.lines().position(is_about);
    let mut lines: Vec<&str> = text.lines().filter(|line| !is_about(line)).collect();
    lines.insert(place.unwrap_or(lines.len()), new);
    lines.join("\n") + "\n"
}

fn replace(path: &Path, bytes: &[u8], overwrite: bool) -> Result<(), KeyFileError> {
    let write = || {
        let directory = directory(path);
        fs::create_dir_all(directory)?;
        // Only its owner may read it, from its first byte on.
        let mut file = tempfile::NamedTempFile::new_in(directory)?;
        file.write_all(bytes)?;
        file.as_file().sync_all()?;
        match overwrite {
            true => file.persist(path)?,
            false => file.persist_noclobber(path)?,
        };
        File::open(directory)?.sync_all()
    };
    write().map_err(|source| KeyFileError::io(path, source))
}

fn directory(path: &Path) -> &Path {
    match path.parent() {
        Some(parent) if !parent.as_os_str().is_empty() => parent,
        Some(_) | None => Path::new("."),
    }
}
